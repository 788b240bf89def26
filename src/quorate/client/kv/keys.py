"""Keys and values: read, write, watch, and change several together."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Final, Self, Unpack

from quorate.client.etcd.errors import NotDone
from quorate.client.kv.lease import AsyncLease, LeaseId
from quorate.client.kv.transaction import AsyncKVTransaction
from quorate.client.kv.watch import AsyncWatch
from quorate.client.shared.config import ClientOptions, Settings, make_settings
from quorate.client.shared.context import Core
from quorate.client.shared.values import Entry, Key, Value, end_of_prefix, key_bytes, value_bytes
from quorate.errors import Compacted, Conflict
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)

PAGE: Final = 1000
"""Keys that one answer to `scan` holds at most."""


class AsyncKVClient:
    """`AsyncClient` without its recipes, for programs that must start fast.

    Every call raises Refused (certainly not done) or OutcomeUnknown (perhaps done; a read: no answer).
    """

    def __init__(self, address: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        """`options` are in `quorate.client.shared.config.ClientOptions`: certificates, user and password, time limit,
        name.

        Raises ValueError for an address that is none, and OSError where a certificate cannot be read.
        """
        self._core = Core(make_settings(address, options))

    @classmethod
    def with_settings(cls, settings: Settings) -> Self:
        client = cls.__new__(cls)
        client._core = Core(settings)
        return client

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Locks are released and leases end.  Calls under way raise OutcomeUnknown."""
        await self._core.close()

    @property
    def server(self) -> str:
        """host:port of the member that was connected last, empty before the first."""
        return self._core.etcd.member

    # --- keys --------------------------------------------------------------------------------

    async def get(self, key: Key, *, revision: int = 0) -> Entry | None:
        """The newest acknowledged value, or that of `revision`; None where there is no such key.

        Raises Compacted where the revision is too old.
        """
        answer = await self._read(RangeRequest(key=key_bytes(key), revision=revision))
        return Entry.from_key_value(answer.kvs[0]) if answer.kvs else None

    async def _read(self, request: RangeRequest) -> RangeResponse:
        try:
            return await self._core.etcd.read(self._core.etcd.range, request)
        except NotDone as error:
            if error.error is EtcdError.COMPACTED:
                raise Compacted(f"revision {request.revision} is no longer kept") from error
            raise

    async def put(self, key: Key, value: Value, *, lease: LeaseId | None = None) -> int:
        """Write bytes, text, or anything that JSON can hold.  Returns the revision of the change."""
        answer = await self._core.etcd.put(_put(key, value, lease))
        return answer.header.revision

    async def create(self, key: Key, value: Value, *, lease: LeaseId | None = None) -> int:
        """Write a key that does not exist.  Returns the revision.  Raises Conflict where it does."""
        missing = Compare(key=key_bytes(key), target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)
        return await self._change_if(missing, RequestOp(request_put=_put(key, value, lease)), f"{key!r} exists already")

    async def replace(self, entry: Entry, value: Value, *, lease: LeaseId | None = None) -> int:
        """Write only if the key is as it was when `entry` was read (compare and swap).

        Returns the revision.  Raises Conflict where somebody has changed it since.
        """
        if not isinstance(entry, Entry):
            raise TypeError(f"replace() takes an entry of get(), not {entry!r}; create() writes what is not there")
        put = RequestOp(request_put=_put(entry.key, value, lease))
        return await self._change_if(_unchanged(entry), put, f"{entry.key!r} has changed since it was read")

    async def delete(self, key: Key | Entry) -> bool:
        """Whether there was such a key.  With an Entry: only if it is unchanged, else raises Conflict."""
        if isinstance(key, Entry):
            delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key_bytes(key.key)))
            await self._change_if(_unchanged(key), delete, f"{key.key!r} has changed since it was read")
            return True
        answer = await self._core.etcd.delete_range(DeleteRangeRequest(key=key_bytes(key)))
        return answer.deleted > 0

    async def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys that begin with `prefix`.  Returns how many."""
        start = key_bytes(prefix)
        answer = await self._core.etcd.delete_range(DeleteRangeRequest(key=start, range_end=end_of_prefix(start)))
        return answer.deleted

    async def _change_if(self, condition: Compare, change: RequestOp, otherwise: str) -> int:
        answer = await self._core.etcd.txn(TxnRequest(compare=[condition], success=[change]))
        if not answer.succeeded:
            raise Conflict(otherwise)
        return answer.header.revision

    async def scan(self, prefix: Key = "", *, revision: int = 0, keys_only: bool = False) -> AsyncIterator[Entry]:
        """All keys that begin with `prefix`, in their order, as of one revision: the present one, or `revision`.

        They are fetched a thousand at a time.  With `keys_only`, values stay on the server and are empty here.  Raises
        Compacted where that revision is no longer kept.
        """
        async for page in self.scan_pages(prefix, revision=revision, keys_only=keys_only):
            for entry in page:
                yield entry

    async def scan_pages(
        self, prefix: Key = "", *, revision: int = 0, keys_only: bool = False
    ) -> AsyncIterator[list[Entry]]:
        """As `scan`, an answer of the server's at a time."""
        start = key_bytes(prefix) if prefix else b"\0"
        end = end_of_prefix(start) if prefix else b"\0"
        while True:
            request = RangeRequest(key=start, range_end=end, limit=PAGE, revision=revision, keys_only=keys_only)
            answer = await self._read(request)
            yield [Entry.from_key_value(item) for item in answer.kvs]
            if not answer.more:
                return
            revision = revision or answer.header.revision
            start = answer.kvs[-1].key + b"\0"

    def watch(self, key: Key, *, prefix: bool = False, revision: int = 0) -> AsyncWatch:
        """Every change of a key, or of all that begin with it (all there are: ""), from now on or from `revision` on.

            async for change in client.watch("config/", prefix=True):
                print(change.key, change.entry)

        It goes on over lost connections without a gap.  Raises Compacted where there would be one.
        """
        return AsyncWatch(self._core, key_bytes(key) if key or not prefix else b"", prefix, revision)

    def transaction(self) -> AsyncKVTransaction:
        """Read and change several keys together, or nothing at all: see `AsyncKVTransaction`."""
        return AsyncKVTransaction(self._core)

    def lease(self, ttl: float) -> AsyncLease:
        """Keys written with it are deleted when its `with` block ends, or `ttl` seconds after this process does."""
        return AsyncLease(self._core, ttl)


def _put(key: Key, value: Value, lease: LeaseId | None) -> PutRequest:
    return PutRequest(key=key_bytes(key), value=value_bytes(value), lease=0 if lease is None else lease.id)


def _unchanged(entry: Entry) -> Compare:
    return Compare(key=key_bytes(entry.key), target=Compare.MOD, result=Compare.EQUAL, mod_revision=entry.revision)
