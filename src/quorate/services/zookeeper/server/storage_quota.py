"""Enforces the storage quota by rejecting ZooKeeper writes that could grow the tree once the quota is reached.

Small writes that have the shape of a lock request may use the headroom above the quota.

The frontend checks the quota before it proposes a command. The store cannot, because the quota is a setting that may
differ between nodes. The quotas that clients set on subtrees are a separate feature (`store/subtree_quotas.py`).
"""

from __future__ import annotations

from typing import Final

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import Op, read_acl
from quorate.services.common.quota import SMALL_WRITE_BYTES, StorageQuota
from quorate.services.zookeeper.server.connection import PendingWrite
from quorate.services.zookeeper.store.commands import may_grow_tree, read_operation
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import EPHEMERAL, SEQUENTIAL

ZNODE_OVERHEAD_BYTES: Final = 300
"""Approximate memory that a znode uses in addition to its path, data and ACL."""
SESSION_BYTES: Final = 600
"""Approximate memory of a session and its timer. A full quota refuses no sessions, because deletions need one."""
MAX_PERMIT_DIGITS: Final = 6
"""kazoo's semaphore writes its number of permits to the parent znode that it has created."""


def used_bytes(store: ZooKeeperStore) -> int:
    """Return the estimated memory use of the store."""
    tree = store.tree
    overhead_bytes = ZNODE_OVERHEAD_BYTES * tree.node_count + SESSION_BYTES * len(store.sessions)
    return tree.data_bytes + tree.metadata_bytes + overhead_bytes


def reject_if_growing(command: bytes, write: PendingWrite, quota: StorageQuota) -> bool:
    """Fail a write with QUOTA_EXCEEDED if a quota that is reached forbids it, and return whether it was failed."""
    if not may_grow_tree(command) or (quota.has_headroom() and _is_lock_write(command)):
        return False
    write.connection.reject_write(write, ErrorCode.QUOTA_EXCEEDED)
    return True


def _is_lock_write(command: bytes) -> bool:
    """Return whether a write is small, and creates an ephemeral znode or prepares a parent for such znodes."""
    op, offset = read_operation(command)
    if op not in (Op.CREATE, Op.CREATE2, Op.CREATE_CONTAINER, Op.SET_DATA) or len(command) - offset > SMALL_WRITE_BYTES:
        return False
    reader = JuteReader(command, offset)
    try:
        reader.string("path")
        data = reader.buffer("data") or b""
        if op == Op.SET_DATA:
            return len(data) <= MAX_PERMIT_DIGITS and data.isdigit()
        read_acl(reader)
        flags = reader.int32("flags")
    except JuteError:
        return False
    return bool(flags & EPHEMERAL) or not (data or flags & SEQUENTIAL)
