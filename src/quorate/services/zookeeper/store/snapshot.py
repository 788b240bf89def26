"""Writes and loads point-in-time snapshots of the ZooKeeper store, in chunks and without blocking writes.

A snapshot captures the state at the moment it starts. The sessions, container paths and TTLs are copied immediately.
From then on, the tree saves the first preimage of every znode that is changed or deleted in an overlay, keyed by path.
The writer walks the live tree and writes every znode except:

- znodes created since the start, whose czxid is greater than the snapshot's zxid;
- znodes whose path is in the overlay, because they may have changed.

The overlay is written after the walk, which makes the snapshot complete. A znode that the walk missed was deleted, so
it is in the overlay. A znode that changed after the walk had passed it is written twice, with identical contents.

Each chunk is one msgpack array. Children refer to their parent by path and may precede it, because a parent in the
overlay is written last. The loader therefore creates placeholders. At the end it checks that all of them were filled
and that the znode count is correct.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import repeat
from typing import Annotated, Final, TypeAlias

import msgspec

from quorate.common.runtime.steps import STEP_ITEMS
from quorate.net.wire.zookeeper.protocol import STAT
from quorate.services.common.snapshot_loaders import SNAPSHOT_CHUNK_BYTES, ChunkLoader
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.permissions import OPEN_ACL
from quorate.services.zookeeper.store.session import Session
from quorate.services.zookeeper.store.tree import MAX_TTL_MS, ZnodeTree
from quorate.services.zookeeper.store.znode import CZXID_END, NO_CHILDREN, OWNER_END, OWNER_START, Preimage, Znode

FORMAT_VERSION: Final = 4

_SESSIONS_PER_CHUNK: Final = STEP_ITEMS // 2

_OWNER_FIELD: Final = slice(OWNER_START, OWNER_END)
_NO_OWNER: Final = bytes(8)

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class HeaderChunk(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first chunk of a ZooKeeper snapshot, with the format version, the zxid and the expected counts."""

    format_version: int
    """This must be the first field in every format version."""
    zxid: int
    time_ms: int
    node_count: int
    session_count: int
    container_count: int
    ttl_count: int


