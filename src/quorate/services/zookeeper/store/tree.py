"""The tree of znodes, and the five ways to change or check one of them.

Shape.  Each znode has a dict of its own children, so no dict grows with the whole tree:
resizing one huge dict would stop the loop.  A znode's stat is kept as its 68 bytes on the
wire, its data as the jute buffer (length and bytes): getData is answered by joining the
two.  A mutation repacks the stat, which costs less than eleven integers per znode would
cost in memory.  Znodes are invisible to the garbage collector: they hold no cycles, and
dicts that hold only such objects are not tracked either, so a full collection does not
walk a million znodes.

Containers.  Recipes make the parents of their znodes as containers, which the server deletes
some time after their last child is gone.  No client can see from a znode that it is one, so
their paths are a part of the state beside the znodes.  The leader decides that one may go
(`container_reaper.py`), and `delete_container` looks again: a child may have come in the meantime.

Counters.  ZooKeeper keeps the count of creates under a parent, which numbers sequential
children, and shows `cversion = 2 * creates - numChildren` (creates plus deletes).  Kept
here is the shown one; the count of creates follows from it while it is below 2**31.

Every change is of one zxid, which a caller hands in, and returns a Result.  The order of
checks is that of ZooKeeper's PrepRequestProcessor, since it decides which error a client
sees.  Two records can be kept while changes go on: `undo`, of one command, and `overlay`, the
first pre-images since a snapshot was begun.

A command may change very many znodes and take many turns of the loop.  Clients read on: `read`
shows the tree as it was before.  A snapshot goes on, too: what it looks at is in the overlay
before it changes, and is the same again if the command is taken back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import Final, TypeAlias

from quorate.services.zookeeper.store.acls import OPEN_ACL, READ_ONLY_ACL
from quorate.services.zookeeper.store.paths import PATH_BYTES_MOST, is_name, is_path
from quorate.services.zookeeper.store.znode import NO_CHILDREN, Preimage, Znode
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import STAT, EventType

EventItem: TypeAlias = tuple[int, bytes]
"""(EventType, path)."""
Result: TypeAlias = tuple[int, int, bytes, tuple[EventItem, ...]]
"""(error code, zxid, reply body as on the wire, events in the order in which ZooKeeper triggers watches).

Plain tuples of plain values: one is made for every write.
"""

EPHEMERAL: Final = 1
SEQUENTIAL: Final = 2
CONTAINER: Final = 4

_OK: Final = int(ErrorCode.OK)
CREATED: Final = int(EventType.CREATED)
DELETED: Final = int(EventType.DELETED)
_DATA_CHANGED: Final = int(EventType.DATA_CHANGED)
CHILDREN_CHANGED: Final = int(EventType.CHILDREN_CHANGED)

_INT: Final = Struct(">i")
_pack_stat: Final = STAT.pack
_unpack_stat: Final = STAT.unpack
_unpack_owner: Final = Struct(">q").unpack_from
INT32_MOST: Final = 2**31 - 1
_EMPTY_BUFFER: Final = _INT.pack(0)
_NO_EVENTS: Final[tuple[EventItem, ...]] = ()
NEW_PATH_BYTES_MOST: Final = PATH_BYTES_MOST - 10
"""A sequential znode's number comes behind it."""
KEPT_PATHS: Final = frozenset((b"/", b"/zookeeper", b"/zookeeper/quota", b"/zookeeper/config"))


class NotYet(Exception):
    """A command is changing what was asked for: ask again when it is done."""


Edges: TypeAlias = tuple[bytes | list[bytes], Znode | list[Znode] | None, Znode, bool]
"""(a path, or those of siblings; what was deleted there, None if created; the parent; whether it was a container)"""


class Undo:
    """What the command of this zxid changed so far."""

    __slots__ = ("acl_bytes", "data_bytes", "edges", "gone", "images", "is_told", "node_count", "swept", "zxid_bytes")

    def __init__(self, zxid: int, node_count: int, data_bytes: int, acl_bytes: int) -> None:
        self.zxid_bytes = zxid.to_bytes(8, "big")
        self.is_told = False
        """Clients hear of the changes.  Who looks then must not find what was before, and wait for an event in vain."""
        self.node_count = node_count
        self.data_bytes = data_bytes
        self.acl_bytes = acl_bytes
        self.images: dict[bytes, tuple[Znode, Preimage]] = {}
        """The first znode at each path that was changed or deleted, as it was.  Later ones at that path are new."""
        self.gone: dict[bytes, Znode] = {}
        """The first znode at each other path that was deleted: it is as it was, so an image would be a waste."""
        self.swept: dict[bytes, dict[bytes, Znode]] = {}
        """By path: all children that a znode had, of which most were deleted (`siblings.end_ephemerals`)."""
        self.edges: list[Edges] = []


