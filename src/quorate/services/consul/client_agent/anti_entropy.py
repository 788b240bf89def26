"""Sends a client agent's heartbeats, and makes the catalog's node equal to the agent's own state.

A *pass* reads a summary of the node from a server, and writes each difference. It remembers nothing about earlier
passes, so the same code repairs lost writes, changes through /v1/catalog and restored backups. A pass starts after each
local change, and whenever a heartbeat reports another index than the last pass has read.

The order of the writes keeps an unhealthy instance from appearing healthy: a service is written together with its
checks, checks are removed after their replacements exist, and a failed agent reports that it is alive last.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from quorate.common.runtime.log_throttle import LogLimiter
from quorate.common.runtime.steps import batches
from quorate.services.consul.agent import protocol
from quorate.services.consul.agent.protocol import NodeSummary, RowSummary
from quorate.services.consul.api.discovery.definitions import MAX_CHECKS
from quorate.services.consul.api.discovery.json_forms import Json, agent_service_json
from quorate.services.consul.api.discovery.permissions import NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.client_agent.local_state import LocalState
from quorate.services.consul.client_agent.servers import (
    Call,
    ServerPool,
    decode_response,
    token_header,
)
from quorate.services.consul.client_agent.tokens import AgentTokens
from quorate.services.consul.errors import ConsulError, ServerError
from quorate.services.consul.store.catalog import VERSION_MISMATCH
from quorate.services.consul.store.catalog_rows import CATALOG_PREFIX, CRITICAL, MAINTENANCE, Check, Service, fold_case

_log = logging.getLogger(__name__)


RETRY_INTERVAL_S: Final = 0.5
REFUSED_RETRY_INTERVAL_S: Final = 5.0
"""The delay before a pass repeats a write that the servers have refused, for example because of its token."""
SYNC_WAIT_S: Final = 2.0
"""How long a request waits for its change to reach the catalog. It succeeds even if the change does not."""
MAX_REMOVALS_PER_WRITE: Final = 128
"""One transaction can add this many foreign instances to the node."""
MAX_INCLUDED_TEXT_CHARS: Final = 64 << 10
"""If a service's checks have more output and notes, these follow in separate writes, so that each fits a request."""
LEAVE_TIMEOUT_S: Final = 5.0
FAILURE_SCAN_WRITES: Final = 25
"""After this many writes, a long pass looks for checks that have failed since it began."""
_REFUSAL_STATUSES: Final = (400, 403, 409, 413, 507)


class _Update(NamedTuple):
    """One write to the agent's node."""

    subject: str
    body: Json
    fallbacks: Sequence[_Update] = ()
    """The writes to try if the servers refuse this one."""


