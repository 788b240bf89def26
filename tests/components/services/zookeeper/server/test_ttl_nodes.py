"""Tests for TTL nodes, which are deleted once they have no children and their data is older than their TTL."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
    Create,
    CreateTTL,
    Delete,
    MultiItem,
    Op,
    pack_multi,
    read_multi_results,
    read_stat,
)
from quorate.services.zookeeper.server.container_reaper import ContainerReaper, WriteAges
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import MAX_TTL_MS, SEQUENTIAL_TTL, TTL
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, pass_time
from tests.support.zookeeper.store_helpers import Writer

TTL_MS = 100_000


@pytest.fixture
def writer() -> Writer:
    writer = Writer()
    assert writer.execute(CreateTTL(b"/t", b"data", TTL_MS))[0] == ErrorCode.OK
    return writer


def test_create_returns_a_stat_without_an_owner(writer: Writer) -> None:
    reader = JuteReader(writer.execute(CreateTTL(b"/t/s-", None, MAX_TTL_MS, flags=SEQUENTIAL_TTL))[2])
    path, stat = reader.string("path"), read_stat(reader)
    assert (path, stat, stat.ephemeral_owner) == (b"/t/s-0000000000", writer.stat(path), 0)
    assert writer.store.tree.ttls == {b"/t": TTL_MS, path: MAX_TTL_MS}


@pytest.mark.parametrize(("flags", "ttl_ms"), [(TTL, 0), (TTL, -1), (TTL, MAX_TTL_MS + 1), (0, 1), (0, -1), (7, 1)])
def test_invalid_ttl_or_mode_is_rejected(writer: Writer, flags: int, ttl_ms: int) -> None:
    assert writer.execute(CreateTTL(b"/missing/x", b"", ttl_ms, flags=flags))[0] == ErrorCode.BAD_ARGUMENTS
    assert writer.create(b"/x", flags=TTL)[0] == ErrorCode.BAD_ARGUMENTS


def test_multi_creates_deletes_and_rolls_back_ttl_nodes(writer: Writer) -> None:
    ttls = {b"/t/%d" % number: 1 + number // 4 for number in range(8)}
    creates = [CreateTTL(path, b"", ttl_ms) for path, ttl_ms in ttls.items()]
    results = read_multi_results(JuteReader(writer.write(Op.MULTI, pack_multi((*creates,)))[2]))
    assert [(result.op, result.path) for result in results] == [(Op.CREATE2, path) for path in ttls]
    changes: tuple[MultiItem, ...] = (*map(Delete, ttls), Create(b"/t/0", b""))
    changes += (CreateTTL(b"/t/1", b"", 9), CreateTTL(b"/new", b"", 9))
    writer.write(Op.MULTI, pack_multi((*changes, Delete(b"/missing"))))
    assert writer.store.tree.ttls == {b"/t": TTL_MS, **ttls}
    writer.write(Op.MULTI, pack_multi(changes))
    assert writer.store.tree.ttls == {b"/t": TTL_MS, b"/t/1": 9, b"/new": 9}


def test_deletion_is_checked_again_at_apply(writer: Writer) -> None:
    def delete(mzxid: int) -> int:
        return writer.apply(commands.delete_ttl_node(b"/t", mzxid))[0]

    first = writer.stat(b"/t").mzxid
    second = writer.set_data(b"/t", b"")[1]
    assert delete(first) == ErrorCode.BAD_VERSION, "the data was set after the leader's check"
    writer.create(b"/t/child")
    assert delete(second) == ErrorCode.BAD_VERSION
    writer.delete(b"/t/child")
    assert delete(second) == ErrorCode.OK, "children do not restart the TTL"
    assert delete(writer.create(b"/t")[1]) == ErrorCode.BAD_VERSION, "the path now holds a regular znode"


def test_snapshot_and_checksums_include_ttls(writer: Writer) -> None:
    digest, checksum, snapshot = writer.store.digest(), writer.store.checksum(b"/t"), writer.store.snapshot()
    writer.delete(b"/t")
    writer.execute(CreateTTL(b"/t", b"", 5))
    restored = ZooKeeperStore()
    loader = restored.restore()
    for chunk in snapshot:
        loader.feed(chunk)
    loader.finish()
    assert (restored.tree.ttls, restored.digest(), restored.checksum(b"/t")) == ({b"/t": TTL_MS}, digest, checksum)
    restored.tree.ttls[b"/t"] += 1
    assert restored.digest() != digest and restored.checksum(b"/t") != checksum


def first_deletion_ms(reaper: ContainerReaper, store: ZooKeeperStore, leads_from_ms: int) -> int:
    for now_ms in range(0, 3 * TTL_MS, 500):
        reaper.tick(store, now_ms)
        if now_ms >= leads_from_ms and reaper.find_deletions(store, now_ms):
            return now_ms
    raise AssertionError("the TTL node never expired")


def test_new_leader_with_a_fast_clock_neither_shortens_nor_restarts_the_ttl(writer: Writer) -> None:
    reaper = ContainerReaper()
    reaper.start(writer.store, 0)
    writer.set_data(b"/t", b"")
    writer.store.time_ms += 10 * TTL_MS
    assert TTL_MS < first_deletion_ms(reaper, writer.store, TTL_MS // 2) <= TTL_MS + 1_000


def test_ttl_passes_while_the_time_of_the_log_stands_still(writer: Writer) -> None:
    writer.store.time_ms += 10 * TTL_MS
    reaper = ContainerReaper()
    reaper.start(writer.store, 0)
    writer.set_data(b"/t", b"")
    assert TTL_MS < first_deletion_ms(reaper, writer.store, 0) <= TTL_MS + 1_000


def test_restarted_node_takes_the_earlier_age_from_the_log(writer: Writer) -> None:
    writer.store.time_ms += TTL_MS // 2
    reaper = ContainerReaper()
    reaper.start(writer.store, 0)
    assert TTL_MS // 2 < first_deletion_ms(reaper, writer.store, 0) <= TTL_MS // 2 + 1_000


def test_write_ages_are_close_lower_bounds_in_little_memory() -> None:
    ages, last = WriteAges(ZooKeeperStore(), 0), 20_000
    for zxid in range(1, last + 1):
        ages.record(zxid, 50 * zxid)
    assert len(ages._samples) < 1_000
    for zxid in range(1, last + 1):
        assert 0.97 * 50 * (last - zxid) <= ages.age_ms(zxid, 0, 50 * last) <= 50 * (last - zxid)


def test_ttl_node_expires_on_time_across_a_leader_change() -> None:
    async def main() -> None:
        async with FakeEnsemble(2) as cluster:
            tree = cluster.nodes[1].store.tree
            raw = await RawClient.open(cluster.endpoints[1], 40_000)
            assert (await raw.call(1, Op.CREATE_TTL, CreateTTL(b"/t", b"", TTL_MS).encode()))[0] == ErrorCode.OK
            await pass_time(raw, 60)
            cluster.set_leader(2)
            await pass_time(raw, 39)
            assert tree.get(b"/t") is not None
            await pass_time(raw, 33)
            assert tree.get(b"/t") is None and not tree.ttls

    on_simulated_loop(main)
