"""Registers the schema of a node's user code, and keeps the code from running until the cluster has accepted it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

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
from quorate.services.objects.schemas.client_report import client_report, reset_fields
from quorate.services.objects.schemas.code_routes import CodeRoutes
from quorate.services.objects.schemas.release_policy import (
    CodeState,
    LocalRelease,
    ReleaseAction,
    plan_release,
    state_after_catch_up,
)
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


class _Code(NamedTuple):
    """The code that the worker has loaded."""

    catalogue: Catalogue
    schema: Schema
    release: str


class SchemaRegistrar:
    """Carries out the plans of `release_policy`, and tells the router which schemas the other members run."""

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
        self._code: _Code | None = None
        self._state, self._action = CodeState.PENDING, ReleaseAction.NONE
        self.number = 0
        """The number of this node's schema, or 0 while it is not accepted."""
        self._refusal = "", False
        """In the state `REFUSE`, the reason and `SchemaStatus.is_refusal_final`."""
        self._attempt: tuple[int, Retirement] | None = None
        """The retirement that the running task has proposed, and the version that the registry would then have."""
        self._tasks: Final = BackgroundTasks()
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

    def class_names(self) -> list[str]:
        """Return the classes of all registered schemas, including removed ones, whose tasks may remain."""
        return sorted({name for schema in self._schemas for name in schema.classes})

    def is_rolled_out(self) -> bool:
        """Return whether all members that run code have the same schema."""
        return len({*self._registry.members.values()}) == 1

    def _common_indexes(self) -> tuple[tuple[str, str], ...]:
        """Return the class name and id of each index that all members have."""
        schemas = [self._schemas[number - 1] for number in self._registry.members.values()]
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
        registry, code = self._registry, self._code
        registered = [
            RegisteredSchema(
                number,
                record.digest,
                tuple(node for node, each in registry.members.items() if each == number),
                tuple(part.name for part in registry.retired if part.number == number),
                record.release,
                [*registry.releases.values()].count(number),
            )
            for number, record in enumerate(registry.records, 1)
        ]
        refusal, is_final = self._refusal if self._state is CodeState.REFUSE else (None, False)
        return SchemaStatus(
            version=registry.version,
            registered=tuple(registered),
            number=self.number or None,
            is_pending=code is not None and self._state is CodeState.PENDING,
            refusal=refusal,
            is_refusal_final=is_final,
            superseded=registry.releases.get(code.release) if code and self._state is CodeState.FORWARD else None,
            is_rollback_due=self._action is ReleaseAction.TAKE_OVER,
            is_code_awaited=registry.is_code_awaited,
            stranded=tuple(f"{part.name} of schema {part.number}" for part in registry.stranded),
            held_rules=self._held_rules(),
        )

    def _held_rules(self) -> tuple[AccessRule, ...]:
        """Return the rules that await confirmation, unless they make no difference to clients."""
        declared = self._registry.declared_rules()
        # The rule of a class that is gone still applies to the tasks that get the strictest rules of any class.
        redundant = {"change_tasks", SHOW_ARGUMENTS, *(operation for _, operation in declared)}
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
        number = registry.number_of(schema.record_digest()) or None
        conflicts = self._conflicts(schema)
        if number is not None and not conflicts and len(registry.nodes_running(number)) == len(self._host.members()):
            return SchemaCheck(True, number)
        # The only member stops its old code before it starts the new one.
        running = registry if len(self._host.members()) > 1 else registry.with_only_members(())
        problems = _find_obstacles(running, schema, conflicts) + misleading_changes(self._schemas, schema)
        if conflicts and not problems:
            problems = _describe_stored(conflicts, await self._scanner.find_stored(_parts_of(conflicts)))
        in_use = [self._schemas[each - 1] for each in sorted({*registry.members.values()})]
        return SchemaCheck(not problems, number, problems, client_report(in_use or self._schemas[-1:], schema))

    def _conflicts(self, schema: Schema) -> list[Incompatibility]:
        """Return the parts that a schema cannot read, except those without data and those that it has stranded."""
        if self._compared is None or self._compared[0] is not schema:
            exempt = {*self._registry.retired}.difference(self._registry.unconfirmed)
            if self._registry.is_last(schema.record_digest()):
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
            self._replan(self._state)

    def on_changed_functions(self, message: ChangedFunctions) -> None:
        """Stop running the functions that a schema has changed, if a peer has heard of it before this node."""
        if message.schema_count > len(self._schemas):
            self._announced = message
            self.routes.outdated.update(message.names)

    def _on_loaded(self, catalogue: Catalogue) -> None:
        """Handle the start of a worker process. A restarted one may have imported modules that have changed."""
        schema = parse_schema(catalogue.schema)
        if self._code is not None and schema.digest == self._code.schema.digest:
            # The release stays, because a mix of old and new files must not count as a deployment.
            self._code = self._code._replace(catalogue=catalogue)
            if self._worker.catalogue is not None:
                self._worker.resume(catalogue)
            return
        self._code = _Code(catalogue, schema, schema.release_id(catalogue.digest))
        self._worker.catalogue, self.number = None, 0
        self._replan(CodeState.PENDING)

    def _replan(self, state: CodeState) -> None:
        """Cancel the current action, and follow the plan for a state and the local registry."""
        self._tasks.cancel()
        self._attempt = None
        if self._is_stopped:
            return
        registry, code = self._registry, self._code
        if registry.retirement is not None:
            self._tasks.spawn(self._cancel_retirement(registry.version, registry.retirement))
        if code is None:
            self._update_routes()
            return
        if number := registry.releases.get(code.release):
            # One release has one schema, even if this process has computed other defaults for some parameters.
            functions = self._schemas[number - 1].functions
            if functions != code.schema.functions:
                code = self._code = code._replace(schema=replace(code.schema, functions=functions))
        digest = code.schema.record_digest()
        worker_number = registry.number_of(digest)
        stranded = registry.records[worker_number - 1].stranded if worker_number else ()
        self._worker.set_schemas(
            [record.json for record in registry.records], registry.retired, stranded, worker_number
        )
        local = LocalRelease(self._host.node_id, code.release, digest, bool(self._conflicts(code.schema)))
        was_accepted = self.number > 0
        self._state, self._action, self.number = plan_release(registry, local, state)
        self._update_routes()
        if was_accepted != (self.number > 0):
            self.is_refused = was_accepted
            if self.number:
                _log.info("the object code runs as schema %d (release %s)", self.number, code.release)
                for problem in reset_fields(self._schemas[: self.number - 1][-1:], code.schema):
                    _log.warning("old clients do not know a field: %s", problem)
            self._worker.resume(code.catalogue)
        can_act = registry.retirement is None and registry is self._host.schema_registry()
        if can_act and self._action is not ReleaseAction.NONE:
            self._tasks.spawn(self._act(code))

    def _update_routes(self) -> None:
        routes = self.routes = CodeRoutes(self._registry, self._schemas, self._host.node_id, self.number)
        self._messenger.preamble = ChangedFunctions(len(self._schemas), routes.changed) if routes.changed else None
        self.on_changed_functions(self._announced)

    def _awaits_rollback(self) -> bool:
        """Return whether the last schema has lost its members, and the code of some node is about to take over."""
        registry = self._registry
        if registry.members:
            return not (registry.is_code_awaited or len(registry.records) in registry.members.values())
        return self._action is ReleaseAction.TAKE_OVER

    # --- operators' commands ---------------------------------------------------------------------------

    async def roll_back(self, number: int) -> ChangeResponse:
        """Register an earlier schema again, unless stored data needs a later one. The caller must set a timeout."""
        retries, has_tried = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, self._host.random), False
        while True:
            if await self.refresh() and (registry := self._registry).retirement is None:
                if not 0 < number <= len(self._schemas):
                    return ChangeResponse(problem=f"there is no schema {number}; see `quorate schema list`")
                schema, record = self._schemas[number - 1], registry.records[number - 1]
                if record.release == registry.records[-1].release:
                    return ChangeResponse(done=True, changed=has_tried)
                conflicts, has_tried = self._conflicts(schema), True
                problems = _find_obstacles(registry, schema, conflicts) or await self._retire(
                    registry, conflicts, RunSchema(None, record.release, record)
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

    async def _act(self, code: _Code) -> None:
        """Repeat the planned action until it is done, or a new plan cancels this task."""
        host, action = self._host, self._action
        retries = RetryDelays(RETRY_DELAY_S, MAX_RETRY_DELAY_S, host.random)
        rechecks = RetryDelays(RECHECK_DELAY_S, MAX_RECHECK_DELAY_S, host.random)
        if len(members := host.members()) > MAX_RACING_MEMBERS and action is not ReleaseAction.CATCH_UP:
            idle = () if action is ReleaseAction.TAKE_OVER else self._registry.members
            ahead = [node for node in members if node < host.node_id and node not in idle]
            await asyncio.sleep(RETRY_DELAY_S * sum(map(host.is_connected, ahead)))
        while True:
            if action is ReleaseAction.RETIRE_STRANDED:
                await rechecks.sleep()
            problems: tuple[str, ...] = ()
            if self._registry.retirement is None:  # Otherwise this node is serving an operator's rollback.
                with contextlib.suppress(TimeoutError):
                    problems = await self._try_action(action, code)
            if problems:
                self._refuse("\n".join(problems), code)
            await (rechecks if problems else retries).sleep()

    async def _try_action(self, action: ReleaseAction, code: _Code) -> tuple[str, ...]:
        """Try an action once. Return why the code is refused, if it is. Raises `TimeoutError`."""
        host, registry, node = self._host, self._registry, self._host.node_id
        match action:
            case ReleaseAction.CATCH_UP:
                if await self.refresh() and self._attempt is None:
                    self._replan(state_after_catch_up(registry, node))
            case ReleaseAction.JOIN:
                await host.change_schemas(registry.version, RunSchema(node, code.release))
            case ReleaseAction.TAKE_OVER:
                await self._retire(registry, self._conflicts(code.schema), self._registration(code), may_strand=True)
            case ReleaseAction.RETIRE_STRANDED:  # One node does this for the whole cluster.
                peers = [each for each, number in registry.members.items() if number == self.number and each < node]
                if not any(map(host.is_connected, peers)):
                    changes = incompatible_changes(self._schemas, code.schema)
                    conflicts = [each for each in changes if each.part in registry.stranded]
                    await self._retire(registry, conflicts, RunSchema(node, code.release), may_strand=True)
            case ReleaseAction.REGISTER | ReleaseAction.CHECK:
                return await self._check_code(code, may_register=action is ReleaseAction.REGISTER)
        return ()

    async def _check_code(self, code: _Code, *, may_register: bool) -> tuple[str, ...]:
        """Return why the code is refused. If it is not, try to register it, or else enter `FORWARD`."""
        registry, node, schema = self._registry, self._host.node_id, code.schema
        conflicts, misleading = self._conflicts(schema), misleading_changes(self._schemas, schema)
        if (conflicts or misleading or not may_register) and not await self.refresh():
            return ()
        others, run = registry.with_only_members(registry.members.keys() - {node}), self._registration(code)
        problems = _find_obstacles(others, schema, conflicts) + misleading
        if not problems and may_register and not (problems := await self._retire(registry, conflicts, run)):
            return ()
        if node in registry.members:
            # The node gives up its previous schema only now, because that can start a rollback.
            await self._host.change_schemas(registry.version, RunSchema(node, ""))
            return ()
        problems = problems or _describe_stored(conflicts, await self._find_stored(conflicts))
        if not problems and self._attempt is None:  # A new plan would cancel an operator's rollback.
            _log.warning("the object code (release %s) is superseded, so this node hands on all requests", code.release)
            self._hand_on_all_work(code)
            self._replan(CodeState.FORWARD)
        return problems

    def _registration(self, code: _Code) -> RunSchema:
        schema, number = code.schema, self._registry.releases.get(code.release)
        first_release = self._registry.records[number - 1].release if number else code.release
        record = SchemaRecord(schema.record_digest(), schema.to_json(), first_release, schema.disabled)
        return RunSchema(self._host.node_id, code.release, record)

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
        if run.record is not None and registry.is_last(run.record.digest):
            stored.update(registry.stranded)  # `_conflicts` has left these out.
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
                self._replan(self._state)

    async def _cancel_retirement(self, version: int, retirement: Retirement) -> None:
        """Cancel an attempt whose node has failed, so that the shards accept its parts again."""
        if retirement.node != self._host.node_id:
            await asyncio.sleep(retirement.timeout_ms / 1000)
        while not await self._host.change_schemas(version, SetRetirement(None)):  # noqa: ASYNC110
            await asyncio.sleep(MAX_RETRY_DELAY_S)

    def _refuse(self, reason: str, code: _Code) -> None:
        if len(self._host.members()) == 1:
            self._host.fail(CodeRefusedError(reason))
            return
        if self._state is not CodeState.REFUSE or reason != self._refusal[0]:
            _log.error("the object code is refused, so this node hands on all requests:\n%s", reason)
        self._state, self._refusal = CodeState.REFUSE, (reason, not self._registry.members)
        self._hand_on_all_work(code)

    def _hand_on_all_work(self, code: _Code) -> None:
        self.is_refused = True
        if self._worker.catalogue is None:
            self._worker.resume(code.catalogue)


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
    own_number, is_rolling_out = registry.number_of(schema.record_digest()), len({*registry.members.values()}) > 1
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
