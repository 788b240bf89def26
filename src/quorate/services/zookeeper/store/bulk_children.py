"""Fast paths that create or delete many children of one znode in a single call.

They take an eighth of the time of `ZnodeTree.create` and `ZnodeTree.delete`, because the parent is looked up and
updated once and new children share equal values. The result is the same as if the operations had been applied one by
one. Each call stops at the first operation that is unusual or would fail, and leaves it to the methods of `ZnodeTree`,
which determine the error code. The caller checks the parent's ACL, and takes care of subtree quotas.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

from quorate.common.runtime.steps import Steps
from quorate.net.wire.zookeeper.protocol import STAT
from quorate.services.common.quota import shrink
from quorate.services.zookeeper.store.costs import sort_in_steps
from quorate.services.zookeeper.store.permissions import OPEN_ACL
from quorate.services.zookeeper.store.tree import (
    CHILDREN_CHANGED,
    CREATED,
    DELETED,
    INT32_MAX,
    MAX_CREATE_PATH_BYTES,
    RESERVED_PATHS,
    EventItem,
    ZnodeTree,
    ephemeral_owner,
    record_child_deletions,
)
from quorate.services.zookeeper.store.znode import NO_CHILDREN, Znode, is_valid_name

SIBLING_BATCH_SIZE: Final = 150
"""The number of paths to pass to one call. They take about 0.1 ms."""
SIBLINGS_PER_WORK_UNIT: Final = 8
"""This many siblings cost one work unit, which is the time to create a single znode (see `costs`)."""
_SCAN_BATCH_SIZE: Final = 200
_SCANNED_PER_WORK_UNIT: Final = 40
"""Scanning this many children costs one work unit."""
_GROUP_BATCH_SIZE: Final = 400
_GROUPED_PER_WORK_UNIT: Final = 40
"""Grouping this many paths by parent costs one work unit."""
_SCANNED_PER_DELETION: Final = 4
"""Scanning this many children takes as long as deleting one."""
_INT: Final = Struct(">i")
_pack_stat: Final = STAT.pack
_unpack_stat: Final = STAT.unpack


def create_siblings(
    tree: ZnodeTree,
    paths: list[bytes],
    data_buffers: list[bytes],
    acl: bytes,
    owner: int,
    zxid: int,
    time_ms: int,
    with_stat: bool,
) -> list[bytes]:
    """Create a prefix of `paths`, as `ZnodeTree.create` would, and return the reply body of each znode that was
    created.

    The znodes are ephemeral if `owner` is a session id, and persistent if it is 0.
    """
    name_offset = paths[0].rfind(b"/") + 1
    prefix = paths[0][:name_offset]
    parent = tree.get(prefix[:-1]) if name_offset and prefix != b"//" else None
    bodies: list[bytes] = []
    if parent is None:
        return bodies
    czxid, mzxid, ctime, mtime, version, cversion, aversion, parent_owner, size, num_children, _ = _unpack_stat(
        parent.stat
    )
    if parent_owner or (((cversion + num_children) & 0xFFFFFFFF) >> 1) + len(paths) >= INT32_MAX:
        return bodies
    if tree.is_recording:
        tree.save_preimage(prefix[:-1] or b"/", parent)
    siblings = parent.children
    if siblings is NO_CHILDREN:
        siblings = {}
    session_paths = tree.ephemerals.setdefault(owner, {}) if owner else None
    stat, data_size, length_prefix, path_size = b"", -1, b"", -1
    total_bytes = 0
    names = [path[name_offset:] for path in paths]
    all_alphanumeric = b"".join(names).isalnum()
    for index, path in enumerate(paths):
        name = names[index]
        if not path.startswith(prefix) or name in siblings or len(path) > MAX_CREATE_PATH_BYTES or not name:
            break
        if not (all_alphanumeric or name.isalnum() or (is_valid_name(name) and b"/" not in name)):
            break
        data_buffer = data_buffers[index]
        if len(data_buffer) - 4 != data_size:
            data_size = len(data_buffer) - 4
            stat = _pack_stat(zxid, zxid, time_ms, time_ms, 0, 0, 0, owner, data_size, 0, zxid)
        if len(path) != path_size:
            path_size = len(path)
            length_prefix = _INT.pack(path_size)
        siblings[name] = Znode(data_buffer, stat, NO_CHILDREN, acl)
        if session_paths is not None:
            session_paths[path] = None
        total_bytes += path_size + data_size
        bodies.append(length_prefix + path + stat if with_stat else length_prefix + path)
    created = len(bodies)
    if not created:
        if session_paths is not None and not session_paths:
            del tree.ephemerals[owner]
        return bodies
    parent.children = siblings
    tree.node_count += created
    tree.data_bytes += total_bytes
    tree.metadata_bytes += created * len(acl) + sum(map(len, paths[:created]))
    if acl != OPEN_ACL:
        tree.restricted_count += created
    cversion += created
    if cversion > INT32_MAX:
        cversion -= 2**32
    parent.stat = _pack_stat(
        czxid, mzxid, ctime, mtime, version, cversion, aversion, parent_owner, size, num_children + created, zxid
    )
    if tree.undo is not None:
        tree.undo.edge_changes.append((paths[:created], None, parent, False, 0))
    return bodies


def delete_siblings(tree: ZnodeTree, paths: list[bytes], zxid: int) -> int:
    """Delete a prefix of `paths`, as `ZnodeTree.delete` would with version -1, and return how many were deleted.

    The undo log must be active.
    """
    name_offset = paths[0].rfind(b"/") + 1
    prefix = paths[0][:name_offset]
    parent = tree.get(prefix[:-1]) if name_offset and prefix != b"//" else None
    undo = tree.undo
    assert undo is not None
    if parent is None:
        return 0
    tree.save_preimage(prefix[:-1] or b"/", parent)
    siblings, preimages, deleted, containers = parent.children, undo.preimages, undo.deleted, tree.containers
    ttls = tree.ttls
    has_overlay, may_be_reserved = tree.overlay is not None, prefix == b"/zookeeper/"
    session_paths: dict[bytes, None] | None = None
    stat, owner = b"", 0
    nodes: list[Znode] = []
    total_bytes = 0
    for path in paths:
        if not path.startswith(prefix):
            break
        name = path[name_offset:]
        node = siblings.get(name)
        if (
            node is None
            or node.children
            or (containers and path in containers)
            or (ttls and path in ttls)
            or (may_be_reserved and path in RESERVED_PATHS)
        ):
            break
        if node.stat is not stat:
            # Znodes that were created together share one stat object, so the owner is rarely decoded.
            stat, owner = node.stat, ephemeral_owner(node)
            session_paths = tree.ephemerals.get(owner) if owner else None
        if session_paths is not None:
            del session_paths[path]
            if not session_paths:
                del tree.ephemerals[owner]
        if has_overlay:
            tree.save_to_overlay(path, node)
        if path not in preimages:
            deleted.setdefault(path, node)
        del siblings[name]
        total_bytes += len(path) + len(node.data_buffer) - 4
        nodes.append(node)
    if nodes:
        parent.children = shrink(siblings) or NO_CHILDREN
        if session_paths:
            shrink(session_paths)
        tree.node_count -= len(nodes)
        tree.data_bytes -= total_bytes
        tree.metadata_bytes -= sum([len(gone.acl) for gone in nodes]) + sum(map(len, paths[: len(nodes)]))
        tree.restricted_count -= len([gone for gone in nodes if gone.acl != OPEN_ACL])
        record_child_deletions(parent, len(nodes), zxid)
        undo.edge_changes.append((paths[: len(nodes)], nodes, parent, False, 0))
    return len(nodes)


def delete_ephemerals(tree: ZnodeTree, owner: int, paths: list[bytes], zxid: int) -> Steps[None]:
    """Delete a session's ephemeral znodes. The caller has already removed `paths` from `ZnodeTree.ephemerals`.

    If they make up a large part of a parent's children, the surviving children are copied to a new dict, which takes a
    fifth of the time of individual deletions. The old dict stays in place until the copy is complete.
    """
    assert tree.undo is not None
    if tree.quotas.root.children:
        yield from tree.quotas.remove_usage(paths)
    by_parent: dict[bytes, list[bytes]] = {}
    for start in range(0, len(paths), _GROUP_BATCH_SIZE):
        _group_by_parent(paths[start : start + _GROUP_BATCH_SIZE], by_parent)
        yield _GROUP_BATCH_SIZE // _GROUPED_PER_WORK_UNIT
    # The order must be deterministic, so that all replicas yield at the same points.
    for parent_path in (yield from sort_in_steps(by_parent)):
        siblings = by_parent[parent_path]
        parent = tree.get(parent_path)
        assert parent is not None, f"ephemeral {siblings[0]!r} has no parent"
        children = parent.children
        if len(children) > _SCANNED_PER_DELETION * len(siblings):
            start = 0
            while start < len(siblings):
                deleted = delete_siblings(tree, siblings[start : start + SIBLING_BATCH_SIZE], zxid)
                assert deleted, f"ephemeral {siblings[start]!r} does not exist"
                start += deleted
                yield SIBLING_BATCH_SIZE // SIBLINGS_PER_WORK_UNIT
            continue
        prefix, survivors = parent_path + b"/", dict[bytes, Znode]()
        names, nodes = [*children], [*children.values()]
        for batch_start in range(0, len(nodes), _SCAN_BATCH_SIZE):
            _filter_children(tree, owner, prefix, names, nodes, batch_start, survivors)
            yield _SCAN_BATCH_SIZE // _SCANNED_PER_WORK_UNIT
        tree.save_preimage(parent_path or b"/", parent)
        tree.undo.replaced_children[parent_path] = children
        parent.children = survivors or NO_CHILDREN
        record_child_deletions(parent, len(siblings), zxid)


def last_sibling_events(tree: ZnodeTree) -> Iterator[EventItem]:
    """Return the watch events of the latest `create_siblings` or `delete_siblings`, which must have changed a znode.

    Call this before the next operation. The events are only built if they are consumed.
    """
    assert tree.undo is not None
    paths, deleted, parent, _, _ = tree.undo.edge_changes[-1]
    assert isinstance(paths, list) and not isinstance(deleted, Znode)
    if deleted is not None:
        return _sibling_events(DELETED, paths, [node.acl for node in deleted], parent.acl)
    acl = parent.children[paths[0][paths[0].rfind(b"/") + 1 :]].acl
    return _sibling_events(CREATED, paths, [acl] * len(paths), parent.acl)


def _sibling_events(event_type: int, paths: list[bytes], acls: list[bytes], parent_acl: bytes) -> Iterator[EventItem]:
    parent_path = paths[0][: paths[0].rfind(b"/")] or b"/"
    for index, path in enumerate(paths):
        yield event_type, path, acls[index]
        yield CHILDREN_CHANGED, parent_path, parent_acl


def ephemeral_events(tree: ZnodeTree, paths: list[bytes]) -> Iterator[EventItem]:
    """Yield the watch events for `paths`, which `delete_ephemerals` has deleted. The undo log must still be active."""
    undo = tree.undo
    assert undo is not None
    parent_path, parent = b"", tree.root
    for path in paths:
        slash = path.rfind(b"/")
        if path[:slash] != parent_path:
            parent_path = path[:slash]
            found = tree.get(parent_path)
            assert found is not None, f"ephemeral {path!r} had no parent"
            parent = found
        node = undo.deleted.get(path)
        if node is None and path in undo.preimages:
            node = undo.preimages[path][0]  # An ephemeral `zookeeper_stats`, whose usage changed first.
        if node is None:
            node = undo.replaced_children[parent_path][path[slash + 1 :]]
        yield DELETED, path, node.acl
        yield CHILDREN_CHANGED, parent_path or b"/", parent.acl


def _group_by_parent(paths: list[bytes], by_parent: dict[bytes, list[bytes]]) -> None:
    """Append each path to its parent's list in `by_parent`."""
    for path in paths:
        parent_path = path[: path.rfind(b"/")]
        siblings = by_parent.get(parent_path)
        if siblings is None:
            by_parent[parent_path] = [path]
        else:
            siblings.append(path)


def _filter_children(
    tree: ZnodeTree,
    owner: int,
    prefix: bytes,
    names: list[bytes],
    nodes: list[Znode],
    batch_start: int,
    survivors: dict[bytes, Znode],
) -> None:
    """Scan one batch of children.

    Copy those that `owner` does not own to `survivors`, and account for the rest as deleted.
    """
    has_overlay = tree.overlay is not None
    deleted = data_bytes = 0
    stat, is_owned = b"", False
    for index in range(batch_start, min(batch_start + _SCAN_BATCH_SIZE, len(nodes))):
        node = nodes[index]
        if node.stat is not stat:
            # Znodes that were created together share one stat object, so the owner is rarely decoded.
            stat, is_owned = node.stat, ephemeral_owner(node) == owner
        if is_owned:
            deleted += 1
            data_bytes += len(names[index]) + len(node.data_buffer)
            tree.metadata_bytes -= len(prefix) + len(names[index]) + len(node.acl)
            if node.acl != OPEN_ACL:
                tree.restricted_count -= 1
            if has_overlay:
                tree.save_to_overlay(prefix + names[index], node)
        else:
            survivors[names[index]] = node
    tree.node_count -= deleted
    tree.data_bytes -= data_bytes + (len(prefix) - 4) * deleted
