"""Znodes by the names of `AsyncClient`: for programs that serve etcd's and ZooKeeper's clusters with the same code.

A key is a path below the chroot of the address, and its first slash may be left out.  An entry's revision is the zxid
of its last change.  Where a change needs parents, it makes them.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from random import SystemRandom
from typing import Final, Self

from quorate.client.shared.values import Change, Entry, Value, value_bytes
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import BadVersion, NodeExists, NoNode, as_common_errors
from quorate.client.zookeeper.lock import AsyncZnodeElection, AsyncZnodeLock, make_path
from quorate.client.zookeeper.tree_watch import ZnodeTree
from quorate.errors import Refused
from quorate.wire.zookeeper.protocol import Stat

SCHEME: Final = "zookeeper://"
LOCAL_CLUSTER: Final = ("127.0.0.1:2181", "127.0.0.1:2182", "127.0.0.1:2183")
"""Where `quorate up` listens for ZooKeeper's clients."""
DEFAULT_PORT: Final = 2181
RESERVED: Final = "/zookeeper"
"""ZooKeeper's own znodes: a listing of everything leaves them out."""
BATCH: Final = 256
"""Znodes that are asked for at once."""
TTL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Znode(Entry):
    """An entry that also knows its time.  `lease` is the session with which the znode ends."""

    changed_at: float
    """By the server's clock, in Unix seconds."""
    children: int


def parse_address(address: str) -> tuple[list[str], str]:
    """`zookeeper://host:port,host:port/chroot` -> ["host:port", ...] and "/chroot", or "" without one."""
    hosts, slash, chroot = address.removeprefix(SCHEME).partition("/")
    if "@" in hosts:
        raise ValueError(f"address {address!r}: ZooKeeper's service has no users: expected {SCHEME}host:port")
    named = [host if ":" in host.rpartition("]")[2] else f"{host}:{DEFAULT_PORT}" for host in hosts.split(",") if host]
    return named or [*LOCAL_CLUSTER], f"/{chroot.strip('/')}" if slash and chroot.strip("/") else ""


