"""The services and checks of a client agent, with the token and the origin of each.

The rows are in the agent's own store. Definitions from files are loaded again at each start and reload. Those from the
API are saved. As in Consul, a restart resets each check to its initial status, except a TTL check that has not expired:
after a reboot, an instance must not receive traffic before it has been checked.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from quorate.services.consul.backend import Backend, Component, encode_checked
from quorate.services.consul.client_agent.local_group import LocalGroup
from quorate.services.consul.client_agent.state_file import SavedState, TtlStatus
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog_rows import Check, Service
from quorate.services.consul.store.state import Command, Failure

_log = logging.getLogger(__name__)


class Registration(NamedTuple):
    """A service or check as it was registered."""

    row: Service | Check
    token: str
    file: str = ""
    """The file that defines it, or "" if it came through the API."""

    @property
    def key(self) -> bytes:
        return row_key(self.row)


def row_key(row: Service | Check) -> bytes:
    return rows.service_key(row.node, row.id) if isinstance(row, Service) else rows.check_key(row.node, row.id)


class LocalState(Component):
    """Changes the agent's store, and remembers the `Registration` of each service and check in it."""

    watched_prefixes = (rows.SERVICE_PREFIX, rows.CHECK_PREFIX)

    def __init__(self, backend: Backend, group: LocalGroup) -> None:
        super().__init__(backend)
        self._group = group
        self._registrations: dict[bytes, Registration] = {}
        self._heartbeats_ms: dict[bytes, int] = {}
        """The Unix time of each TTL check's last heartbeat."""

    @property
    def node(self) -> rows.Node:
        return rows.decode_node(rows.data_of(self.backend.store, rows.node_key(self.backend.node_name)))

    def services(self) -> list[Service]:
        return [rows.decode_service(data) for _, _, data in self.backend.store.scan(rows.SERVICE_PREFIX)]

    def checks(self) -> list[Check]:
        checks = [rows.decode_check(data) for _, _, data in self.backend.store.scan(rows.CHECK_PREFIX)]
        return [check for check in checks if check.is_managed]

    def registration_of(self, row: Service | Check) -> Registration:
        return self._registrations.get(row_key(row)) or Registration(row, "")

    def execute(self, command: Command, token: str = "", file: str = "") -> Any:
        """Apply a command and return its result, or raise `ConsulError`."""
        [result] = self._group.apply([encode_checked(command)])
        if isinstance(result, Failure):
            raise ConsulError(result.status, result.message)
        for row in _registered_by(command):
            self._registrations[row_key(row)] = Registration(row, token, file)
        return result

    def record_heartbeat(self, check: Check) -> None:
        self._heartbeats_ms[row_key(check)] = self._group.wall_ms()

    def load_files(self, registrations: Sequence[Registration]) -> None:
        """Replace the definitions that came from files. Checks that remain keep their status."""
        for registration in registrations:
            self._register(registration)
        kept_keys = {registration.key for registration in registrations}
        for key, (row, _, file) in list(self._registrations.items()):
            if file and key not in kept_keys:
                remove = catalog.RemoveService if isinstance(row, Service) else catalog.RemoveCheck
                self.execute(remove(row.node, row.id))

    def restore(self, saved: SavedState) -> None:
        """Add the saved registrations, except those whose IDs the files have taken."""
        name, now_ms = self.backend.node_name, self._group.wall_ms()
        entries: list[tuple[Service | Check, str]] = [*saved.services, *saved.checks]
        for row, token in entries:
            registration = Registration(replace(row, node=name), token)
            if registration.key not in self._registrations:
                self._register(registration)
        for check in self.checks():
            last = saved.ttl_statuses.get(check.id)
            if last is None or not check.definition.ttl_ns:
                continue
            self._heartbeats_ms[row_key(check)] = last.time_ms
            has_expired = abs(now_ms - last.time_ms) >= check.definition.ttl_ns // 1_000_000
            status, output = (rows.CRITICAL, "") if has_expired else (last.status, last.output)
            self.execute(catalog.UpdateCheck(name, check.id, status, output))

    def to_saved_state(self) -> SavedState:
        from_api = [(row, token) for row, token, file in self._registrations.values() if not file]
        statuses = {}
        for key, time_ms in self._heartbeats_ms.items():
            if (stored := self.backend.store.get(key)) is not None:
                check = rows.decode_check(stored[1])
                statuses[check.id] = TtlStatus(check.status, check.output, time_ms)
        return SavedState(
            services=tuple((row, token) for row, token in from_api if isinstance(row, Service)),
            checks=tuple((row, token) for row, token in from_api if isinstance(row, Check)),
            ttl_statuses=statuses,
        )

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if self.backend.store.get(key) is None:
                self._registrations.pop(key, None)
                self._heartbeats_ms.pop(key, None)

    def _register(self, registration: Registration) -> None:
        row, token, file = registration
        try:
            self.execute(catalog.AddService(row) if isinstance(row, Service) else catalog.AddCheck(row), token, file)
        except ConsulError as error:  # For example, the file with the service of a saved check was deleted.
            _log.warning("dropping the %s %r: %s", type(row).__name__.lower(), row.id, error)


def _registered_by(command: Command) -> Iterator[Service | Check]:
    if isinstance(command, catalog.AddService):
        yield command.service
        yield from command.checks
    elif isinstance(command, catalog.AddCheck):
        yield command.check
