"""A temporary znode tree with the semantics of ZooKeeper's `DataTree`, on which an import replays transactions.

A ZooKeeper snapshot is *fuzzy*: the server keeps applying transactions while it writes one, so each znode may be from a
different moment. Replay starts at the zxid at which the snapshot began, and therefore meets changes that are already
present. Transactions carry absolute versions, which makes repeating them harmless. In between, the tree can be
inconsistent: a znode can be deleted while it has children that later transactions create. Znodes are therefore kept in
a flat table by path, and Quorate's store, which would reject such changes, is built only at the end.

Source: `DataTree.processTxn` and `DigestCalculator` of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec

from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import Op

CONTAINER_OWNER: Final = -(1 << 63)
"""The stored owner of a container."""
TTL_OWNER_BASE: Final = -(1 << 56)
"""The stored owner of a TTL node is this value plus the TTL in milliseconds."""
DIGEST_VERSION: Final = 2

_DIGEST_FIELDS: Final = Struct(">qqqqqiiiq")
_CREATE_OPS: Final = frozenset((Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.CREATE_TTL))


class DataNode(msgspec.Struct, gc=False):
    """A znode as ZooKeeper stores it. The fields from `czxid` to `pzxid` are in the order of a snapshot file."""

    data: bytes | None
    acl: bytes | None
    """The encoded ACL, or `None` if it is newer than the snapshot's ACL table. Replay then supplies it."""
    czxid: int
    mzxid: int
    ctime: int
    mtime: int
    version: int
    creates: int
    """The number of children ever created, which ZooKeeper's files call cversion."""
    aversion: int
    owner: int
    pzxid: int
    children: set[bytes] | None = None


