"""An adapter that exposes znodes through the `AsyncClient` interface, so one program can use both APIs.

A key is a path relative to the chroot in the address, and its leading slash is optional. An entry's revision is the
zxid of its last change. Writes create missing parent znodes. A new znode inherits the ACL of its parent.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from random import SystemRandom
from typing import Final, Self
from urllib.parse import unquote

from quorate.client.shared.values import Change, Entry, Value, encode_value
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import (
    BadVersion,
    ConnectionLoss,
    NodeExists,
    NoNode,
    Unimplemented,
    ZooKeeperError,
    translate_errors,
)
from quorate.client.zookeeper.lock import AsyncZnodeElection, AsyncZnodeLock, ensure_path
from quorate.client.zookeeper.tree_watch import SubtreeWatch
from quorate.common.addresses import show_address
from quorate.common.duration import Duration, to_seconds
from quorate.common.runtime.random_source import RandomSource
from quorate.common.text import split_list
from quorate.errors import OutcomeUnknown, Refused, Unavailable
from quorate.net.wire.zookeeper.protocol import Stat

SCHEME: Final = "zookeeper://"
LOCAL_CLUSTER: Final = ("127.0.0.1:2181", "127.0.0.1:2182", "127.0.0.1:2183")
"""The ZooKeeper client addresses of the cluster that `quorate up` starts."""
DEFAULT_PORT: Final = 2181
RESERVED_PATH: Final = "/zookeeper"
"""ZooKeeper's internal subtree, which listings and watches of the root skip."""
READ_BATCH_SIZE: Final = 256
"""The number of znodes that a scan reads concurrently."""
DEFAULT_TTL_S: Final = 10.0
TIMEOUT_S: Final = 10.0
"""How long a call waits for a session, or for the result of a read."""


@dataclass(frozen=True, slots=True)
class Znode(Entry):
    """An `Entry` for a znode, with its modification time and number of children.

    `lease` is the ID of the session that owns an ephemeral znode.
    """

    changed_at: float
    """The time of the last change, in Unix seconds by the server's clock."""
    children: int


def parse_address(address: str) -> tuple[list[str], str, str | None]:
    """Split `zookeeper://user:password@host:port,host:port/chroot` into its parts, all of which are optional.

    Returns:
        A list of `host:port`, the chroot or an empty string, and the percent-decoded `user:password` or `None`.
    """
    hosts, slash, chroot = address.removeprefix(SCHEME).partition("/")
    if "@" in chroot:  # The host and the port may be parts of the password, which connection errors would show.
        raise ValueError("write a slash in the password as %2F, and @ in the chroot as %40")
    chroot = chroot.replace("%40", "@")
    userinfo, _, hosts = hosts.rpartition("@")
    if show_address(hosts) != hosts:
        raise ValueError(f"address {show_address(address)!r}: expected {SCHEME}USER:PASSWORD@HOST:PORT/CHROOT")
    user, _, password = userinfo.partition(":")
    endpoints = [
        host if ":" in host.rpartition("]")[2] else f"{host}:{DEFAULT_PORT}" for host in split_list(hosts) if host
    ]
    return (
        endpoints or [*LOCAL_CLUSTER],
        f"/{chroot.strip('/')}" if slash and chroot.strip("/") else "",
        f"{unquote(user)}:{unquote(password)}" if userinfo else None,
    )


