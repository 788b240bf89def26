"""Several keys, changed together or not at all."""

from __future__ import annotations

from types import TracebackType
from typing import Protocol, Self

from quorate.client.concurrency.sync_wrapper import Face, calls, waits
from quorate.client.kv.lease import LeaseId
from quorate.client.shared.context import Core
from quorate.client.shared.values import Entry, Key, Value, key_bytes, key_text, value_bytes
from quorate.errors import Conflict, LockLost
from quorate.wire.etcd.messages import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest


class Held(Protocol):
    """A lock, as far as transactions need it."""

    def lock_key(self) -> bytes: ...

    def lost_error(self) -> LockLost: ...


class AsyncKVTransaction:
    """What is read in the block must be unchanged when it ends; then all that was written there is done at once.

        async with client.transaction() as t:
            stock = await t.get("stock/apples")
            t.put("stock/apples", stock.json() - 1)
            t.put("orders/17", {"apples": 1})

    Raises Conflict at the end of the block where somebody has changed what was read: run it again.  Nothing is done
    where an exception leaves the block.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._read: dict[bytes, Entry | None] = {}
        self._expected: dict[tuple[bytes, int], None] = {}
        """Each key with a revision that it must have at commit; 0 if it must be missing.  A key can appear twice."""
        self._changes: dict[bytes, RequestOp] = {}
        self._held: dict[bytes, Held] = {}
        self.revision = 0
        """Of the change, once it is done."""

    async def get(self, key: Key) -> Entry | None:
        """The key's value; the second time, the same as the first."""
        data = key_bytes(key)
        if data not in self._read:
            answer = await self._core.etcd.read(self._core.etcd.range, RangeRequest(key=data))
            self._expect(data, Entry.from_key_value(answer.kvs[0]) if answer.kvs else None)
        return self._read[data]

    def _expect(self, key: bytes, entry: Entry | None) -> None:
        """Add a commit condition.  It never replaces an earlier one: if two disagree, the commit must fail."""
        self._read.setdefault(key, entry)
        self._expected[key, entry.revision if entry else 0] = None

    def require(self, what: Entry | Held) -> None:
        """An entry, which was read before the block, must be unchanged.  A lock must still be held.

        The servers check that when they make the change: so a process that stood still cannot write any more once its
        lock has ended.  The end of the block raises LockLost then.  This raises RuntimeError for a lock that is not
        acquired.
        """
        if isinstance(what, Entry):
            self._expect(key_bytes(what.key), what)
        else:
            self._held[what.lock_key()] = what

    def require_missing(self, key: Key) -> None:
        """There must be no such key."""
        self._expect(key_bytes(key), None)

    def put(self, key: Key, value: Value, *, lease: LeaseId | None = None) -> None:
        data = key_bytes(key)
        put = PutRequest(key=data, value=value_bytes(value), lease=lease.id if lease is not None else 0)
        self._changes[data] = RequestOp(request_put=put)

    def delete(self, key: Key) -> None:
        data = key_bytes(key)
        self._changes[data] = RequestOp(request_delete_range=DeleteRangeRequest(key=data))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        if kind is None:
            await self.commit()

    async def commit(self) -> None:
        """Raises Conflict, LockLost, Refused, OutcomeUnknown."""
        conditions = [
            Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)
            for key, revision in self._expected
        ]
        # No claim's key is ever used again.
        conditions += [
            Compare(key=claim, target=Compare.CREATE, result=Compare.GREATER, create_revision=0) for claim in self._held
        ]
        claims = [RequestOp(request_range=RangeRequest(key=claim, count_only=True)) for claim in self._held]
        request = TxnRequest(compare=conditions, success=list(self._changes.values()), failure=claims)
        answer = await self._core.etcd.txn(request)
        if not answer.succeeded:
            for held, response in zip(self._held.values(), answer.responses, strict=True):
                if not response.response_range.count:
                    raise held.lost_error()
            keys = ", ".join(repr(key_text(key)) for key in self._read)
            raise Conflict(f"nothing was changed: {keys} changed meanwhile")
        self.revision = answer.header.revision


class KVTransaction(Face[AsyncKVTransaction]):
    """`AsyncKVTransaction` for blocking callers: `with client.transaction() as t`."""

    survives_fork = False

    get = waits(AsyncKVTransaction.get)
    require = calls(AsyncKVTransaction.require)
    require_missing = calls(AsyncKVTransaction.require_missing)
    put = calls(AsyncKVTransaction.put)
    delete = calls(AsyncKVTransaction.delete)
    commit = waits(AsyncKVTransaction.commit)

    @property
    def revision(self) -> int:
        """Of the change, once it is done."""
        return self._core.revision

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        if kind is None:
            self.commit()
