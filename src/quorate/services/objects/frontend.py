"""What callers on this node ask for, and what comes of it (`quorate.services.api.Door`).

    call       a method.  The leader runs it; or this node, where the caller says that it only reads
    run        a transaction.  This node runs it
    list       the objects of a class, in pages
    delete     an object

An HTTP listener (`Front`) is the only one who calls these in production.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Final, Protocol

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.objects.protocol.messages import Call, Catalogue, ObjectName
from quorate.objects.protocol.worker_api import Worker
from quorate.services.api import DoorConfig, Freshness, Group, Reading, Refused
from quorate.services.objects.browse import ObjectsShowcase
from quorate.services.objects.execution.call_queues import Asked, Lines
from quorate.services.objects.execution.leader_forwarder import MOST_IDS, Asker
from quorate.services.objects.execution.messages import Ask, Post
from quorate.services.objects.execution.quota import OpaqueKeyLimits, Quota
from quorate.services.objects.execution.read_only_calls import LOOK_AGAIN_S, Looks
from quorate.services.objects.execution.result import (
    Outcome,
    Page,
    key_cache_full,
    outcome_of,
    unknown,
    upgrade_incomplete,
)
from quorate.services.objects.execution.speculative_state import Ahead
from quorate.services.objects.execution.sweeper import Sweeper
from quorate.services.objects.execution.task_scheduler import PATIENCE_MS, Tasks
from quorate.services.objects.execution.transactions import Runs
from quorate.services.objects.execution.write_throttle import Submissions, Waiter
from quorate.services.objects.store.commands import OPAQUE, SWEEP_FORMAT, answer_key, object_key, object_of
from quorate.services.objects.store.store import Result, Store
from quorate.services.objects.store.table import Row
from quorate.services.objects.workers.client import Works

DEADLINE_S: Final = 10.0
UNFIT_MS: Final = 200
FOR_WORK: Final = 0.97
"""Of the time that is left where another node asks: the rest is for the answer's way."""
STRONG: Final = Freshness()
MAX_PAGE: Final = 1_000
MAX_PAGE_BYTES: Final = 4 << 20
"""A page ends with the object that passes this."""


class Front(Protocol):
    """The listener for clients."""

    async def start(self) -> None:
        """Take the address.  Raises OSError."""
        ...

    async def open(self) -> None: ...

    async def stop(self) -> None: ...


