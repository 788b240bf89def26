"""Which writes a door refuses while the znodes take all of their quota.

The door decides before it proposes, never the store: the quota is a setting, and nodes may have different ones.
"""

from __future__ import annotations

from struct import error as struct_error
from typing import Final

from quorate.services.zookeeper.server.connection import Write
from quorate.services.zookeeper.server.pending_requests import Waiter
from quorate.services.zookeeper.store.commands import COMMAND_HEADER
from quorate.services.zookeeper.store.tree import Tree
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.protocol import MULTI_HEADER, Op

ZNODE_BYTES: Final = 300
"""A znode takes about so much memory beside its path, its data and its access list."""


def is_used_up(tree: Tree, quota_bytes: int) -> bool:
    return tree.data_bytes + tree.acl_bytes + ZNODE_BYTES * tree.node_count >= quota_bytes


def refuse_growth(commands: list[bytes], waiters: list[Waiter]) -> tuple[list[bytes], list[Waiter]]:
    """Answer the writes that need room with QUOTA_EXCEEDED.  Returns the other commands, and their waiters."""
    kept: list[tuple[bytes, Waiter]] = []
    for command, waiter in zip(commands, waiters, strict=True):
        if isinstance(waiter, Write) and _needs_room(command):
            waiter.connection.finish_out_of_turn(waiter, ErrorCode.QUOTA_EXCEEDED)
        else:
            kept.append((command, waiter))
    return [command for command, _ in kept], [waiter for _, waiter in kept]


def _needs_room(command: bytes) -> bool:
    """Whether a client's write may make the tree larger.  Deletions and the end of a session do not."""
    op = COMMAND_HEADER.unpack_from(command)[2]
    if op == Op.MULTI:
        return not _only_deletes(command)
    return op not in (Op.DELETE, Op.CLOSE_SESSION)


def _only_deletes(multi: bytes) -> bool:
    """Whether all operations are deletes or checks.  Each of these is a path and a version."""
    at, harmless = COMMAND_HEADER.size, (int(Op.DELETE), int(Op.CHECK))
    try:
        while True:
            op, is_end, _ = MULTI_HEADER.unpack_from(multi, at)
            if is_end or op not in harmless:
                return bool(is_end)
            at += MULTI_HEADER.size
            at += 4 + int.from_bytes(multi[at : at + 4], "big") + 4
    except struct_error:
        return False
