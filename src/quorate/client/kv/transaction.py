"""Optimistic transactions, which buffer their writes and commit them only if the keys that they read are unchanged."""

from __future__ import annotations

from types import TracebackType
from typing import Protocol, Self

from quorate.client.concurrency.portal import ABSENT, Absent
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, passthrough
from quorate.client.kv.lease import LeaseLike
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import (
    Entry,
    Key,
    Value,
    decode_key,
    encode_key,
    encode_value,
    refuse_erasing_members,
    stored_revision,
)
from quorate.errors import Conflict, LockLost
from quorate.net.wire.etcd.etcd_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest


class LockLike(Protocol):
    """A lock, permit or leadership that a transaction can require to be held at commit."""

    def _lock_token(self) -> int: ...

    def _lock_key(self) -> bytes: ...

    def _lost_error(self) -> LockLost: ...


class AsyncKVTransaction:
    """An optimistic transaction, which commits its writes atomically if the keys that it read are unchanged.

    Create it with `AsyncClient.transaction`. Writes are buffered and committed at the end of the `async with` block. If
    a key that was read has changed by then, `Conflict` is raised, and you can retry with a new transaction. If the
    block raises an exception, nothing is written.

    Example:
        ```python
        async with client.transaction() as t:
            stock = await t.get("stock/apples")
            t.put("stock/apples", stock.json() - 1)
            t.put("orders/17", {"apples": 1})
        ```
    """

    def __init__(self, context: ClientContext) -> None:
        self._context = context
        self._read_set: dict[bytes, Entry | None] = {}
        self._expected_revisions: dict[tuple[bytes, int], None] = {}
        """Each key with a revision that it must have at commit; 0 if it must be missing.  A key can appear twice."""
        self._writes: dict[bytes, Entry | None] = {}
        """The buffered state of each written key; `None` if it is deleted."""
        self._needs_commit = True
        """False from a call of `commit` until the next write or condition."""
        self._required_locks: dict[bytes, tuple[LockLike, int]] = {}
        """Each required lock and its token, by key."""
        self.revision: int = 0
        """The revision of the commit, or 0 before the transaction has committed."""

    async def get(self, key: Key) -> Entry | None:
        """Read a key, and require it to be unchanged at commit.

        A read sees this transaction's own writes. The entry of such a write has no revisions and no version yet, so
        they are 0. Otherwise, repeated reads of a key return the same entry.

        Args:
            key: The key to read.

        Returns:
            The entry, or `None` if the key does not exist.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        encoded_key = encode_key(key)
        while (entry := self._look_up(encoded_key)) is ABSENT:  # Another task may write the key during the request.
            result = await self._context.etcd.read(self._context.etcd.range, RangeRequest(key=encoded_key))
            self._expect(encoded_key, Entry._from_key_value(result.kvs[0]) if result.kvs else None)
        return entry

    def _look_up(self, key: Key) -> Entry | Absent | None:
        """Return the key's state as this transaction has written or read it. Any thread may call this."""
        entry = self._writes.get(encoded_key := encode_key(key), ABSENT)
        return self._read_set.get(encoded_key, ABSENT) if entry is ABSENT else entry

    def _expect(self, key: bytes, entry: Entry | None) -> None:
        """Add a commit condition.  It never replaces an earlier one: if two disagree, the commit must fail."""
        self._expected_revisions[key, stored_revision(entry) if entry else 0] = None
        self._read_set.setdefault(key, entry)
        self._needs_commit = True

    def require(self, what: Entry | LockLike) -> None:
        """Require that an entry is unchanged, or that a lock is still held, when the transaction commits.

        The cluster checks the condition atomically with the writes, so a process that was paused cannot write after it
        has lost its lock. The commit raises `Conflict` for a changed entry, and `LockLost` for a lost lock.

        Args:
            what: An entry that was read outside the transaction, or an acquired lock, permit or leadership.

        Raises:
            RuntimeError: The lock is not acquired.
            ValueError: The entry is a buffered write of another transaction, or one that was overwritten.
        """
        if not isinstance(what, Entry):
            self._required_locks[what._lock_key()] = what, what._lock_token()
            self._needs_commit = True
        elif what is not self._writes.get(key := encode_key(what.key)):  # No other client can change a buffered write.
            self._expect(key, what)

    def require_missing(self, key: Key) -> None:
        """Require that a key does not exist in the cluster when the transaction commits, before its own writes.

        Args:
            key: The key that must be missing.
        """
        self._expect(encode_key(key), None)

    def put(self, key: Key, value: Value, *, lease: LeaseLike | None = None) -> None:
        """Write a key when the transaction commits.

        Args:
            key: The key to write.
            value: Bytes are stored unchanged, text as UTF-8, and anything else as JSON.
            lease: Delete the key when this lease ends.

        Raises:
            ValueError: `value` writes back a record that this transaction has read without some of its members.
        """
        encoded_key = encode_key(key)
        refuse_erasing_members(self._writes.get(encoded_key, self._read_set.get(encoded_key)), value)
        lease_id = 0 if lease is None else lease.id
        self._writes[encoded_key] = Entry(decode_key(encoded_key), encode_value(value), 0, 0, 0, lease_id)
        self._needs_commit = True

    def delete(self, key: Key) -> None:
        """Delete a key when the transaction commits.

        Args:
            key: The key to delete.
        """
        self._writes[encode_key(key)] = None
        self._needs_commit = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if exc_type is None and self._needs_commit:
            await self.commit()

    async def commit(self) -> None:
        """Apply the buffered writes atomically. The end of the `with` block calls this, unless you just did.

        Raises:
            Conflict: A key that was read or required has changed, so nothing was written.
            LockLost: A required lock is no longer held, so nothing was written.
            Refused: The transaction was not committed for another reason.
            OutcomeUnknown: The response was lost, so the transaction may have been committed.
        """
        self._needs_commit = False
        writes = self._writes.copy()
        conditions = [
            Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)
            for key, revision in self._expected_revisions
        ]
        lock_reads = []
        for lock_key, (_, token) in self._required_locks.items():
            # A lock is still held if its key exists, and has not been created again since the lock was granted.
            conditions += [
                Compare(key=lock_key, target=Compare.CREATE, result=Compare.GREATER, create_revision=0),
                Compare(key=lock_key, target=Compare.CREATE, result=Compare.LESS, create_revision=token + 1),
            ]
            read = RangeRequest(key=lock_key, max_create_revision=token, keys_only=True)
            lock_reads.append(RequestOp(request_range=read))
        operations = [
            RequestOp(request_delete_range=DeleteRangeRequest(key=key))
            if entry is None
            else RequestOp(request_put=PutRequest(key=key, value=entry.value, lease=entry.lease))
            for key, entry in writes.items()
        ]
        request = TxnRequest(compare=conditions, success=operations, failure=lock_reads)
        result = await self._context.etcd.txn(request)
        if not result.succeeded:
            for (lock, _), response in zip(self._required_locks.values(), result.responses, strict=True):
                if not response.response_range.kvs:
                    raise lock._lost_error()
            keys = ", ".join(repr(decode_key(key)) for key in dict(self._expected_revisions.keys()))
            raise Conflict(f"nothing was changed: {keys} changed during the transaction")
        self.revision = result.header.revision
        self._forget_committed(writes)

    def _forget_committed(self, writes: dict[bytes, Entry | None]) -> None:
        """Prepare for another commit, which must neither repeat these writes nor conflict with them."""
        revisions = {key: self.revision if entry else 0 for key, entry in writes.items()}
        self._expected_revisions = {(key, revisions.get(key, old)): None for key, old in self._expected_revisions}
        for key, entry in writes.items():
            self._read_set.pop(key, None)
            if key in self._writes and self._writes[key] is entry:
                del self._writes[key]


class KVTransaction(SyncWrapper[AsyncKVTransaction]):
    """A blocking optimistic transaction, which commits atomically if the keys that it read are unchanged.

    Create it with `Client.transaction`. Writes are buffered and committed at the end of the `with` block. If a key that
    was read has changed by then, `Conflict` is raised, and you can retry with a new transaction. If the block raises an
    exception, nothing is written.

    Example:
        ```python
        with client.transaction() as t:
            stock = t.get("stock/apples")
            t.put("stock/apples", stock.json() - 1)
            t.put("orders/17", {"apples": 1})
        ```
    """

    _survives_fork = False

    get = blocking(AsyncKVTransaction.get, look_up=AsyncKVTransaction._look_up)
    require = passthrough(AsyncKVTransaction.require)
    require_missing = passthrough(AsyncKVTransaction.require_missing)
    put = passthrough(AsyncKVTransaction.put)
    delete = passthrough(AsyncKVTransaction.delete)
    commit = blocking(AsyncKVTransaction.commit, is_write=True)

    @property
    def revision(self) -> int:
        """The revision of the commit, or 0 before the transaction has committed."""
        return self._wrapped.revision

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if exc_type is None and self._wrapped._needs_commit:
            self.commit()
