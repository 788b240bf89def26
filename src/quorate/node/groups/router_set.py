"""Creates, opens and stops the routers of a node, and their local logs.

A sharded service has a router on every member, with or without a local replica (see `sharding.hosted_router`). The
router's local log belongs to the service, and is deleted only when the service is disabled (see `sharding.local_log`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from quorate.consensus.api.records import RecoveredState
from quorate.node.groups.catalog import HostedService, ServiceCatalog
from quorate.node.groups.metadata import GroupMetadata
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.hosted_router import HostedRouter, RouterEnvironment
from quorate.node.sharding.local_log import HostedLocalLog, LocalStorage, local_group_of
from quorate.services.api import FrontendConfig
from quorate.services.sharded import ShardedService


class RouterSet:
    """The routers and local logs of one node. Other code may read the attributes but must not modify them."""

    def __init__(
        self,
        *,
        runtime: NodeRuntime,
        catalog: ServiceCatalog,
        metadata: GroupMetadata,
        local_logs: dict[int, HostedLocalLog],
        storage: LocalStorage,
        environment: RouterEnvironment,
        frontend_config: Callable[[HostedService], FrontendConfig],
    ) -> None:
        """`local_logs` is kept filled with the running local logs."""
        self._runtime = runtime
        self._catalog = catalog
        self._metadata = metadata
        self._storage = storage
        self._environment = environment
        self._frontend_config = frontend_config
        self.routers: dict[int, HostedRouter] = {}
        """The routers of the sharded services, by the group ID of the first shard."""
        self.local_logs = local_logs
        """The local logs of the routers, and of the services that cannot run here, by their own group IDs."""
        self._open_tasks: dict[int, asyncio.Task[None]] = {}

    def router_of(self, group_id: int) -> HostedRouter | None:
        """Return the router whose slot map lists the group."""
        return next((each for each in self.routers.values() if group_id in each.shard_map().groups.values()), None)

    # --- creating ----------------------------------------------------------------------------

    async def load(self, logs: dict[int, RecoveredState], first_shards: Iterable[tuple[HostedService, int]]) -> None:
        """Create the routers that are known at startup, and replay their local logs.

        Args:
            logs: The recovered local logs, which are removed from this dictionary to free their memory.
            first_shards: The service and group ID of each local replica that is the first shard of its service.
        """
        for group_id in [*logs]:
            self.local_logs[group_id] = HostedLocalLog(group_id, logs.pop(group_id), self._storage)
        self.add_for_topology()
        for hosted, group_id in first_shards:
            self.add(hosted, group_id)
        for router in self.routers.values():
            await router.local_log.load(router.router)

    def add_for_topology(self) -> None:
        """Create the router of the service that has been resharded, which needs no local replica."""
        topology = self._metadata.topology
        if topology is not None and (hosted := self._catalog.get(topology.service)) is not None:
            self.add(hosted, topology.first_group)

    def add(self, hosted: HostedService, first_group: int) -> None:
        """Create the router of a sharded service, unless it has one. A service has only one listen address."""
        service = hosted.service
        if not isinstance(service, ShardedService):
            return
        if hosted.problem:
            self._catalog.report_problem(first_group, service.name, hosted.problem)
        elif all(router.service_name != service.name for router in self.routers.values()):
            known = self._metadata.topology
            topology = known if known is not None and known.first_group == first_group else None
            config = self._frontend_config(hosted)
            local_group = local_group_of(first_group)
            if local_group not in self.local_logs:
                self.local_logs[local_group] = HostedLocalLog(local_group, RecoveredState(), self._storage)
            self.routers[first_group] = HostedRouter(
                service, config, first_group, topology, self.local_logs[local_group], self._environment
            )
            if self._metadata.schemas is not None:
                self.routers[first_group].set_schemas(self._metadata.schemas)

    # --- running -----------------------------------------------------------------------------

    async def bind_and_open(self) -> None:
        """At startup, bind the ports of the configured services, and open all routers. Raises `OSError`."""
        for router in self.routers.values():
            if router.service_name in self._catalog.seeds:
                await router.start()
        for router in self.routers.values():
            self._open(router, is_bound=router.service_name in self._catalog.seeds)

    def open_new(self) -> None:
        """Bind and open, in the background, the routers that were added after startup."""
        for router in self.routers.values():
            if router.group_id not in self._open_tasks:
                self._open(router, is_bound=False)

    def _open(self, router: HostedRouter, *, is_bound: bool) -> None:
        name = router.service_name
        opening = self._catalog.bind_and_open(router.group_id, name, router.start, router.open, is_bound=is_bound)
        self._open_tasks[router.group_id] = self._runtime.spawn(opening, f"open-{name}")

    # --- stopping ----------------------------------------------------------------------------

    async def remove(self, router: HostedRouter) -> None:
        """Stop the router of a disabled service."""
        task = self._open_tasks.pop(router.group_id)
        task.cancel()
        await asyncio.wait([task])
        await router.stop()
        del self.routers[router.group_id]

    async def remove_local_log(self, group_id: int) -> bool:
        """Stop the local log of a disabled service. Return whether it has data, which the caller must discard."""
        local_log = self.local_logs.pop(group_id)
        await local_log.stop()
        return not local_log.is_empty()

    def cancel_opening(self) -> None:
        for task in self._open_tasks.values():
            task.cancel()

    async def stop(self) -> None:
        """Stop all routers and local logs. The frontends of the shards must have stopped."""
        for router in self.routers.values():
            await router.stop()
        for local_log in self.local_logs.values():
            await local_log.stop()
