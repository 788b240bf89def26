"""The services that a node can run, and the reasons why it cannot serve some of them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from quorate.node.config.address import Address
from quorate.node.config.protocols import CLUSTER_SERVICE
from quorate.node.host.port_check import listener_problems
from quorate.services.membership.directory import (
    GroupDirectory,
)
from quorate.services.sharded import AnyService

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class HostedService:
    """A service that a node can run, with its frontend's listen address, if any."""

    group_id: int
    """The ID of the service's group if the cluster is formed with it. The directory assigns the IDs of later groups."""
    service: AnyService
    host: str = ""
    port: int = 0
    problem: str = ""
    """Why this node cannot serve the service's clients. It then only replicates, and creates no frontend."""
    extra_addresses: Mapping[str, tuple[Address, ...]] = field(default_factory=dict)
    """The addresses of the service's further listeners, by name."""
    secondary_addresses: tuple[Address, ...] = ()
    """The frontend's listen addresses after the first."""

    @property
    def addresses(self) -> tuple[Address, ...]:
        return Address(self.host, self.port), *self.secondary_addresses


ServiceFinder: TypeAlias = Callable[[str], Awaitable[HostedService | None]]
"""Returns a service that is not among a node's seeds, given its name, or None if the node does not know it."""


class ServiceCatalog:
    """Finds services by name, and records the problems that keep this node from serving their clients.

    Args:
        seeds: The services in the configuration, and the cluster group's service.
        find_service: Provides any other service. Without it, the node has fixed services.
        has_real_ports: False for a simulated node.
    """

    def __init__(
        self, seeds: Sequence[HostedService], find_service: ServiceFinder | None, *, has_real_ports: bool
    ) -> None:
        self.seeds: Final[Mapping[str, HostedService]] = {hosted.service.name: hosted for hosted in seeds}
        self.has_fixed_services: Final = find_service is None
        self._find_service = find_service
        self._has_real_ports = has_real_ports
        self._loaded = dict(self.seeds)
        """The seeds, and the other services that this node has a replica or a router for."""
        self._problems: dict[int, tuple[str, str]] = {}
        """The service's name and the reason, for each group that this node cannot serve."""

    # --- services ----------------------------------------------------------------------------

    def get(self, name: str) -> HostedService | None:
        """Return a seed, or a service that `load` has returned."""
        return self._loaded.get(name)

    async def find(self, name: str) -> HostedService | None:
        """Return a service, or None if this node does not know it."""
        hosted = self._loaded.get(name)
        return hosted if hosted is not None or self._find_service is None else await self._find_service(name)

    async def load(self, name: str) -> HostedService | None:
        """Like `find`, but keep the service until `unload`."""
        if (hosted := await self.find(name)) is not None:
            self._loaded[name] = hosted
        return hosted

    def unload(self, name: str) -> None:
        """Forget a service that no longer runs here. The operator may fix its files before it is enabled again."""
        if name not in self.seeds:
            del self._loaded[name]

    def served(self, running: Collection[str]) -> list[HostedService]:
        """Return those of the `running` services whose clients this node serves. If none runs, these are the seeds."""
        names = {*(running or self._loaded)} - self.problems().keys() - {CLUSTER_SERVICE}
        return [hosted for name, hosted in self._loaded.items() if name in names]

    async def hosting_problem(self, name: str) -> str | None:
        """Return why this node could not serve a service that is about to be enabled, or None if it could."""
        try:
            hosted = await self.find(name)
        except Exception as error:  # A broken installation must fail this request, and not every node that is asked.
            _log.exception("cannot load the service %s", name)
            return f"{name} cannot be loaded: {type(error).__name__}: {error}"
        if hosted is None:
            return f"its release or its program does not include the service {name}"
        if hosted.problem or not hosted.host or not self._has_real_ports:
            return hosted.problem or None
        addresses = {name: hosted.addresses, **hosted.extra_addresses}
        if problems := await asyncio.to_thread(listener_problems, addresses):
            return "; ".join(problems)
        return await hosted.service.find_problem() if hosted.service.find_problem is not None else None

    # --- problems ----------------------------------------------------------------------------

    def problems(self) -> dict[str, str]:
        """Return the reason for each enabled service that this node cannot serve."""
        return dict(self._problems.values())

    def has_problem(self, group_id: int) -> bool:
        return group_id in self._problems

    def report_problem(self, group_id: int, service: str, problem: str) -> None:
        if self.problems().get(service) != problem:
            _log.error("cannot serve %s: %s", service, problem)
        self._problems[group_id] = service, problem

    def clear_problem(self, group_id: int) -> None:
        self._problems.pop(group_id, None)

    def clear_dropped_problems(self, directory: GroupDirectory) -> None:
        self._problems = {group: found for group, found in self._problems.items() if not directory.is_dropped(group)}

    async def bind_and_open(
        self,
        group_id: int,
        service: str,
        bind: Callable[[], Awaitable[None]],
        open_listener: Callable[[], Awaitable[None]],
        *,
        is_bound: bool,
    ) -> None:
        """Open a service's listener. If it was not bound at startup, a failure only becomes a problem."""
        try:
            if not is_bound:
                await bind()
            await open_listener()
        except OSError as error:
            if is_bound:
                raise  # A configured service that fails at startup stops the node, as a failed bind does.
            self.report_problem(group_id, service, f"{error}; fix that and restart this node")
