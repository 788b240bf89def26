"""Tests that the stores' large containers stay frozen when they are loaded, shrunk or changed during a snapshot.

`tests/e2e/conformance/test_gc_pauses.py` covers ordinary writes to whole nodes.
"""

from __future__ import annotations

from collections import deque

import pytest

from quorate.services.common.quota import shrink
from quorate.services.common.table import Table
from quorate.services.objects.eventual.merkle import MerkleTree, position_of
from quorate.services.zookeeper.store.tree import ZnodeTree
from tests.support.gc_checks import count_traversed_after
from tests.support.interpreters import needs_tested_interpreter

pytestmark = needs_tested_interpreter

KEYS = [b"Order\0%d" % number for number in range(16_000)]
WRITTEN_KEYS = KEYS[:50]
MAX_REFERENCES = 10 * len(WRITTEN_KEYS)


@pytest.mark.parametrize("history", ["loaded", "repacked", "overwritten during a snapshot"])
def test_writes_do_not_unfreeze_the_rows_of_a_table(history: str) -> None:
    table = Table()
    table.load([(key, 1, b"") for key in KEYS])

    def write(keys: list[bytes]) -> None:
        for key in keys:
            table.put(key, 2, b"")

    if history == "repacked":
        for key in KEYS[1_500:]:
            table.delete(key)
        deque(table.repack(), maxlen=0)
    elif history == "overwritten during a snapshot":
        table.begin_snapshot()
        write(KEYS[len(WRITTEN_KEYS) :])
    assert count_traversed_after(lambda: write(WRITTEN_KEYS)) < MAX_REFERENCES


@pytest.mark.parametrize("was_copied", [False, True])
def test_writes_do_not_unfreeze_the_rows_of_a_merkle_tree(was_copied: bool) -> None:
    tree = MerkleTree()

    def write(keys: list[bytes]) -> None:
        for key in keys:
            tree.set(key, position_of(key), b"")

    write(KEYS[:1_500])
    if was_copied:
        tree.copy()
        write(WRITTEN_KEYS)
    assert count_traversed_after(lambda: write(WRITTEN_KEYS)) < MAX_REFERENCES


def test_writes_do_not_unfreeze_the_preimages_of_znodes() -> None:
    tree = ZnodeTree()
    tree.start_overlay(1)
    for key in KEYS:
        tree.save_preimage(key, tree.root)
    assert count_traversed_after(tree.save_root_preimage) < MAX_REFERENCES


def test_shrinking_frees_memory_without_unfreezing_the_items() -> None:
    keys, versions = set(KEYS), {key: [key] for key in KEYS}
    for key in KEYS[1_000:]:
        keys.remove(key)
        del versions[key]
    results: list[object] = []
    assert count_traversed_after(lambda: results.extend([shrink(keys), shrink(versions)])) < MAX_REFERENCES
    assert keys == set(KEYS[:1_000]) and list(versions) == KEYS[:1_000]
    assert max(keys.__sizeof__(), versions.__sizeof__()) < 100 * 1_000
