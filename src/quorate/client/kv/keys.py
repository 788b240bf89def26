"""The key-value operations of the client: get, put, delete, scan, watch, transactions and leases."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Self, Unpack

from quorate.client.concurrency.lazy_results import lazy_results
from quorate.client.etcd.errors import NotExecuted
from quorate.client.kv.expiry import expiry_leases, whole_seconds
from quorate.client.kv.lease import AsyncLease, LeaseLike
from quorate.client.kv.transaction import AsyncKVTransaction
from quorate.client.kv.watch import AsyncWatch
from quorate.client.shared.config import (
    ClientOptions,
    ClientSettings,
    make_settings,
    restore_attributes,
    subclass_attributes,
)
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import explain_loss
from quorate.client.shared.values import (
    Entry,
    Key,
    Value,
    encode_key,
    encode_value,
    prefix_range_end,
    refuse_erasing_members,
    stored_revision,
)
from quorate.common.duration import Duration, to_seconds
from quorate.errors import Compacted, Conflict
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)

SCAN_PAGE_SIZE: Final = 1000
"""The maximum number of keys that `scan` fetches per request."""


class AsyncKVClient:
    """The key-value part of `AsyncClient`, without the recipes, for programs that need a short import time.

    Any request can raise `Refused` if it had no effect, or `OutcomeUnknown` if it may have had one.
    """

    def __init__(self, address: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        """Create a client without connecting yet.

        Args:
            address: A `"host:port"` or a URL, or several of them in a list or a comma-separated string. Defaults to the
                environment variable `QUORATE_URL`, and then to the local cluster that `quorate up` starts.
            **options: TLS, authentication and timeout settings. See `ClientOptions`.

        Raises:
            ValueError: The address or the timeout is invalid.
            TypeError: An option is unknown.
            OSError: A certificate file cannot be read.
        """
        self._context = ClientContext(make_settings(address, options))

    @classmethod
    def _with_settings(cls, settings: ClientSettings) -> Self:
        """Create a client from settings that are already resolved."""
        client = cls.__new__(cls)
        client._context = ClientContext(settings)
        return client

    def __getstate__(self) -> tuple[ClientSettings, dict[str, Any]]:
        return self._context.settings, subclass_attributes(self, {"_context"})

    def __setstate__(self, state: tuple[ClientSettings, dict[str, Any]]) -> None:
        self._context = ClientContext(state[0])
        restore_attributes(self, state[1])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Release all locks, revoke all leases and close the connection. In-flight calls raise `OutcomeUnknown`."""
        await self._context.close()

    @property
    def server(self) -> str:
        """The `host:port` of the most recently connected server, or an empty string before the first connection."""
        return self._context.etcd.member

    # --- keys --------------------------------------------------------------------------------

    async def get(self, key: Key, *, revision: int = 0) -> Entry | None:
        """Read a key. The read is linearizable: it sees every write that was acknowledged before it started.

        Args:
            key: The key to read.
            revision: Read the key as of this revision. 0 reads the latest value.

        Returns:
            The entry, or `None` if the key does not exist.

        Raises:
            Compacted: `revision` is no longer available.
            Unavailable: The cluster did not respond within the timeout.
        """
        response = await self._read(RangeRequest(key=encode_key(key), revision=revision))
        return Entry._from_key_value(response.kvs[0]) if response.kvs else None

    async def _read(self, request: RangeRequest) -> RangeResponse:
        try:
            return await self._context.etcd.read(self._context.etcd.range, request)
        except NotExecuted as error:
            if error.error is EtcdError.COMPACTED:
                raise Compacted(f"revision {request.revision} has been compacted") from error
            raise

    async def put(self, key: Key, value: Value, *, ttl: Duration | None = None, lease: LeaseLike | None = None) -> int:
        """Write a key, whether or not it exists.

        Args:
            key: The key to write.
            value: Bytes are stored unchanged, text as UTF-8, and anything else as JSON.
            ttl: Delete the key after this many seconds, or this `timedelta`, even if the client has exited. It is
                rounded up to whole seconds, and to at least 2. The key may last 5% longer, at most a minute, and a
                leader election restarts the countdown.
            lease: Delete the key when this lease ends. Without `ttl` or `lease`, the key becomes permanent.

        Returns:
            The revision of the write.

        Raises:
            ValueError: `ttl` is not positive, or is combined with `lease`.
            Refused: The key was not written.
            OutcomeUnknown: The response was lost, so the key may have been written.
        """
        return await self._write(key, value, ttl, lease, self._put)

    async def _put(self, request: PutRequest) -> int:
        return (await self._context.etcd.put(request)).header.revision

    async def _put_if(self, condition: Compare, conflict_message: str, request: PutRequest) -> int:
        return await self._write_if(condition, RequestOp(request_put=request), conflict_message)

    async def _write(
        self,
        key: Key,
        value: Value,
        ttl: Duration | None,
        lease: LeaseLike | None,
        send: Callable[[PutRequest], Awaitable[int]],
    ) -> int:
        """Build a put with the lease that `ttl` or `lease` asks for, and pass it to `send`."""
        request = PutRequest(key=encode_key(key), value=encode_value(value), lease=0 if lease is None else lease.id)
        if ttl is None:
            try:
                return await send(request)
            except NotExecuted as error:
                if error.error is EtcdError.LEASE_NOT_FOUND:
                    raise NotExecuted(explain_loss(request.lease, str(error)), error.error) from None
                raise
        if lease is not None:
            raise ValueError("pass either ttl or lease, not both")
        leases = expiry_leases(self._context, whole_seconds("ttl", ttl))
        try:
            return await send(copying.replace(request, lease=await leases.get_lease()))
        except NotExecuted as error:
            if error.error is not EtcdError.LEASE_NOT_FOUND:
                raise
        # The lease was revoked, or has expired during an outage.
        leases.invalidate()
        return await send(copying.replace(request, lease=await leases.get_lease()))

    async def create(
        self, key: Key, value: Value, *, ttl: Duration | None = None, lease: LeaseLike | None = None
    ) -> int:
        """Write a key only if it does not exist.

        Args:
            key: The key to create.
            value: Bytes are stored unchanged, text as UTF-8, and anything else as JSON.
            ttl: Delete the key after this time, as in `put`.
            lease: Delete the key when this lease ends.

        Returns:
            The revision of the write.

        Raises:
            Conflict: The key already exists.
            Refused: The key was not written for another reason.
            OutcomeUnknown: The response was lost, so the key may have been written.
        """
        is_missing = Compare(key=encode_key(key), target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)
        return await self._write(key, value, ttl, lease, partial(self._put_if, is_missing, f"{key!r} already exists"))

    async def replace(
        self, entry: Entry, value: Value, *, ttl: Duration | None = None, lease: LeaseLike | None = None
    ) -> int:
        """Write a key only if it has not changed since `entry` was read (compare-and-swap).

        Args:
            entry: The entry that an earlier read returned.
            value: Bytes are stored unchanged, text as UTF-8, and anything else as JSON.
            ttl: Delete the key after this time, as in `put`.
            lease: Delete the key when this lease ends. Without `ttl` or `lease`, the key becomes permanent.

        Returns:
            The revision of the write.

        Raises:
            TypeError: `entry` is not an `Entry`, for example because `get` returned `None`.
            ValueError: `value` writes back a record that `entry.json` has read without some of its members.
            Conflict: The key was modified or deleted after it was read.
            Refused: The key was not written for another reason.
            OutcomeUnknown: The response was lost, so the key may have been written.
        """
        if not isinstance(entry, Entry):
            raise TypeError(
                f"replace() takes an entry returned by get(), not {entry!r}; use create() to write a new key"
            )
        refuse_erasing_members(entry, value)
        send = partial(self._put_if, _compare_unchanged(entry), f"{entry.key!r} has changed since it was read")
        return await self._write(entry.key, value, ttl, lease, send)

    async def delete(self, key: Key | Entry) -> bool:
        """Delete a key.

        Args:
            key: The key to delete. If it is an `Entry`, the key is deleted only if it has not changed since it was
                read.

        Returns:
            Whether the key existed.

        Raises:
            Conflict: `key` is an `Entry`, and the key was modified or deleted after it was read.
            Refused: The key was not deleted for another reason.
            OutcomeUnknown: The response was lost, so the key may have been deleted.
        """
        if isinstance(key, Entry):
            delete = RequestOp(request_delete_range=DeleteRangeRequest(key=encode_key(key.key)))
            await self._write_if(_compare_unchanged(key), delete, f"{key.key!r} has changed since it was read")
            return True
        response = await self._context.etcd.delete_range(DeleteRangeRequest(key=encode_key(key)))
        return response.deleted > 0

    async def delete_prefix(self, prefix: Key) -> int:
        """Atomically delete all keys that start with a prefix.

        Args:
            prefix: The prefix of the keys to delete.

        Returns:
            The number of deleted keys.

        Raises:
            ValueError: `prefix` is empty.
            Refused: The keys were not deleted.
            OutcomeUnknown: The response was lost, so the keys may have been deleted.
        """
        start = encode_key(prefix)
        response = await self._context.etcd.delete_range(
            DeleteRangeRequest(key=start, range_end=prefix_range_end(start))
        )
        return response.deleted

    async def _write_if(self, condition: Compare, operation: RequestOp, conflict_message: str) -> int:
        response = await self._context.etcd.txn(TxnRequest(compare=[condition], success=[operation]))
        if not response.succeeded:
            raise Conflict(conflict_message)
        return response.header.revision

    @lazy_results
    async def scan(self, prefix: Key = "", *, revision: int = 0, keys_only: bool = False) -> AsyncIterator[Entry]:
        """Iterate over the keys that start with a prefix, in key order and as of a single revision.

        Keys are fetched in pages of 1,000.

        Args:
            prefix: The prefix. An empty prefix matches all keys.
            revision: Read the keys as of this revision. 0 uses the latest revision at the start of the scan.
            keys_only: Do not fetch the values. Each entry's `value` is then empty.

        Yields:
            One entry for each key.

        Raises:
            Compacted: The revision was compacted before the scan finished.
            Unavailable: The cluster did not respond within the timeout.
        """
        async for page in self.scan_pages(prefix, revision=revision, keys_only=keys_only):
            for entry in page:
                yield entry

    @lazy_results
    async def scan_pages(
        self, prefix: Key = "", *, revision: int = 0, keys_only: bool = False
    ) -> AsyncIterator[list[Entry]]:
        """Iterate over the keys that start with a prefix, fetching them in pages of 1,000.

        The keys are in key order, and all pages are read at the same revision.

        Args:
            prefix: The prefix. An empty prefix matches all keys.
            revision: Read the keys as of this revision. 0 uses the latest revision at the start of the scan.
            keys_only: Do not fetch the values. Each entry's `value` is then empty.

        Yields:
            A list of entries from `AsyncClient.scan_pages`, or a single entry from `Client.scan`.

        Raises:
            Compacted: The revision was compacted before the scan finished.
            Unavailable: The cluster did not respond within the timeout.
        """
        start = encode_key(prefix) if prefix else b"\0"
        end = prefix_range_end(start) if prefix else b"\0"
        while True:
            request = RangeRequest(
                key=start, range_end=end, limit=SCAN_PAGE_SIZE, revision=revision, keys_only=keys_only
            )
            response = await self._read(request)
            yield [Entry._from_key_value(item) for item in response.kvs]
            if not response.more:
                return
            revision = revision or response.header.revision
            start = response.kvs[-1].key + b"\0"

    def watch(self, key: Key, *, prefix: bool = False, revision: int = 0) -> AsyncWatch:
        """Watch a key, or all keys with a prefix, for changes.

        The watch resumes after a lost connection without skipping any change. If that is impossible, iterating over it
        raises `Compacted`.

        Args:
            key: The key or prefix to watch.
            prefix: Watch all keys that start with `key`. An empty `key` then matches all keys.
            revision: The first revision to report. 0 reports only the changes after the watch has started.

        Returns:
            An iterator of `Change` objects, which is also a context manager.
        """
        return AsyncWatch(self._context, encode_key(key) if key or not prefix else b"", prefix, revision)

    def transaction(self) -> AsyncKVTransaction:
        """Return an optimistic transaction, which reads and writes several keys atomically.

        Use it as a context manager. It commits at the end of the block, and raises `Conflict` if a key that it read has
        changed.
        """
        return AsyncKVTransaction(self._context)

    def lease(self, ttl: Duration) -> AsyncLease:
        """Return a lease, which the client keeps alive during its `with` block.

        Keys that are written with the lease are deleted when the block ends.

        Args:
            ttl: Seconds until the keys are deleted if this process stops responding.
        """
        return AsyncLease(self._context, to_seconds(ttl))


def _compare_unchanged(entry: Entry) -> Compare:
    revision = stored_revision(entry)
    return Compare(key=encode_key(entry.key), target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)
