"""Registers the schema of a node's user code, and keeps the code from running until the cluster has accepted it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from quorate.common.backoff import Backoff
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import RegisteredSchema, SchemaCheck, SchemaStatus
from quorate.objects.model.schema import Incompatibility, Schema, incompatible_changes, parse_schema
from quorate.objects.protocol.messages import Catalogue
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.services.common.schema_registry import (
    CodeRefusedError,
    Retirement,
    RunSchema,
    SchemaRegistry,
    SetRetirement,
)
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.schemas.scan import PartScanner
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import RouterHost

_log = logging.getLogger(__name__)

RETRY_DELAY_S: Final = 0.05
MAX_RETRY_DELAY_S: Final = 1.0
RECHECK_DELAY_S: Final = 2.0
MAX_RECHECK_DELAY_S: Final = 60.0
"""Refused code is checked again at growing intervals, because the data that it cannot read may be gone by then."""
MAX_RACING_MEMBERS: Final = 9
"""In a larger cluster, new members register in the order of their IDs. Each registration invalidates all concurrent
ones, so 100 nodes that raced would submit about 5,000 commands.
"""
SCAN_TIMEOUT_S: Final = 60.0
MIN_RETIREMENT_TIMEOUT_MS: Final = 3_000
"""A `Retirement` may take this long, plus twice the duration of the first scan."""


class SchemaRegistrar:
    """Registers this node's schema, and tells the router which schemas the other members run.

    The worker receives no work until its schema is accepted or refused.
    """

    def __init__(self, host: RouterHost, worker: WorkerClient, scanner: PartScanner) -> None:
        self.is_refused = False
        """Whether this node's code is loaded but must not run. The router then hands on all requests."""
        self._host: Final = host
        self._worker: Final = worker
        self._scanner: Final = scanner
        self._registry = SchemaRegistry()
        self.fence = self._registry.fence()
        """The fence that the leaders of shards must log."""
        self._schemas: list[Schema] = []
        """The parsed records of the registry."""
        self._compared: tuple[Schema, list[Incompatibility]] | None = None
        """The last result of `_conflicts`. It holds until a record is added or a shard is recovered."""
        self._loaded: tuple[Catalogue, Schema] | None = None
        self.number = 0
        """The number of this node's schema, or 0 while it is not accepted."""
        self._refusal: str | None = None
        self._is_refusal_final = False
        self._attempt: tuple[int, Retirement] | None = None
        """The retirement that the running task has proposed, and the version that the registry would then have."""
        self._tasks: Final = BackgroundTasks()
        self._was_recorded = False
        """Whether this process has seen a record of the schema that its node runs, or ran before a restart."""
        self._is_stopped = False
        worker.on_loaded = self._on_loaded

    def stop(self) -> None:
        self._is_stopped = True
        self._tasks.cancel()

    # --- queries ---------------------------------------------------------------------------------------

    def newer_nodes(self) -> list[NodeId]:
        """Return the reachable nodes that run a later schema, or any schema if this node is refused, newest first."""
        return [node for _, node in self._newer_members() if self._host.is_connected(node)]

    def is_known(self, type_name: str, method: str) -> bool:
        """Return whether a member with a later schema has a method, even if that member is down.

        An empty `type_name` means a transaction, and an empty `method` means the class itself.
        """
        schemas = [self._schemas[number - 1] for number, _ in self._newer_members()]
        return any(each.has_function(type_name, method) if method else type_name in each.classes for each in schemas)

    def has_newer_index(self, type_name: str, field: str) -> bool:
        """Return whether a member with a later schema indexes a field, even if that member is down."""
        states = [self._schemas[number - 1].classes.get(type_name) for number, _ in self._newer_members()]
        return any(state is not None and field in state.indexes for state in states)

    def is_rolled_out(self) -> bool:
        """Return whether all members that run code have the same schema."""
        return len({*self._registry.members.values()}) == 1

    def _common_indexes(self) -> tuple[tuple[str, str], ...]:
        """Return the class name and id of each index that all members have."""
        schemas = [self._schemas[self._registry.number_of(digest) - 1] for digest in self._registry.members.values()]
        declared = [
            {(name, index.id) for name, state in schema.classes.items() for index in state.indexes.values()}
            for schema in schemas
        ]
        return tuple(sorted(set.intersection(*declared))) if declared else ()

    def _newer_members(self) -> list[tuple[int, NodeId]]:
        registry, own_node = self._registry, self._host.node_id
        members = [(registry.number_of(digest), node) for node, digest in registry.members.items() if node != own_node]
        return sorted([member for member in members if member[0] > self.number], reverse=True)

    async def refresh(self) -> bool:
        """Wait until this node knows every schema that was registered before this call. Return False if that failed."""
        return await self._host.refresh_schemas()

    def describe(self) -> SchemaStatus:
        """Return the registry and the state of this node's code, for the status document."""
        registry = self._registry
        registered = [
            RegisteredSchema(
                number,
                record.digest,
                tuple(registry.nodes_running(number)) if registry.number_of(record.digest) == number else (),
                tuple(part.name for part in registry.retired if part.number == number),
            )
            for number, record in enumerate(registry.records, 1)
        ]
        return SchemaStatus(
            version=registry.version,
            registered=tuple(registered),
            number=self.number or None,
            is_pending=self._loaded is not None and not self.number and self._refusal is None,
            refusal=self._refusal,
            is_refusal_final=self._is_refusal_final,
        )

    async def check(self, schema_json: str) -> SchemaCheck | None:
        """Return whether a rollout of a schema would be accepted now, or None if a group is unavailable.

        Nothing is changed. The caller must set a timeout. Raises `ValueError` if the JSON is not a schema.
        """
        schema = parse_schema(schema_json)
        if not await self.refresh():
            return None
        registry = self._registry
        number = registry.number_of(schema.digest) or None
        conflicts = self._conflicts(schema)
        if number is not None and not conflicts and len(registry.nodes_running(number)) == len(self._host.members()):
            return SchemaCheck(True, number)
        # The only member stops its old code before it starts the new one.
        running = registry if len(self._host.members()) > 1 else registry.with_only_members(())
        problems = _find_obstacles(running, schema, conflicts)
        if conflicts and not problems:
            problems = _describe_stored(conflicts, await self._scanner.find_stored(_parts_of(conflicts)))
        return SchemaCheck(not problems, number, problems)

    def _conflicts(self, schema: Schema) -> list[Incompatibility]:
        """Return the parts that a schema cannot read, except those that are known to have no data."""
        if self._compared is None or self._compared[0] is not schema:
            retired = {*self._registry.retired}.difference(self._registry.unconfirmed)
            changes = incompatible_changes(self._schemas, schema)
            self._compared = schema, [change for change in changes if change.part not in retired]
        return self._compared[1]

    # --- events ----------------------------------------------------------------------------------------

    def on_registry_change(self) -> None:
        """Adopt the host's registry, if it is new."""
        registry = self._host.schema_registry()
        if registry is None or registry is self._registry or self._is_stopped:
            return
        previous, self._registry = self._registry, registry
        self._was_recorded |= self._host.node_id in registry.members
        if (registry.records, registry.unconfirmed) != (previous.records, previous.unconfirmed):
            self._schemas += [parse_schema(record.json) for record in registry.records[len(self._schemas) :]]
            self._compared = None
            self._worker.set_schemas([record.json for record in registry.records], registry.retired)
        self.fence = replace(registry.fence(), indexes=self._common_indexes())
        # The task that has begun a retirement must be left to finish it.
        if registry.retirement is None or (registry.version, registry.retirement) != self._attempt:
            self._restart()

    def _on_loaded(self, catalogue: Catalogue) -> None:
        """Handle the start of a worker process. A restarted one may have imported modules that have changed."""
        if self._loaded is not None and catalogue.schema == self._loaded[0].schema:
            self._loaded = catalogue, self._loaded[1]
            if self._worker.catalogue is not None:
                self._worker.resume(catalogue)
            return
        self._loaded = catalogue, parse_schema(catalogue.schema)
        self._worker.catalogue, self.number, self._refusal, self._is_refusal_final = None, 0, None, False
        self._restart()

    def _restart(self) -> None:
        """Decide from the local registry whether the code may run, and start the changes that it still needs."""
        self._tasks.cancel()
        self._attempt = None
        if self._is_stopped:
            return
        registry, node = self._registry, self._host.node_id
        if registry.retirement is not None:
            self._tasks.spawn(self._cancel_retirement(registry.version, registry.retirement))
        if self._loaded is None:
            return
        catalogue, schema = self._loaded
        is_recorded = registry.members.get(node) == schema.digest
        # A stale registry is safe here, because the shards reject every part that was retired since.
        was_accepted = self.number > 0
        self.number = registry.number_of(schema.digest) if is_recorded or self._is_usable(schema) else 0
        if self.number:
            self._refusal, self._is_refusal_final = None, False
        if was_accepted != (self.number > 0):
            self.is_refused = was_accepted
            if self.number:
                _log.info("the object code runs as schema %d", self.number)
            self._worker.resume(catalogue)
        must_register = not is_recorded or self._is_rollout_abandoned(schema)
        if must_register and registry.retirement is None and registry is self._host.schema_registry():
            self._tasks.spawn(self._register(schema))

    def _is_usable(self, schema: Schema) -> bool:
        """Return whether a schema is the last one that was registered, and can read all other data.

        An earlier schema needs a new number even without conflicts, because a worker never reads data with a later one.
        """
        return 0 < self._registry.number_of(schema.digest) == len(self._registry.records) and not self._conflicts(
            schema
        )

    def _is_joining_rollout(self, schema: Schema) -> bool:
        """Return whether this node is new, and has the older schema of a rollout in progress.

        That is not a rollback. The node shares the number of the members that have yet to get the newer code.
        """
        running, number = self._registry.members.values(), self._registry.number_of(schema.digest)
        is_superseded = any(self._registry.number_of(digest) > number for digest in running)
        return not self._was_recorded and schema.digest in running and is_superseded

    def _is_rollout_abandoned(self, schema: Schema) -> bool:
        """Return whether the last member with a later schema has left, and this schema can read what it has written.

        The schema then needs a new number, as in any other rollback.
        """
        is_superseded = self.number < len(self._registry.records)
        return is_superseded and not self._newer_members() and not self._conflicts(schema)

    # --- changes of the registry -----------------------------------------------------------------------

    async def _register(self, schema: Schema) -> None:
        """Try to register a schema, until a change of the registry cancels this task."""
        retries = Backoff(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random)
        rechecks = Backoff(RECHECK_DELAY_S, MAX_RECHECK_DELAY_S, self._host.random)
        if len(members := self._host.members()) > MAX_RACING_MEMBERS:
            ahead = [node for node in members if node < self._host.node_id and node not in self._registry.members]
            await asyncio.sleep(RETRY_DELAY_S * sum(map(self._host.is_connected, ahead)))
        while True:
            problems: tuple[str, ...] = ()
            with contextlib.suppress(TimeoutError):
                problems = await self._try_to_register(schema)
            if problems:
                self._refuse(problems)
                await rechecks.sleep()
            else:
                await retries.sleep()

    async def _try_to_register(self, schema: Schema) -> tuple[str, ...]:
        """Take the next step toward running a schema. Return why the schema is refused, if it is."""
        host, registry, conflicts = self._host, self._registry, self._conflicts(schema)
        run = RunSchema(host.node_id, schema.digest, "" if self._is_usable(schema) else schema.to_json())
        if registry.retirement is not None:
            await host.change_schemas(registry.version, SetRetirement(None))  # An earlier attempt has failed.
        elif self._is_joining_rollout(schema):
            await host.change_schemas(registry.version, RunSchema(host.node_id, schema.digest))
        elif not conflicts:
            await host.change_schemas(registry.version, run)
        elif host.node_id in registry.members:
            await host.change_schemas(registry.version, RunSchema(host.node_id, ""))
        elif await self.refresh():
            return _find_obstacles(registry, schema, conflicts) or await self._retire(registry.version, conflicts, run)
        return ()

    async def _retire(self, version: int, conflicts: Sequence[Incompatibility], run: RunSchema) -> tuple[str, ...]:
        """Retire the conflicting parts and apply `run`, or return why not. Raises `TimeoutError`."""
        host, parts = self._host, _parts_of(conflicts)
        start_ms = host.now_ms()
        async with asyncio.timeout(SCAN_TIMEOUT_S):
            stored = await self._scanner.find_stored(parts)
        if stored:
            return _describe_stored(conflicts, stored)
        retirement = Retirement(host.node_id, parts, MIN_RETIREMENT_TIMEOUT_MS + 2 * (host.now_ms() - start_ms))
        self._attempt = version + 1, retirement
        if await host.change_schemas(version, SetRetirement(retirement)) and self._registry.version == version + 1:
            async with asyncio.timeout(retirement.timeout_ms / 1000):
                stored = await self._scanner.find_stored(parts, self.fence)
            await host.change_schemas(version + 1, SetRetirement(None) if stored else run)
        return ()

    async def _cancel_retirement(self, version: int, retirement: Retirement) -> None:
        """Cancel an attempt whose node has failed, so that the shards accept its parts again."""
        if retirement.node != self._host.node_id:
            await asyncio.sleep(retirement.timeout_ms / 1000)
        while not await self._host.change_schemas(version, SetRetirement(None)):  # noqa: ASYNC110
            await asyncio.sleep(MAX_RETRY_DELAY_S)

    def _refuse(self, problems: tuple[str, ...]) -> None:
        assert self._loaded is not None
        reason = "\n".join(problems)
        self._is_refusal_final = not self._registry.members
        if len(self._host.members()) == 1:
            self._host.fail(CodeRefusedError(reason))
            return
        if reason != self._refusal:
            _log.error("the object code is refused, so this node hands on all requests:\n%s", reason)
        self._refusal, self.is_refused = reason, True
        if self._worker.catalogue is None:
            self._worker.resume(self._loaded[0])


