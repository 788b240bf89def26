"""Many znodes under one parent created or deleted at once: an eighth of the time that `Tree.create` and `delete` take.

The parent is looked up and changed once, and its new children share what is the same.  What comes of it is what would
come of one after another.  Each call does as many as it can.  It leaves alone what would be refused, and all that is
unusual: that is for the tree's own methods, which know the errors.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final

from quorate.runtime.steps import Steps
from quorate.services.zookeeper.store.costs import sort_in_steps
from quorate.services.zookeeper.store.paths import is_name
from quorate.services.zookeeper.store.tree import (
    CHILDREN_CHANGED,
    INT32_MOST,
    KEPT_PATHS,
    NEW_PATH_BYTES_MOST,
    EventItem,
    Tree,
    count_deletions,
    owner_of,
)
from quorate.services.zookeeper.store.znode import NO_CHILDREN, Znode
from quorate.wire.zookeeper.protocol import STAT

AT_ONCE: Final = 150
"""So many should be given to one call: a tenth of a millisecond."""
FOR_ONE: Final = 8
"""So many siblings take as long as one znode that is created alone."""
SWEPT_AT_ONCE: Final = 200
SWEPT_FOR_ONE: Final = 40
"""Children that are looked at while one znode is created alone."""
GROUPED_AT_ONCE: Final = 400
GROUPED_FOR_ONE: Final = 40
"""Paths that are put to those of their parents while one znode is created alone."""
CHILDREN_FOR_ONE: Final = 4
"""To look at so many children takes as long as to delete one."""
_INT: Final = Struct(">i")
_pack_stat: Final = STAT.pack
_unpack_stat: Final = STAT.unpack


def create_siblings(
    tree: Tree,
    paths: list[bytes],
    data_buffers: list[bytes],
    acl: bytes,
    owner: int,
    zxid: int,
    time_ms: int,
    with_stat: bool,
) -> list[bytes]:
    """As `Tree.create` of plain znodes, or of ephemerals of the `owner`.  Returns the bodies of those it created."""
    at = paths[0].rfind(b"/") + 1
    prefix = paths[0][:at]
    parent = tree.get(prefix[:-1]) if at and prefix != b"//" else None
    bodies: list[bytes] = []
    if parent is None:
        return bodies
    czxid, mzxid, ctime, mtime, version, cversion, aversion, above, size, count, _ = _unpack_stat(parent.stat)
    if above or (((cversion + count) & 0xFFFFFFFF) >> 1) + len(paths) >= INT32_MOST:
        return bodies
    if tree.recording:
        tree.record(prefix[:-1] or b"/", parent)
    siblings = parent.children
    if siblings is NO_CHILDREN:
        siblings = {}
    owned = tree.ephemerals.setdefault(owner, {}) if owner else None
    stat, data_size, length, path_size = b"", -1, b"", -1
    total_bytes = 0
    names = [path[at:] for path in paths]
    are_plain = b"".join(names).isalnum()
    for number, path in enumerate(paths):
        name = names[number]
        if not path.startswith(prefix) or name in siblings or len(path) > NEW_PATH_BYTES_MOST or not name:
            break
        if not (are_plain or name.isalnum() or (is_name(name) and b"/" not in name)):
            break
        data_buffer = data_buffers[number]
        if len(data_buffer) - 4 != data_size:
            data_size = len(data_buffer) - 4
            stat = _pack_stat(zxid, zxid, time_ms, time_ms, 0, 0, 0, owner, data_size, 0, zxid)
        if len(path) != path_size:
            path_size = len(path)
            length = _INT.pack(path_size)
        siblings[name] = Znode(data_buffer, stat, NO_CHILDREN, acl)
        if owned is not None:
            owned[path] = None
        total_bytes += path_size + data_size
        bodies.append(length + path + stat if with_stat else length + path)
    done = len(bodies)
    if not done:
        if owned is not None and not owned:
            del tree.ephemerals[owner]
        return bodies
    parent.children = siblings
    tree.node_count += done
    tree.data_bytes += total_bytes
    tree.acl_bytes += done * len(acl)
    cversion += done
    if cversion > INT32_MOST:
        cversion -= 2**32
    parent.stat = _pack_stat(czxid, mzxid, ctime, mtime, version, cversion, aversion, above, size, count + done, zxid)
    if tree.undo is not None:
        tree.undo.edges.append((paths[:done], None, parent, False))
    return bodies


def delete_siblings(tree: Tree, paths: list[bytes], zxid: int) -> int:
    """As `Tree.delete` of leaves of any version, amid a command.  Returns how many of the first ones."""
    at = paths[0].rfind(b"/") + 1
    prefix = paths[0][:at]
    parent = tree.get(prefix[:-1]) if at and prefix != b"//" else None
    undo = tree.undo
    assert undo is not None
    if parent is None:
        return 0
    tree.record(prefix[:-1] or b"/", parent)
    siblings, images, gone, containers = parent.children, undo.images, undo.gone, tree.containers
    has_overlay, has_kept = tree.overlay is not None, prefix == b"/zookeeper/"
    owned: dict[bytes, None] | None = None
    stat, owner = b"", 0
    nodes: list[Znode] = []
    total_bytes = 0
    for path in paths:
        if not path.startswith(prefix):
            break
        name = path[at:]
        node = siblings.get(name)
        if node is None or node.children or (containers and path in containers) or (has_kept and path in KEPT_PATHS):
            break
        if node.stat is not stat:
            # Znodes that were created together have one.
            stat, owner = node.stat, owner_of(node)
            owned = tree.ephemerals.get(owner) if owner else None
        if owned is not None:
            del owned[path]
            if not owned:
                del tree.ephemerals[owner]
        if has_overlay:
            tree.keep(path, node)
        if path not in images:
            gone.setdefault(path, node)
        del siblings[name]
        total_bytes += len(path) + len(node.data_buffer) - 4
        nodes.append(node)
    if nodes:
        if not siblings:
            # Gives the memory of a dict that was large back, too.
            parent.children = NO_CHILDREN
        tree.node_count -= len(nodes)
        tree.data_bytes -= total_bytes
        tree.acl_bytes -= sum([len(each.acl) for each in nodes])
        count_deletions(parent, len(nodes), zxid)
        undo.edges.append((paths[: len(nodes)], nodes, parent, False))
    return len(nodes)


def end_ephemerals(tree: Tree, owner: int, paths: list[bytes], zxid: int) -> Steps[None]:
    """Delete all ephemerals of a session, whose paths these are; `Tree.ephemerals` has forgotten them already.

    Where they are many among their siblings, the others are put into a dict of their own: a fifth of the time that
    their deletion one by one takes.  They are seen until then.
    """
    assert tree.undo is not None
    by_parent: dict[bytes, list[bytes]] = {}
    for start in range(0, len(paths), GROUPED_AT_ONCE):
        _group(paths[start : start + GROUPED_AT_ONCE], by_parent)
        yield GROUPED_AT_ONCE // GROUPED_FOR_ONE
    # In an order that is the same everywhere, so that every replica stops at the same places.
    for parent_path in (yield from sort_in_steps(by_parent)):
        siblings = by_parent[parent_path]
        parent = tree.get(parent_path)
        assert parent is not None, f"ephemeral {siblings[0]!r} has no parent"
        children = parent.children
        if len(children) > CHILDREN_FOR_ONE * len(siblings):
            start = 0
            while start < len(siblings):
                deleted = delete_siblings(tree, siblings[start : start + AT_ONCE], zxid)
                assert deleted, f"ephemeral {siblings[start]!r} is not there"
                start += deleted
                yield AT_ONCE // FOR_ONE
            continue
        prefix, kept = parent_path + b"/", dict[bytes, Znode]()
        names, nodes = [*children], [*children.values()]
        for first in range(0, len(nodes), SWEPT_AT_ONCE):
            _sweep(tree, owner, prefix, names, nodes, first, kept)
            yield SWEPT_AT_ONCE // SWEPT_FOR_ONE
        tree.record(parent_path or b"/", parent)
        tree.undo.swept[parent_path] = children
        parent.children = kept or NO_CHILDREN
        count_deletions(parent, len(siblings), zxid)


def events_of(kind: int, paths: list[bytes]) -> Iterator[EventItem]:
    """That these were created or deleted, one after another.  Made only where somebody wants to know."""
    for path in paths:
        yield kind, path
        yield CHILDREN_CHANGED, path[: path.rfind(b"/")] or b"/"


def _group(paths: list[bytes], by_parent: dict[bytes, list[bytes]]) -> None:
    """Add them to those of their parents."""
    for path in paths:
        parent_path = path[: path.rfind(b"/")]
        siblings = by_parent.get(parent_path)
        if siblings is None:
            by_parent[parent_path] = [path]
        else:
            siblings.append(path)


def _sweep(
    tree: Tree,
    owner: int,
    prefix: bytes,
    names: list[bytes],
    nodes: list[Znode],
    first: int,
    kept: dict[bytes, Znode],
) -> None:
    """Keep what is not the owner's of SWEPT_AT_ONCE children, and count the others out."""
    has_overlay = tree.overlay is not None
    deleted = data_bytes = 0
    stat, is_owned = b"", False
    for number in range(first, min(first + SWEPT_AT_ONCE, len(nodes))):
        node = nodes[number]
        if node.stat is not stat:
            # Znodes that were created together have one.
            stat, is_owned = node.stat, owner_of(node) == owner
        if is_owned:
            deleted += 1
            data_bytes += len(names[number]) + len(node.data_buffer)
            tree.acl_bytes -= len(node.acl)
            if has_overlay:
                tree.keep(prefix + names[number], node)
        else:
            kept[names[number]] = node
    tree.node_count -= deleted
    tree.data_bytes -= data_bytes + (len(prefix) - 4) * deleted