class SessionsChunk(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A chunk of a ZooKeeper snapshot that holds a batch of client sessions."""

    sessions: list[Session]


class ContainersChunk(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """A snapshot chunk that holds the paths of a batch of container znodes."""

    paths: list[bytes]


class TtlsChunk(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A snapshot chunk that holds the paths and TTLs of a batch of TTL nodes."""

    paths: list[bytes]
    ttls_ms: list[Annotated[int, msgspec.Meta(gt=0, le=MAX_TTL_MS)]]


class ZnodeColumns(msgspec.Struct, frozen=True, array_like=True):
    """A batch of znodes in a snapshot, stored as one list per field.

    The enclosing chunk determines whether `names` are child names or full paths.
    """

    names: list[bytes]
    data_buffers: list[bytes]
    stats: list[bytes]
    acl_indexes: list[_Count]
    """Indexes into the `acl_table` of the chunk."""


class ChildrenChunk(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A snapshot chunk that holds znodes grouped by parent. One parent's children may span several chunks."""

    acl_table: list[bytes]
    groups: list[tuple[bytes, ZnodeColumns]]
    """(parent path, children). The path of the root is empty here."""


class PreimagesChunk(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A snapshot chunk that holds the original versions of znodes that changed while the snapshot was written."""

    acl_table: list[bytes]
    nodes: ZnodeColumns


_Chunk: TypeAlias = SessionsChunk | ContainersChunk | TtlsChunk | ChildrenChunk | PreimagesChunk


class _ChunkBuilder:
    """Accumulates znodes and encodes them as a snapshot chunk once the chunk is full."""

    __slots__ = ("_acl_indexes", "_encode", "_groups", "_nodes_per_chunk", "data_bytes", "visited")

    def __init__(self, nodes_per_chunk: int) -> None:
        self._nodes_per_chunk = nodes_per_chunk
        self._encode = msgspec.msgpack.Encoder().encode
        self._clear()

    def _clear(self) -> None:
        self._groups: list[tuple[bytes, ZnodeColumns]] = []
        self._acl_indexes: dict[bytes, int] = {}
        self.visited = 0
        self.data_bytes = 0

    def start_group(self, parent_path: bytes) -> ZnodeColumns:
        nodes = ZnodeColumns([], [], [], [])
        self._groups.append((parent_path, nodes))
        return nodes

    def add(self, nodes: ZnodeColumns, name: bytes, preimage: Preimage) -> None:
        data_buffer, stat, acl = preimage
        nodes.names.append(name)
        nodes.data_buffers.append(data_buffer)
        nodes.stats.append(stat)
        if acl not in self._acl_indexes:
            self._acl_indexes[acl] = len(self._acl_indexes)
            self.data_bytes += len(acl)
        nodes.acl_indexes.append(self._acl_indexes[acl])
        self.data_bytes += len(data_buffer)

    def is_full(self) -> bool:
        return self.visited >= self._nodes_per_chunk or self.data_bytes >= SNAPSHOT_CHUNK_BYTES

    def take(self) -> bytes:
        chunk = self._encode(ChildrenChunk(list(self._acl_indexes), self._groups))
        self._clear()
        return chunk

    def take_preimages(self, nodes: ZnodeColumns) -> bytes:
        chunk = self._encode(PreimagesChunk(list(self._acl_indexes), nodes))
        self._clear()
        return chunk


class SnapshotWriter:
    """Iterates over the encoded chunks of a snapshot of the ZooKeeper store as it was when the writer was created.

    Call `close` unless the iterator is exhausted.
    """

    def __init__(self, tree: ZnodeTree, sessions: list[Session], zxid: int, time_ms: int) -> None:
        self.nodes_per_chunk = STEP_ITEMS
        """Lower this before reading the first chunk to split even a small tree into many chunks."""
        self._tree = tree
        self._sessions = sessions
        self._containers = list(tree.containers)
        self._ttl_paths, self._ttls_ms = list(tree.ttls), list(tree.ttls.values())
        self._zxid_bytes = zxid.to_bytes(8, "big")
        tree.start_overlay(zxid)
        # The walk only writes children, so it would miss the root.
        tree.save_root_preimage()
        header = HeaderChunk(
            FORMAT_VERSION,
            zxid,
            time_ms,
            tree.node_count,
            len(sessions),
            len(self._containers),
            len(self._ttl_paths),
        )
        self._chunks = self._write(header)
        self._is_walking = True

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._chunks)

    def close(self) -> None:
        """Abandon the snapshot and stop recording preimages."""
        self._chunks = iter(())
        self._end_walk()

    def _end_walk(self) -> dict[bytes, Preimage]:
        if not self._is_walking:
            return {}
        self._is_walking = False
        return self._tree.stop_overlay()

    def _write(self, header: HeaderChunk) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        yield encode(header)
        for start in range(0, len(self._sessions), _SESSIONS_PER_CHUNK):
            yield encode(SessionsChunk(self._sessions[start : start + _SESSIONS_PER_CHUNK]))
        for start in range(0, len(self._containers), STEP_ITEMS):
            yield encode(ContainersChunk(self._containers[start : start + STEP_ITEMS]))
        for start in range(0, len(self._ttl_paths), STEP_ITEMS):
            stop = start + STEP_ITEMS
            yield encode(TtlsChunk(self._ttl_paths[start:stop], self._ttls_ms[start:stop]))
        yield from self._write_tree()
        yield from _write_preimages(self._end_walk(), self.nodes_per_chunk)

    def _write_tree(self) -> Iterator[bytes]:
        overlay = self._tree.overlay
        assert overlay is not None
        builder = _ChunkBuilder(self.nodes_per_chunk)
        parents = [(b"", self._tree.root)]
        while parents:
            path, parent = parents.pop()
            prefix = path + b"/"
            nodes = builder.start_group(path)
            # Copy only the names, and look each one up when it is reached, because children can be created and deleted
            # between chunks. Any name that is missing from the copy belongs to a newer znode.
            for name in list(parent.children):
                builder.visited += 1
                child = parent.children.get(name)
                if child is not None and child.stat[:CZXID_END] <= self._zxid_bytes:
                    child_path = prefix + name
                    if child.children:
                        parents.append((child_path, child))
                    if child_path not in overlay:
                        builder.add(nodes, name, (child.data_buffer, child.stat, child.acl))
                if builder.is_full():
                    yield builder.take()
                    nodes = builder.start_group(path)
        yield builder.take()


def _write_preimages(overlay: dict[bytes, Preimage], nodes_per_chunk: int) -> Iterator[bytes]:
    builder = _ChunkBuilder(nodes_per_chunk)
    nodes = ZnodeColumns([], [], [], [])
    for path, preimage in overlay.items():
        builder.visited += 1
        builder.add(nodes, path, preimage)
        if builder.is_full():
            yield builder.take_preimages(nodes)
            nodes = ZnodeColumns([], [], [], [])
    yield builder.take_preimages(nodes)


class LoadedState(msgspec.Struct, frozen=True):
    """The complete state of a ZooKeeper store, as decoded from a snapshot."""

    root: Znode
    node_count: int
    data_bytes: int
    metadata_bytes: int
    restricted_count: int
    ephemerals: dict[int, dict[bytes, None]]
    containers: dict[bytes, None]
    sessions: dict[int, Session]
    zxid: int
    time_ms: int
    ttls: dict[bytes, int]


class SnapshotLoader(ChunkLoader[HeaderChunk, _Chunk]):
    """Rebuilds the ZooKeeper store's state from snapshot chunks, and passes it to `install` when it is complete."""

    def __init__(self, acls: AclCache, install: Callable[[LoadedState], None]) -> None:
        super().__init__("the ZooKeeper snapshot", HeaderChunk, _Chunk, FORMAT_VERSION)
        self._acls = acls
        self._install = install
        self._sentinel = _placeholder()
        self._filled_count = 0
        self._placeholder_count = 0
        self._data_bytes = 0
        self._metadata_bytes = 0
        self._restricted_count = 0
        self._ephemerals: dict[int, dict[bytes, None]] = {}
        self._containers: dict[bytes, None] = {}
        self._ttls: dict[bytes, int] = {}
        self._sessions: dict[int, Session] = {}

    def load_chunk(self, header: HeaderChunk, chunk: _Chunk) -> None:
        if isinstance(chunk, SessionsChunk):
            self._sessions.update((session.session_id, session) for session in chunk.sessions)
        elif isinstance(chunk, ContainersChunk):
            self._containers.update(dict.fromkeys(chunk.paths))
        elif isinstance(chunk, TtlsChunk):
            self._ttls.update(zip(chunk.paths, chunk.ttls_ms, strict=True))
        elif isinstance(chunk, ChildrenChunk):
            for parent_path, nodes in chunk.groups:
                # A group is empty if the chunk ended before any of the parent's children was written.
                if nodes.names:
                    self._add_children(self._find_or_create(parent_path), parent_path + b"/", nodes, chunk.acl_table)
        else:
            self._add_preimages(chunk)

    def install(self, header: HeaderChunk) -> None:
        if self._filled_count != header.node_count or self._placeholder_count:
            actual = f"{self._filled_count}, and {self._placeholder_count} missing parents"
            raise ValueError(f"snapshot: expected {header.node_count} znodes, found {actual}")
        if len(self._sessions) != header.session_count:
            raise ValueError(f"snapshot: expected {header.session_count} sessions, found {len(self._sessions)}")
        if len(self._containers) != header.container_count:
            raise ValueError(f"snapshot: expected {header.container_count} containers, found {len(self._containers)}")
        if len(self._ttls) != header.ttl_count:
            raise ValueError(f"snapshot: expected {header.ttl_count} TTL nodes, found {len(self._ttls)}")
        self._install(
            LoadedState(
                root=self._sentinel.children[b""],
                node_count=header.node_count,
                data_bytes=self._data_bytes,
                metadata_bytes=self._metadata_bytes,
                restricted_count=self._restricted_count,
                ephemerals=self._ephemerals,
                containers=self._containers,
                sessions=self._sessions,
                zxid=header.zxid,
                time_ms=header.time_ms,
                ttls=self._ttls,
            )
        )

    def _find_or_create(self, path: bytes) -> Znode:
        """Return the znode at `path` (empty for the root), creating placeholders for it and any missing ancestors."""
        node = self._sentinel
        for name in path.split(b"/"):
            child = node.children.get(name)
            if child is None:
                child = _placeholder()
                _add_child(node, name, child)
                self._placeholder_count += 1
            node = child
        return node

    def _add_children(self, parent: Znode, prefix: bytes, nodes: ZnodeColumns, acl_table: list[bytes]) -> None:
        names = nodes.names
        znodes = self._build_znodes(nodes, acl_table)
        if parent.children.keys().isdisjoint(names):
            if parent.children is NO_CHILDREN:
                parent.children = {}
            initial_count = len(parent.children)
            parent.children.update(zip(names, znodes, strict=True))
            self._filled_count += len(names)
            self._data_bytes += sum(map(len, names)) + sum(map(len, nodes.data_buffers))
            self._data_bytes += (len(prefix) - 4) * len(names)
            self._metadata_bytes += sum([len(node.acl) for node in znodes])
            self._metadata_bytes += sum(map(len, names)) + len(prefix) * len(names)
            self._restricted_count += len([node for node in znodes if node.acl != OPEN_ACL])
            if len(parent.children) - initial_count != len(names):
                raise ValueError(f"snapshot: {prefix!r} has two children with the same name")
        else:
            for name, node in zip(names, znodes, strict=True):
                self._insert(parent, name, node, len(prefix) + len(name))
        for name, stat in zip(names, nodes.stats, strict=True):
            if stat[_OWNER_FIELD] != _NO_OWNER:
                self._register_ephemeral(prefix + name, stat)

    def _add_preimages(self, decoded: PreimagesChunk) -> None:
        znodes = self._build_znodes(decoded.nodes, decoded.acl_table)
        for path, node in zip(decoded.nodes.names, znodes, strict=True):
            if path == b"/":
                self._insert(self._sentinel, b"", node, len(path))
                continue
            parent_path, _, name = path.rpartition(b"/")
            self._insert(self._find_or_create(parent_path), name, node, len(path))
            if node.stat[_OWNER_FIELD] != _NO_OWNER:
                self._register_ephemeral(path, node.stat)

    def _build_znodes(self, nodes: ZnodeColumns, acl_table: list[bytes]) -> list[Znode]:
        if set(map(len, nodes.stats)) - {STAT.size}:
            raise ValueError(f"snapshot: a stat is not {STAT.size} bytes long")
        acls = list(map(self._acls.intern, acl_table))
        if nodes.acl_indexes and max(nodes.acl_indexes) >= len(acls):
            raise ValueError("snapshot: an ACL index is outside the chunk's ACL table")
        if not len(nodes.names) == len(nodes.data_buffers) == len(nodes.stats) == len(nodes.acl_indexes):
            raise ValueError("snapshot: the columns of a chunk have different lengths")
        return list(
            map(Znode, nodes.data_buffers, nodes.stats, repeat(NO_CHILDREN), map(acls.__getitem__, nodes.acl_indexes))
        )

    def _insert(self, parent: Znode, name: bytes, node: Znode, path_bytes: int) -> None:
        """Add a znode or fill in its placeholder. If it was already loaded, check that both copies are equal."""
        existing = parent.children.get(name)
        if existing is not None and existing.stat:
            if (existing.data_buffer, existing.stat, existing.acl) != (node.data_buffer, node.stat, node.acl):
                raise ValueError(f"snapshot: znode {name!r} appears twice with different contents")
            return
        self._filled_count += 1
        self._data_bytes += path_bytes + len(node.data_buffer) - 4
        self._metadata_bytes += path_bytes + len(node.acl)
        self._restricted_count += int(node.acl != OPEN_ACL)
        if existing is None:
            _add_child(parent, name, node)
            return
        self._placeholder_count -= 1
        existing.data_buffer, existing.stat, existing.acl = node.data_buffer, node.stat, node.acl

    def _register_ephemeral(self, path: bytes, stat: bytes) -> None:
        owner = int.from_bytes(stat[_OWNER_FIELD], "big", signed=True)
        self._ephemerals.setdefault(owner, {})[path] = None


def _placeholder() -> Znode:
    return Znode(b"", b"", NO_CHILDREN, b"")


def _add_child(parent: Znode, name: bytes, child: Znode) -> None:
    if parent.children is NO_CHILDREN:
        parent.children = {}
    parent.children[name] = child