class AntiEntropy(Component):
    """Runs the heartbeats and the passes in two tasks, so that a slow pass cannot fail the agent."""

    watched_prefixes = (CATALOG_PREFIX,)

    def __init__(self, backend: Backend, state: LocalState, servers: ServerPool, tokens: AgentTokens) -> None:
        super().__init__(backend)
        self.is_registered = False
        """Whether the catalog's node belonged to this agent at the last pass."""
        self.problem = ""
        """Why the last pass was incomplete or a later heartbeat failed, or ""."""
        self._state = state
        self._servers = servers
        self._tokens = tokens
        self._index = 0
        """The node's index when a pass last read it."""
        self._is_due = asyncio.Event()
        self._last_pass_done = asyncio.Event()
        self._next_pass_done = asyncio.Event()
        self._is_connected = True
        self._name_reserved_until_ms = 0
        """Until this time, the last confirmed heartbeat keeps a namesake from taking the node."""
        self._may_have_delayed_write = True
        """Whether a write with an unknown outcome, possibly of the previous process, can still take effect."""
        self._written_tags: dict[str, tuple[str, ...]] = {}
        """The tags of each local service at the last pass. See `_with_overridden_tags`."""
        self._tasks: list[asyncio.Task[None]] = []
        self._log_limiter = LogLimiter(interval_ms=60_000, max_lines=1)

    async def open(self) -> None:
        self._tasks = [asyncio.create_task(self._send_heartbeats()), asyncio.create_task(self._run_passes())]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    def tick(self, now_ms: int) -> None:
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()  # After a bug, the agent must stop instead of vouching for outdated checks.

    def request_pass(self) -> None:
        self._is_due.set()

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        self.request_pass()

    async def wait_until_current(self) -> None:
        """Wait briefly for the pass that is due or running, so that a client can read its own registration."""
        done = self._next_pass_done if self._is_due.is_set() else self._last_pass_done
        if self._is_connected:
            with suppress(TimeoutError):
                async with asyncio.timeout(SYNC_WAIT_S):
                    await done.wait()

    async def confirm_registration(self) -> bool:
        """Return whether the catalog's node still belongs to this agent. Raises `ConsulError`."""
        is_reserved = self.backend.group.now_ms() < self._name_reserved_until_ms
        return self.is_registered and (is_reserved or self._owns(await self._read_node()))

    async def leave(self) -> None:
        """Stop, and remove the node from the catalog. If that fails, the servers soon mark the agent as failed."""
        await self.stop()
        try:
            async with asyncio.timeout(LEAVE_TIMEOUT_S):
                while self._owns(remote := await self._read_node()):
                    try:
                        await self._write("DELETE", protocol.NODE_PATH, remote.version, {})
                    except ConsulError:  # A write of the cancelled pass may have come first.
                        await asyncio.sleep(RETRY_INTERVAL_S)
            _log.info("left the cluster")
        except (ConsulError, TimeoutError) as error:
            _log.warning("cannot leave the cluster, which will mark this node as failed: %s", str(error) or "timed out")

    # --- Heartbeats ----------------------------------------------------------------------------

    async def _send_heartbeats(self) -> None:
        while True:
            interval_s = protocol.HEARTBEAT_INTERVAL_S
            try:
                await self._send_heartbeat()
            except ConsulError as error:
                self._warn("cannot send a heartbeat", error)
                self.problem, self._index = error.message, 0  # The next confirmed heartbeat starts a pass.
                if isinstance(error, ServerError):
                    self._is_connected, interval_s = False, RETRY_INTERVAL_S
                interval_s *= self.backend.group.random.randrange(90, 101) / 100
            # A success adds no jitter. The agents that a server has confirmed in one tick then return together, which
            # costs it less than waking up for each.
            await asyncio.sleep(interval_s)

    async def _send_heartbeat(self) -> None:
        identity = protocol.identity_of(self._state.node).encode()
        call = self._call("PUT", protocol.HEARTBEAT_PATH)._replace(
            body=identity, timeout_s=protocol.HEARTBEAT_TIMEOUT_S * len(self._servers)
        )
        sent_ms = self.backend.group.now_ms()
        response = decode_response(await self._servers.heartbeat(call), protocol.HeartbeatResponse)
        # The other half of the timeout is left for the request that relies on the name.
        self._name_reserved_until_ms = sent_ms + protocol.AGENT_TIMEOUT_MS // 2 if response.index else 0
        if not self._is_connected:
            _log.info("the servers respond again")
        if not self._is_connected or not response.index or response.index != self._index:
            self.request_pass()
        self._is_connected = True
        self._servers.set_members(response.servers, response.cluster_id)
        self._tokens.on_heartbeat(response.acl_mode)

    # --- Passes --------------------------------------------------------------------------------

    async def _run_passes(self) -> None:
        while True:
            self._is_due.clear()
            self._last_pass_done, self._next_pass_done = self._next_pass_done, asyncio.Event()
            retry_s = REFUSED_RETRY_INTERVAL_S
            try:
                self.problem = await self._run_pass()
            except ConsulError as error:
                self.problem = error.message
                if error.status != VERSION_MISMATCH:
                    self._warn("cannot register this node in the catalog", error)
                if error.status not in _REFUSAL_STATUSES and self._is_connected:
                    retry_s = RETRY_INTERVAL_S
            self._last_pass_done.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(retry_s if self.problem else None):
                    await self._is_due.wait()

    async def _run_pass(self) -> str:
        """Write all differences, and return the last refusal if there was one. Raises `ConsulError`."""
        remote, problem = await self._read_node(), ""
        if not self._owns(remote):
            self.is_registered = False
            version = await self._register_node(remote.version)
            remote = NodeSummary(version, is_alive=True, meta=self._state.node.meta or {})
        if not self.is_registered:
            _log.info("joined the cluster as the node %s", self.backend.node_name)
        self.is_registered, version, services = True, remote.version, self._state.services()
        updates = list(self._find_updates(services, remote))[::-1]
        healthy_ids, write_count = {check.id for check in self._state.checks() if check.status != CRITICAL}, 0
        written_ids: set[str] = set()
        while updates:
            write_count += 1
            if write_count % FAILURE_SCAN_WRITES == 0 and self._is_due.is_set():
                updates += self._take_failures(healthy_ids, updates)
            update = updates.pop()
            written_ids.update(fold_case(check["CheckID"]) for check in update.body.get("Checks", ()))
            if removed_ids := update.body.get("RemovedCheckIDs"):  # A fallback may have written one of them again.
                update.body["RemovedCheckIDs"] = [id_ for id_ in removed_ids if id_ not in written_ids]
            try:
                version = await self._write("PUT", protocol.UPDATE_PATH, version, update.body)
            except ConsulError as error:
                if error.status not in _REFUSAL_STATUSES:
                    raise
                problem = f"{update.subject}: {error}"
                self._warn(f"cannot write the {update.subject} to the catalog", error)
                updates += update.fallbacks
        self._written_tags = {service.id: service.tags for service in services}
        has_new_meta = _own_meta(remote.meta) != _own_meta(self._state.node.meta)
        if not remote.is_alive or has_new_meta or self._may_have_delayed_write:
            await self._register_node(version)  # This raises the version, even if it changes nothing else.
        self._index = remote.index
        return problem

    def _take_failures(self, healthy_ids: set[str], pending: Sequence[_Update]) -> list[_Update]:
        """Remove the failed checks from `healthy_ids` and return their writes, unless a pending one would undo them."""
        written_ids = healthy_ids - {check["CheckID"] for update in pending for check in update.body.get("Checks", ())}
        failed = [check for check in self._state.checks() if check.status == CRITICAL and check.id in written_ids]
        healthy_ids.difference_update(check.id for check in failed)
        return list(map(self._check_update, failed))

    def _find_updates(self, services: Sequence[Service], remote: NodeSummary) -> Iterator[_Update]:
        remote_services = {fold_case(each.id): each for each in remote.services}
        remote_checks = {fold_case(each.id): each for each in remote.checks}
        changed_checks: dict[str, list[Check]] = defaultdict(list)
        for check in self._state.checks():
            if remote_checks.pop(fold_case(check.id), None) != protocol.summarize_check(check):
                changed_checks[check.service_id].append(check)
        yield from map(self._check_update, changed_checks[""])
        # The health of the instances that clients already use is more urgent than new instances.
        urgent_ids = {fold_case(service_id) for service_id in changed_checks} & remote_services.keys()
        for service in sorted(services, key=lambda each: fold_case(each.id) not in urgent_ids):
            stored = remote_services.pop(fold_case(service.id), None)
            yield from self._service_updates(service, stored, changed_checks[service.id])
        for ids in batches(remote_services, MAX_REMOVALS_PER_WRITE):
            yield _Update("removal of services", {"RemovedServiceIDs": ids})
        for ids in batches(remote_checks, MAX_REMOVALS_PER_WRITE):
            yield _Update("removal of checks", {"RemovedCheckIDs": ids})

    def _service_updates(self, service: Service, stored: RowSummary | None, checks: list[Check]) -> Iterator[_Update]:
        service, token = self._with_overridden_tags(service, stored), self._token_of(service)
        if stored != protocol.summarize_service(service):
            # A critical check needs no token of its own. If there are too many checks, the critical ones go first.
            included = [check for check in checks if check.status == CRITICAL or self._token_of(check) == token]
            included = sorted(included, key=lambda check: check.status != CRITICAL)[:MAX_CHECKS]
            if sum(len(check.output) + len(check.notes) for check in included) > MAX_INCLUDED_TEXT_CHARS:
                included, fallbacks = [msgspec.structs.replace(check, output="", notes="") for check in included], []
            else:
                included_ids, fallbacks = {check.id for check in included}, list(map(self._check_update, included))
                checks = [check for check in checks if check.id not in included_ids]
            fields = agent_service_json(service, self.backend.settings.datacenter) | {"Meta": service.meta}
            body = {"Token": token, "Service": fields, "Checks": list(map(_check_json, included))}
            yield _Update(f"service {service.id}", body, fallbacks if stored else ())
        yield from map(self._check_update, checks)

    def _with_overridden_tags(self, service: Service, stored: RowSummary | None) -> Service:
        """With `EnableTagOverride`, keep the catalog's tags until the service is registered with other ones."""
        has_new_tags = self._written_tags.get(service.id, service.tags) != service.tags
        if not service.enable_tag_override or has_new_tags or stored is None or stored.tags is None:
            return service
        return msgspec.structs.replace(service, tags=stored.tags)

    def _check_update(self, check: Check) -> _Update:
        fallbacks = []
        if check.status == CRITICAL and check.type != MAINTENANCE:
            # At their quota, the servers accept no new check except this one, which also hides the instance.
            id_ = SERVICE_MAINTENANCE_PREFIX + check.service_id if check.service_id else NODE_MAINTENANCE_ID
            fallbacks = [self._check_update(Check(check.node, id_, service_id=check.service_id, type=MAINTENANCE))]
        return _Update(f"check {check.id}", {"Token": self._token_of(check), "Checks": [_check_json(check)]}, fallbacks)

    def _token_of(self, row: Service | Check) -> str:
        return self._tokens.for_registration(self._state.registration_of(row))

    def _owns(self, remote: NodeSummary) -> bool:
        return remote.identity == protocol.identity_of(self._state.node)

    # --- Requests ------------------------------------------------------------------------------

    async def _read_node(self) -> NodeSummary:
        call = self._call("GET", protocol.NODE_PATH)
        return decode_response(await self._servers.request(call), NodeSummary)

    async def _register_node(self, version: int) -> int:
        node, datacenter = self._state.node, self.backend.settings.datacenter
        body = {"ID": node.id, "Address": node.address, "Datacenter": datacenter, "Meta": _own_meta(node.meta)}
        return await self._write("PUT", protocol.NODE_PATH, version, body)

    async def _write(self, method: str, path: str, version: int, body: Json) -> int:
        call = self._call(method, path, f"?version={version}")._replace(body=msgspec.json.encode(body))
        try:
            version = decode_response(await self._servers.request(call), int)
        except ServerError:
            self._may_have_delayed_write = True
            raise
        self._may_have_delayed_write = False
        return version

    def _call(self, method: str, path: str, query: str = "") -> Call:
        return Call(method, path + self.backend.node_name + query, token_header(self._tokens.get("agent")))

    def _warn(self, action: str, error: ConsulError) -> None:
        if self._log_limiter.allow((action, error.status), self.backend.group.now_ms()) is not None:
            _log.warning("%s: %s", action, error)


def _own_meta(meta: Mapping[str, str] | None) -> dict[str, str]:
    """Return a node's metadata without the keys that the servers add."""
    return {key: value for key, value in (meta or {}).items() if not key.startswith("consul-")}


def _check_json(check: Check) -> Json:
    """Return a check without its definition, whose URL, headers or arguments may contain credentials."""
    return {
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Output": check.output,
        "Notes": check.notes,
        "ServiceID": check.service_id,
        "Type": check.type,
        "Interval": check.interval,
        "Timeout": check.timeout,
    }