class ObjectsDoor:
    """See the module's head."""

    def __init__(
        self,
        store: Store,
        group: Group,
        config: DoorConfig,
        worker: Worker,
        create_front: Callable[[ObjectsDoor, DoorConfig], Front],
        key_limits: OpaqueKeyLimits,
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._works: Final = Works(worker, group.format)
        self._post: Final = Post(group)
        self._submissions: Final = Submissions(group, self.relieved)
        ahead, quota = Ahead(store), Quota(store, config.quota_bytes)
        self._quota: Final = quota
        self._lines: Final = Lines(store, group, self._submissions, self._works, ahead, quota)
        self._looks: Final = Looks(store, group, self._works)
        self._asker: Final = Asker(store, group, self._carry_out, self._post)
        self._runs: Final = Runs(store, group, self._submissions, self._works, ahead, self._lines, self._asker, quota)
        self._tasks: Final = Tasks(store, group, self._works, self._lines, self._run_task)
        self._key_limits: Final = key_limits
        self._sweeper: Final = Sweeper(store, group, self._lines.leads, key_limits.retention_ms)
        self._unfit_ms = 0
        """If this node still leads then without the code that its leader needs, another one should."""
        self._passed_on: dict[str, Asked] = {}
        """Transactions that other nodes have passed on to this one, by request."""
        self._running: dict[asyncio.Task[None], None] = {}
        """Transactions that no client of this node waits for."""
        self._room = asyncio.Event()
        """Set unless too much waits to be committed."""
        self._room.set()
        self.front: Final = create_front(self, config)

    @property
    def catalogue(self) -> Catalogue | None:
        """What the code offers; None until it is loaded."""
        return self._works.catalogue

    def has_leader(self) -> bool:
        """Return whether this node knows a leader."""
        return self._group.leadership.leader is not None

    # --- for callers -------------------------------------------------------------------------

    def ask(
        self,
        target: ObjectName,
        call: Call,
        tell: Callable[[Outcome], None],
        *,
        again: bool = False,
        freshness: Freshness | None = None,
        deadline_s: float = DEADLINE_S,
    ) -> None:
        """Call a method.  With a `freshness` it only reads, and this node runs it on a state as fresh as that.

        `tell` gets the outcome, once, and raises nothing.  `again`: the client made this request before, and does not
        know what came of it.

        Raises ValueError where the call's request is no request's id.  Empty: it gets one.
        """
        if call.request and self._may_refuse(call.request):
            ask = partial(self._asker.ask, target, call, deadline_s, tell, again=again)
            self._start(self._ask_if_admitted(call.request, deadline_s, ask, tell))
            return
        if self._room.is_set() and freshness is None:
            self._asker.ask(target, call, deadline_s, tell, again=again)
            return
        if call.request:
            answer_key(call.request)
        ask = partial(self._asker.ask, target, call, deadline_s, tell, again=again)
        if freshness is not None:
            ask = partial(self._looks.look, target, call, freshness, deadline_s, partial(_told_or_asked, tell, ask))
        if self._room.is_set():
            ask()
        else:
            self._start(self._ask_later(ask))

    async def call(
        self,
        target: ObjectName,
        method: str,
        arguments: bytes,
        *,
        request: str = "",
        again: bool = False,
        freshness: Freshness | None = None,
        deadline_s: float = DEADLINE_S,
    ) -> Outcome:
        """`ask`, for whoever can wait."""
        call = Call(method, arguments, request)
        return await outcome_of(
            lambda tell: self.ask(target, call, tell, again=again, freshness=freshness, deadline_s=deadline_s)
        )

    def _may_refuse(self, request: str) -> bool:
        """Return whether the request has to pass `_refusal_of` first. Raises ValueError for an invalid id."""
        if self._store.common_format < SWEEP_FORMAT:
            return answer_key(request) >= OPAQUE
        return self._lacks_room_for(request)

    def _lacks_room_for(self, request: str) -> bool:
        """Return whether the id is opaque and new while the cache is full, according to this node's store."""
        if not len(self._store.retained) or not self._key_limits.is_full(self._store):
            return False
        key = answer_key(request)
        return key >= OPAQUE and self._store.answers.get(key) is None

    async def _refusal_of(self, request: str, deadline_s: float) -> Outcome | None:
        """Check an opaque id after a read index, because a lagging node must not refuse the retry of a known key."""
        try:
            async with asyncio.timeout(deadline_s):
                await self._read_until_confirmed(STRONG)
                # Once the cluster has adopted the format, the leader's first `Sweep` brings it to the store.
                while self._store.common_format < SWEEP_FORMAT:
                    if self._group.format() < SWEEP_FORMAT:
                        return upgrade_incomplete()
                    await asyncio.sleep(LOOK_AGAIN_S)
        except TimeoutError:
            return unknown()
        return key_cache_full() if self._lacks_room_for(request) else None

    async def _ask_if_admitted(
        self, request: str, deadline_s: float, ask: Callable[[], None], tell: Callable[[Outcome], None]
    ) -> None:
        refusal = await self._refusal_of(request, deadline_s)
        if refusal is None:
            await self._ask_later(ask)
        else:
            tell(refusal)

    async def _ask_later(self, ask: Callable[[], None]) -> None:
        await self._room.wait()
        ask()

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        *,
        request: str = "",
        again: bool = False,
        deadline_s: float = DEADLINE_S,
    ) -> Outcome:
        """Run a transaction.  `again`: the client made this request before, and does not know what came of it.

        Raises ValueError where `request` is no request's id.
        """
        await self._room.wait()
        return await self._identified(
            request,
            deadline_s,
            lambda request: self._runs.run(transaction, arguments, request, again=again, deadline_s=deadline_s),
        )

    async def list(self, kind: str, after_key: str = "", limit: int = 100, freshness: Freshness = STRONG) -> Page:
        """Keys of a class's objects behind `after_key`.  Waits while nobody can tell what is current."""
        reading = await self._read_until_confirmed(freshness)
        start = object_key(ObjectName(kind, after_key)) + (b"\0" if after_key else b"")
        limit = min(max(limit, 1), MAX_PAGE)
        keys = self._store.objects.keys(start, f"{kind}\1".encode(), limit + 1)
        names: list[str] = []
        room_bytes = MAX_PAGE_BYTES
        for key in keys[:limit]:
            names.append(object_of(key).key)
            room_bytes -= len((self._store.objects.get(key) or (0, b""))[1])
            if room_bytes <= 0:
                break
        # The store may have come on since `reading`.
        outcome = Outcome(token=self._group.token(), level=reading.level, age_ms=reading.age_ms)
        return Page(tuple(names), outcome, len(keys) > len(names))

    async def delete(
        self, target: ObjectName, *, request: str = "", again: bool = False, deadline_s: float = DEADLINE_S
    ) -> Outcome:
        """The answer is `true` if there was such an object.  Raises ValueError where `request` is no request's id."""
        await self._room.wait()
        return await self._identified(
            request, deadline_s, lambda request: self._runs.delete(target, request, again=again, deadline_s=deadline_s)
        )

    async def _identified(self, request: str, deadline_s: float, work: Callable[[str], Awaitable[Outcome]]) -> Outcome:
        """Do work under the id of its request, or under one that is made here."""
        if request:
            refusal = await self._refusal_of(request, deadline_s) if self._may_refuse(request) else None
            return await work(request) if refusal is None else refusal
        attempts = MOST_IDS
        while self._asker.ids.was_behind(outcome := await work(self._asker.ids.make()[0])) and attempts > 1:
            attempts -= 1
        return outcome

    async def _read_until_confirmed(self, freshness: Freshness) -> Reading:
        reading = await self._read(freshness)
        while reading is None:
            await asyncio.sleep(LOOK_AGAIN_S)
            reading = await self._read(freshness)
        return reading

    async def _read(self, freshness: Freshness) -> Reading | None:
        read: asyncio.Future[Reading | None] = asyncio.get_running_loop().create_future()
        self._group.read(freshness, lambda reading: None if read.done() else read.set_result(reading))
        return await read

    def _run_task(self, transaction: str, arguments: bytes, task: bytes, told: Callable[[Outcome], None]) -> None:
        """A transaction that was asked for before."""

        async def run() -> None:
            deadline_s = PATIENCE_MS / 1000
            told(
                await self._runs.run(
                    transaction, arguments, task.decode(), again=False, deadline_s=deadline_s, task=task
                )
            )

        self._start(run())

    def _start(self, work: Coroutine[None, None, None]) -> None:
        running = asyncio.get_running_loop().create_task(work)
        self._running[running] = None
        running.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        """Pass the task's exception to the event loop, which stops the node: its caller would never get a response."""
        del self._running[task]
        if not task.cancelled():
            task.result()

    def _carry_out(self, asked: Asked) -> None:
        """What somebody takes this node for the leader for: a call, or a transaction that was fought over elsewhere."""
        if asked.target.kind:
            self._lines.take(asked)
        elif (known := self._passed_on.get(asked.call.request)) is not None:
            known.join(asked)
        else:
            self._passed_on[asked.call.request] = asked
            self._start(self._run_for_others(asked))

    async def _run_for_others(self, asked: Asked) -> None:
        call, again = asked.call, not asked.again
        try:
            while again != asked.again:
                # Once more, if it was asked for again since it began: then its answer has to be kept.
                again = asked.again
                left_s = (asked.until_ms - self._group.now_ms()) / 1000 * FOR_WORK
                outcome = await self._runs.run(
                    asked.target.key, call.arguments, call.request, again=again, deadline_s=left_s, stays=True
                )
        finally:
            del self._passed_on[call.request]
        asked.told(outcome)

    # --- services.interface.Door -------------------------------------------------------------

    async def start(self) -> None:
        await self._works.start()
        await self.front.start()

    async def open(self) -> None:
        await self._works.loaded.wait()
        await self.front.open()

    async def stop(self) -> None:
        self._room.set()
        await self.front.stop()
        for running in [*self._running]:
            running.cancel()
        await self._works.stop()

    def applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                waiter.applied(result)

    def refused(self, waiters: Sequence[Waiter], why: Refused) -> None:
        for waiter in waiters:
            waiter.refused(why)

    def lost(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            waiter.lost()

    def restored(self) -> None:
        """Everything here looks into the store anew, each time."""

    def relieved(self) -> None:
        self._submissions.resume()
        if not self._is_congested():
            self._room.set()

    def _is_congested(self) -> bool:
        return self._group.congested() or self._submissions.is_congested()

    def leadership_changed(self, leadership: Leadership) -> None:
        self._lines.lead(leadership)
        self._tasks.lead()
        self._sweeper.tick()
        self._asker.leadership_changed(leadership)
        self._runs.leadership_changed(leadership)

    def told(self, sender: NodeId, note: bytes) -> None:
        for each in self._post.read(note):
            if isinstance(each, Ask):
                self._asker.asked(sender, each)
            else:
                self._asker.answered(each)

    def tick(self, now_ms: int) -> None:
        if self._is_congested():
            self._room.clear()
        self._lines.tick()
        self._looks.tick(now_ms)
        self._asker.tick(now_ms)
        self._tasks.tick()
        self._sweeper.tick()
        is_needed = self._lines.waiting() or self._passed_on
        if self._works.catalogue is not None or not self._lines.leads() or not is_needed:
            self._unfit_ms = now_ms + UNFIT_MS
        elif now_ms >= self._unfit_ms:
            # It was just started, or with code that cannot be loaded.  Whoever takes calls has loaded it.
            self._unfit_ms = now_ms + 5 * UNFIT_MS
            self._group.hand_over("the code of its objects is not loaded")

    async def enable_outbound(self) -> bool:
        """See `services.interface.OutboundSender`."""
        return await self._tasks.enable_outbound()

    def row(self, key: bytes) -> Row | None:
        """An object as this node has it: revision and state."""
        return self._store.objects.get(key)

    def keys(self, start: bytes, limit: int) -> Sequence[bytes]:
        """Of the objects that this node has (`commands.object_key`), from there on."""
        return self._store.objects.keys(start, None, limit)

    def showcase(self) -> ObjectsShowcase:
        return ObjectsShowcase(self)

    def summary(self) -> dict[str, int]:
        catalogue = self._works.catalogue
        return {
            "in_flight": self._asker.count(),
            "waiting": self._lines.waiting(),
            "running_requests": self._works.count(),
            "reexecutions": self._runs.repeated,
            "alarm": int(self._quota.is_used_up()),
            "code_hash": 0 if catalogue is None else int(catalogue.digest[:8], 16),
        }


def _told_or_asked(tell: Callable[[Outcome], None], ask: Callable[[], None], outcome: Outcome | None) -> None:
    """The end of a look."""
    if outcome is None:
        ask()
    else:
        tell(outcome)