def refusal(code: ErrorCode, zxid: int) -> Result:
    """The result of a command that changed nothing."""
    return (int(code), zxid, b"", _NO_EVENTS)


def next_counter(value: int) -> int:
    """A version's successor: a 32-bit integer that wraps and leaves out -1, which as an argument means any version."""
    if value == INT32_MOST:
        return -INT32_MOST - 1
    return 0 if value == -2 else value + 1


class Tree:
    """All znodes of a store.  The object stays the same for the store's life; `replace` changes what it holds."""

    __slots__ = (
        "_overlay_zxid",
        "_top",
        "acl_bytes",
        "containers",
        "data_bytes",
        "ephemerals",
        "node_count",
        "overlay",
        "read",
        "recording",
        "undo",
    )

    def __init__(self) -> None:
        quota = Znode(_EMPTY_BUFFER, _pack_stat(*[0] * 11), NO_CHILDREN, OPEN_ACL)
        config = Znode(_EMPTY_BUFFER, _pack_stat(0, 0, 0, 0, 0, 0, -1, 0, 0, 0, 0), NO_CHILDREN, READ_ONLY_ACL)
        system = Znode(
            _EMPTY_BUFFER,
            _pack_stat(0, 0, 0, 0, 0, -2, 0, 0, 0, 2, 0),
            {b"quota": quota, b"config": config},
            OPEN_ACL,
        )
        root = Znode(_EMPTY_BUFFER, _pack_stat(0, 0, 0, 0, 0, -1, 0, 0, 0, 1, 0), {b"zookeeper": system}, OPEN_ACL)
        self._top = Znode(b"", b"", {b"": root}, b"")
        """Above the root, so that b"/a".split(b"/") = [b"", b"a"] is the way from here to /a."""
        self.node_count = 4
        self.data_bytes = sum(map(len, KEPT_PATHS))
        """Of all paths and data together, as ZooKeeper counts them."""
        self.acl_bytes = sum([len(node.acl) for node in (root, system, quota, config)])
        """Of all access lists.  A list that znodes share counts for each of them."""
        self.ephemerals: dict[int, dict[bytes, None]] = {}
        """Paths by session id; no empty dicts.  Whoever goes through one sorts it, for its order may differ elsewhere.

        Most are sorted already, so that is fast.
        """
        self.containers: dict[bytes, None] = {}
        """Paths, in the order in which this node came to know them."""
        self.undo: Undo | None = None
        self.read: Callable[[bytes], Znode | None] = self.get
        """For clients: the znode at a path, by `get` or `_get_former`.  Raises NotYet.

        Of its children see `is_changing`.
        """
        self.overlay: dict[bytes, Preimage] | None = None
        self._overlay_zxid = b""
        self.recording = False
        """There is an `undo` or an `overlay`."""

    @property
    def root(self) -> Znode:
        return self._top.children[b""]

    def get(self, path: bytes) -> Znode | None:
        """The znode at `path`.  The empty path means the root, as in ZooKeeper."""
        if len(path) > PATH_BYTES_MOST:
            return None
        node = self._top
        try:
            for name in path.split(b"/"):
                node = node.children[name]
        except KeyError:
            return self.root if path == b"/" else None
        return node

    def _get_former(self, path: bytes) -> Znode | None:
        """The znode as it was when `undo` was started.  Raises NotYet."""
        undo = self.undo
        assert undo is not None
        if (gone := undo.gone.get(path)) is not None:
            if undo.is_told:
                raise NotYet
            return None if gone.stat[:8] == undo.zxid_bytes else gone
        known = undo.images.get(path or b"/")
        node = self.get(path) if known is None else Znode(*known[1][:2], NO_CHILDREN, known[1][2])
        if node is None:
            parent_path, _, name = path.rpartition(b"/")
            node = undo.swept.get(parent_path, NO_CHILDREN).get(name)
            if node is not None and undo.is_told:
                raise NotYet
            return node
        is_new = node.stat[:8] == undo.zxid_bytes
        if undo.is_told and (is_new or known is not None):
            raise NotYet
        return None if is_new else node

    def is_changing(self, path: bytes) -> bool:
        """The znode has other children now than `read` could tell."""
        return self.undo is not None and (path or b"/") in self.undo.images

    def replace(
        self,
        root: Znode,
        node_count: int,
        data_bytes: int,
        acl_bytes: int,
        ephemerals: dict[int, dict[bytes, None]],
        containers: dict[bytes, None],
    ) -> None:
        """Hold another tree instead."""
        assert self.overlay is None
        # A multi that was in hand when another node's snapshot came is among what that brings.
        self.undo, self.recording, self.read = None, False, self.get
        self._top.children[b""] = root
        self.node_count = node_count
        self.data_bytes = data_bytes
        self.acl_bytes = acl_bytes
        self.ephemerals = ephemerals
        self.containers = containers

    # --- records of what was ------------------------------------------------------------------

    def start_undo(self, zxid: int) -> None:
        """From now on `read` shows the tree as it is now."""
        self.undo = Undo(zxid, self.node_count, self.data_bytes, self.acl_bytes)
        self.recording, self.read = True, self._get_former

    def stop_undo(self) -> None:
        self.undo = None
        self.recording, self.read = self.overlay is not None, self.get

    def take_back(self) -> Iterator[int]:
        """Make the tree what it was when `undo` was started: so many znodes with each step."""
        undo = self.undo
        assert undo is not None
        for changed, gone, parent, was_container in reversed(undo.edges):
            paths = [changed] if isinstance(changed, bytes) else changed
            nodes = [gone] if isinstance(gone, Znode) else gone
            at = paths[0].rfind(b"/") + 1
            if nodes is None:
                self._take_back_created(paths, parent, at)
            else:
                for number, path in enumerate(paths):
                    self._attach(parent, path[at:], nodes[number], path, owner_of(nodes[number]))
                    if was_container:
                        self.containers[path] = None
            yield len(paths)
        for node, (data_buffer, stat, acl) in undo.images.values():
            node.data_buffer, node.stat, node.acl = data_buffer, stat, acl
            yield 1
        self.node_count, self.data_bytes, self.acl_bytes = undo.node_count, undo.data_bytes, undo.acl_bytes

    def _take_back_created(self, paths: list[bytes], parent: Znode, at: int) -> None:
        """All of one owner, if they have any; their names begin there."""
        children = parent.children
        if owner := owner_of(children[paths[0][at:]]):
            owned = self.ephemerals[owner]
            for path in paths:
                del owned[path]
            if not owned:
                del self.ephemerals[owner]
        for path in paths:
            del children[path[at:]]
            if self.containers:
                self.containers.pop(path, None)
        if not children:
            parent.children = NO_CHILDREN

    def start_overlay(self, zxid: int) -> None:
        """From now on keep the first pre-image of every znode that is there now (so with a czxid up to `zxid`)."""
        assert self.overlay is None and self.undo is None, "a snapshot begins between two commands"
        self.overlay = {}
        self._overlay_zxid = zxid.to_bytes(8, "big")
        self.recording = True

    def stop_overlay(self) -> dict[bytes, Preimage]:
        """Stop keeping them; what was kept, by path."""
        assert self.overlay is not None
        overlay, self.overlay = self.overlay, None
        self.recording = self.undo is not None
        return overlay

    def keep_root(self) -> None:
        """Put the root's pre-image into the overlay now."""
        self.record(b"/", self.root)

    def record(self, path: bytes, node: Znode) -> None:
        """Called before a znode's fields change or it is deleted, while `recording`."""
        undo = self.undo
        if undo is not None and path in undo.images:
            return
        image = (node.data_buffer, node.stat, node.acl)
        if undo is not None:
            undo.images[path] = node, image
        self.keep(path, node)

    def keep(self, path: bytes, node: Znode) -> None:
        """For the snapshot, where there is one."""
        overlay = self.overlay
        # A path in the overlay may since have been deleted and created again: its czxid tells.
        if overlay is not None and path not in overlay and node.stat[:8] <= self._overlay_zxid:
            overlay[path] = (node.data_buffer, node.stat, node.acl)

    # --- the changes --------------------------------------------------------------------------

    def create(
        self,
        path: bytes,
        data_buffer: bytes,
        acl: bytes | None,
        flags: int,
        session_id: int,
        zxid: int,
        time_ms: int,
        with_stat: bool,
    ) -> Result:
        """`acl` is None where it was invalid.  The body is the path made, for create2 (`with_stat`) then its stat."""
        slash = path.rfind(b"/")
        if (flags & ~3 and flags != CONTAINER) or slash < 0 or acl is None or len(path) > NEW_PATH_BYTES_MOST:
            return _refuse_create(path, flags, acl, zxid)
        parent_path = path[:slash]
        parent = self._top
        try:
            for part in parent_path.split(b"/"):
                parent = parent.children[part]
        except KeyError:
            # `//x`: to ZooKeeper the parent is the root, and then the path is found to be wrong.
            wrong = b"\0" in path or parent_path == b"/"
            return refusal(ErrorCode.BAD_ARGUMENTS if wrong else ErrorCode.NO_NODE, zxid)
        czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, count, _ = _unpack_stat(parent.stat)
        creates = ((cversion + count) & 0xFFFFFFFF) >> 1
        if flags & SEQUENTIAL:
            path += b"%010d" % creates
        name = path[slash + 1 :]
        if not (name.isalnum() or is_name(name)):
            return refusal(ErrorCode.NODE_EXISTS if path == b"/" else ErrorCode.BAD_ARGUMENTS, zxid)
        siblings = parent.children
        if name in siblings:
            return refusal(ErrorCode.NODE_EXISTS, zxid)
        if owner:
            return refusal(ErrorCode.NO_CHILDREN_FOR_EPHEMERALS, zxid)
        # At the end of its range the count of creates stays, as in ZooKeeper: numbers never start again.
        cversion += 1 if creates < INT32_MOST else -1
        if cversion > INT32_MOST:
            cversion -= 2**32
        parent_stat = _pack_stat(czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, count + 1, zxid)
        new_owner = session_id if flags & EPHEMERAL else 0
        stat = _pack_stat(zxid, zxid, time_ms, time_ms, 0, 0, 0, new_owner, len(data_buffer) - 4, 0, zxid)
        parent_path = parent_path or b"/"
        if self.recording:
            self.record(parent_path, parent)
            if self.undo is not None:
                self.undo.edges.append((path, None, parent, False))
        self._attach(parent, name, Znode(data_buffer, stat, NO_CHILDREN, acl), path, new_owner)
        if flags == CONTAINER:
            self.containers[path] = None
        parent.stat = parent_stat
        body = _INT.pack(len(path)) + path
        events = ((CREATED, path), (CHILDREN_CHANGED, parent_path))
        return (_OK, zxid, body + stat if with_stat else body, events)

    def delete(self, path: bytes, expected_version: int, zxid: int) -> Result:
        """The body is empty."""
        slash = path.rfind(b"/")
        if slash < 0 or path in KEPT_PATHS or len(path) > PATH_BYTES_MOST:
            return refusal(ErrorCode.BAD_ARGUMENTS, zxid)
        parent_path = path[:slash]
        name = path[slash + 1 :]
        parent = self._top
        try:
            for part in parent_path.split(b"/"):
                parent = parent.children[part]
            node = parent.children[name]
        except KeyError:
            return refusal(ErrorCode.BAD_ARGUMENTS if b"\0" in path else ErrorCode.NO_NODE, zxid)
        _, _, _, _, version, _, _, owner, _, count, _ = _unpack_stat(node.stat)
        if expected_version not in (-1, version):
            return refusal(ErrorCode.BAD_VERSION, zxid)
        if count:
            return refusal(ErrorCode.NOT_EMPTY, zxid)
        parent_path = parent_path or b"/"
        if self.recording:
            self.record(path, node)
            self.record(parent_path, parent)
            if self.undo is not None:
                self.undo.edges.append((path, node, parent, path in self.containers))
        self._detach(parent, name, path, owner)
        count_deletions(parent, 1, zxid)
        return (_OK, zxid, b"", ((DELETED, path), (CHILDREN_CHANGED, parent_path)))

    def delete_container(self, path: bytes, zxid: int) -> Result:
        """Delete a container that lost its last child, and nothing else that may be at `path` by now."""
        if self.emptied_at(path) is None:
            return refusal(ErrorCode.NOT_EMPTY, zxid)
        return self.delete(path, -1, zxid)

    def emptied_at(self, path: bytes) -> int | None:
        """The zxid at which the container lost its last child.

        None where it has one, where it still waits for its first, and where `path` is no container.
        """
        node = self.get(path) if path in self.containers else None
        if node is None:
            return None
        _, _, _, _, _, cversion, _, _, _, count, pzxid = _unpack_stat(node.stat)
        return pzxid if count == 0 and cversion != 0 else None

    def set_data(self, path: bytes, data_buffer: bytes, expected_version: int, zxid: int, time_ms: int) -> Result:
        """The body is the new stat."""
        node = self.get(path)
        if node is None or not path:
            return refusal(_not_found(path), zxid)
        czxid, _, ctime, _, version, cversion, aversion, owner, old_size, count, pzxid = _unpack_stat(node.stat)
        if expected_version != version and expected_version != -1:
            return refusal(ErrorCode.BAD_VERSION, zxid)
        version = version + 1 if 0 <= version < INT32_MOST else next_counter(version)
        size = len(data_buffer) - 4
        stat = _pack_stat(czxid, zxid, ctime, time_ms, version, cversion, aversion, owner, size, count, pzxid)
        if self.recording:
            self.record(path, node)
        node.data_buffer = data_buffer
        node.stat = stat
        self.data_bytes += size - old_size
        return (_OK, zxid, stat, ((_DATA_CHANGED, path),))

    def set_acl(self, path: bytes, acl: bytes | None, expected_version: int, zxid: int) -> Result:
        """`acl` is None where it was invalid.  The body is the new stat."""
        node = self.get(path)
        if node is None or not path:
            code = _not_found(path)
            return refusal(ErrorCode.INVALID_ACL if acl is None and code is ErrorCode.NO_NODE else code, zxid)
        if acl is None:
            return refusal(ErrorCode.INVALID_ACL, zxid)
        fields = list(_unpack_stat(node.stat))
        aversion = fields[6]
        if expected_version not in (-1, aversion):
            return refusal(ErrorCode.BAD_VERSION, zxid)
        fields[6] = next_counter(aversion)
        if self.recording:
            self.record(path, node)
        self.acl_bytes += len(acl) - len(node.acl)
        node.acl = acl
        node.stat = _pack_stat(*fields)
        return (_OK, zxid, node.stat, _NO_EVENTS)

    def check(self, path: bytes, expected_version: int, zxid: int) -> Result:
        """Changes nothing; the body is empty."""
        node = self.get(path)
        if node is None or not path:
            return refusal(_not_found(path), zxid)
        if expected_version not in (-1, _unpack_stat(node.stat)[4]):
            return refusal(ErrorCode.BAD_VERSION, zxid)
        return (_OK, zxid, b"", _NO_EVENTS)

    # --- one edge of the tree: used forwards by the changes, backwards by undo ----------------

    def _attach(self, parent: Znode, name: bytes, node: Znode, path: bytes, owner: int) -> None:
        if parent.children is NO_CHILDREN:
            parent.children = {name: node}
        else:
            parent.children[name] = node
        self.node_count += 1
        self.data_bytes += len(path) + len(node.data_buffer) - 4
        self.acl_bytes += len(node.acl)
        if owner:
            self.ephemerals.setdefault(owner, {})[path] = None

    def _detach(self, parent: Znode, name: bytes, path: bytes, owner: int) -> None:
        children = parent.children
        node = children.pop(name)
        if not children:
            # Gives the memory of a dict that was large back, too.
            parent.children = NO_CHILDREN
        self.node_count -= 1
        self.data_bytes -= len(path) + len(node.data_buffer) - 4
        self.acl_bytes -= len(node.acl)
        self.containers.pop(path, None)
        if owner:
            owned = self.ephemerals[owner]
            del owned[path]
            if not owned:
                del self.ephemerals[owner]


