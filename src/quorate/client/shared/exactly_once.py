"""Changes that are done exactly once, although answers get lost.

A transaction whose answer is lost may have been done, or may be done later.  Here it is sent again without harm.  Each
transaction also writes a *slot*, a key of this client's own, and demands that the slot's version is what it was before.
So at most one of its copies ever succeeds, and the version says whether one has.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotDone, OutcomeUnknown
from quorate.errors import QuorateError
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import Compare, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse

RETRY_DELAY_S: Final = 0.05
_REFUSED: Final = b""
"""Value of a slot that was used up because the conditions did not hold."""


class SessionEnded(QuorateError):
    """All that hung on the session is gone, or will be in a moment.

    `__cause__` is OutcomeUnknown where a change may have been done: what did not hang on the session stays.
    """


@dataclass(frozen=True, slots=True)
class Commit:
    """What came of a transaction."""

    done: bool
    """Its conditions held."""
    revision: int
    """Of the change where it was done; else the one as of which the conditions did not hold."""
    responses: Sequence[ResponseOp] = field(default=())
    """To the changes, or to `otherwise`.  Empty where it was done and the answer was lost."""


class _Slot:
    __slots__ = ("_lease", "_mark", "key", "version")

    def __init__(self, key: bytes, lease: int, mark: bytes) -> None:
        self.key = key
        self.version = 0
        """How often it was written; 0: never, and there is no such key."""
        self._lease = lease
        self._mark = mark

    def is_unused(self) -> Compare:
        return Compare(key=self.key, target=Compare.VERSION, result=Compare.EQUAL, version=self.version)

    def use(self, mark: bytes | None = None) -> RequestOp:
        value = self._mark if mark is None else mark
        return RequestOp(request_put=PutRequest(key=self.key, value=value, lease=self._lease))

    def read(self) -> RequestOp:
        return RequestOp(request_range=RangeRequest(key=self.key))

    def used_at(self, answer: TxnResponse, doubt: OutcomeUnknown | None) -> int:
        """Revision at which a copy that was sent earlier has used it; 0 where none has.  Raises SessionEnded."""
        found = answer.responses[-1].response_range.kvs
        version = found[0].version if found else 0
        if version < self.version:
            raise SessionEnded("the server has ended the session") from doubt
        if version == self.version:
            return 0
        self.version = version
        return 0 if found[0].value == _REFUSED else found[0].mod_revision


class Once:
    """Of one session: the slots are keys of its lease, below `prefix`, and hold `mark`."""

    def __init__(self, etcd: EtcdClient, prefix: bytes, lease: int, mark: bytes, is_live: Callable[[], bool]) -> None:
        assert mark != _REFUSED
        self._etcd = etcd
        self._prefix = prefix
        self._lease = lease
        self._mark = mark
        self._is_live = is_live
        self._free: list[_Slot] = []
        self._abandoned: list[_Slot] = []
        self._settling = asyncio.Lock()
        self._slots: list[_Slot] = []

    async def commit(
        self,
        changes: Iterable[RequestOp] = (),
        conditions: Iterable[Compare] = (),
        otherwise: Iterable[RequestOp] = (),
        until_s: float = inf,
    ) -> Commit:
        """Do the changes once if all conditions hold, else read `otherwise`.

        It is tried until the loop's time `until_s`.  Raises SessionEnded, Refused (NotDone), and OutcomeUnknown where
        it may have been done and no answer came in time.
        """
        slot = self._free.pop() if self._free else self._new_slot()
        try:
            commit = await self._commit_by(slot, [*changes], [*conditions], [*otherwise], until_s)
        except BaseException as error:
            # What was refused is settled.
            (self._free if isinstance(error, NotDone) else self._abandoned).append(slot)
            raise
        self._free.append(slot)
        return commit

    def versions(self) -> dict[bytes, int]:
        """Return the acknowledged version of each slot key.  The cluster has a lower one only if it lost the write."""
        return {slot.key: slot.version for slot in self._slots}

    async def settle(self) -> None:
        """Afterwards nothing that was given up can be done any more.  Raises as `commit` does."""
        # One after the other: what somebody else is settling is not settled yet.
        async with self._settling:
            while self._abandoned:
                await self._use_up(self._abandoned[0], inf)
                self._free.append(self._abandoned.pop(0))

    async def _commit_by(
        self,
        slot: _Slot,
        changes: list[RequestOp],
        conditions: list[Compare],
        otherwise: list[RequestOp],
        until_s: float,
    ) -> Commit:
        request = TxnRequest(
            compare=[slot.is_unused(), *conditions],
            success=[*changes, slot.use()],
            failure=[*otherwise, slot.read()],
        )
        answer, doubt = await self._ask(request, until_s)
        if answer.succeeded:
            slot.version += 1
            return Commit(True, answer.header.revision, answer.responses[:-1])
        done_at = slot.used_at(answer, doubt)
        if not done_at and doubt:
            # An earlier copy may still be on its way, and find that the conditions hold by then.
            done_at = await self._use_up(slot, until_s, doubt)
        return Commit(True, done_at) if done_at else Commit(False, answer.header.revision, answer.responses[:-1])

    def _new_slot(self) -> _Slot:
        slot = _Slot(self._prefix + b"%d" % (len(self._slots) + 1), self._lease, self._mark)
        self._slots.append(slot)
        return slot

    async def _use_up(self, slot: _Slot, until_s: float, doubt: OutcomeUnknown | None = None) -> int:
        """Afterwards no copy can succeed any more.  The revision at which one has, or 0."""
        request = TxnRequest(compare=[slot.is_unused()], success=[slot.use(_REFUSED)], failure=[slot.read()])
        answer, doubt = await self._ask(request, until_s, doubt)
        if not answer.succeeded:
            return slot.used_at(answer, doubt)
        slot.version += 1
        return 0

    async def _ask(
        self, request: TxnRequest, until_s: float, doubt: OutcomeUnknown | None = None
    ) -> tuple[TxnResponse, OutcomeUnknown | None]:
        """The first answer to any copy, and the doubt about an earlier one, if there is any."""
        loop = asyncio.get_running_loop()
        while True:
            if not self._is_live():
                raise SessionEnded("the session has ended") from doubt
            try:
                return await self._etcd.txn(request), doubt
            except OutcomeUnknown as error:
                doubt = error
            except NotDone as error:
                if error.error is EtcdError.LEASE_NOT_FOUND:
                    raise SessionEnded("the server has ended the session") from doubt
                if not error.is_transient or loop.time() >= until_s:
                    raise doubt or error from error
            if doubt is not None and loop.time() >= until_s:
                raise doubt
            await asyncio.sleep(RETRY_DELAY_S)
