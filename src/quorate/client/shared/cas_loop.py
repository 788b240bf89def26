"""Atomic read-modify-write of a contended key, using a batched compare-and-swap loop in which clients take turns.

Backoff alone is unfair: the last writer knows the key's revision, so it wins again before others have read it. A client
that conflicts twice therefore writes a *ticket* under `KEY/line/`, and waits until no older ticket exists. A write
without a ticket requires that there are none. Tickets sort by the last revision that their client had seen, so each
other client gets at most one turn first.

Tickets provide only fairness. The comparison of revisions keeps updates atomic even if a client ignores them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Any, Final, TypeAlias, TypeVar, cast

from quorate.client.etcd.errors import EtcdClientError, Unavailable
from quorate.client.shared.context import SESSION_TTL_S, ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import decode_key, prefix_range_end
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.errors import OutcomeUnknown
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseOp,
    TxnRequest,
)

R = TypeVar("R")
Update: TypeAlias = Callable[[bytes], tuple[bytes, R]]
"""Maps the old value to the new value and the caller's result. An empty value stands for a missing key."""
UPDATE_BATCH_SIZE: Final = 1000
TURN_S: Final = 0.5
TURN_ROUND_TRIPS: Final = 4
"""A client passes the older tickets, because their clients may have died, if none of them is removed within `TURN_S`
and within this many times the duration of its own ticket's write.
"""
STEP_SHARE: Final = 0.25
"""The share of the client's timeout that a turn may take. A write gets as long for its response, even if it is sent
just before a deadline, so that its outcome is known.
"""


@dataclass(eq=False, slots=True)
class _Call:
    """An update that its caller is waiting for."""

    update: Update[Any]
    future: asyncio.Future[Any]
    deadline_s: float
    is_in_flight: bool = False


