"""Makes alias checks follow the health of another instance or node.

Each alias has one task, which reads its target, reports the worst status, and waits for a change. A server finds every
target in its store. A client agent stores only its own node, and follows an `AliasNode` with blocking queries.

Aliases can form a cycle, even across agents that cannot see each other's definitions. A failure would then circulate
forever. As in distance-vector routing, it therefore has a hop count: each alias prefixes the output that it copies,
prefers the failure with the fewest prefixes, and ignores one with `MAX_HOPS`. A failure whose cause is gone thus ends
after a bounded number of writes. This requires that every change to the start of an alias's output is written.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, TypeAlias
from urllib.parse import quote

import msgspec

from quorate.common.backoff import RetryDelays
from quorate.net.http1.client import ClientResponse
from quorate.services.consul.acl.access_control import AccessControl
from quorate.services.consul.agent.probes import MAX_OUTPUT_BYTES, Outcome
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import acl_rows
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import UpdateCheck
from quorate.services.consul.store.catalog_rows import CRITICAL, PASSING, WARNING, Check

ReadRemote: TypeAlias = Callable[[Check, str], Awaitable[ClientResponse]]
"""Sends a GET request to a server with the token that registered a check. Raises `ConsulError` if none answers."""

MAX_HOPS: Final = 8
MAX_NAME_CHARS: Final = 100
"""Longer check names are cut, so that the prefixes of all hops fit into an output."""
MIN_PAUSE_S: Final = 0.1
MAX_PAUSE_S: Final = 4.0
"""The pause between two reads of a target doubles after each failure, within these limits."""
MAX_OUTAGE_S: Final = 30.0
"""How long an alias keeps its status while no server answers, so that a restart of the servers fails no instance."""
_ACL_KEYS: Final = (
    acl_rows.MODES,
    *(acl_rows.VERSIONS + kind for kind in (acl_rows.TOKENS, acl_rows.POLICIES, acl_rows.ROLES)),
)
TARGET_PREFIXES: Final = (rows.SERVICE_PREFIX, rows.HEALTH_INDEX_PREFIX, rows.NODE_CHECKS_INDEX_PREFIX, *_ACL_KEYS)
"""The rows whose changes `Aliases.on_rows_changed` must receive."""
_HOP: Final = "Aliased check "


class _RemoteCheck(msgspec.Struct, rename="pascal"):
    """An item of /v1/health/node."""

    node: str
    name: str
    status: str
    output: str
    type: str
    id: str = msgspec.field(name="CheckID")
    service_id: str = msgspec.field(name="ServiceID")


class _RemoteNode(msgspec.Struct, rename="pascal"):
    """The response of /v1/catalog/node."""

    services: dict[str, msgspec.Raw]


class _Summary:
    """Combines the checks of a target into the outcome of an alias."""

    def __init__(self, alias: Check) -> None:
        self.outcome = Outcome(PASSING, "No checks found.")
        self._own_key = rows.check_key(alias.node, alias.id)
        self._rank = (False, -MAX_HOPS)

    def add(self, check: Check | _RemoteCheck) -> None:
        if rows.check_key(check.node, check.id) == self._own_key:
            return
        output = check.output[:MAX_OUTPUT_BYTES]
        if check.type != "alias":
            output = _without_hops(output)
        hops = output.count(_HOP)
        rank = (check.status == CRITICAL, -hops)
        if check.status in (WARNING, CRITICAL) and hops < MAX_HOPS and rank > self._rank:
            name = _without_hops(check.name[:MAX_NAME_CHARS])
            self._rank, self.outcome = rank, Outcome(check.status, f'{_HOP}"{name}" failing: {output}')
        elif self.outcome.status == PASSING:
            self.outcome = Outcome(PASSING, "All checks passing.")


class Aliases:
    """Runs the alias checks for which this node is responsible."""

    def __init__(self, backend: Backend, read_remote: ReadRemote | None) -> None:
        self._backend = backend
        self._read_remote = read_remote
        self._tasks: dict[bytes, tuple[Check, asyncio.Task[None]]] = {}
        self._waiters: dict[bytes, dict[asyncio.Event, None]] = {}
        """The events to set when a row changes, by its key."""

    def set(self, key: bytes, alias: Check | None) -> None:
        """Start, replace or (with None) stop an alias."""
        if (current := self._tasks.get(key)) is not None:
            if _is_same_registration(current[0], alias):
                return
            self._tasks.pop(key)[1].cancel()
        if alias is not None:
            is_remote = self._read_remote is not None and alias.definition.alias_node
            follow = self._follow_remote if is_remote else self._follow_stored
            self._tasks[key] = (alias, asyncio.get_running_loop().create_task(follow(alias)))

    def clear(self) -> None:
        for key in [*self._tasks]:
            self.set(key, None)

    def on_rows_changed(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            for event in self._waiters.get(key, ()):
                event.set()

    async def _report(self, alias: Check, outcome: Outcome) -> bool:
        """Write an outcome unless the row has it, and return whether the row now has it."""
        await self._backend.readable()
        row = rows.get_check(self._backend.store.table, alias.node, alias.id)
        if row is None or not _is_same_registration(alias, row):
            return False
        output = outcome.output.encode()[:MAX_OUTPUT_BYTES].decode(errors="ignore")
        if (row.status, row.output) == (outcome.status, output):
            return True
        command = UpdateCheck(row.node, row.id, outcome.status, output, row.modify_index)
        try:
            return bool(await self._backend.submit(command, flow=self))
        except ConsulError:
            return False

    # --- Targets in this node's store ----------------------------------------------------------

    async def _follow_stored(self, alias: Check) -> None:
        backoff = RetryDelays(MIN_PAUSE_S, MAX_PAUSE_S, self._backend.group.random)
        while True:
            if await self._report_and_wait(alias):
                backoff.reset()
            await backoff.sleep()

    async def _report_and_wait(self, alias: Check) -> bool:
        """Report the health of a stored target, and wait until it may have changed. Return False after a failure."""
        try:
            await self._backend.sync()  # A node that lags would report failures that are over.
        except ConsulError:
            return False
        changed, keys = asyncio.Event(), self._dependencies(alias)
        for key in keys:
            self._waiters.setdefault(key, {})[changed] = None
        try:
            return await self._report(alias, await self._read_stored(alias)) and await changed.wait()
        finally:
            for key in keys:
                del self._waiters[key][changed]
                if not self._waiters[key]:
                    del self._waiters[key]

    def _dependencies(self, alias: Check) -> list[bytes]:
        node, service_id = _target_of(alias)
        keys = [
            rows.check_key(alias.node, alias.id),  # A write with an unknown outcome can arrive late.
            rows.service_key(node, service_id) if service_id else rows.node_checks_index_key(node),
        ]
        if service := rows.get_service(self._backend.store.table, node, service_id):
            keys.append(rows.health_index_key(service.name))
        return [*keys, *_ACL_KEYS] if alias.definition.alias_node else keys

    async def _read_stored(self, alias: Check) -> Outcome:
        """Return the health of a stored target. It is read in steps, between which it can be removed or replaced."""
        (node, service_id), summary = _target_of(alias), _Summary(alias)
        owners = (service_id, "") if service_id and alias.definition.alias_access.reads_node else (service_id,)
        checks = (check for owner in owners for check in rows.scan_checks(self._backend.store, node, owner))
        try:
            while self._is_visible(alias):
                if (check := next(checks, None)) is None:
                    return summary.outcome
                # As in Consul, serfHealth is not among an agent's own checks.
                if alias.definition.alias_node or check.id != rows.SERF_CHECK_ID:
                    summary.add(check)
                await self._backend.pace(self)
        except ConsulError as error:
            return _failure(error)
        return _not_found(alias)

    def _is_visible(self, alias: Check) -> bool:
        """Return whether the target exists and the alias may read it. Raise `ConsulError` if its token is gone."""
        (name, service_id), access = _target_of(alias), alias.definition.alias_access
        table, authorizer = self._backend.store.table, ALLOW_ALL
        if alias.definition.alias_node:
            authorizer = self._backend.component(AccessControl).resolve_accessor(access.token_id)
        node = rows.get_node(table, name)
        if node is None or not authorizer.allows("node", node.name, "read"):
            return False
        if (service := rows.get_service(table, name, service_id)) is None:
            return not service_id
        is_listed = access.services is None or service.name in access.services
        return is_listed and authorizer.allows("service", service.name, "read")

    # --- Targets that a client agent reads from the servers ------------------------------------

    async def _follow_remote(self, alias: Check) -> None:
        loop, backoff = asyncio.get_running_loop(), RetryDelays(MIN_PAUSE_S, MAX_PAUSE_S, self._backend.group.random)
        deadline_s: float | None = None
        while True:
            try:
                outcome, queries = await self._read_from_servers(alias)
                deadline_s = None
                if outcome is not None and await self._report(alias, outcome):
                    await self._wait_for_any(alias, queries)
                    backoff.reset()
            except ConsulError as error:
                deadline_s = deadline_s or loop.time() + MAX_OUTAGE_S
                if error.status == 403 or loop.time() >= deadline_s:
                    await self._report(alias, _failure(error))
            await backoff.sleep()

    async def _read_from_servers(self, alias: Check) -> tuple[Outcome | None, list[str]]:
        """Return a target's health, or None to read it again, and the blocking queries that end when it changes."""
        node, service_id = quote(alias.definition.alias_node, safe=""), rows.fold_case(alias.definition.alias_service)
        health_path = f"/v1/health/node/{node}"
        checks, health_query = await self._read_json(alias, health_path, list[_RemoteCheck])
        summary, has_own_check = _Summary(alias), False
        for check in checks:
            if (owner := rows.fold_case(check.service_id)) in (service_id, ""):
                summary.add(check)
                has_own_check |= owner == service_id
            await self._backend.pace(self)
        if has_own_check:
            return summary.outcome, [health_query]
        found, catalog_query = await self._read_json(alias, f"/v1/catalog/node/{node}", _RemoteNode | None)
        if found is None or (service_id and service_id not in map(rows.fold_case, found.services)):
            return _not_found(alias), [health_query, catalog_query]
        if (await self._read_json(alias, health_path, msgspec.Raw))[1] != health_query:
            return None, []  # The target may have been registered, with a failing check, between the reads.
        return summary.outcome, [health_query, catalog_query]

    async def _read_json(self, alias: Check, path: str, result_type: Any) -> tuple[Any, str]:
        """Return the result of a read, and the blocking query that waits for the next one."""
        response = await self._get(alias, path)
        try:
            index = int(response.headers["x-consul-index"])
            return msgspec.json.decode(response.body, type=result_type), f"{path}?index={index}&wait=60s"
        except (KeyError, ValueError, msgspec.MsgspecError) as error:
            raise ConsulError(500, f"invalid response: {error}") from None

    async def _wait_for_any(self, alias: Check, queries: list[str]) -> None:
        tasks = [asyncio.create_task(self._get(alias, query)) for query in queries]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            next(task for task in tasks if task.done()).result()
        finally:
            for task in tasks:
                task.cancel()

    async def _get(self, alias: Check, target: str) -> ClientResponse:
        assert self._read_remote is not None
        response = await self._read_remote(alias, target)
        if response.status != 200:
            raise ConsulError(response.status, response.body[:MAX_OUTPUT_BYTES].decode(errors="replace"))
        return response


def _is_same_registration(alias: Check, row: Check | None) -> bool:
    return row is not None and (row.create_index, row.definition) == (alias.create_index, alias.definition)


def _target_of(alias: Check) -> tuple[str, str]:
    return alias.definition.alias_node or alias.node, alias.definition.alias_service


def _without_hops(text: str) -> str:
    """Keep foreign text from raising a hop count, which would hide a failure."""
    return text.replace(_HOP, _HOP.lower())


def _not_found(alias: Check) -> Outcome:
    node, service_id = _target_of(alias)
    if service_id:
        return Outcome(CRITICAL, f"Service {service_id} could not be found on node {node}")
    return Outcome(CRITICAL, f"Node {node} could not be found")


def _failure(error: ConsulError) -> Outcome:
    return Outcome(CRITICAL, f"Failure checking aliased node or service: {error.message}")
