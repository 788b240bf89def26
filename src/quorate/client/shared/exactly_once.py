"""Makes etcd transactions safe to resend, by guarding each with the version of a key that belongs to the session.

A transaction whose response was lost may have been applied, or may still be applied later. To make a resend harmless,
each transaction also writes a *slot*, a key that belongs to this session, and requires the slot's version to be
unchanged. At most one copy of the transaction can therefore succeed, and the slot's version shows whether one has.

If a resent copy fails because of the caller's own conditions, an earlier copy could still succeed later. The client
then *fences* the slot by writing an empty value to it, which makes all remaining copies fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotExecuted, OutcomeUnknown
from quorate.errors import QuorateError
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    PutRequest,
    RangeRequest,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)

_FENCED: Final = b""
"""The value of a slot that was written only to make the outstanding copies of a transaction fail."""


class SessionEnded(QuorateError):
    """The session has ended, so the keys that are attached to its lease are gone or will be deleted shortly.

    `__cause__` is an `OutcomeUnknown` if a transaction may have been applied. Its writes to keys without the lease
    would remain.
    """


@dataclass(frozen=True, slots=True)
class CommitResult:
    """The outcome of an etcd transaction that the client committed exactly once: success, revision and responses."""

    succeeded: bool
    """Whether the conditions held and the changes were applied."""
    revision: int
    """The revision of the commit, or the revision at which the conditions failed."""
    responses: Sequence[ResponseOp] = field(default=())
    """The responses to `changes`, or to `on_failure`. Empty if the commit succeeded but its response was lost."""
    slot_key: bytes = b""
    """A key of the session that a successful commit wrote."""


class _DeduplicationSlot:
    """An etcd key that a client's transaction checks and writes, so that a resend cannot apply it twice."""

    __slots__ = ("_lease", "_owner", "key", "version")

    def __init__(self, key: bytes, lease: int, owner: bytes) -> None:
        self.key = key
        self.version = 0
        """How many times the key has been written. 0 means that it does not exist yet."""
        self._lease = lease
        self._owner = owner

    def compare_version(self) -> Compare:
        return Compare(key=self.key, target=Compare.VERSION, result=Compare.EQUAL, version=self.version)

    def write_op(self, override: bytes | None = None) -> RequestOp:
        value = self._owner if override is None else override
        return RequestOp(request_put=PutRequest(key=self.key, value=value, lease=self._lease))

    def read_op(self) -> RequestOp:
        return RequestOp(request_range=RangeRequest(key=self.key))

    def committed_revision(self, response: TxnResponse, ambiguous_error: OutcomeUnknown | None) -> int:
        """Return the revision at which an earlier copy committed, or 0 if none did, and update `version`.

        Raises:
            SessionEnded: The slot's version has decreased, so its lease is gone.
        """
        items = response.responses[-1].response_range.kvs
        version = items[0].version if items else 0
        if version < self.version:
            raise SessionEnded("the server has ended the session") from ambiguous_error
        if version == self.version:
            return 0
        self.version = version
        return 0 if items[0].value == _FENCED else items[0].mod_revision


