"""The objects router of one node, which accepts clients' requests and sends each to the shard that owns its slot.

It offers four operations:

- `call` runs a method on its shard's leader, or on any replica if the caller declares it read-only.
- `run` runs a transaction. It goes to its primary slot's leader, unless this node's replica owns all slots.
- `list` returns a page of the keys of a class's objects, from all shards.
- `delete` deletes an object.

`ObjectsRouter.watches` follows the objects that clients watch.

Requests for eventually consistent classes go to `ObjectsRouter.eventual` instead, and involve no shard's log.

In production, these are called by the HTTP `Listener` and the console's data browser. The router implements
`quorate.services.sharded.Router`. It owns the worker processes, and creates a `ShardFrontend` for each local replica.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Collection, Mapping
from functools import partial
from typing import Final, Literal, Protocol, cast

import msgspec

from quorate.common.runtime.scheduler import Priority
from quorate.consensus.api.replica import NodeId
from quorate.net.wire.admin import ChangeResponse, EventualStatus, SchemaCheck, SchemaStatus
from quorate.objects.protocol.indexes import Query
from quorate.objects.protocol.messages import (
    READ_FIELDS,
    Call,
    Catalogue,
    ClassVersions,
    Deletion,
    ObjectName,
    Problem,
    ReplicaOperation,
    TraceContext,
    TransactionCall,
)
from quorate.objects.protocol.task_info import TaskPage, TaskState
from quorate.objects.protocol.worker_api import Worker
from quorate.services.api import FrontendConfig, Group
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.common.table import ROW_OVERHEAD_BYTES
from quorate.services.objects.browse import ObjectsBrowser
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.eventual.coordinator import Coordinator
from quorate.services.objects.eventual.peers import MESSAGE_PREFIX
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.quota import NodeQuota
from quorate.services.objects.execution.result import (
    MAYBE_EXECUTED,
    STRONG_READ,
    WRONG_SHARD,
    KeyPage,
    ObjectReadOptions,
    RequestResult,
    await_result,
    outcome_unknown,
)
from quorate.services.objects.repair.editor import ObjectEditor
from quorate.services.objects.repair.unreadable import UnreadableObjects
from quorate.services.objects.resharding.reconciliation import on_reconcile, reconcile_shards
from quorate.services.objects.routing.leader_forwarder import MAX_ID_ATTEMPTS, LeaderForwarder
from quorate.services.objects.routing.listing import KeyLister
from quorate.services.objects.routing.locator import ShardLocator
from quorate.services.objects.routing.messages import (
    AskOutcome,
    ChangedFunctions,
    DueActivity,
    FindLeader,
    FindShard,
    FindTask,
    ForwardRequest,
    ForwardResponse,
    HandOver,
    HandOverResponse,
    LeaderStatus,
    OfferSlots,
    PeerMessenger,
    PreparePart,
    ReadObjects,
    ReconcileSlots,
    ReleaseObjects,
    ResolveAttempts,
    RunTask,
    ShardLocation,
    ShardRequest,
    SubmitCommand,
    ValidateReads,
)
from quorate.services.objects.routing.reads import OnRead, ReadRouter
from quorate.services.objects.routing.shard_client import RETRY_DELAY_S, ShardClient, ShardGone
from quorate.services.objects.routing.watches import WatchHub
from quorate.services.objects.schemas.newer_code import NewerCodeClient, NewerCodeServer
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.schemas.scan import PartScanner
from quorate.services.objects.shard import ShardContext, ShardFrontend
from quorate.services.objects.store.commands import EnableOutbound, make_result_key, object_key
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.tasks.activity_runner import ActivityRunner
from quorate.services.objects.tasks.task_manager import OPERATOR_ACCESS, TaskManager, TaskQuery, TaskRequestError
from quorate.services.objects.workers.client import WorkerClient
from quorate.services.sharded import Reconciliation, RouterHost

DEFAULT_TIMEOUT_S: Final = 10.0


class Listener(Protocol):
    """The interface of a server that accepts client connections and passes their requests to `ObjectsRouter`."""

    async def start(self) -> None:
        """Bind the address without accepting connections yet. Raises `OSError` if that fails."""
        ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


class ObjectsRouter:
    """Handles one node's client requests for objects: method calls, transactions, listing and deletion."""

    def __init__(
        self,
        host: RouterHost,
        config: FrontendConfig,
        worker: Worker,
        create_listener: Callable[[ObjectsRouter, FrontendConfig], Listener],
        settings: ObjectsConfig,
    ) -> None:
        self.shards: Final[dict[ShardId, ShardFrontend]] = {}
        """The replicas on this node."""
        self.settings: Final = settings
        self._worker: Final = WorkerClient(worker)
        self._messenger: Final = PeerMessenger(host)
        self.locator: Final = ShardLocator(host, self._messenger)
        self._forwarder: Final = LeaderForwarder(host, self.locator, self._messenger)
        self.client: Final = ShardClient(host, self.locator, self._messenger)
        self.schemas: Final = SchemaRegistrar(
            host, self._messenger, self._worker, PartScanner(self.locator, self.client)
        )
        self._activities: Final = ActivityRunner(
            host, self._messenger, self.client, self._worker, self.schemas, settings, config.outbound_policy
        )
        self._context: Final = ShardContext(
            host,
            config,
            settings,
            self._worker,
            self.locator,
            self._forwarder,
            self.client,
            self.schemas,
            self._activities,
            NodeQuota(config.quota, host.replicas),
            self._detach,
        )
        self.newer_code: Final = NewerCodeClient(host, self._messenger, self._worker, self.schemas)
        self._worker.fallback = self.newer_code
        self._handed_work: Final = NewerCodeServer(host, self._messenger, self._worker, lambda: self.catalogue)
        self._tasks: Final = BackgroundTasks()
        self._reads: Final = ReadRouter(host, self.locator, self.client, self._tasks)
        self.lister: Final = KeyLister(self.locator, self.client)
        self.task_manager: Final = TaskManager(self.client, self.lister)
        self.watches: Final = WatchHub(self.locator, self.client, self._reads, config.scheduler, self._tasks)
        self.eventual: Final = Coordinator(host, config, self._worker, self._context.quota)
        self.local_state: Final = self.eventual.table
        self.editor: Final = ObjectEditor(self.client, self.lister, self._worker, self.eventual, self.find_catalogue)
        self._unreadable: Final = UnreadableObjects(self.editor, self._worker, self._tasks)
        self._worker.on_unreadable = self._unreadable.add
        self._worker.on_crashed = self._unreadable.suspect
        config.quota.measure = self._measure
        config.quota.measure_shards = self._shard_bytes
        config.quota.repack = self._repack
        self._register_handlers()
        self.listener: Final = create_listener(self, config)

    def _register_handlers(self) -> None:
        """Register the handlers for the requests that shards make of each other."""
        self.client.register(SubmitCommand, ShardFrontend.on_submit_command)
        self.client.register(
            ReadObjects, lambda shard, request, node: shard.participant.on_read(request, sender=node), needs_sender=True
        )
        self.client.register(ReleaseObjects, lambda shard, request: shard.participant.on_release(request))
        self.client.register(ValidateReads, lambda shard, request: shard.participant.on_validate(request))
        self.client.register(PreparePart, lambda shard, request: shard.participant.on_prepare(request))
        self.client.register(ResolveAttempts, lambda shard, request: shard.resolver.on_resolve(request))
        self.client.register(AskOutcome, lambda shard, request: shard.resolver.on_ask_outcome(request))
        self.client.register(OfferSlots, lambda shard, request: shard.mover.on_offer(request))
        self.client.register(ReconcileSlots, on_reconcile)
        self.client.register(RunTask, lambda shard, request: shard.task_delivery.on_run_task(request))
        self.client.register(FindTask, lambda shard, request: shard.task_delivery.on_find_task(request))

    @property
    def catalogue(self) -> Catalogue | None:
        """The classes and transactions of the user's code, or None if the code is not loaded yet or was refused."""
        return None if self.schemas.is_refused else self._worker.catalogue

    async def find_catalogue(self, name: str) -> Catalogue | Problem:
        """See `NewerCodeClient.find_catalogue`."""
        return await self.newer_code.find_catalogue(name)

    def awaited_shards(self) -> dict[ShardId, None]:
        """Return the shards from which this node is waiting for a response."""
        return dict.fromkeys([*self._forwarder.awaited_shards(), *self.client.awaited_shards()])

    # --- client operations -----------------------------------------------------------------------------

    def submit_call(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool = False,
        read_options: ObjectReadOptions | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None:
        """Start a method call or a read of the fields, and report its result through a callback.

        Args:
            target: The object to call.
            call: The operation. If a method call has no request id, one is generated.
            on_result: Receives the result exactly once. It must not raise.
            is_retry: Whether the client has sent this request before without learning the outcome.
            read_options: If given, the call runs on any replica at this consistency level. It is still forwarded to the
                leader if it turns out to have effects.
            timeout_s: Seconds until the call fails.

        Raises:
            ValueError: The request id is invalid.
        """
        if not isinstance(call, Call):
            # A read of the fields has no effects, so its result is never None.
            self._reads.submit(target, call, read_options or STRONG_READ, timeout_s, cast("OnRead", on_result))
            return
        if read_options is None:
            self._forwarder.submit(target, call, timeout_s, on_result, is_retry=is_retry)
            return
        if call.request_id:
            make_result_key(call.request_id)
        forward = partial(self._forwarder.submit, target, call, timeout_s, on_result, is_retry=is_retry)
        self._reads.submit(target, call, read_options, timeout_s, partial(_respond_or_forward, on_result, forward))

    async def call(
        self,
        target: ObjectName,
        method: str,
        arguments: bytes,
        *,
        request_id: str = "",
        is_retry: bool = False,
        read_options: ObjectReadOptions | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        caller: str | None = None,
    ) -> RequestResult:
        """Call a method and wait for the result. See `submit_call` for the arguments."""
        call = Call(method, arguments, request_id, caller=caller)
        return await await_result(
            lambda on_result: self.submit_call(
                target, call, on_result, is_retry=is_retry, read_options=read_options, timeout_s=timeout_s
            )
        )

    async def read(self, target: ObjectName, options: ObjectReadOptions = STRONG_READ) -> RequestResult:
        """Return an object's fields."""
        return await await_result(partial(self.submit_call, target, READ_FIELDS, read_options=options))

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        *,
        request_id: str = "",
        is_retry: bool = False,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        caller: str | None = None,
        trace: TraceContext | None = None,
        versions: ClassVersions = (),
    ) -> RequestResult:
        """Run a transaction and wait for the result.

        `is_retry` indicates that the client has sent this request before without learning the outcome.

        Raises:
            ValueError: The request id is invalid.
        """
        call = TransactionCall(arguments, request_id, caller, trace, versions)
        return await self._execute(ObjectName("", transaction), call, is_retry, timeout_s)

    async def list(
        self,
        type_name: str,
        after_key: str = "",
        limit: int = 100,
        read_options: ObjectReadOptions = STRONG_READ,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> KeyPage:
        """Return a page of a class's keys after `after_key`. If a shard cannot be read, its result has a problem."""
        after = object_key(ObjectName(type_name, after_key)) if after_key else b""
        return await self.lister.list(Query(type_name), after, limit, read_options, timeout_s)

    async def delete(
        self,
        target: ObjectName,
        *,
        request_id: str = "",
        is_retry: bool = False,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        caller: str | None = None,
    ) -> RequestResult:
        """Delete an object.

        The result's value is `true` if it existed. Raises `ValueError` for an invalid request id.
        """
        return await self._execute(target, Deletion(request_id, caller), is_retry, timeout_s)

    async def _execute(
        self, target: ObjectName, call: TransactionCall | Deletion, is_retry: bool, timeout_s: float
    ) -> RequestResult:
        """Run a deletion or a transaction. Generate an id if there is none.

        If this node has a replica of the only shard, the request starts on it. That is only an optimization, which
        saves the leader's CPU: whenever the replica cannot simply proceed, the request goes to the leader.
        """
        shard = self.shards[FIRST_SHARD] if self.locator.is_all_local else None
        if (
            shard is None
            or not (shard.has_capacity and shard.has_caught_up)
            or shard.group.leadership.leader is None
            or (call.request_id and shard.is_cache_full_for(call))
            or shard.quota.excess_result_bytes() > 0  # Only the leader's clock may decide that an id is in the future.
        ):
            return await self._forward(target, call, is_retry, timeout_s)
        if call.request_id:
            return await self._execute_locally(shard, target, call, is_retry, timeout_s)
        request_ids = self._forwarder.request_ids
        for _ in range(MAX_ID_ATTEMPTS):
            call = msgspec.structs.replace(call, request_id=request_ids.generate(shard.shard_id)[0])
            result = await self._execute_locally(shard, target, call, is_retry, timeout_s)
            if not request_ids.correct_clock(shard.shard_id, result):
                break
        return result

    async def _execute_locally(
        self,
        shard: ShardFrontend,
        target: ObjectName,
        call: TransactionCall | Deletion,
        is_retry: bool,
        timeout_s: float,
    ) -> RequestResult:
        """Run a request on this node's replica, and forward it if the replica refuses its slot."""
        start_ms = shard.group.now_ms()
        result = await shard.run(target, call, is_retry=is_retry, timeout_s=timeout_s, local_only=False)
        if result.problem is None or result.problem.code != WRONG_SHARD:
            return result
        in_doubt = result.problem.name == MAYBE_EXECUTED
        remaining_s = timeout_s - (shard.group.now_ms() - start_ms) / 1000
        result = await self._forward(target, call, is_retry or in_doubt, remaining_s)
        was_rejected = result.problem is not None and result.problem.code in ("too_old", "unavailable")
        return outcome_unknown() if in_doubt and was_rejected else result

    async def _forward(
        self, target: ObjectName, call: TransactionCall | Deletion, is_retry: bool, timeout_s: float
    ) -> RequestResult:
        return await await_result(partial(self._forwarder.submit, target, call, timeout_s, is_retry=is_retry))

    # --- services.sharded.Router -----------------------------------------------------------------------

    def create_frontend(self, shard: ShardId, store: ObjectsStore, group: Group) -> ShardFrontend:
        frontend = self.shards[shard] = ShardFrontend(shard, store, group, self._context)
        self.locator.add_replica(shard, frontend)
        return frontend

    def _detach(self, frontend: ShardFrontend) -> None:
        shard = frontend.shard_id
        if self.shards.get(shard) is frontend:
            del self.shards[shard]
            self.locator.remove_replica(shard)
            self.client.on_local_change(shard)
            self.locator.on_local_change(shard)

    async def start(self) -> None:
        self.schemas.on_registry_change()
        self.eventual.start()
        await self._worker.start()
        await self.listener.start()

    async def open(self) -> None:
        await self._worker.loaded.wait()
        await self.listener.open()

    async def finish_side_effects(self) -> None:
        await self._activities.finish()

    async def stop(self) -> None:
        self.schemas.stop()
        await self.listener.stop()
        self.eventual.stop()
        self._forwarder.deadlines.close()
        self._activities.stop()
        self.client.stop()
        self.newer_code.stop()
        self._tasks.cancel()
        await self._worker.stop()

    def on_message(self, sender: NodeId, message: bytes) -> None:
        if message.startswith(MESSAGE_PREFIX):
            self.eventual.peers.receive(sender, message)
            return
        for item in self._messenger.decode(message):
            if isinstance(item, ForwardRequest):
                self._forwarder.on_request(sender, item)
            elif isinstance(item, ForwardResponse):
                self._forwarder.on_response(item)
            elif isinstance(item, FindLeader):
                self.locator.send_status(sender, item.shard)
            elif isinstance(item, LeaderStatus):
                self.locator.on_status(sender, item)
            elif isinstance(item, FindShard):
                self.locator.send_location(sender, item)
            elif isinstance(item, ShardLocation):
                if self.locator.on_location(item):
                    self.on_topology_change()
            elif isinstance(item, HandOver):
                self._handed_work.on_request(sender, item)
            elif isinstance(item, HandOverResponse):
                self.newer_code.on_response(item)
            elif isinstance(item, ChangedFunctions):
                self.schemas.on_changed_functions(item)
            elif isinstance(item, DueActivity):
                self._activities.on_offer(item)
            elif isinstance(item, ShardRequest):
                self.client.on_request(sender, item)
            else:
                self.client.on_response(sender, item)

    def on_topology_change(self) -> None:
        self.schemas.on_registry_change()
        self.locator.on_topology_change()
        self._forwarder.on_topology_change()
        self.client.on_topology_change()
        self.eventual.on_topology_change()
        move = self.locator.map.next_move()
        for shard_id, shard in self.shards.items():
            if shard.mover.is_active or (move is not None and move.source == shard_id):
                shard.mover.wake()

    def tick(self, now_ms: int) -> None:
        self.locator.tick(now_ms)
        self._forwarder.tick(now_ms)
        self._handed_work.tick(now_ms)
        self._measure()
        self.eventual.tick(now_ms)

    async def _repack(self) -> None:
        for shard in [*self.shards.values()]:
            await self._context.config.scheduler.run(shard.store.repack(), Priority.BACKGROUND)

    def _measure(self) -> int:
        """Return the node's usage, and let admission work with the same figures."""
        node, host = self._context.quota, self._context.host
        shard_bytes = {shard_id: shard.quota.used_bytes() for shard_id, shard in self.shards.items()}
        node.refresh(shard_bytes, self.local_state.used_bytes, self.locator.map.groups, host.is_connected)
        return node.shards_bytes + node.eventual_bytes

    def _shard_bytes(self) -> dict[ShardId, int]:
        used_bytes = {shard_id: shard.quota.used_bytes() for shard_id, shard in self.shards.items()}
        if self.local_state.used_bytes:  # Measuring visits every slot.
            for shard_id in used_bytes:
                count, size_bytes = self.local_usage(shard_id)
                used_bytes[shard_id] += size_bytes + ROW_OVERHEAD_BYTES * count
        return used_bytes

    def local_usage(self, shard: ShardId) -> tuple[int, int]:
        return self.eventual.shard_usage(shard)

    def export_local_state(
        self, excluded: Collection[NodeId], skipped: set[NodeId], optional_shards: Collection[ShardId] = ()
    ) -> AsyncGenerator[bytes]:
        return self.eventual.anti_entropy.export(excluded, skipped, optional_shards)

    async def reconcile_shards(
        self, shard_map: ShardMap, recovered: Collection[ShardId], version: int
    ) -> Reconciliation | None:
        try:
            return await reconcile_shards(self.client, shard_map, recovered, version)
        except ShardGone:
            return None

    async def enable_outbound(self) -> bool:
        """Resume outbound requests of all shards after a restore. See `quorate.services.api.OutboundResumer`.

        A new shard inherits the pause with its slots. So this continues until this node's map names the target of
        every move that a shard took part in before it resumed.
        """
        request = SubmitCommand(msgspec.msgpack.encode(EnableOutbound()))
        resumed: dict[ShardId, None] = {}
        move_version = 0
        try:
            async with asyncio.timeout(DEFAULT_TIMEOUT_S):
                while True:
                    shard_id = next((other for other in self.locator.map.groups if other not in resumed), None)
                    if shard_id is not None:
                        with contextlib.suppress(ShardGone):
                            outcome = await self.client.request(shard_id, request)
                            if not isinstance(outcome.result, int):
                                return False
                            move_version = max(move_version, outcome.version)
                        resumed[shard_id] = None
                    elif self.locator.map.version + 1 >= move_version:  # A map plans the move of the next version.
                        return True
                    else:
                        await asyncio.sleep(RETRY_DELAY_S)
        except TimeoutError:
            return False

    async def list_tasks(self, parameters: Mapping[str, str], timeout_s: float) -> TaskPage | Problem:
        """Return a page of all tasks for an operator, given the parameters of a `TaskQuery`."""
        try:
            query = TaskQuery.parse(parameters)
            page = await self.task_manager.list(query, OPERATOR_ACCESS, timeout_s)
        except TaskRequestError as error:
            return error.problem
        target, names = query.target(), self.schemas.class_names()
        if not page.tasks and target is not None and target.type_name not in ("", *names):
            message = f"there is no class {target.type_name[:100]}; available: {', '.join(names)}"
            return Problem("invalid", "BadRequest", message)
        return page

    async def change_task(
        self, action: Literal["retry", "cancel"], task_id: str, timeout_s: float, state: TaskState | None = None
    ) -> Problem | None:
        """Retry or cancel any task for an operator. With `state`, the task must still be in that state."""
        try:
            await self.task_manager.change(action, task_id, OPERATOR_ACCESS, timeout_s, state=state)
        except TaskRequestError as error:
            return error.problem
        return None

    def describe_eventual(self) -> EventualStatus | None:
        if not (stats := self.eventual.stats()):
            return None
        return EventualStatus(
            objects=stats["eventual_objects"],
            size_bytes=stats["eventual_bytes"],
            lag_ms=stats["eventual_lag_ms"],
            divergent_slots=stats["eventual_divergent_slots"],
            handoff_slots=stats["eventual_handoff_slots"],
            unreplicated_slots=stats["eventual_unreplicated_slots"],
            repairs=stats["eventual_repaired_objects"] + stats["eventual_read_repairs"],
        )

    def describe_schemas(self) -> SchemaStatus:
        return msgspec.structs.replace(self.schemas.describe(), unreadable=self._unreadable.examples())

    async def check_schema(self, schema_json: str) -> SchemaCheck | None:
        """Check an operator's code without deploying it. See `SchemaRegistrar.check`."""
        return await self.schemas.check(schema_json)

    async def roll_back_schema(self, number: int) -> ChangeResponse:
        return await self.schemas.roll_back(number)

    async def confirm_access(self) -> ChangeResponse:
        return await self.schemas.confirm_access()

    def data_browser(self) -> ObjectsBrowser:
        return ObjectsBrowser(self, self.lister, self.editor, self._context.config.scheduler)

    def is_idle(self) -> bool:
        is_busy = self._forwarder.pending_count() or self.client.pending_count() or self._worker.in_flight_count()
        return not is_busy and self.eventual.is_idle()

    def leadership_problem(self) -> str | None:
        if self._context.host.is_about_to_leave():
            return "this node is about to be removed"
        return "its code is not loaded" if self._worker.catalogue is None or self._worker.is_failing() else None

    def can_lead(self) -> bool:
        # A leader whose code is refused stays, because it lets other nodes run the requests.
        return self.catalogue is not None

    def stats(self) -> dict[str, int]:
        catalogue = self._worker.catalogue
        return {
            "in_flight": self._forwarder.pending_count(),
            "running_requests": self._worker.in_flight_count(),
            "running_attempts": self._activities.running_count,
            "watches": self.watches.watcher_count,
            "code_hash": 0 if catalogue is None else int(catalogue.digest[:8], 16),
            "failed_migrations": len(self._unreadable),
            "workers_failing": int(self._worker.is_failing()),
            **self.eventual.stats(),
        }


def _respond_or_forward(
    on_result: Callable[[RequestResult], None], forward: Callable[[], None], result: RequestResult | None
) -> None:
    """Deliver the result of a read-only call, or forward the call to the leader if it turned out to have effects."""
    if result is None:
        forward()
    else:
        on_result(result)