class ZooKeeperKVClient:
    """A ZooKeeper client with the key-value, lock and election methods of `AsyncClient`.

    As with `AsyncClient`, a failed request raises `Refused` or `OutcomeUnknown`.
    """

    def __init__(
        self,
        address: str,
        name: str,
        tls: ssl.SSLContext | None = None,
        credentials: str | None = None,
        *,
        random: RandomSource | None = None,
    ) -> None:
        """Create a client without connecting yet.

        Args:
            address: A URL of the form `zookeeper://user:password@host:port,host:port/chroot`.
            name: Identifies this client in lists of lock holders and waiters.
            tls: The TLS context, or `None` for plaintext.
            credentials: `user:password` for the `digest` scheme. Credentials in the URL take precedence.
            random: The source of all random choices. A simulation passes a seeded one.

        Raises:
            ValueError: The address is invalid.
        """
        self._hosts, self._chroot, url_credentials = parse_address(address)
        self._credentials = url_credentials or credentials
        self._name = name
        self._tls = tls
        self._random = random or SystemRandom()
        self._client = ZooKeeperClient(self._hosts, self._random, tls=tls, credentials=self._credentials)
        self._locks: list[AsyncZnodeLock] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        for lock in self._locks:
            await lock.close()
        await self._client.close()

    @property
    def server(self) -> str:
        """The `host:port` of the most recently connected server, or an empty string before the first connection."""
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

    @asynccontextmanager
    async def _deadline(self) -> AsyncIterator[None]:
        """Raise `Unavailable` if the block, which must have no effect, takes too long."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield
        except TimeoutError:
            raise Unavailable(f"not served within {TIMEOUT_S:g} s; {self._client._failover.describe()}") from None

    async def _connect(self) -> None:
        async with self._deadline():
            await self._client.start()

    @asynccontextmanager
    async def _write(self, path: str) -> AsyncIterator[None]:
        """Connect for a write, and translate its errors."""
        try:
            with translate_errors(path):
                await self._connect()
                yield
        except OutcomeUnknown as error:
            raise OutcomeUnknown(f"{error}; {self._client._failover.describe()}") from error.__cause__

    async def _repeat[R](self, read: Callable[[str], Awaitable[R]], path: str) -> R:
        """Return `read(path)`, which is repeated after a lost connection."""
        async with self._deadline():
            while True:
                await self._client.start()
                with suppress(ConnectionLoss):
                    return await read(path)

    # --- keys --------------------------------------------------------------------------------

    async def get(self, key: str, *, revision: int = 0) -> Znode | None:
        """Return a znode, or `None` if it does not exist. A nonzero `revision` raises `Refused`."""
        if revision:
            raise Refused("a znode has no history: only its current value can be read")
        return await self._read(self._path(key))

    async def _read(self, path: str, *, keys_only: bool = False) -> Znode | None:
        with translate_errors(path):
            if keys_only:
                stat = await self._repeat(self._client.exists, path)
                return None if stat is None else self._entry(path, b"", stat)
            try:
                return self._entry(path, *await self._repeat(self._client.get, path))
            except NoNode:
                return None

    async def put(self, key: str, value: Value) -> int:
        """Write a znode, creating it if necessary, and return the zxid of the write."""
        path, data = self._path(key), encode_value(value)
        async with self._write(path):
            while True:
                try:
                    return (await self._client.set(path, data)).mzxid
                except NoNode:
                    try:
                        return await self._create(path, data)
                    except NodeExists:
                        continue  # another client created it first, so overwrite it

    async def create(self, key: str, value: Value) -> int:
        """Create a znode and return the zxid of the write. Raises `Conflict` if it already exists."""
        path = self._path(key)
        async with self._write(path):
            return await self._create(path, encode_value(value))

    async def _create(self, path: str, data: bytes) -> int:
        """Create a znode and any missing parents. Raises `NodeExists` if it already exists."""
        while True:
            acl = await ensure_path(self._client, path.rpartition("/")[0])
            with suppress(NoNode):
                return (await self._client.create2(path, data, acl=acl))[1].czxid

    async def replace(self, entry: Entry, value: Value) -> int:
        """Write a znode if it is unchanged since `entry` was read, and return the zxid.

        Raises:
            Conflict: The znode has changed.
            Refused: The server is Apache ZooKeeper. It compares only versions, which restart when a znode is recreated.
        """
        path = self._path(entry.key)
        async with self._write(path):
            # A read rejects most stale entries without a log entry. Only the conditional write makes this safe.
            stat = await self._client.exists(path)
            if stat is not None and stat.mzxid > entry.revision:
                raise BadVersion(path)
            try:
                return (await self._client.set_if_zxid(path, encode_value(value), entry.revision)).mzxid
            except Unimplemented:
                # The server now closes the connection. Wait for that, so that the caller's next request is not lost.
                with suppress(ConnectionLoss):
                    await self._client.exists(path)
                raise Refused(
                    f"{path} was not written: only a Quorate server can make a write conditional on a znode's zxid"
                ) from None

    async def delete(self, key: str) -> bool:
        """Delete a znode and return whether it existed. Raises `Conflict` if it has children."""
        path = self._path(key)
        async with self._write(path):
            try:
                await self._client.delete(path)
            except NoNode:
                return False
            return True

    async def delete_prefix(self, prefix: str) -> int:
        """Delete a znode and its descendants, and return how many were deleted.

        This is not atomic. If some znodes are deleted and others cannot be, it raises `OutcomeUnknown`.
        """
        paths = [self._path(entry.key) async for entry in self.scan(prefix, keys_only=True)]
        with translate_errors(self._path(prefix)):
            # Requests are executed in the order in which they are sent, so children are deleted first.
            results = await asyncio.gather(*map(self._client.delete, reversed(paths)), return_exceptions=True)
            deleted_count = sum(error is None for error in results)
            # A lost response takes precedence, because a rejection would claim that nothing was deleted.
            for error in sorted(results, key=lambda result: not isinstance(result, ConnectionLoss)):
                if isinstance(error, BaseException) and not isinstance(error, NoNode):
                    if deleted_count and isinstance(error, ZooKeeperError):
                        summary = f"only {deleted_count} of {len(paths)} znodes are known to be deleted"
                        raise OutcomeUnknown(f"{self._path(prefix)}: {summary} ({error!r})") from error
                    raise error
        return deleted_count

    async def scan(self, prefix: str = "", *, keys_only: bool = False) -> AsyncIterator[Znode]:
        """Yield a znode and its descendants, parents first. The result is not a consistent snapshot."""
        root = await self._read(self._path(prefix), keys_only=keys_only)
        if root is None:
            return
        if root.key != "/":
            yield root
        async for entry in self._scan_descendants(root, keys_only):
            yield entry

    async def _scan_descendants(self, root: Znode, keys_only: bool) -> AsyncIterator[Znode]:
        if not root.children:
            return
        path = self._path(root.key)
        with translate_errors(path):
            try:
                names = await self._repeat(self._client.get_children, path)
            except NoNode:
                return
        paths = [child for name in sorted(names) if (child := f"{path.rstrip('/')}/{name}") != RESERVED_PATH]
        for offset in range(0, len(paths), READ_BATCH_SIZE):
            batch = (self._read(child, keys_only=keys_only) for child in paths[offset : offset + READ_BATCH_SIZE])
            for entry in await asyncio.gather(*batch):
                if entry is not None:
                    yield entry
                    async for descendant in self._scan_descendants(entry, keys_only):
                        yield descendant

    # --- changes -----------------------------------------------------------------------------

    async def watch(self, key: str, *, prefix: bool = False, revision: int = 0) -> AsyncIterator[Change]:
        """Yield the changes of a znode and, with `prefix`, those of its descendants.

        If a znode changes several times in quick succession, only the last change may be reported. A deletion has
        revision 0.
        """
        if revision:
            raise Refused("a znode has no history: only future changes can be watched")
        root = self._path(key)
        with translate_errors(root):
            await self._connect()
            tree = SubtreeWatch(self._client, root, recursive=prefix, excluded_path=RESERVED_PATH)
            async for path, data, stat in tree.changes():
                entry = None if stat is None else self._entry(path, data, stat)
                yield Change(self._key(path), entry, 0 if stat is None else stat.mzxid)

    # --- locks -------------------------------------------------------------------------------

    def lock(self, name: str, *, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None) -> AsyncZnodeLock:
        """Return a lock that is compatible with kazoo's `Lock` at the path `name`. It uses its own session."""
        lock = AsyncZnodeLock(self._new_client(to_seconds(ttl)), self._path(name), self._name, to_seconds(timeout))
        self._locks.append(lock)
        return lock

    def election(
        self, name: str, *, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None
    ) -> AsyncZnodeElection:
        """Return an election that is compatible with kazoo's `Election` at the path `name`. It uses its own session."""
        election = AsyncZnodeElection(
            self._new_client(to_seconds(ttl)), self._path(name), self._name, to_seconds(timeout)
        )
        self._locks.append(election)
        return election

    def _new_client(self, ttl_s: float) -> ZooKeeperClient:
        return ZooKeeperClient(self._hosts, self._random, round(ttl_s * 1000), self._tls, self._credentials)
