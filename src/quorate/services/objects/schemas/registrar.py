"""Registers the schema of a node's user code, and keeps the code from running until the cluster has accepted it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from quorate.common.backoff import RetryDelays
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import ChangeResponse, RegisteredSchema, SchemaCheck, SchemaStatus
from quorate.objects.model.schema import Incompatibility, Schema, incompatible_changes, misleading_changes, parse_schema
from quorate.objects.protocol.messages import SHOW_ARGUMENTS, Catalogue, TaskSpec
from quorate.objects.protocol.schema_parts import SchemaPart, called_function
from quorate.services.common.schema_registry import (
    AccessRule,
    CodeRefusedError,
    ConfirmAccess,
    Retirement,
    RunSchema,
    SchemaRecord,
    SchemaRegistry,
    SetRetirement,
)
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.routing.messages import ChangedFunctions, PeerMessenger
from quorate.services.objects.schemas.code_routes import CodeRoutes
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

    The worker receives no work until its schema is accepted, superseded or refused.
    """

    def __init__(self, host: RouterHost, messenger: PeerMessenger, worker: WorkerClient, scanner: PartScanner) -> None:
        self.is_refused = False
        """Whether this node's code must not run, which includes superseded code. The router hands on all requests."""
        self._host: Final = host
        self._messenger: Final = messenger
        self._worker: Final = worker
        self._scanner: Final = scanner
        self._registry = SchemaRegistry()
        self.fence = self._registry.fence()
        """The fence that the leaders of shards must log."""
        self.disabled: frozenset[AccessRule] = frozenset()
        """The access rules in force, as far as this node knows."""
        self.routes = CodeRoutes(self._registry, (), host.node_id, 0)
        self._schemas: list[Schema] = []
        """The parsed records of the registry."""
        self._compared: tuple[Schema, list[Incompatibility]] | None = None
        """The last result of `_conflicts`. It holds until the records or the state of a part change."""
        self._loaded: tuple[Catalogue, Schema] | None = None
        self.number = 0
        """The number of this node's schema, or 0 while it is not accepted."""
        self._refusal: str | None = None
        self._is_refusal_final = False
        self._attempt: tuple[int, Retirement] | None = None
        """The retirement that the running task has proposed, and the version that the registry would then have."""
        self._tasks: Final = BackgroundTasks()
        self._is_standing_by = False
        """Whether the code is superseded, but would take over in a rollback."""
        self._has_checked_start = False
        self._announced = ChangedFunctions(0, ())
        self._is_stopped = False
        worker.on_loaded = self._on_loaded

    def stop(self) -> None:
        self._is_stopped = True
        self._tasks.cancel()

    # --- queries ---------------------------------------------------------------------------------------

    def newer_nodes(self, functions: Collection[str] = ()) -> list[NodeId]:
        """Return the connected nodes among `CodeRoutes.newer_members`. Without code, every schema counts as later."""
        return [node for node in self.routes.newer_members(functions) if self._host.is_connected(node)]

    def may_run(self, task: TaskSpec) -> bool:
        """Return whether the schemas let this node's code run a task."""
        return task.schema <= self.number and called_function(task.url) not in self.routes.outdated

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
        own = None if self._loaded is None else self._loaded[1]
        return SchemaStatus(
            version=registry.version,
            registered=tuple(registered),
            number=self.number or None,
            is_pending=own is not None and not (self.number or self._is_standing_by or self._refusal),
            refusal=self._refusal,
            is_refusal_final=self._is_refusal_final,
            superseded=registry.number_of(own.digest) if own is not None and self._is_standing_by else None,
            is_rollback_due=own is not None and self._is_rollback_due(own),
            is_code_awaited=registry.is_code_awaited,
            stranded=tuple(f"{part.name} of schema {part.number}" for part in registry.stranded),
            held_rules=self._held_rules(),
        )

    def _held_rules(self) -> tuple[AccessRule, ...]:
        """Return the rules that await confirmation, unless they make no difference to clients."""
        declared = self._registry.declared_rules()
        # The rule of a class that is gone still applies to the tasks that get the strictest rules of any class.
        redundant = {"delete", SHOW_ARGUMENTS, *(operation for _, operation in declared)}
        return tuple(
            (name, operation)
            for name, operation in sorted({*self._registry.disabled} - declared)
            if name in self._schemas[-1].classes or operation not in redundant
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
        problems = _find_obstacles(running, schema, conflicts) + misleading_changes(self._schemas, schema)
        if conflicts and not problems:
            problems = _describe_stored(conflicts, await self._scanner.find_stored(_parts_of(conflicts)))
        return SchemaCheck(not problems, number, problems)

    def _conflicts(self, schema: Schema) -> list[Incompatibility]:
        """Return the parts that a schema cannot read, except those without data and those that it has stranded."""
        if self._compared is None or self._compared[0] is not schema:
            exempt = {*self._registry.retired}.difference(self._registry.unconfirmed)
            if self._is_last(schema):
                exempt.update(self._registry.stranded)
            changes = incompatible_changes(self._schemas, schema)
            self._compared = schema, [change for change in changes if change.part not in exempt]
        return self._compared[1]

    # --- events ----------------------------------------------------------------------------------------

    def on_registry_change(self) -> None:
        """Adopt the host's registry, if it is new."""
        registry = self._host.schema_registry()
        if registry is None or registry is self._registry or self._is_stopped:
            return
        previous, self._registry = self._registry, registry
        if _stored_formats(registry) != _stored_formats(previous):
            self._schemas += [parse_schema(record.json) for record in registry.records[len(self._schemas) :]]
            self._compared = None
        self.fence = replace(registry.fence(), indexes=self._common_indexes())
        self.disabled = frozenset((*registry.disabled, *self.fence.disabled))
        # The task that has begun a retirement must be left to finish it.
        if registry.retirement is None or (registry.version, registry.retirement) != self._attempt:
            self._restart()

    def on_changed_functions(self, message: ChangedFunctions) -> None:
        """Stop running the functions that a schema has changed, if a peer has heard of it before this node."""
        if message.schema_count > len(self._schemas):
            self._announced = message
            self.routes.outdated.update(message.names)

    def _on_loaded(self, catalogue: Catalogue) -> None:
        """Handle the start of a worker process. A restarted one may have imported modules that have changed."""
        if self._loaded is not None and catalogue.schema == self._loaded[0].schema:
            self._loaded = catalogue, self._loaded[1]
            if self._worker.catalogue is not None:
                self._worker.resume(catalogue)
            return
        self._loaded = catalogue, parse_schema(catalogue.schema)
        self._worker.catalogue, self.number, self._refusal, self._is_refusal_final = None, 0, None, False
        self._is_standing_by = False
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
            self._update_routes()
            return
        catalogue, schema = self._loaded
        own_number = registry.number_of(schema.digest)
        stranded = registry.records[own_number - 1].stranded if own_number else ()
        self._worker.set_schemas([record.json for record in registry.records], registry.retired, stranded)
        is_recorded = registry.members.get(node) == schema.digest
        # A stale registry is safe here, because the shards reject every part that was retired since.
        was_accepted = self.number > 0
        self.number = own_number if (is_recorded and not self._is_standing_by) or self._is_usable(schema) else 0
        self._update_routes()
        if self.number:
            self._refusal, self._is_refusal_final, self._is_standing_by = None, False, False
        if was_accepted != (self.number > 0):
            self.is_refused = was_accepted
            if self.number:
                _log.info("the object code runs as schema %d", self.number)
            self._worker.resume(catalogue)
        if registry.retirement is not None or registry is not self._host.schema_registry():
            return
        if is_recorded and not self._has_checked_start:
            self._tasks.spawn(self._check_for_missed_rollout())
        self._has_checked_start |= not is_recorded
        if not (is_recorded or (self._is_standing_by and self._is_superseded(schema))) or self._is_rollback_due(schema):
            self._tasks.spawn(self._register(schema))
        elif registry.stranded and self._is_last(schema):
            self._tasks.spawn(self._recheck_stranded(schema))

    def _update_routes(self) -> None:
        routes = self.routes = CodeRoutes(self._registry, self._schemas, self._host.node_id, self.number)
        self._messenger.preamble = ChangedFunctions(len(self._schemas), routes.changed) if routes.changed else None
        self.on_changed_functions(self._announced)

    def _is_last(self, schema: Schema) -> bool:
        return bool(self._schemas) and schema.digest == self._schemas[-1].digest

    def _is_usable(self, schema: Schema) -> bool:
        """Return whether a schema is the last one that was registered, and can read all other data.

        An earlier schema needs a new number even without conflicts, because a worker never reads data with a later one.
        """
        return self._is_last(schema) and not self._conflicts(schema)

    def _is_vetted(self, schema: Schema) -> bool:
        """Return whether a member runs this node's schema, or this node stands by with it."""
        return self._is_standing_by or schema.digest in self._registry.members.values()

    def _is_superseded(self, schema: Schema) -> bool:
        """Return whether this node must not start to run its schema, because the cluster has moved on from it.

        A newer release that has only lost its last member, without an operator's rollback, may be deployed again.
        """
        registry = self._registry
        is_old = registry.is_older(schema.digest) or registry.is_withdrawn(schema.digest) or self._is_vetted(schema)
        return is_old and registry.has_successor(schema.digest, self._host.node_id)

    def _is_rollback_due(self, schema: Schema) -> bool:
        """Return whether this node's schema must take over, because no member runs a later one any more."""
        return self._is_vetted(schema) and not self._is_last(schema) and not self._is_superseded(schema)

    def _awaits_rollback(self) -> bool:
        """Return whether the last schema has lost its members, and the code of some node is about to take over."""
        registry = self._registry
        if registry.members:
            return not (registry.is_code_awaited or registry.nodes_running(len(registry.records)))
        return self._loaded is not None and self._is_rollback_due(self._loaded[1])

    # --- operators' commands ---------------------------------------------------------------------------

    async def roll_back(self, number: int) -> ChangeResponse:
        """Register an earlier schema again, unless stored data needs a later one. The caller must set a timeout."""
        retries, has_tried = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random), False
        while True:
            if await self.refresh() and (registry := self._registry).retirement is None:
                if not 0 < number <= len(self._schemas):
                    return ChangeResponse(problem=f"there is no schema {number}; see `quorate schema list`")
                if self._is_last(schema := self._schemas[number - 1]):
                    return ChangeResponse(done=True, changed=has_tried)
                conflicts, has_tried = self._conflicts(schema), True
                problems = _find_obstacles(registry, schema, conflicts) or await self._retire(
                    registry, conflicts, _registration(None, schema)
                )
                if problems:
                    heading = f"schema {number} is incompatible with the stored data:"
                    return ChangeResponse(problem="\n".join([heading, *problems]))
            await retries.sleep()

    async def confirm_access(self) -> ChangeResponse:
        """Drop the access rules that a rollback or a removal has kept in force. The caller must set a timeout.

        An automatic rollback must finish first, because the rules of the last schema cannot be dropped.
        """
        retries, has_tried = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random), False
        while True:
            if await self.refresh() and (registry := self._registry).retirement is None and not self._awaits_rollback():
                if not registry.held and {*registry.disabled} == registry.declared_rules():
                    await self._scanner.find_stored((), self.fence)
                    return ChangeResponse(done=True, changed=has_tried)
                has_tried = True
                await self._host.change_schemas(registry.version, ConfirmAccess())
            await retries.sleep()

    # --- changes of the registry -----------------------------------------------------------------------

    async def _register(self, schema: Schema) -> None:
        """Try to register a schema, until a change of the registry cancels this task."""
        retries = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random)
        rechecks = RetryDelays(RECHECK_DELAY_S, MAX_RECHECK_DELAY_S, self._host.random)
        if len(members := self._host.members()) > MAX_RACING_MEMBERS:
            recorded, own_node = self._registry.members, self._host.node_id
            is_due = self._is_rollback_due(schema)
            ahead = [node for node in members if node < own_node and (is_due or node not in recorded)]
            await asyncio.sleep(RETRY_DELAY_S * sum(map(self._host.is_connected, ahead)))
        while not (self._is_standing_by and self._is_superseded(schema)):
            problems: tuple[str, ...] = ()
            with contextlib.suppress(TimeoutError):
                problems = await self._try_to_register(schema)
            if problems:
                self._refuse(problems)
                await rechecks.sleep()
            else:
                await retries.sleep()

    async def _try_to_register(self, schema: Schema) -> tuple[str, ...]:
        """Take the next step toward running a schema. Return why it is refused, if it is. Raises `TimeoutError`."""
        host, registry, conflicts = self._host, self._registry, self._conflicts(schema)
        node, run = host.node_id, _registration(host.node_id, schema)
        if registry.retirement is not None:
            return ()  # This node is serving an operator's rollback.
        if self._is_usable(schema):
            await host.change_schemas(registry.version, RunSchema(node, schema.digest))
            return ()
        if self._is_rollback_due(schema):
            return await self._retire(registry, conflicts, run, may_strand=True)
        is_superseded = self._is_superseded(schema)
        misleading = misleading_changes(self._schemas, schema)
        if (conflicts or misleading or is_superseded) and not await self.refresh():
            return ()
        problems = _find_obstacles(registry.with_only_members(registry.members.keys() - {node}), schema, conflicts)
        problems += misleading
        if not problems and not is_superseded and not (problems := await self._retire(registry, conflicts, run)):
            return ()
        if node in registry.members:
            # The node gives up its previous schema only now, because that can start a rollback.
            await host.change_schemas(registry.version, RunSchema(node, ""))
            return ()
        problems = problems or _describe_stored(conflicts, await self._find_stored(conflicts))
        if not problems:
            _log.warning("the object code is superseded, so this node hands on all requests")
            self._is_standing_by = True
            self._hand_on_all_work(None)
        return problems

    async def _find_stored(self, conflicts: Sequence[Incompatibility]) -> set[SchemaPart]:
        """Return the conflicting parts that may have data. Raises `TimeoutError`."""
        async with asyncio.timeout(SCAN_TIMEOUT_S):
            stored = await self._scanner.find_stored(_parts_of(conflicts)) if conflicts else set()
        return stored.union(conflict.part for conflict in conflicts if not conflict.can_retire)

    async def _retire(
        self,
        registry: SchemaRegistry,
        conflicts: Sequence[Incompatibility],
        run: RunSchema,
        *,
        may_strand: bool = False,
    ) -> tuple[str, ...]:
        """Try once to fence the conflicting parts and the new access rules, and to apply `run`. Raises `TimeoutError`.

        Return the conflicts that have data. If `may_strand`, they become `SchemaRegistry.stranded` instead.
        """
        host, version, start_ms = self._host, registry.version, self._host.now_ms()
        stored = await self._find_stored(conflicts)
        if stored and not may_strand:
            return _describe_stored(conflicts, stored)
        run = replace(run, stranded=tuple(sorted(stored)))
        parts = tuple(part for part in _parts_of(conflicts) if part not in stored)
        declared = run.record.disabled if run.record is not None and registry.records else ()
        rules = tuple(rule for rule in declared if rule not in registry.disabled)
        if not parts and not rules:
            if run.record is not None:
                await host.change_schemas(version, run)
            return ()
        if not conflicts:
            await self._scanner.find_stored(())  # Waits for all shards without blocking the registry.
        timeout_ms = MIN_RETIREMENT_TIMEOUT_MS + 2 * min(host.now_ms() - start_ms, int(1000 * SCAN_TIMEOUT_S))
        attempt = self._attempt = version + 1, Retirement(host.node_id, parts, timeout_ms, rules)
        try:
            if await host.change_schemas(version, SetRetirement(attempt[1])) and self._registry.version == version + 1:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout_ms / 1000):
                        stored = await self._scanner.find_stored(parts, self.fence)
                    await host.change_schemas(version + 1, SetRetirement(None) if stored else run)
        except asyncio.CancelledError:
            self._end_attempt(attempt)
            raise
        self._end_attempt(attempt)
        return ()

    def _end_attempt(self, attempt: tuple[int, Retirement]) -> None:
        """Cancel this node's retirement if it is unfinished, now or when the registry shows it."""
        if self._attempt is attempt:
            self._attempt = None
            if self._registry.retirement is not None:
                self._restart()

    async def _check_for_missed_rollout(self) -> None:
        """Stand by if this member has started with its recorded schema, but all others have moved on to later ones.

        The code runs until a quorum can tell. The member stays recorded, so its access rules still apply.
        """
        while not await self.refresh():  # noqa: ASYNC110
            await asyncio.sleep(MAX_RETRY_DELAY_S)
        self._has_checked_start = True
        if 0 < len(self.routes.newer_members(())) == len(self._registry.members) - 1:
            self._is_standing_by = True
            self._restart()

    async def _recheck_stranded(self, schema: Schema) -> None:
        """Retire the stranded parts once their data has been deleted. One node does this for the whole cluster."""
        host, registry = self._host, self._registry
        conflicts = [each for each in incompatible_changes(self._schemas, schema) if each.part in registry.stranded]
        rechecks = RetryDelays(RECHECK_DELAY_S, MAX_RECHECK_DELAY_S, host.random)
        while True:
            await rechecks.sleep()
            if not any(node < host.node_id and host.is_connected(node) for node in registry.nodes_running(self.number)):
                with contextlib.suppress(TimeoutError):
                    await self._retire(registry, conflicts, RunSchema(host.node_id, schema.digest), may_strand=True)

    async def _cancel_retirement(self, version: int, retirement: Retirement) -> None:
        """Cancel an attempt whose node has failed, so that the shards accept its parts again."""
        if retirement.node != self._host.node_id:
            await asyncio.sleep(retirement.timeout_ms / 1000)
        while not await self._host.change_schemas(version, SetRetirement(None)):  # noqa: ASYNC110
            await asyncio.sleep(MAX_RETRY_DELAY_S)

    def _refuse(self, problems: tuple[str, ...]) -> None:
        reason = "\n".join(problems)
        self._is_refusal_final = not self._registry.members
        if len(self._host.members()) == 1:
            self._host.fail(CodeRefusedError(reason))
            return
        if reason != self._refusal:
            _log.error("the object code is refused, so this node hands on all requests:\n%s", reason)
        self._hand_on_all_work(reason)

    def _hand_on_all_work(self, refusal: str | None) -> None:
        assert self._loaded is not None
        self._refusal, self.is_refused = refusal, True
        if self._worker.catalogue is None:
            self._worker.resume(self._loaded[0])


def _registration(node: NodeId | None, schema: Schema) -> RunSchema:
    return RunSchema(node, schema.digest, SchemaRecord(schema.digest, schema.to_json(), schema.disabled))


def _stored_formats(registry: SchemaRegistry) -> tuple[object, ...]:
    """Return the fields of a registry that determine which data code must read and may write."""
    return registry.records, registry.retired, registry.unconfirmed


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
