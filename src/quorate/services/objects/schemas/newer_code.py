"""Hands the work that this node's code cannot run to a node with a newer schema, so that clients never see a rollout.

User code has no effects until its result is committed, and a commit is validated by the revisions that it read. So any
node's worker can run a request. This node sends the newer node what it would send its own worker: the calls with their
ids and callers, and the states that they read. It then commits the result as usual. The queues, locks, cached results
and two-phase commits stay where they are, and work that is lost or runs twice does no harm.

    this node                                 a node with a newer schema
    HandOver(step=0, RunTransaction)    ->    runs it in its own worker, and never hands it on
                                        <-    HandOverResponse(step=0, ReadObject)
    HandOver(step=1, ObjectState)       ->
                                        <-    HandOverResponse(step=1, TransactionResult)

Each step has one response, and is resent until that arrives. A `CallBatch` takes a single step.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import (
    NEWER_SCHEMA,
    ActivityResult,
    BatchResult,
    Call,
    CallBatch,
    CancelWork,
    Catalogue,
    ObjectName,
    ObjectState,
    Problem,
    ReadObject,
    RunTransaction,
    TransactionResult,
)
from quorate.objects.protocol.schema_parts import function_part_name
from quorate.services.objects.execution.background import BackgroundTasks
from quorate.services.objects.execution.result import needs_newer_code, raised_on
from quorate.services.objects.routing.messages import HandOver, HandOverResponse, PeerMessenger
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.workers.client import UserWork, WorkerClient, WorkResult, is_unknown_target
from quorate.services.sharded import RouterHost

RESEND_INTERVAL_S: Final = 0.5
MAX_SILENT_INTERVALS: Final = 4
"""The next node is tried if one has not confirmed for this many intervals that it is running the work."""
REFRESH_TIMEOUT_S: Final = 1.0
CATALOGUE_TTL_MS: Final = 1_000
SESSION_TIMEOUT_MS: Final = 60_000
"""Work for another node is cancelled if that node has sent nothing about it for this long."""
MAX_RESULT_BYTES: Final = 64 << 20
"""Keeps a result well below the size at which a peer would close the connection."""

_NO_CODE: Final = "this node's code is refused or superseded"

_Output: TypeAlias = Catalogue | BatchResult | ReadObject | TransactionResult
_Responses: TypeAlias = "asyncio.Queue[HandOverResponse]"


class NewerCodeClient:
    """Runs this node's work in the workers of nodes with a newer schema. It implements `workers.client.Fallback`."""

    def __init__(
        self, host: RouterHost, messenger: PeerMessenger, worker: WorkerClient, schemas: SchemaRegistrar
    ) -> None:
        self._host: Final = host
        self._messenger: Final = messenger
        self._worker: Final = worker
        self._schemas: Final = schemas
        self._tasks: Final = BackgroundTasks()
        self._running: Final[dict[int, tuple[asyncio.Task[None], asyncio.Queue[ObjectState]]]] = {}
        """For each work id, the task that runs the work elsewhere, and the states that a transaction has requested."""
        self._sessions: Final[dict[int, _Responses]] = {}
        self._silent_nodes: Final[set[NodeId]] = set()
        """The nodes that did not respond the last time. They are tried last."""
        self._catalogue: Catalogue | None = None
        self._catalogue_expiry_ms = 0
        self.handed_count = 0
        """The number of batches and transactions that other nodes have run for this one."""

    def takes(self, work: UserWork) -> bool:
        schemas = self._schemas
        if schemas.routes.outdated and not schemas.routes.outdated.isdisjoint(_functions_of(work)):
            return True
        return schemas.is_refused

    def start(self, work: UserWork, local_result: WorkResult | None) -> None:
        states: asyncio.Queue[ObjectState] = asyncio.Queue()
        self._running[work.work_id] = self._tasks.spawn(self._run(work, local_result, states)), states

    def receive(self, message: ObjectState | CancelWork) -> bool:
        if (running := self._running.get(message.work_id)) is None:
            return False
        if isinstance(message, ObjectState):
            running[1].put_nowait(message)
        else:
            del self._running[message.work_id]
            running[0].cancel()
        return True

    def stop(self) -> None:
        self._tasks.cancel()

    async def _run(self, work: UserWork, local_result: WorkResult | None, states: asyncio.Queue[ObjectState]) -> None:
        result = await self._find_result(work, local_result, states)
        del self._running[work.work_id]
        self._worker.deliver(result)

    async def _find_result(
        self, work: UserWork, local_result: WorkResult | None, states: asyncio.Queue[ObjectState]
    ) -> WorkResult:
        """Return the result of the newest code that can run the work, or else a retryable error.

        The local error is final only if no member has code that may succeed.
        """
        tried: list[NodeId] = []
        is_current: bool | None = None
        while True:
            node = next((node for node in self._nodes(_functions_of(work)) if node not in tried), None)
            if node is not None:
                tried.append(node)
                result = await self._run_on(node, work, states)
                if result is not None and self._find_obstacle(work, result) is None:
                    self.handed_count += 1
                    return result
            elif is_current is None:
                # This node may not have heard yet of the code that the client, the task or the data came from.
                is_current = await self._refresh()
            else:
                break
        if local_result is None or self.takes(work):
            reason = _NO_CODE if self._schemas.is_refused else "newer code has changed the parameters"
            return _fail(work, needs_newer_code(reason))
        obstacle = self._find_obstacle(work, local_result, is_current)
        return local_result if obstacle is None else _fail(work, needs_newer_code(obstacle))

    def _find_obstacle(self, work: UserWork, result: WorkResult, is_current: bool = True) -> str | None:
        """Return why the result must wait for other code, or None. Unless `is_current`, any method may exist."""
        results = result.results if isinstance(result, BatchResult) else ()
        problems = [call_result.problem or result.problem for call_result in results] or [result.problem]
        for name, problem in zip(_functions_of(work), problems, strict=False):
            if problem is None:
                continue
            if problem.code == NEWER_SCHEMA:
                return "the request needs data that newer code has written"
            if is_unknown_target(problem) and (not is_current or self._schemas.routes.is_known(name)):
                return f"this node's code does not have {name.strip('/').replace('/', '.')}"
        return None

    async def _refresh(self) -> bool:
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_S):
                return await self._schemas.refresh()
        except TimeoutError:
            return False

    def _nodes(self, functions: Collection[str] = ()) -> list[NodeId]:
        nodes = self._schemas.newer_nodes(functions)
        return sorted(nodes, key=lambda node: (not self._host.is_reachable(node), node in self._silent_nodes))

    async def find_catalogue(self, name: str) -> Catalogue | Problem:
        """Return the catalogue by which to route a request that this node's own catalogue does not cover.

        Args:
            name: The class or transaction that the request names, if any. The catalogue lacks it only if no member's
                code has it.
        """
        if self._worker.catalogue is None:
            message = "this node has not loaded its classes yet; if this persists, see its log"
            return Problem("unavailable", "Unavailable", message)
        is_fresh = self._host.now_ms() < self._catalogue_expiry_ms
        if self._catalogue is not None and is_fresh and _has_name(self._catalogue, name):
            return self._catalogue
        schemas = self._schemas
        is_known = bool(name) and (self._is_known(name) or not await self._refresh() or self._is_known(name))
        if not is_known and not schemas.is_refused:
            return self._worker.catalogue
        for node in self._nodes():
            session_id = self._open_session()
            try:
                found = await self._exchange(node, HandOver(session_id, 0, None))
            finally:
                del self._sessions[session_id]
            if isinstance(found, Catalogue) and (not is_known or _has_name(found, name)):
                self._catalogue, self._catalogue_expiry_ms = found, self._host.now_ms() + CATALOGUE_TTL_MS
                return found
        return needs_newer_code(_NO_CODE if schemas.is_refused else f"this node's code does not have {name}")

    def _is_known(self, name: str) -> bool:
        return any(map(self._schemas.routes.is_known, (name, function_part_name("", name))))

    # --- one session -----------------------------------------------------------------------------------

    def _open_session(self) -> int:
        session_id = self._host.random.randrange(0, 1 << 62)
        self._sessions[session_id] = asyncio.Queue()
        return session_id

    async def _run_on(self, node: NodeId, work: UserWork, states: asyncio.Queue[ObjectState]) -> WorkResult | None:
        """Run the work on one node, and serve its reads. Return None if the node has failed or refused."""
        message, output = HandOver(self._open_session(), 0, work), None
        try:
            while isinstance(output := await self._exchange(node, message), ReadObject):
                self._worker.deliver(ReadObject(work.work_id, output.target))
                # An earlier execution of the transaction may have requested other objects.
                while (state := await states.get()).target != output.target:
                    pass
                message = HandOver(message.session_id, message.step + 1, state)
        finally:
            del self._sessions[message.session_id]
            if output is None or isinstance(output, ReadObject):
                self._messenger.send(node, HandOver(message.session_id, 0, CancelWork(0)))
        if isinstance(output, BatchResult):
            results = tuple([replace(each, problem=raised_on(node, each.problem)) for each in output.results])
            output = replace(output, results=results, problem=raised_on(node, output.problem))
            return replace(output, work_id=work.work_id, cache_tag=0)  # The state is in the other node's cache.
        if isinstance(output, TransactionResult):
            return replace(output, work_id=work.work_id, problem=raised_on(node, output.problem))
        return None

    async def _exchange(self, node: NodeId, message: HandOver) -> _Output | None:
        """Send one step until it has a response. Return None if the node refuses it or falls silent."""
        responses, silent_count = self._sessions[message.session_id], 0
        while silent_count < MAX_SILENT_INTERVALS and self._host.is_connected(node):
            self._messenger.send(node, message)
            silent_count += 1
            try:
                async with asyncio.timeout(RESEND_INTERVAL_S):
                    while (response := await responses.get()).step != message.step or response.is_running:
                        silent_count = 0
            except TimeoutError:
                continue
            self._silent_nodes.discard(node)
            return response.output
        self._silent_nodes.add(node)
        return None

    def on_response(self, response: HandOverResponse) -> None:
        if (responses := self._sessions.get(response.session_id)) is not None:
            responses.put_nowait(response)