class DataTree:
    """The znodes and sessions of a ZooKeeper server. The path of the root is empty."""

    def __init__(self) -> None:
        self.nodes: dict[bytes, DataNode] = {}
        self.sessions: dict[int, int] = {}
        """The timeout of each session in milliseconds, by session id."""
        self.acl_sources: dict[bytes, str] = {}
        """The first file in which each ACL appeared, for error messages."""
        self.current_file = ""
        """The file that is being loaded or replayed."""
        self._acls: dict[bytes, bytes] = {}
        self._paths_by_owner: dict[int, set[bytes]] = {}

    def read_acl(self, reader: JuteReader) -> bytes:
        """Return the shared copy of an encoded ACL. It is not validated, because it may not survive the replay."""
        start = reader.offset
        for _ in range(reader.count("acl", 12)):
            reader.int32("perms")
            reader.buffer("scheme")
            reader.buffer("id")
        acl = reader.data[start : reader.offset]
        self.acl_sources.setdefault(acl, self.current_file)
        return self._acls.setdefault(acl, acl)

    def add(self, path: bytes, node: DataNode) -> None:
        """Add a znode to the table and to its parent. Raise `JuteError` if the parent is missing."""
        if path:
            parent_path, _, name = path.rpartition(b"/")
            parent = self.nodes.get(parent_path)
            if parent is None:
                raise JuteError(f"the parent of {format_path(path)} is missing")
            if parent.children is None:
                parent.children = set()
            parent.children.add(name)
        self.nodes[path] = node
        if node.owner:
            self._paths_by_owner.setdefault(node.owner, set()).add(path)

    def walk(self) -> Iterator[tuple[bytes, DataNode]]:
        """Yield the znodes that can be reached from the root, parents first."""
        stack = [b""]
        while stack:
            path = stack.pop()
            if (node := self.nodes.get(path)) is not None:
                yield path, node
                stack += [path + b"/" + name for name in sorted(node.children or (), reverse=True)]

    def digest(self, *, ascii_paths: bool) -> int:
        """Return ZooKeeper's tree digest, a sum of one CRC-32 per znode. It covers neither ACLs nor `/zookeeper/*`.

        ZooKeeper encodes paths in the JVM's default charset here. With `ascii_paths`, other characters become `?`.
        """
        total = 0
        for path, n in self.nodes.items():
            if not path.startswith(b"/zookeeper/"):
                encoded = path.decode(errors="replace").encode("ascii", "replace") if ascii_paths else path
                fields = _DIGEST_FIELDS.pack(
                    n.czxid, n.mzxid, n.pzxid, n.ctime, n.mtime, n.version, n.creates, n.aversion, n.owner
                )
                total += crc32(fields, crc32(n.data or b"", crc32(encoded)))
        return total

    # --- transactions -----------------------------------------------------------------------------

    def apply(self, op: int, reader: JuteReader, session: int, zxid: int, time_ms: int) -> None:
        """Read the body of a transaction and apply it. Raise `JuteError` if it is malformed or of an unknown type."""
        if op in _CREATE_OPS:
            self._create(op, reader, session, zxid, time_ms)
        elif op in (Op.DELETE, Op.DELETE_CONTAINER):
            self._delete(reader.string("path"), zxid)
        elif op in (Op.SET_DATA, Op.RECONFIG):
            node, data, version = self._find(reader), reader.buffer("data"), reader.int32("version")
            if node is not None:
                node.data, node.version, node.mzxid, node.mtime = data, version, zxid, time_ms
        elif op == Op.SET_ACL:
            node, acl, version = self._find(reader), self.read_acl(reader), reader.int32("version")
            if node is not None:
                node.acl, node.aversion = acl, version
        elif op == Op.MULTI:
            parts = [(reader.int32("type"), reader.string("txn")) for _ in range(reader.count("txns", 8))]
            # A failed multi is logged with all its operations, including those before the error.
            if all(part_op != Op.ERROR for part_op, _ in parts):
                for part_op, body in parts:
                    self.apply(part_op, JuteReader(body), session, zxid, time_ms)
        elif op == Op.CREATE_SESSION:
            self.sessions[session] = reader.int32("timeout")
        elif op == Op.CLOSE_SESSION:
            # The list is optional. Without it, the rest is empty or a 12-byte digest, which begins with its version.
            # A list of that size with two paths is impossible, because paths are not empty.
            has_list = reader.remaining() > 0 and not (
                reader.remaining() == 12 and JuteReader(reader.data, reader.offset).int32("count") == DIGEST_VERSION
            )
            if has_list:
                for path in reader.strings("paths"):
                    self._delete(path, zxid)
            self.close_session(session, zxid)
        elif op == Op.CHECK:
            reader.string("path")
            reader.int32("version")
        elif op == Op.ERROR:
            reader.int32("error")
        else:
            raise JuteError(f"unknown transaction type {op}")

    def close_session(self, session: int, zxid: int) -> None:
        """Remove a session and delete its ephemeral znodes."""
        self.sessions.pop(session, None)
        for path in self._paths_by_owner.pop(session, ()):
            node = self.nodes.get(path)
            if node is not None and node.owner == session:
                self._delete(path, zxid)

    def _find(self, reader: JuteReader) -> DataNode | None:
        path = reader.string("path")
        return self.nodes.get(b"" if path == b"/" else path)

    def _create(self, op: int, reader: JuteReader, session: int, zxid: int, time_ms: int) -> None:
        path, data, acl = reader.string("path"), reader.buffer("data"), self.read_acl(reader)
        if op in (Op.CREATE, Op.CREATE2):
            owner = session if reader.boolean("ephemeral") else 0
            creates = reader.int32("parentCVersion")
        else:
            creates = reader.int32("parentCVersion")
            owner = CONTAINER_OWNER if op == Op.CREATE_CONTAINER else TTL_OWNER_BASE | reader.int64("ttl")
        parent_path, _, name = path.rpartition(b"/")
        parent = self.nodes.get(parent_path)
        if parent is None:
            return
        # The snapshot may already have a later state of the parent, which must not be reverted.
        if creates > parent.creates:
            parent.creates, parent.pzxid = creates, zxid
        existing = self.nodes.get(path) if name in (parent.children or ()) else None
        if existing is None:
            self.add(path, DataNode(data, acl, zxid, zxid, time_ms, time_ms, 0, 0, 0, owner, zxid))
        else:
            # The snapshot may lack this ACL. Any later change of it is still to be replayed.
            existing.acl = acl

    def _delete(self, path: bytes, zxid: int) -> None:
        parent_path, _, name = path.rpartition(b"/")
        parent = self.nodes.get(parent_path)
        if parent is None:
            return
        # The snapshot may have the parent from before this deletion, and yet lack the child.
        parent.pzxid = max(parent.pzxid, zxid)
        if parent.children is not None:
            parent.children.discard(name)
        node = self.nodes.pop(path, None)
        if node is not None and node.owner in self._paths_by_owner:
            self._paths_by_owner[node.owner].discard(path)


def format_path(path: bytes) -> str:
    """Return a path of the tree for a message."""
    return repr(path.decode(errors="replace") or "/")