class ExactlyOnceCommitter:
    """Makes a client session's etcd transactions safe to resend, by guarding each with a marker key's version.

    Its slots are keys under `prefix` that are attached to the session's lease and have `owner` as their value.
    """

    def __init__(self, etcd: EtcdClient, prefix: bytes, lease: int, owner: bytes, is_live: Callable[[], bool]) -> None:
        assert owner != _FENCED
        self._etcd = etcd
        self._prefix = prefix
        self._lease = lease
        self._owner = owner
        self._is_live = is_live
        self._free_slots: list[_DeduplicationSlot] = []
        self._abandoned_slots: list[_DeduplicationSlot] = []
        self._fence_lock = asyncio.Lock()
        self._slots: list[_DeduplicationSlot] = []

    async def commit(
        self,
        changes: Iterable[RequestOp] = (),
        conditions: Iterable[Compare] = (),
        on_failure: Iterable[RequestOp] = (),
        deadline_s: float = inf,
    ) -> CommitResult:
        """Commit a transaction exactly once, resending it until its outcome is known.

        Args:
            changes: The operations to apply if all conditions hold.
            conditions: The comparisons that guard the changes.
            on_failure: The reads to execute if a condition fails.
            deadline_s: The loop time at which to stop retrying.

        Raises:
            SessionEnded: The session ended first.
            NotExecuted: The transaction was not applied.
            OutcomeUnknown: No response arrived in time, so the transaction may have been applied.
        """
        slot = self._free_slots.pop() if self._free_slots else self._new_slot()
        try:
            commit = await self._commit_with_slot(slot, [*changes], [*conditions], [*on_failure], deadline_s)
        except BaseException as error:
            # After a definite rejection, no copy is outstanding and the slot can be reused.
            (self._free_slots if isinstance(error, NotExecuted) else self._abandoned_slots).append(slot)
            raise
        self._free_slots.append(slot)
        return commit

    def versions(self) -> dict[bytes, int]:
        """Return the acknowledged version of each slot key.  The cluster has a lower one only if it lost the write."""
        return {slot.key: slot.version for slot in self._slots}

    async def fence_abandoned(self) -> None:
        """Ensure that no abandoned transaction can still be applied. Raises the same exceptions as `commit`."""
        # The lock makes a second caller wait for the slots that the first one is still fencing.
        async with self._fence_lock:
            while self._abandoned_slots:
                await self._fence(self._abandoned_slots[0], inf)
                self._free_slots.append(self._abandoned_slots.pop(0))

    async def _commit_with_slot(
        self,
        slot: _DeduplicationSlot,
        changes: list[RequestOp],
        conditions: list[Compare],
        on_failure: list[RequestOp],
        deadline_s: float,
    ) -> CommitResult:
        request = TxnRequest(
            compare=[slot.compare_version(), *conditions],
            success=[*changes, slot.write_op()],
            failure=[*on_failure, slot.read_op()],
        )
        response, ambiguous_error = await self._send_with_retries(slot, request, deadline_s)
        if response.succeeded:
            slot.version += 1
            return CommitResult(True, response.header.revision, response.responses[:-1], slot.key)
        commit_revision = slot.committed_revision(response, ambiguous_error)
        if not commit_revision and ambiguous_error:
            # An earlier copy may still be in flight, and the conditions may hold by the time it arrives.
            commit_revision = await self._fence(slot, deadline_s, ambiguous_error)
        return (
            CommitResult(True, commit_revision, (), slot.key)
            if commit_revision
            else CommitResult(False, response.header.revision, response.responses[:-1])
        )

    def _new_slot(self) -> _DeduplicationSlot:
        slot = _DeduplicationSlot(self._prefix + b"%d" % (len(self._slots) + 1), self._lease, self._owner)
        self._slots.append(slot)
        return slot

    async def _fence(
        self, slot: _DeduplicationSlot, deadline_s: float, ambiguous_error: OutcomeUnknown | None = None
    ) -> int:
        """Make all outstanding copies fail. Return the revision at which one had already committed, or 0."""
        request = TxnRequest(
            compare=[slot.compare_version()], success=[slot.write_op(_FENCED)], failure=[slot.read_op()]
        )
        response, ambiguous_error = await self._send_with_retries(slot, request, deadline_s, ambiguous_error)
        if not response.succeeded:
            return slot.committed_revision(response, ambiguous_error)
        slot.version += 1
        return 0

    async def _send_with_retries(
        self,
        slot: _DeduplicationSlot,
        request: TxnRequest,
        deadline_s: float,
        ambiguous_error: OutcomeUnknown | None = None,
    ) -> tuple[TxnResponse, OutcomeUnknown | None]:
        """Resend `request` until a response arrives. Also return the error of any copy whose outcome is unknown."""
        loop = asyncio.get_running_loop()
        backoff = self._etcd.backoff()
        while True:
            if not self._is_live():
                raise SessionEnded("the session has ended") from ambiguous_error
            try:
                return await self._send(slot, request, deadline_s), ambiguous_error
            except OutcomeUnknown as error:
                ambiguous_error = error
            except NotExecuted as error:
                if error.error is EtcdError.LEASE_NOT_FOUND:
                    raise SessionEnded("the server has ended the session") from ambiguous_error
                if not error.is_transient or loop.time() >= deadline_s:
                    if ambiguous_error is None:
                        raise
                    raise OutcomeUnknown(f"{ambiguous_error}; then {error}", ambiguous_error.error) from error
            if ambiguous_error is not None and loop.time() >= deadline_s:
                raise ambiguous_error
            await backoff.sleep(deadline_s)

    async def _send(self, slot: _DeduplicationSlot, request: TxnRequest, deadline_s: float) -> TxnResponse:
        """Send one copy. If a full etcd leaves its outcome unknown, read the slot, because it would reject a resend."""
        try:
            return await self._etcd.send_repeatable(self._etcd.txn, request, deadline_s)
        except OutcomeUnknown as error:
            if error.error is not EtcdError.NO_SPACE:
                raise
            try:
                read = await self._etcd.send_repeatable(self._etcd.range, RangeRequest(key=slot.key), deadline_s)
            except NotExecuted:
                raise error from None
            version = read.kvs[0].version if read.kvs else 0
            if version < slot.version or not self._is_live():
                raise  # The slot may have been deleted with the lease.
            if version == slot.version:
                raise NotExecuted(f"KV/Txn: {EtcdError.NO_SPACE.message}", EtcdError.NO_SPACE) from None
            # This is how a resend would fail.
            return TxnResponse(header=read.header, responses=[ResponseOp(response_range=read)])
