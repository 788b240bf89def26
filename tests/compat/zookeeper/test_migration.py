"""Tests that import the data directory of a real ZooKeeper server, which was killed during concurrent writes."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from quorate.cli.ops.migration.zookeeper_data_dir import load_zookeeper_dir
from quorate.net.wire.zookeeper.protocol import Op
from tests.support.marks import soak
from tests.support.zookeeper.migration import (
    Tree,
    create_fixed_znodes,
    open_as_owner,
    read_tree,
    run_zookeeper,
    tree_of,
    write_randomly,
)
from tests.support.zookeeper.reference_server import JAR

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("java", JAR),
]


async def prepare(endpoint: str) -> None:
    """Create enough znodes that many transactions are applied while a snapshot is written."""
    await create_fixed_znodes(endpoint)
    raw = await open_as_owner(endpoint)
    raw.send_create(1, b"/ballast")
    for _ in range(2000):
        raw.send_create(1, b"/ballast/", b"x", flags=2)
    for _ in range(2001):
        await raw.reply()
    await raw.call(1, Op.CLOSE_SESSION)


async def write_concurrently(endpoint: str, seed: str, batches: int) -> None:
    await asyncio.gather(*(write_randomly(endpoint, random.Random(f"{seed} {n}"), batches, 40) for n in range(4)))


@pytest.mark.parametrize("batches", [5, *soak(15)])
@pytest.mark.parametrize("compression", ["", "gz", "snappy"])
def test_import_equals_restarted_zookeeper(tmp_path: Path, compression: str, batches: int) -> None:
    imported: Tree | None = None
    for epoch in range(3):
        with run_zookeeper(tmp_path, 200, compression) as endpoint:
            if imported is None:
                asyncio.run(prepare(endpoint))
            else:
                assert asyncio.run(read_tree(endpoint)) == imported
            if epoch == 2:
                break
            asyncio.run(write_concurrently(endpoint, f"{compression} {epoch}", batches))
        loaded = load_zookeeper_dir(tmp_path / "data", tmp_path / "log", skip_hash_check=False)
        assert loaded.summary["digest_checked"]
        assert str(loaded.summary["snapshot"]).endswith(compression)
        imported = tree_of(loaded.store)

        # Every older snapshot is fuzzy in another way, and must lead to the same state.
        # ZooKeeper then restarts from its first, empty snapshot, because it can lose ACLs when it loads a fuzzy one.
        snapshots = sorted(tmp_path.glob("data/*/snapshot.*"), key=lambda file: int(file.name.split(".")[1], 16))
        assert len(snapshots) > 1, "ZooKeeper took no snapshot during the writes"
        for file in reversed(snapshots[1:]):
            file.unlink()
            older = load_zookeeper_dir(tmp_path / "data", tmp_path / "log", skip_hash_check=False)
            assert tree_of(older.store) == imported