class CasLoop:
    """Applies update functions to one key with compare-and-swap, exactly once each even if responses are lost.

    A client's concurrent updates are batched into one write, so only different clients conflict with each other.
    """

    def __init__(self, context: ClientContext, key: bytes) -> None:
        self.context = context
        self.key = key
        self.value = b""
        """The latest value that this client has seen."""
        self._revision = 0
        """The revision of the value's last change, or 0 if the key did not exist."""
        self.refreshed_at_s = -inf
        """The loop time at which a server last confirmed the value."""
        self._calls: dict[_Call, None] = {}
        self._is_running = False
        self._line = key + b"/line/"
        self._ticket = b""
        self._store_revision = 0
        """The store's revision at this client's last attempt."""
        self._is_contended = False
        """Whether this client had to wait for its last turn, so that a write without a ticket would probably fail."""

    async def apply(self, update: Update[R]) -> R:
        """Apply `update` to the latest value and return its result. It is called again after each conflict.

        Raises:
            Refused: The update was not applied, for example because its turn did not come within the client's timeout.
            OutcomeUnknown: The update may have been applied.
        """
        loop, timeout_s = asyncio.get_running_loop(), self.context.settings.timeout_s
        call = _Call(update, loop.create_future(), loop.time() + timeout_s)
        self._calls[call] = None
        if not self._is_running:
            self._is_running = True
            self.context.tasks.spawn(self._run())
        timer = loop.call_at(call.deadline_s, self._expire, call)
        try:
            return cast(R, await call.future)
        finally:
            timer.cancel()
            self._calls.pop(call, None)

    def _expire(self, call: _Call) -> None:
        """Fail a call whose deadline has passed, unless the outcome of its write is still open."""
        if not call.is_in_flight:
            failover, timeout_s = self.context.etcd.failover, self.context.settings.timeout_s
            is_connected = failover.current is not None and not failover.current.problem
            cause = "too many clients are changing it, or the cluster is slow" if is_connected else failover.describe()
            self._fail([call], Unavailable(f"{decode_key(self.key)} was not changed within {timeout_s:g} s: {cause}"))

    def _fail(self, calls: Iterable[_Call], error: BaseException) -> None:
        for call in calls:
            self._calls.pop(call, None)
            if not call.future.done():
                call.future.set_exception(error)

    async def _run(self) -> None:
        failover, conflicts, has_turn = self.context.etcd.failover, 0, False
        try:
            while self._calls:
                if conflicts and failover.current and failover.current.problem and not failover.is_closed:
                    # A write would tie the calls to its outcome, although no member can serve it.
                    failover.start_search()
                    await failover.wait_for_change(next(iter(self._calls)).deadline_s)
                    continue
                # Later calls must not fail with these, because their own timeout has not passed.
                calls = [*islice(self._calls, UPDATE_BATCH_SIZE)]
                try:
                    session = await self.context.sessions.get_shared(SESSION_TTL_S)
                    lease = await self.get_lease()
                    if (conflicts > 1 or self._is_contended) and not has_turn:
                        with suppress(EtcdClientError):  # If the error persists, the write reports it.
                            has_turn = await self._wait_for_turn(session)
                except Exception as error:
                    self._fail(calls, error)
                    continue
                conflicts, has_turn = (0, False) if await self._attempt(session, lease) else (conflicts + 1, has_turn)
        except asyncio.CancelledError:
            self._ticket = b""  # It ends with the session.
            self._fail([*self._calls], OutcomeUnknown("the client was closed during the request"))
            raise
        finally:
            self._is_running = False
        if ticket := self._ticket:
            self._ticket = b""
            await self.context.etcd.delete_range(DeleteRangeRequest(key=ticket))

    async def _wait_for_turn(self, session: Session) -> bool:
        """Write a ticket, wait for the older ones, and read the value. Return False if some of them remain."""
        etcd, loop, sequence = self.context.etcd, asyncio.get_running_loop(), self.context.next_sequence()
        self._ticket = self._ticket or b"%b%019d.%x.%d" % (self._line, self._store_revision, session.lease, sequence)
        # A stale read only causes a conflict, so the member's local state is enough.
        read_older = RangeRequest(
            key=self._line, range_end=self._ticket, limit=1, sort_order=RangeRequest.DESCEND, serializable=True
        )
        reads = [RequestOp(request_range=read) for read in (RangeRequest(key=self.key, serializable=True), read_older)]
        put = RequestOp(request_put=PutRequest(key=self._ticket, lease=session.lease))
        started_s, ahead = loop.time(), 0
        response = await etcd.read(etcd.txn, TxnRequest(success=[put, *reads]))
        turn_s = max(TURN_S, TURN_ROUND_TRIPS * (loop.time() - started_s))
        while True:
            self._remember(response.responses[-2])
            older = response.responses[-1].response_range
            self._is_contended = bool(ahead or older.count)
            if older.count in (0, ahead) or not self._calls:
                return not older.count
            ahead = older.count
            with suppress(TimeoutError):
                async with asyncio.timeout(min(turn_s, STEP_SHARE * self.context.settings.timeout_s)):
                    await wait_for_deletions(etcd, older.kvs[0].key, b"", response.header.revision)
            response = await etcd.read(etcd.txn, TxnRequest(success=reads))

    def _remember(self, read: ResponseOp) -> None:
        items = read.response_range.kvs
        self.value, self._revision = (items[0].value, items[0].mod_revision) if items else (b"", 0)

    async def _attempt(self, session: Session, lease: int) -> bool:
        """Try to apply the oldest calls in one write, and return whether that succeeded."""
        loop = asyncio.get_running_loop()
        calls = [call for call in islice(self._calls, UPDATE_BATCH_SIZE) if not call.future.done()]
        if not calls:
            await asyncio.sleep(0)  # Let the cancelled callers remove their calls.
            return False
        deadline_s = max(calls[0].deadline_s, loop.time() + STEP_SHARE * self.context.settings.timeout_s)
        for call in calls:
            call.is_in_flight = True
        try:
            results = await self._compare_and_swap([call.update for call in calls], session, lease, deadline_s)
        except Exception as error:
            results = None
            if isinstance(error, SessionEnded):
                self.on_lease_missing()
                if isinstance(error.__cause__, OutcomeUnknown):
                    self._fail(calls, error.__cause__)
            elif isinstance(error, OutcomeUnknown) or loop.time() < deadline_s:
                self._fail(calls, error)
            else:
                self._fail([call for call in calls if call.deadline_s <= deadline_s], error)
        for index, call in enumerate(calls):
            call.is_in_flight = False
            if results is not None and not call.future.done():
                del self._calls[call]
                call.future.set_result(results[index])
            elif loop.time() >= call.deadline_s:
                self._expire(call)
        return results is not None

    async def _compare_and_swap(
        self, updates: Iterable[Update[Any]], session: Session, lease: int, deadline_s: float
    ) -> list[Any] | None:
        """Return the results of the updates, or `None` after a conflict."""
        value, results = self.value, []
        try:
            for update in updates:
                value, result = update(value)
                results.append(result)
        except Exception:
            # Another client wrote a value that the update cannot parse. Drop it from the cache, because it may be
            # repaired before the next call.
            self.value, self._revision = b"", 0
            raise
        put = RequestOp(request_put=PutRequest(key=self.key, value=value, lease=lease))
        changes = [] if value == self.value else [put]
        conditions = [
            Compare(key=self.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=self._revision),
        ]
        if self._ticket:
            # This includes the tickets that were passed. If their clients are alive, they write without waiting.
            used_tickets = DeleteRangeRequest(key=self._line, range_end=self._ticket + b"\0")
            changes.append(RequestOp(request_delete_range=used_tickets))
        else:
            end = prefix_range_end(self._line)
            conditions.append(Compare(key=self._line, range_end=end, target=Compare.CREATE, create_revision=0))
        read = RequestOp(request_range=RangeRequest(key=self.key))
        commit = await session.exactly_once.commit(changes, conditions, [read], deadline_s)
        self.refreshed_at_s, self._store_revision = asyncio.get_running_loop().time(), commit.revision
        if not commit.succeeded:
            self._remember(commit.responses[0])
            return None
        self._ticket = b""
        if value != self.value:
            self.value, self._revision = value, commit.revision
        return results

    async def get_lease(self) -> int:
        """Return the lease for the key's next write, or 0 for none. A subclass can override this."""
        return 0

    def on_lease_missing(self) -> None:
        """Called when a write has failed because the key's lease or the session's lease has ended."""