class AsyncZnodes:
    """Of one cluster, on the running event loop.  Calls raise Refused or OutcomeUnknown, as those of `AsyncClient`."""

    def __init__(self, address: str, name: str, tls: ssl.SSLContext | None = None) -> None:
        """`name` is what others see who ask who holds a lock.  Raises ValueError."""
        self._hosts, self._chroot = parse_address(address)
        self._name = name
        self._tls = tls
        self._client = ZooKeeperClient(self._hosts, SystemRandom(), tls=tls)
        self._locks: list[AsyncZnodeLock] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        for lock in self._locks:
            await lock.close()
        await self._client.close()

    @property
    def server(self) -> str:
        """host:port of the newest connection, empty before the first."""
        return self._client.server or next((lock.server for lock in self._locks if lock.server), "")

    def _path(self, key: str) -> str:
        return f"{self._chroot}/{key.strip('/')}".rstrip("/") or "/"

    def _key(self, path: str) -> str:
        return path.removeprefix(self._chroot) or "/"

    def _entry(self, path: str, data: bytes, stat: Stat) -> Znode:
        return Znode(
            self._key(path),
            data,
            revision=stat.mzxid,
            create_revision=stat.czxid,
            version=stat.version + 1,
            lease=stat.ephemeral_owner,
            changed_at=stat.mtime / 1000,
            children=stat.num_children,
        )

    # --- keys --------------------------------------------------------------------------------

    async def get(self, key: str, *, revision: int = 0) -> Znode | None:
        """None where there is no such znode."""
        if revision:
            raise Refused("a znode has no history: only its present value can be read")
        return await self._read(self._path(key))

    async def _read(self, path: str, *, keys_only: bool = False) -> Znode | None:
        with as_common_errors(path):
            await self._client.start()
            if keys_only:
                stat = await self._client.exists(path)
                return None if stat is None else self._entry(path, b"", stat)
            try:
                return self._entry(path, *await self._client.get(path))
            except NoNode:
                return None

    async def put(self, key: str, value: Value) -> int:
        """Write a znode, or make it.  Returns the zxid of the change."""
        path, data = self._path(key), value_bytes(value)
        with as_common_errors(path):
            await self._client.start()
            while True:
                try:
                    return (await self._client.set(path, data)).mzxid
                except NoNode:
                    try:
                        return await self._create(path, data)
                    except NodeExists:
                        continue  # somebody was quicker: write it

    async def create(self, key: str, value: Value) -> int:
        """Raises Conflict where it exists."""
        path = self._path(key)
        with as_common_errors(path):
            await self._client.start()
            return await self._create(path, value_bytes(value))

    async def _create(self, path: str, data: bytes) -> int:
        """With its parents.  Raises NodeExists."""
        while True:
            try:
                return (await self._client.create2(path, data))[1].czxid
            except NoNode:
                await make_path(self._client, path.rpartition("/")[0])

    async def replace(self, entry: Entry, value: Value) -> int:
        """Write only if it is as it was when `entry` was read.  Raises Conflict where it has changed since."""
        path = self._path(entry.key)
        with as_common_errors(path):
            await self._client.start()
            # The server compares versions, and those of a znode that was deleted and made again begin anew.
            stat = await self._client.exists(path)
            if stat is None or stat.mzxid != entry.revision:
                raise BadVersion(path)
            return (await self._client.set(path, value_bytes(value), entry.version - 1)).mzxid

    async def delete(self, key: str) -> bool:
        """Whether there was such a znode.  Raises Conflict where others are below it."""
        path = self._path(key)
        with as_common_errors(path):
            await self._client.start()
            try:
                await self._client.delete(path)
            except NoNode:
                return False
            return True

    async def delete_prefix(self, prefix: str) -> int:
        """A znode and all below it, one after the other.  Returns how many."""
        paths = [self._path(entry.key) async for entry in self.scan(prefix, keys_only=True)]
        with as_common_errors(self._path(prefix)):
            # They are carried out in the order in which they are sent: children first.
            results = await asyncio.gather(*map(self._client.delete, reversed(paths)), return_exceptions=True)
            for error in results:
                if isinstance(error, BaseException) and not isinstance(error, NoNode):
                    raise error
        return sum(error is None for error in results)

    async def scan(self, prefix: str = "", *, keys_only: bool = False) -> AsyncIterator[Znode]:
        """A znode and all below it, parents first.  They are read one after the other, not as of one moment."""
        top = await self._read(self._path(prefix), keys_only=keys_only)
        if top is None:
            return
        if top.key != "/":
            yield top
        async for entry in self._below(top, keys_only):
            yield entry

    async def _below(self, top: Znode, keys_only: bool) -> AsyncIterator[Znode]:
        if not top.children:
            return
        path = self._path(top.key)
        with as_common_errors(path):
            try:
                names = await self._client.get_children(path)
            except NoNode:
                return
        paths = [child for name in sorted(names) if (child := f"{path.rstrip('/')}/{name}") != RESERVED]
        for at in range(0, len(paths), BATCH):
            batch = (self._read(child, keys_only=keys_only) for child in paths[at : at + BATCH])
            for entry in await asyncio.gather(*batch):
                if entry is not None:
                    yield entry
                    async for inner in self._below(entry, keys_only):
                        yield inner

    # --- changes -----------------------------------------------------------------------------

    async def watch(self, key: str, *, prefix: bool = False, revision: int = 0) -> AsyncIterator[Change]:
        """Changes of a znode, with `prefix` also of all below it.

        Of several changes in quick succession only the last may be told.  A deletion has revision 0.
        """
        if revision:
            raise Refused("a znode has no history: only its changes from now on can be watched")
        top = self._path(key)
        with as_common_errors(top):
            await self._client.start()
            tree = ZnodeTree(self._client, top, below=prefix, skip=RESERVED)
            async for path, data, stat in tree.changes():
                entry = None if stat is None else self._entry(path, data, stat)
                yield Change(self._key(path), entry, 0 if stat is None else stat.mzxid)

    # --- locks -------------------------------------------------------------------------------

    def lock(self, name: str, *, ttl: float = TTL_S, timeout: float | None = None) -> AsyncZnodeLock:
        """The lock that kazoo's `client.Lock` takes at this path."""
        lock = AsyncZnodeLock(self._session(ttl), self._path(name), self._name, timeout)
        self._locks.append(lock)
        return lock

    def election(self, name: str, *, ttl: float = TTL_S, timeout: float | None = None) -> AsyncZnodeElection:
        """That of kazoo's `client.Election`."""
        election = AsyncZnodeElection(self._session(ttl), self._path(name), self._name, timeout)
        self._locks.append(election)
        return election

    def _session(self, ttl_s: float) -> ZooKeeperClient:
        return ZooKeeperClient(self._hosts, SystemRandom(), round(ttl_s * 1000), self._tls)
