"""The in-memory tree of znodes and its write operations, with an undo log and preimages for snapshots.

Layout. Each znode has its own dict of children, because resizing one dict for the whole tree would stall the event
loop. The stat is stored in its 68-byte wire encoding and the data as a Jute buffer, so a getData reply is the
concatenation of the two. Each mutation repacks the stat, which is cheaper than the memory for eleven integers per
znode. Znodes have no cycles and are not tracked by the garbage collector. It does track the dicts of children,
which a node freezes (`quorate.node.host.gc_tuning`).

Containers. Recipes create their parent znodes as containers, which the server deletes some time after their last child.
A stat does not show that a znode is a container, so container paths are stored separately. The leader decides which
containers to delete (`server/container_reaper.py`), and `delete_container` checks again, because a child may have been
created in the meantime. TTL nodes work in the same way: their stat shows no owner and no TTL, and `delete_ttl_node`
checks again.

Counters. ZooKeeper stores the number of creates under a parent, which numbers sequential children, and reports
`cversion = 2 * creates - numChildren` (creates plus deletes). This tree stores the reported value and derives the
number of creates from it, which works below 2**31.

Operations. Each operation takes a zxid from its caller and returns a `Result`. The checks run in the same order as in
ZooKeeper's `PrepRequestProcessor`, because the order determines which error a client sees. The server's own
operations run as the superuser.

Preimages. Two records of earlier state can be active during changes: `undo` covers the current command, and `overlay`
has the first preimages since a snapshot started. A command that changes many znodes can span many event loop
iterations. Clients continue to read in the meantime, because `read` returns the state before the command. A snapshot
can continue too, because each znode is saved to the overlay before it changes, and a rollback restores the same
contents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from struct import Struct
from typing import Final, TypeAlias

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import STAT, EventType
from quorate.services.common.quota import shrink
from quorate.services.zookeeper.store.acls import READ_ONLY_ACL
from quorate.services.zookeeper.store.costs import ACL_BYTES_PER_WORK_UNIT, MIN_LONG_ACL_BYTES, WORK_PER_APPLY
from quorate.services.zookeeper.store.permissions import OPEN_ACL, SUPERUSER, Identities, Permission
from quorate.services.zookeeper.store.subtree_quotas import Quota, SubtreeQuotas, subtree_of_stats
from quorate.services.zookeeper.store.znode import (
    AVERSION_INDEX,
    CZXID_END,
    DATA_LENGTH_END,
    DATA_LENGTH_START,
    MAX_PATH_BYTES,
    NO_CHILDREN,
    OWNER_START,
    VERSION_INDEX,
    Preimage,
    Znode,
    is_valid_name,
    is_valid_path,
)

EventItem: TypeAlias = tuple[int, bytes, bytes]
"""(EventType, path, the znode's ACL at the time of the event). The ACL decides which watchers are notified, and it may
have changed or be gone when the event is delivered.
"""
EVENT_TYPE_INDEX: Final = 0
"""The position of the type in an `EventItem`."""
Result: TypeAlias = tuple[int, int, bytes, tuple[EventItem, ...]]
"""(error code, zxid, encoded reply body, events in the order in which ZooKeeper triggers watches).

This is a plain tuple of plain values because one is created for every write.
"""

EPHEMERAL: Final = 1
SEQUENTIAL: Final = 2
CONTAINER: Final = 4
TTL: Final = 5
SEQUENTIAL_TTL: Final = 6
MAX_TTL_MS: Final = 2**40 - 1
"""ZooKeeper's limit, which is about 34 years."""

_OK: Final = int(ErrorCode.OK)
CREATED: Final = int(EventType.CREATED)
DELETED: Final = int(EventType.DELETED)
_DATA_CHANGED: Final = int(EventType.DATA_CHANGED)
CHILDREN_CHANGED: Final = int(EventType.CHILDREN_CHANGED)

_INT: Final = Struct(">i")
_pack_stat: Final = STAT.pack
_unpack_stat: Final = STAT.unpack
_unpack_owner: Final = Struct(">q").unpack_from
INT32_MAX: Final = 2**31 - 1
_EMPTY_BUFFER: Final = _INT.pack(0)
_NO_EVENTS: Final[tuple[EventItem, ...]] = ()
MAX_CREATE_PATH_BYTES: Final = MAX_PATH_BYTES - 10
"""Leaves space for the 10-digit suffix of a sequential znode."""
RESERVED_PATHS: Final = frozenset((b"/", b"/zookeeper", b"/zookeeper/quota", b"/zookeeper/config"))


class StoreBusy(Exception):
    """Raised when a read depends on data that a partly applied command is changing. Retry once it has finished."""


EdgeChange: TypeAlias = tuple[bytes | list[bytes], Znode | list[Znode] | None, Znode, bool, int]
"""(path or sibling paths, the deleted znodes or `None` for a create, the parent, whether it was a container, its TTL
or 0)
"""


class UndoLog:
    """Records the znode changes of a partly applied command, for rollback and so that readers see the old state."""

    __slots__ = (
        "data_bytes",
        "deleted",
        "edge_changes",
        "events_sent",
        "metadata_bytes",
        "node_count",
        "preimages",
        "replaced_children",
        "restricted_count",
        "zxid_bytes",
    )

    def __init__(self, zxid: int, node_count: int, data_bytes: int, metadata_bytes: int, restricted_count: int) -> None:
        self.zxid_bytes = zxid.to_bytes(8, "big")
        self.events_sent = False
        """Whether watchers have been notified of the changes. From then on, a reader must not see the old state, or it
        could wait forever for an event that was already sent.
        """
        self.node_count = node_count
        self.data_bytes = data_bytes
        self.metadata_bytes = metadata_bytes
        self.restricted_count = restricted_count
        self.preimages: dict[bytes, tuple[Znode, Preimage]] = {}
        """The first znode at each path that was changed or deleted, with its preimage. Later znodes at that path are
        new.
        """
        self.deleted: dict[bytes, Znode] = {}
        """The first znode deleted at each path that is not in `preimages`. It is unmodified, so it needs no
        preimage.
        """
        self.replaced_children: dict[bytes, dict[bytes, Znode]] = {}
        """The previous children of each parent whose dict was replaced by `bulk_children.delete_ephemerals`, by parent
        path.
        """
        self.edge_changes: list[EdgeChange] = []


def error_result(code: ErrorCode, zxid: int) -> Result:
    """Return the result of a command that failed and changed nothing."""
    return (int(code), zxid, b"", _NO_EVENTS)


def next_version(value: int) -> int:
    """Return the next version.

    It wraps around as a 32-bit integer and skips -1, which means "any version" in requests.
    """
    if value == INT32_MAX:
        return -INT32_MAX - 1
    return 0 if value == -2 else value + 1


class ZnodeTree:
    """The hierarchy of znodes in a ZooKeeper store, with the operations that read and modify it.

    A store keeps the same `ZnodeTree` object for its whole life. `replace` swaps the contents.
    """

    __slots__ = (
        "_overlay_zxid",
        "_sentinel",
        "containers",
        "data_bytes",
        "ephemerals",
        "extra_work",
        "is_recording",
        "metadata_bytes",
        "node_count",
        "observers",
        "overlay",
        "quotas",
        "read",
        "restricted_count",
        "ttls",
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
        self._sentinel = Znode(b"", b"", {b"": root}, b"")
        """A parent of the root, so that `b"/a".split(b"/") == [b"", b"a"]` is the route from here to /a."""
        self.node_count = 4
        self.data_bytes = sum(map(len, RESERVED_PATHS))
        """Total size of all paths and data, counted as ZooKeeper does."""
        self.metadata_bytes = self.data_bytes + sum([len(node.acl) for node in (root, system, quota, config)])
        """Total size of all ACLs, and of all paths, which `ephemerals`, `containers` or `ttls` may hold again.

        A shared ACL counts once for each znode.
        """
        self.restricted_count = 1
        """The number of znodes whose ACL is not the open one. `/zookeeper/config` starts as read-only."""
        self.extra_work = 0
        """Work units that long ACLs and subtree quotas have cost. The store charges them to its work budget."""
        self.ephemerals: dict[int, dict[bytes, None]] = {}
        """The paths of ephemeral znodes by session id. No inner dict is empty.

        Their order may differ between replicas, so sort them where it matters. That is fast, because most are already
        sorted.
        """
        self.containers: dict[bytes, None] = {}
        """The paths of container znodes, in the order in which this node learned of them."""
        self.ttls: dict[bytes, int] = {}
        """The TTL of each TTL node in milliseconds, by path."""
        self.quotas = SubtreeQuotas(self.get, self._read_committed, self._replace_usage)
        self.undo: UndoLog | None = None
        self.read: Callable[[bytes], Znode | None] = self.get
        """Looks up a znode for a client, with `get`, or with `_get_committed` during a command. May raise `StoreBusy`.

        Check `has_pending_changes` before using the children of the result.
        """
        self.overlay: dict[bytes, Preimage] | None = None
        self._overlay_zxid = b""
        self.observers: list[Callable[[bytes, Znode], None]] = []
        """Readers that are called with a path and its znode before the znode's children change, and at other times."""
        self.is_recording = False
        """Whether `undo`, `overlay` or an observer is active."""

    @property
    def root(self) -> Znode:
        return self._sentinel.children[b""]

    def get(self, path: bytes) -> Znode | None:
        """Return the znode at `path`, or `None`. The empty path means the root, as in ZooKeeper."""
        if len(path) > MAX_PATH_BYTES:
            return None
        node = self._sentinel
        try:
            for name in path.split(b"/"):
                node = node.children[name]
        except KeyError:
            return self.root if path == b"/" else None
        return node

    def _get_committed(self, path: bytes) -> Znode | None:
        """Return the znode as it was before the current command.

        Raise `StoreBusy` if it changed and events were sent.
        """
        undo = self.undo
        assert undo is not None
        if (deleted := undo.deleted.get(path)) is not None:
            if undo.events_sent:
                raise StoreBusy
            return None if deleted.stat[:CZXID_END] == undo.zxid_bytes else deleted
        saved = undo.preimages.get(path or b"/")
        if saved is None:
            node = self.get(path)
        else:
            _, (data_buffer, stat, acl) = saved
            node = Znode(data_buffer, stat, NO_CHILDREN, acl)
        if node is None:
            parent_path, _, name = path.rpartition(b"/")
            node = undo.replaced_children.get(parent_path, NO_CHILDREN).get(name)
            if node is not None and undo.events_sent:
                raise StoreBusy
            return node
        is_new = node.stat[:CZXID_END] == undo.zxid_bytes
        if undo.events_sent and (is_new or saved is not None):
            raise StoreBusy
        return None if is_new else node

    def has_pending_changes(self, path: bytes) -> bool:
        """Return whether the current command has changed the znode, in which case its children must not be read."""
        return self.undo is not None and (path or b"/") in self.undo.preimages

    def replace(
        self,
        root: Znode,
        node_count: int,
        data_bytes: int,
        metadata_bytes: int,
        restricted_count: int,
        ephemerals: dict[int, dict[bytes, None]],
        containers: dict[bytes, None],
        ttls: dict[bytes, int],
    ) -> None:
        """Replace the contents of the tree with those of a snapshot."""
        assert self.overlay is None
        # Discard any partly applied command. The snapshot from the other node already includes it.
        self.stop_undo()
        self._sentinel.children[b""] = root
        self.node_count = node_count
        self.data_bytes = data_bytes
        self.metadata_bytes = metadata_bytes
        self.restricted_count = restricted_count
        self.ephemerals = ephemerals
        self.containers = containers
        self.ttls = ttls
        self.quotas.reset()

    # --- undo log and snapshot overlay ------------------------------------------------------------------

    def start_undo(self, zxid: int) -> None:
        """Start recording changes. Until `stop_undo`, `read` returns the tree as it is now."""
        self.undo = UndoLog(zxid, self.node_count, self.data_bytes, self.metadata_bytes, self.restricted_count)
        self.is_recording, self.read = True, self._get_committed

    def stop_undo(self) -> None:
        self.undo, self.read = None, self.get
        self._update_is_recording()

    def add_observer(self, observer: Callable[[bytes, Znode], None]) -> None:
        assert self.undo is None, "an observer must start between commands"
        self.observers.append(observer)
        self.is_recording = True

    def remove_observer(self, observer: Callable[[bytes, Znode], None]) -> None:
        self.observers = [other for other in self.observers if other is not observer]
        self._update_is_recording()

    def _update_is_recording(self) -> None:
        self.is_recording = self.undo is not None or self.overlay is not None or len(self.observers) > 0

    def roll_back(self) -> Iterator[int]:
        """Undo all changes since `start_undo`, yielding the number of znodes that each step restored."""
        undo = self.undo
        assert undo is not None
        for path_or_paths, deleted, parent, was_container, ttl_ms in reversed(undo.edge_changes):
            paths = [path_or_paths] if isinstance(path_or_paths, bytes) else path_or_paths
            nodes = [deleted] if isinstance(deleted, Znode) else deleted
            name_offset = paths[0].rfind(b"/") + 1
            if nodes is None:
                self._roll_back_creates(paths, parent, name_offset)
            else:
                for index, path in enumerate(paths):
                    self._attach(parent, path[name_offset:], nodes[index], path, ephemeral_owner(nodes[index]))
                    if was_container:
                        self.containers[path] = None
                    if ttl_ms:
                        self.ttls[path] = ttl_ms
            yield len(paths)
        for node, (data_buffer, stat, acl) in undo.preimages.values():
            node.data_buffer, node.stat, node.acl = data_buffer, stat, acl
            yield 1
        self.node_count, self.data_bytes, self.metadata_bytes = undo.node_count, undo.data_bytes, undo.metadata_bytes
        self.restricted_count = undo.restricted_count

    def _roll_back_creates(self, paths: list[bytes], parent: Znode, name_offset: int) -> None:
        """Remove newly created siblings, which all have the same owner. Their names start at `name_offset`."""
        children = parent.children
        if owner := ephemeral_owner(children[paths[0][name_offset:]]):
            session_paths = self.ephemerals[owner]
            for path in paths:
                del session_paths[path]
            if session_paths:
                shrink(session_paths)
            else:
                del self.ephemerals[owner]
        for path in paths:
            del children[path[name_offset:]]
            if self.containers:
                self.containers.pop(path, None)
            if self.ttls:
                self.ttls.pop(path, None)
        parent.children = shrink(children) or NO_CHILDREN
        self.node_count -= len(paths)

    def start_overlay(self, zxid: int) -> None:
        """Start saving the first preimage of each znode that exists now, that is, whose czxid is at most `zxid`."""
        assert self.overlay is None and self.undo is None, "a snapshot must start between commands"
        self.overlay = {}
        self._overlay_zxid = zxid.to_bytes(8, "big")
        self.is_recording = True

    def stop_overlay(self) -> dict[bytes, Preimage]:
        """Stop saving preimages, and return the saved ones by path."""
        assert self.overlay is not None
        overlay, self.overlay = self.overlay, None
        self._update_is_recording()
        return overlay

    def save_root_preimage(self) -> None:
        """Save the root's preimage to the overlay now."""
        self.save_preimage(b"/", self.root)

    def save_preimage(self, path: bytes, node: Znode) -> None:
        """Save a znode to the undo log and the overlay.

        While `is_recording`, call this before changing or deleting it.
        """
        undo = self.undo
        if undo is not None and path in undo.preimages:
            return
        for observer in self.observers:
            observer(path, node)
        preimage = (node.data_buffer, node.stat, node.acl)
        if undo is not None:
            undo.preimages[path] = node, preimage
        self.save_to_overlay(path, node)

    def save_to_overlay(self, path: bytes, node: Znode) -> None:
        """Save the znode's preimage for the snapshot in progress, if there is one and it needs the znode."""
        overlay = self.overlay
        # The czxid identifies znodes that were created after the snapshot started, possibly at a reused path.
        if overlay is not None and path not in overlay and node.stat[:CZXID_END] <= self._overlay_zxid:
            overlay[path] = (node.data_buffer, node.stat, node.acl)

    # --- operations -------------------------------------------------------------------------------------

    def denies(self, identities: Identities, node: Znode, permission: int) -> bool:
        """Return whether the znode's ACL withholds `permission` from a client. Hot paths skip this for the open ACL."""
        acl = node.acl
        if acl == OPEN_ACL:
            return False
        if len(acl) >= MIN_LONG_ACL_BYTES:
            # The cost must be the same on every replica, so it assumes that the ACL is not cached.
            self.extra_work += min(len(acl) // ACL_BYTES_PER_WORK_UNIT, WORK_PER_APPLY)
        return not identities.allows(acl, permission)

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
        identities: Identities,
    ) -> Result:
        """Create a znode. The reply body is the created path, followed by the stat if `with_stat` is set (create2).

        `acl` is `None` if the request's ACL was invalid. May raise `UsageUnknown`.
        """
        slash = path.rfind(b"/")
        if (flags & ~3 and flags != CONTAINER) or slash < 0 or acl is None or len(path) > MAX_CREATE_PATH_BYTES:
            return _create_error(path, flags, acl, zxid)
        parent_path = path[:slash]
        parent = self._sentinel
        try:
            for part in parent_path.split(b"/"):
                parent = parent.children[part]
        except KeyError:
            # For `//x`, ZooKeeper takes the root as the parent and then rejects the path as invalid.
            if parent_path == b"/" and self.denies(identities, self.root, Permission.CREATE):
                return _no_auth(path, zxid)
            is_invalid = b"\0" in path or parent_path == b"/"
            return error_result(ErrorCode.BAD_ARGUMENTS if is_invalid else ErrorCode.NO_NODE, zxid)
        if parent.acl != OPEN_ACL and self.denies(identities, parent, Permission.CREATE):
            return _no_auth(path, zxid)
        czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, num_children, _ = _unpack_stat(
            parent.stat
        )
        creates = ((cversion + num_children) & 0xFFFFFFFF) >> 1
        if flags & SEQUENTIAL:
            path += b"%010d" % creates
        name = path[slash + 1 :]
        if not (name.isalnum() or is_valid_name(name)):
            return error_result(ErrorCode.NODE_EXISTS if path == b"/" else ErrorCode.BAD_ARGUMENTS, zxid)
        siblings = parent.children
        if name in siblings:
            return error_result(ErrorCode.NODE_EXISTS, zxid)
        if owner:
            return error_result(ErrorCode.NO_CHILDREN_FOR_EPHEMERALS, zxid)
        if self.quotas.root.children:
            quotas = self.quotas.find(path)
            if not self.quotas.allows(quotas, 1, len(data_buffer) - 4):
                return error_result(ErrorCode.QUOTA_EXCEEDED, zxid)
            self._add_usage(quotas, 1, len(data_buffer) - 4)
            data_buffer = self.quotas.initial_data(path, data_buffer)
        # As in ZooKeeper, the number of creates saturates at its maximum, so sequence numbers never start over.
        cversion += 1 if creates < INT32_MAX else -1
        if cversion > INT32_MAX:
            cversion -= 2**32
        parent_stat = _pack_stat(
            czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, num_children + 1, zxid
        )
        new_owner = session_id if flags & EPHEMERAL else 0
        stat = _pack_stat(zxid, zxid, time_ms, time_ms, 0, 0, 0, new_owner, len(data_buffer) - 4, 0, zxid)
        parent_path = parent_path or b"/"
        if self.is_recording:
            self.save_preimage(parent_path, parent)
            if self.undo is not None:
                self.undo.edge_changes.append((path, None, parent, False, 0))
        self._attach(parent, name, Znode(data_buffer, stat, NO_CHILDREN, acl), path, new_owner)
        if flags == CONTAINER:
            self.containers[path] = None
        parent.stat = parent_stat
        body = _INT.pack(len(path)) + path
        events = ((CREATED, path, acl), (CHILDREN_CHANGED, parent_path, parent.acl))
        return (_OK, zxid, body + stat if with_stat else body, events)

    def create_ttl_node(
        self,
        path: bytes,
        data_buffer: bytes,
        acl: bytes | None,
        flags: int,
        ttl_ms: int,
        zxid: int,
        time_ms: int,
        identities: Identities,
    ) -> Result:
        """Create a TTL node, like `create`. The reply body includes the stat."""
        if flags not in (TTL, SEQUENTIAL_TTL) or not 0 < ttl_ms <= MAX_TTL_MS:
            return error_result(ErrorCode.BAD_ARGUMENTS, zxid)
        flags = SEQUENTIAL if flags == SEQUENTIAL_TTL else 0
        result = self.create(path, data_buffer, acl, flags, 0, zxid, time_ms, True, identities)
        error, _, _, events = result
        if error == _OK:
            _, created_path, _ = events[0]
            self.ttls[created_path] = ttl_ms
        return result

    def delete(self, path: bytes, expected_version: int, zxid: int, identities: Identities) -> Result:
        """Delete a znode that has no children. The reply body is empty."""
        slash = path.rfind(b"/")
        if slash < 0 or path in RESERVED_PATHS or len(path) > MAX_PATH_BYTES:
            return error_result(ErrorCode.BAD_ARGUMENTS, zxid)
        parent_path = path[:slash]
        name = path[slash + 1 :]
        parent = self._sentinel
        try:
            for part in parent_path.split(b"/"):
                parent = parent.children[part]
            if parent.acl != OPEN_ACL and self.denies(identities, parent, Permission.DELETE):
                return _no_auth(path, zxid)
            node = parent.children[name]
        except KeyError:
            if parent_path == b"/" and self.denies(identities, self.root, Permission.DELETE):
                return _no_auth(path, zxid)
            return error_result(ErrorCode.BAD_ARGUMENTS if b"\0" in path else ErrorCode.NO_NODE, zxid)
        _, _, _, _, version, _, _, owner, _, num_children, _ = _unpack_stat(node.stat)
        if expected_version not in (-1, version):
            return error_result(ErrorCode.BAD_VERSION, zxid)
        if num_children:
            return error_result(ErrorCode.NOT_EMPTY, zxid)
        if self.quotas.root.children:
            self._add_usage(self.quotas.find(path), -1, 4 - len(node.data_buffer))
        parent_path = parent_path or b"/"
        if self.is_recording:
            self.save_preimage(path, node)
            self.save_preimage(parent_path, parent)
            if self.undo is not None:
                self.undo.edge_changes.append((path, node, parent, path in self.containers, self.ttls.get(path, 0)))
        self._detach(parent, name, path, owner)
        record_child_deletions(parent, 1, zxid)
        return (_OK, zxid, b"", ((DELETED, path, node.acl), (CHILDREN_CHANGED, parent_path, parent.acl)))

    def delete_container(self, path: bytes, zxid: int) -> Result:
        """Delete the znode at `path` only if it is still a container that has lost its last child."""
        if self.emptied_at(path) is None:
            return error_result(ErrorCode.NOT_EMPTY, zxid)
        return self.delete(path, -1, zxid, SUPERUSER)

    def emptied_at(self, path: bytes) -> int | None:
        """Return the zxid at which a container lost its last child.

        Return `None` if it has children, has never had any, or is not a container.
        """
        node = self.get(path) if path in self.containers else None
        if node is None:
            return None
        _, _, _, _, _, cversion, _, _, _, num_children, pzxid = _unpack_stat(node.stat)
        return pzxid if num_children == 0 and cversion != 0 else None

    def delete_ttl_node(self, path: bytes, mzxid: int, zxid: int) -> Result:
        """Delete the znode at `path` only if it is a TTL node without children whose last write is still `mzxid`."""
        if (write := self.last_ttl_write(path)) is not None:
            last_mzxid, _ = write
            if last_mzxid == mzxid:
                return self.delete(path, -1, zxid, SUPERUSER)
        return error_result(ErrorCode.BAD_VERSION, zxid)

    def last_ttl_write(self, path: bytes) -> tuple[int, int] | None:
        """Return the mzxid and mtime of a TTL node that has no children, or else `None`."""
        node = self.get(path) if path in self.ttls else None
        if node is None or node.children:
            return None
        _, mzxid, _, mtime, _, _, _, _, _, _, _ = _unpack_stat(node.stat)
        return mzxid, mtime

    def set_data(
        self,
        path: bytes,
        data_buffer: bytes,
        expected_version: int,
        zxid: int,
        time_ms: int,
        identities: Identities,
    ) -> Result:
        """Replace a znode's data. The reply body is the new stat."""
        node = self.get(path)
        if node is None or not path:
            return error_result(_lookup_error(path), zxid)
        if node.acl != OPEN_ACL and self.denies(identities, node, Permission.WRITE):
            return error_result(ErrorCode.NO_AUTH, zxid)
        czxid, _, ctime, _, version, cversion, aversion, owner, old_size, num_children, pzxid = _unpack_stat(node.stat)
        quotas: list[Quota] | None = None
        if self.quotas.root.children:
            if subtree_of_stats(path) is not None:
                data_buffer = node.data_buffer
            quotas = self.quotas.find(path)
            if not self.quotas.allows(quotas, 0, len(data_buffer) - 4 - old_size):
                return error_result(ErrorCode.QUOTA_EXCEEDED, zxid)
        if expected_version != version and expected_version != -1:
            return error_result(ErrorCode.BAD_VERSION, zxid)
        version = version + 1 if 0 <= version < INT32_MAX else next_version(version)
        size = len(data_buffer) - 4
        stat = _pack_stat(czxid, zxid, ctime, time_ms, version, cversion, aversion, owner, size, num_children, pzxid)
        if self.is_recording:
            self.save_preimage(path, node)
        node.data_buffer = data_buffer
        node.stat = stat
        self.data_bytes += size - old_size
        if quotas is not None and size != old_size:
            self._add_usage(quotas, 0, size - old_size)
        return (_OK, zxid, stat, ((_DATA_CHANGED, path, node.acl),))

    def set_acl(
        self, path: bytes, acl: bytes | None, expected_version: int, zxid: int, identities: Identities
    ) -> Result:
        """Replace a znode's ACL. `acl` is `None` if the request's ACL was invalid. The reply body is the new stat."""
        node = self.get(path)
        if node is None or not path:
            code = _lookup_error(path)
            return error_result(ErrorCode.INVALID_ACL if acl is None and code is ErrorCode.NO_NODE else code, zxid)
        if acl is None:
            return error_result(ErrorCode.INVALID_ACL, zxid)
        if self.denies(identities, node, Permission.ADMIN):
            return error_result(ErrorCode.NO_AUTH, zxid)
        fields = list(_unpack_stat(node.stat))
        aversion = fields[AVERSION_INDEX]
        if expected_version not in (-1, aversion):
            return error_result(ErrorCode.BAD_VERSION, zxid)
        fields[AVERSION_INDEX] = next_version(aversion)
        if self.is_recording:
            self.save_preimage(path, node)
        self.metadata_bytes += len(acl) - len(node.acl)
        self.restricted_count += int(acl != OPEN_ACL) - int(node.acl != OPEN_ACL)
        node.acl = acl
        node.stat = _pack_stat(*fields)
        return (_OK, zxid, node.stat, _NO_EVENTS)

    def check(self, path: bytes, expected_version: int, zxid: int, identities: Identities) -> Result:
        """Check that a znode exists and has the expected version. The reply body is empty."""
        node = self.get(path)
        if node is None or not path:
            return error_result(_lookup_error(path), zxid)
        if self.denies(identities, node, Permission.READ):
            return error_result(ErrorCode.NO_AUTH, zxid)
        if expected_version not in (-1, _unpack_stat(node.stat)[VERSION_INDEX]):
            return error_result(ErrorCode.BAD_VERSION, zxid)
        return (_OK, zxid, b"", _NO_EVENTS)

    # --- usage of subtree quotas ------------------------------------------------------------------------

    def _read_committed(self, path: bytes) -> Znode | None:
        return self.get(path) if self.undo is None else self._get_committed(path)

    def _add_usage(self, quotas: list[Quota], added_count: int, added_bytes: int) -> None:
        self.quotas.add_usage(quotas, added_count, added_bytes)
        self.extra_work += len(quotas)

    def _replace_usage(self, path: bytes, node: Znode, data_buffer: bytes) -> None:
        """Replace the data of a `zookeeper_stats` znode. Of its stat, only the data length changes."""
        if self.is_recording:
            self.save_preimage(path, node)
        self.data_bytes += len(data_buffer) - len(node.data_buffer)
        node.data_buffer = data_buffer
        node.stat = node.stat[:DATA_LENGTH_START] + data_buffer[:4] + node.stat[DATA_LENGTH_END:]

    # --- linking and unlinking a child, for operations and for rollback ---------------------------------

    def _attach(self, parent: Znode, name: bytes, node: Znode, path: bytes, owner: int) -> None:
        if parent.children is NO_CHILDREN:
            parent.children = {name: node}
        else:
            parent.children[name] = node
        self.node_count += 1
        self.data_bytes += len(path) + len(node.data_buffer) - 4
        self.metadata_bytes += len(path) + len(node.acl)
        if node.acl != OPEN_ACL:
            self.restricted_count += 1
        if owner:
            self.ephemerals.setdefault(owner, {})[path] = None

    def _detach(self, parent: Znode, name: bytes, path: bytes, owner: int) -> None:
        children = parent.children
        node = children.pop(name)
        parent.children = shrink(children) or NO_CHILDREN
        self.node_count -= 1
        self.data_bytes -= len(path) + len(node.data_buffer) - 4
        self.metadata_bytes -= len(path) + len(node.acl)
        if node.acl != OPEN_ACL:
            self.restricted_count -= 1
        self.containers.pop(path, None)
        if self.ttls:
            self.ttls.pop(path, None)
        if owner:
            session_paths = self.ephemerals[owner]
            del session_paths[path]
            if session_paths:
                shrink(session_paths)
            else:
                del self.ephemerals[owner]


def ephemeral_owner(node: Znode) -> int:
    """Return the id of the session that owns the znode, or 0 if it is not ephemeral."""
    owner: int = _unpack_owner(node.stat, OWNER_START)[0]
    return owner


def record_child_deletions(parent: Znode, deletions: int, zxid: int) -> None:
    """Update the parent's stat after `deletions` of its children were deleted."""
    czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, num_children, _ = _unpack_stat(parent.stat)
    cversion += deletions
    if cversion > INT32_MAX:
        cversion -= 2**32
    num_children -= deletions
    parent.stat = _pack_stat(czxid, mzxid, ctime, mtime, version, cversion, aversion, owner, size, num_children, zxid)


def _lookup_error(path: bytes) -> ErrorCode:
    return ErrorCode.NO_NODE if is_valid_path(path) else ErrorCode.BAD_ARGUMENTS


def _no_auth(path: bytes, zxid: int) -> Result:
    """Return the result of a create or delete that the parent's ACL forbids. A null byte is reported first."""
    return error_result(ErrorCode.BAD_ARGUMENTS if b"\0" in path else ErrorCode.NO_AUTH, zxid)


def _create_error(path: bytes, flags: int, acl: bytes | None, zxid: int) -> Result:
    if flags & ~3 and flags != CONTAINER:
        # Only createTTL may request a TTL node.
        return error_result(ErrorCode.BAD_ARGUMENTS, zxid)
    if b"/" not in path or b"\0" in path or len(path) > MAX_CREATE_PATH_BYTES:
        return error_result(ErrorCode.BAD_ARGUMENTS, zxid)
    assert acl is None
    return error_result(ErrorCode.INVALID_ACL, zxid)
