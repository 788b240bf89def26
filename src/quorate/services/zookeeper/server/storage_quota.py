"""Enforces the storage quota by rejecting ZooKeeper writes that could grow the tree once the quota is reached.

The frontend checks the quota before it proposes a command. The store cannot, because the quota is a setting that may
differ between nodes. The quotas that clients set on subtrees are a separate feature (`store/subtree_quotas.py`).
"""

from __future__ import annotations

from typing import Final

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.services.zookeeper.server.connection import PendingWrite
from quorate.services.zookeeper.store.commands import may_grow_tree
from quorate.services.zookeeper.store.store import ZooKeeperStore

ZNODE_OVERHEAD_BYTES: Final = 300
"""Approximate memory that a znode uses in addition to its path, data and ACL."""
SESSION_BYTES: Final = 600
"""Approximate memory of a session and its timer. A full quota refuses no sessions, because deletions need one."""


def used_bytes(store: ZooKeeperStore) -> int:
    """Return the estimated memory use of the store."""
    tree = store.tree
    overhead_bytes = ZNODE_OVERHEAD_BYTES * tree.node_count + SESSION_BYTES * len(store.sessions)
    return tree.data_bytes + tree.metadata_bytes + overhead_bytes


def reject_if_growing(command: bytes, write: PendingWrite) -> bool:
    """Fail a write with QUOTA_EXCEEDED if it could grow the tree, and return whether it was failed."""
    may_grow = may_grow_tree(command)
    if may_grow:
        write.connection.reject_write(write, ErrorCode.QUOTA_EXCEEDED)
    return may_grow
