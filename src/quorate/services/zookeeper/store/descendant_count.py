"""Counts the descendants of a znode at one zxid while writes continue, for ZooKeeper's getAllChildrenNumber.

The result is the sum of the numbers of children of all znodes in the subtree. Each znode is added once: when the walk
reaches it, or just before its first change, whichever happens first. The walk misses only znodes that have lost all
their children, and those were added before they changed.
"""

from __future__ import annotations

from typing import Final

from quorate.common.runtime.steps import STEP_ITEMS, Steps
from quorate.services.zookeeper.store.tree import ZnodeTree
from quorate.services.zookeeper.store.znode import CZXID_END, Znode

MAX_CONCURRENT_COUNTS: Final = 16
"""Each count in progress needs memory for every parent in its subtree, and slows down writes."""
_SCANNED_PER_WORK_UNIT: Final = 8
_PARENT_COST: Final = 8
"""Visiting a parent takes as long as scanning this many children."""


def count_descendants(tree: ZnodeTree, path: bytes, top: Znode, zxid: int) -> Steps[int]:
    """Count the descendants of `top`, the znode at `path`, as of the first step, at which the store is at `zxid`.

    No step may run while a command is partly applied.
    """
    prefix, zxid_bytes = path + b"/", zxid.to_bytes(8, "big")
    added: set[bytes] = set()
    total = scanned = 0

    def add(node_path: bytes, node: Znode) -> None:
        nonlocal total
        if (
            node_path not in added
            and node.stat[:CZXID_END] <= zxid_bytes
            and (node is top or node_path.startswith(prefix))
        ):
            added.add(node_path)
            total += len(node.children)

    tree.add_observer(add)
    try:
        parents = [(path, top)]
        while parents:
            parent_path, parent = parents.pop()
            add(parent_path, parent)
            names = [*parent.children]
            while names:
                batch, find = names[-STEP_ITEMS:], parent.children.get
                del names[-STEP_ITEMS:]
                # Skipping newer znodes ensures that the walk ends, however fast the subtree grows.
                parents += [
                    (parent_path + b"/" + name, child)
                    for name in batch
                    if (child := find(name)) is not None and child.children and child.stat[:CZXID_END] <= zxid_bytes
                ]
                scanned += len(batch) + _PARENT_COST
                if scanned >= STEP_ITEMS:
                    yield scanned // _SCANNED_PER_WORK_UNIT
                    scanned = 0
        return total
    finally:
        tree.remove_observer(add)
