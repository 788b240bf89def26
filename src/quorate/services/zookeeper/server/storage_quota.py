"""Enforces the storage quota by rejecting ZooKeeper writes that could grow the tree once the quota is reached.

The frontend checks the quota before it proposes a command. The store cannot, because the quota is a setting that may
differ between nodes. The quotas that clients set on subtrees are a separate feature (`store/subtree_quotas.py`).
"""

from __future__ import annotations

from struct import error as struct_error
from typing import Final

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import MULTI_HEADER, Op
from quorate.services.zookeeper.server.connection import PendingWrite
from quorate.services.zookeeper.store.commands import read_operation
from quorate.services.zookeeper.store.tree import ZnodeTree

ZNODE_OVERHEAD_BYTES: Final = 300
"""Approximate memory that a znode uses in addition to its path, data and ACL."""


def used_bytes(tree: ZnodeTree) -> int:
    """Return the estimated memory use of the tree."""
    return tree.data_bytes + tree.acl_bytes + ZNODE_OVERHEAD_BYTES * tree.node_count


def reject_if_growing(command: bytes, write: PendingWrite) -> bool:
    """Fail a write with QUOTA_EXCEEDED if it could grow the tree, and return whether it was failed."""
    may_grow = _may_grow_tree(command)
    if may_grow:
        write.connection.reject_write(write, ErrorCode.QUOTA_EXCEEDED)
    return may_grow


def _may_grow_tree(command: bytes) -> bool:
    """Return whether a client's write could make the tree larger. Deleting znodes or closing a session cannot."""
    op, body_offset = read_operation(command)
    if op == Op.MULTI:
        return not _only_deletes(command, body_offset)
    return op not in (Op.DELETE, Op.CLOSE_SESSION)


def _only_deletes(multi: bytes, offset: int) -> bool:
    """Return whether a multi contains only deletes and checks, each of which consists of a path and a version."""
    allowed_ops = (int(Op.DELETE), int(Op.CHECK))
    try:
        while True:
            op, is_end, _ = MULTI_HEADER.unpack_from(multi, offset)
            if is_end or op not in allowed_ops:
                return bool(is_end)
            offset += MULTI_HEADER.size
            offset += 4 + int.from_bytes(multi[offset : offset + 4], "big") + 4
    except struct_error:
        return False
