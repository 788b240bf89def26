"""Fills the small, unequal volumes of a sharded cluster with transactions, and recovers by deleting the data."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e import sized_documents
from tests.support.e2e.cart_cluster import assert_no_tracebacks
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.e2e.shards import change
from tests.support.e2e.sized_documents import Document, write_all
from tests.support.e2e.small_disks import mounted_disk, stays_full
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SEGMENT_BYTES = 1 << 19
VOLUME_SEGMENTS = (8, 12, 24)
DOCUMENT_BYTES = 20_000
WRITERS = 4


@pytest.fixture
def data_directories(tmp_path: Path) -> Iterator[dict[int, Path]]:
    with contextlib.ExitStack() as stack:
        disks = [mounted_disk(tmp_path / f"volume-{size}", size * SEGMENT_BYTES) for size in VOLUME_SEGMENTS]
        yield {node: stack.enter_context(disk).directory / "data" for node, disk in enumerate(disks)}


def test_full_cluster_serves_reads_and_recovers_after_deletions(
    data_directories: dict[int, Path], make_cluster: MakeCluster
) -> None:
    settings = {"objects": {"code": sized_documents.__file__}, "storage": {"segment_bytes": SEGMENT_BYTES}}
    cluster = make_cluster(3, settings, services=["objects"], data_directories=data_directories).start()
    change(cluster, "shard", "reshard", "--shards", "3")
    *_, medium, large = cluster.nodes
    url, numbers = f"http://{large.config.listen['objects']}", itertools.count()
    acknowledged, refusals = list[str](), list[str]()

    def write_until_refused(attempts: int = sys.maxsize) -> None:
        with quorate.Objects([url], timeout=scaled(1)) as writer:
            for _ in range(attempts):
                keys = [str(next(numbers)), str(next(numbers))]
                try:
                    writer.run(write_all, keys, DOCUMENT_BYTES)
                    acknowledged.extend(keys)
                except quorate.OutcomeUnknown:
                    pass
                except quorate.Refused as error:
                    refusals.append(str(error))
                    return

    def has_warned() -> bool:
        # A node logs its state once per tick, in which concurrent writers could use all the rest of so small a volume.
        if not medium.get_json("/status")["disk_low"]:
            write_until_refused(attempts=1)
        return "disk space is low" in medium.log_text()

    def is_full_for_good() -> bool:
        with ThreadPoolExecutor(WRITERS) as pool:
            [*pool.map(lambda _: write_until_refused(), range(WRITERS))]
        # With segments this small, the writes in flight can take the space of a snapshot. Deletions must still help.
        return stays_full(medium) or "a snapshot could not be taken" in medium.log_text()

    def can_write(objects: quorate.Objects) -> bool:
        with contextlib.suppress(quorate.Unavailable):  # Deletions free their space only with the next snapshots.
            objects.run(write_all, ["after", "the deletions"], DOCUMENT_BYTES)
            return True
        return False

    eventually(has_warned, "the node warns that its space is low", every_s=0.01)
    eventually(is_full_for_good, "no quorum has space")
    assert any("the disk is full; delete data" in refusal for refusal in refusals), refusals
    assert 0 <= medium.log_text().find("disk space is low") < medium.log_text().find("the disk is full")
    eventually(lambda: medium.get_json("/readyz"), "the full node is ready")

    with quorate.Objects([url], timeout=READY_TIMEOUT_S) as objects, ThreadPoolExecutor(WRITERS) as pool:
        sizes = {document.key: len(document.text) for document in objects.list(Document)}
        assert [key for key in acknowledged if sizes.get(key) != DOCUMENT_BYTES] == []
        [*pool.map(lambda key: objects.delete(Document, key), sizes)]
        eventually(lambda: can_write(objects), "writes are accepted again")
    eventually(lambda: not any(node.require_status().disk_full for node in cluster.nodes), "every node has recovered")
    assert_no_tracebacks(cluster)