class _Session:
    """The work that this node's worker runs for another node."""

    __slots__ = ("deadline_ms", "outputs", "read", "step", "work_id")

    def __init__(self) -> None:
        self.work_id = 0
        self.deadline_ms = 0
        self.step = 0
        self.read: ObjectName | None = None
        """The object that the response to the current step has requested, or None until there is a response."""
        self.outputs: deque[BatchResult | ReadObject | TransactionResult | None] = deque()
        """The worker's messages for later steps, because a transaction can request several objects at once."""


class NewerCodeServer:
    """Runs the work that nodes with older or refused code hand to this node."""

    def __init__(
        self,
        host: RouterHost,
        messenger: PeerMessenger,
        worker: WorkerClient,
        catalogue: Callable[[], Catalogue | None],
    ) -> None:
        """`catalogue` returns None while this node's code must not run."""
        self._host: Final = host
        self._messenger: Final = messenger
        self._worker: Final = worker
        self._catalogue: Final = catalogue
        self._sessions: Final[dict[tuple[NodeId, int], _Session]] = {}

    def on_request(self, sender: NodeId, request: HandOver) -> None:
        key, work = (sender, request.session_id), request.work
        session, catalogue = self._sessions.get(key), None if self._worker.is_failing() else self._catalogue()
        if isinstance(work, CancelWork):
            self._close(key)
        elif work is None or catalogue is None:
            self._respond(key, request.step, catalogue)
        elif session is not None:
            self._continue(key, session, request)
        elif isinstance(work, ObjectState) or (self._worker.fallback is not None and self._worker.fallback.takes(work)):
            self._respond(key, request.step, None)
        else:
            session = self._sessions[key] = _Session()
            session.deadline_ms = self._host.now_ms() + SESSION_TIMEOUT_MS
            session.work_id = self._worker.register(partial(self._on_output, key, session))
            self._worker.send_locally(replace(work, work_id=session.work_id))

    def _continue(self, key: tuple[NodeId, int], session: _Session, request: HandOver) -> None:
        """Handle the next step of a session, or a duplicate."""
        session.deadline_ms, state = self._host.now_ms() + SESSION_TIMEOUT_MS, request.work
        if request.step == session.step and session.read is None:
            self._messenger.send(key[0], HandOverResponse(request.session_id, request.step, None, is_running=True))
        elif request.step == session.step and session.read is not None:
            self._respond(key, request.step, ReadObject(0, session.read))
        elif request.step == session.step + 1 and isinstance(state, ObjectState) and state.target == session.read:
            session.step, session.read = request.step, None
            self._worker.send_locally(replace(state, work_id=session.work_id))
            self._send_output(key, session)
        elif request.step > session.step:
            # A late duplicate of the first step has started the work again.
            self._close(key)
            self._respond(key, request.step, None)

    def _on_output(
        self,
        key: tuple[NodeId, int],
        session: _Session,
        output: BatchResult | ReadObject | TransactionResult | ActivityResult | None,
    ) -> None:
        assert not isinstance(output, ActivityResult)
        session.outputs.append(output)
        self._send_output(key, session)

    def _send_output(self, key: tuple[NodeId, int], session: _Session) -> None:
        """Respond to the current step, unless that is done or the worker is still running."""
        if session.read is not None or not session.outputs:
            return
        output = session.outputs.popleft()
        if isinstance(output, ReadObject):
            session.read = output.target
        else:
            self._close(key)
            if output is not None and len(msgspec.msgpack.encode(output)) > MAX_RESULT_BYTES:
                problem = Problem("too_large", "TooLarge", f"the result exceeds {MAX_RESULT_BYTES} bytes")
                output = _fail(output, problem)
        self._respond(key, session.step, output)

    def _respond(self, key: tuple[NodeId, int], step: int, output: _Output | None) -> None:
        if isinstance(output, Catalogue):  # No peer uses these, and format 27 cannot decode a `concurrency` of None.
            output = replace(output, activities={}, schedules=())
        self._messenger.send(key[0], HandOverResponse(key[1], step, output))

    def _close(self, key: tuple[NodeId, int]) -> None:
        if (session := self._sessions.pop(key, None)) is not None:
            self._worker.cancel(session.work_id)

    def tick(self, now_ms: int) -> None:
        """Cancel the work of nodes that have failed."""
        for key in [key for key, session in self._sessions.items() if session.deadline_ms < now_ms]:
            self._close(key)


def _functions_of(work: UserWork) -> list[str]:
    """Return the `SchemaPart.name` of the transaction, or of each call. For a read, it is that of the class."""
    if isinstance(work, RunTransaction):
        return [function_part_name("", work.transaction)]
    name = work.target.type_name
    return [function_part_name(name, call.method) if isinstance(call, Call) else name for call in work.calls]


def _has_name(catalogue: Catalogue, name: str) -> bool:
    return not name or name in catalogue.type_names or name in catalogue.transactions


def _fail(work: UserWork | WorkResult, problem: Problem) -> WorkResult:
    """Return a result without effects. The calls of a batch then run one at a time, so that the others succeed."""
    if isinstance(work, CallBatch | BatchResult):
        return BatchResult(work.work_id, (), problem=problem)
    return TransactionResult(work.work_id, problem=problem)