def owner_of(node: Znode) -> int:
    """The session that it is an ephemeral of; 0: none."""
    owner: int = _unpack_owner(node.stat, 44)[0]
    return owner


def count_deletions(parent: Znode, deletions: int, zxid: int) -> None:
    """So many of its children were deleted."""
    czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, count, _ = _unpack_stat(parent.stat)
    cversion += deletions
    if cversion > INT32_MOST:
        cversion -= 2**32
    count -= deletions
    parent.stat = _pack_stat(czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, count, zxid)


def _not_found(path: bytes) -> ErrorCode:
    return ErrorCode.NO_NODE if is_path(path) else ErrorCode.BAD_ARGUMENTS


def _refuse_create(path: bytes, flags: int, acl: bytes | None, zxid: int) -> Result:
    if flags & ~3 and flags != CONTAINER:
        # 5 and 6 have a time to live.  ZooKeeper, too, refuses them unless its settings allow it.
        return refusal(ErrorCode.UNIMPLEMENTED if flags in (5, 6) else ErrorCode.BAD_ARGUMENTS, zxid)
    if b"/" not in path or b"\0" in path or len(path) > NEW_PATH_BYTES_MOST:
        return refusal(ErrorCode.BAD_ARGUMENTS, zxid)
    assert acl is None
    return refusal(ErrorCode.INVALID_ACL, zxid)