def _parts_of(conflicts: Iterable[Incompatibility]) -> tuple[SchemaPart, ...]:
    return tuple(sorted({conflict.part for conflict in conflicts}))


def _messages_of(conflicts: Iterable[Incompatibility]) -> tuple[str, ...]:
    return tuple({conflict.message.strip("\n"): None for conflict in conflicts})


def _describe_stored(conflicts: Sequence[Incompatibility], stored: set[SchemaPart]) -> tuple[str, ...]:
    return _messages_of([conflict for conflict in conflicts if conflict.part in stored])


def _find_obstacles(registry: SchemaRegistry, schema: Schema, conflicts: Sequence[Incompatibility]) -> tuple[str, ...]:
    """Return why the conflicting parts cannot be retired even if they have no data.

    A rollback may retire the parts of a schema that members run. Other code may not while a rollout is in progress,
    because the second of two different rollouts would displace the first. Nor may it change such a class without a
    migration. It may change a method or remove a class, which a rolling restart could otherwise never do.
    """
    if permanent := [conflict for conflict in conflicts if not conflict.can_retire]:
        return _messages_of(permanent)
    own_number, is_rolling_out = registry.number_of(schema.digest), len({*registry.members.values()}) > 1
    in_use = [
        conflict
        for conflict in conflicts
        if (is_rolling_out or conflict.part.name in schema.classes)
        and registry.nodes_running(conflict.part.number)
        and conflict.part not in registry.retired
        and not 0 < own_number < conflict.part.number
    ]
    if not in_use:
        return ()
    nodes = sorted({node for conflict in in_use for node in registry.nodes_running(conflict.part.number)})
    names = f"node {nodes[0]} runs" if len(nodes) == 1 else f"nodes {', '.join(map(str, nodes))} run"
    return (*_messages_of(in_use), f"  Even if there is no such data yet, {names} code that may write it at any time.")
