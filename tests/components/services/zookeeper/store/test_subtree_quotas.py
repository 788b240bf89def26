"""Tests for the quotas that ZooKeeper clients set on subtrees, and for counting descendants.

Both are compared with a simple recursive count.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
    Create,
    CreateTTL,
    Delete,
    MultiItem,
    Op,
    SetData,
    pack_multi,
    read_multi_results,
)
from quorate.services.zookeeper.store import commands, descendant_count
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.subtree_quotas import MAX_QUOTA_DEPTH, QUOTA_ROOT
from quorate.services.zookeeper.store.znode import Znode
from tests.support.zookeeper.store_helpers import PASSWORD, Writer, apply_all

LIMITS, STATS = b"/zookeeper_limits", b"/zookeeper_stats"
SUBTREES = (b"/a", b"/a/b", b"/c")


def set_quota(writer: Writer, path: bytes, limits: bytes | None) -> None:
    """Create the znodes of a quota in the same order as `setquota`."""
    for depth in range(2, path.count(b"/") + 2):
        writer.create(QUOTA_ROOT + b"/".join(path.split(b"/")[:depth]))
    assert writer.create(QUOTA_ROOT + path + LIMITS, limits)[0] == ErrorCode.OK
    assert writer.create(QUOTA_ROOT + path + STATS, b"count=0,bytes=0")[0] == ErrorCode.OK


def walk(path: bytes, node: Znode | None) -> Iterator[tuple[bytes, Znode]]:
    if node is not None:
        yield path, node
        for name, child in node.children.items():
            yield from walk(path + b"/" + name, child)


def usage(store: ZooKeeperStore, path: bytes) -> bytes | None:
    node = store.tree.read(QUOTA_ROOT + path + STATS)
    return None if node is None else node.data_buffer[4:]


def assert_usage_is_exact(store: ZooKeeperStore) -> None:
    for path in SUBTREES:
        sizes = [len(node.data_buffer) - 4 for _, node in walk(path, store.tree.get(path))]
        assert usage(store, path) in (None, b"count=%d,bytes=%d" % (len(sizes), sum(sizes)))
    nodes = [*walk(b"", store.tree.root)]
    assert store.tree.data_bytes == 1 + sum(len(path) + len(node.data_buffer) - 4 for path, node in nodes)
    assert all(int.from_bytes(node.stat[52:56], "big") == len(node.data_buffer) - 4 for _, node in nodes)


def random_items(rng: random.Random) -> list[MultiItem]:
    """Return one operation, or a run that qualifies for the bulk path."""
    parent, data = rng.choice([*SUBTREES, b"", b"/d"]), rng.choice([None, b"", b"x", b"y" * 20])
    siblings = [parent + b"/" + name for name in (b"c", b"0", b"1", b"2", b"3")]
    path = rng.choice([*SUBTREES, b"/d", *siblings[:2], QUOTA_ROOT + rng.choice(SUBTREES) + STATS])
    flags = rng.choice([0, 0, 1])
    choices: list[list[MultiItem]] = [
        [Create(path, data, flags=rng.choice([0, 0, 0, 1, 2, 4]))],
        [Create(rng.choice(SUBTREES), data)],
        [CreateTTL(path, data, 1)],
        [SetData(path, data, rng.choice([-1, -1, 0]))],
        [Delete(path)],
        [Create(sibling, data, flags=flags) for sibling in siblings],
        [Delete(sibling) for sibling in siblings],
    ]
    return rng.choice(choices)


def random_commands(rng: random.Random, writer: Writer) -> list[bytes]:
    def write(op: int, body: bytes) -> list[bytes]:
        return [commands.write(writer.session_id, writer.epoch, op, body)]

    tree = writer.store.tree
    match rng.randrange(12):
        case 0:
            close = commands.close_session(writer.session_id, writer.epoch)
            writer.epoch = writer.store.zxid + 2
            return [close, commands.create_session(writer.session_id, 4000, PASSWORD, 1)]
        case 1:
            expired = [commands.delete_ttl_node(path, writer.stat(path).mzxid) for path in sorted(tree.ttls)]
            return [*expired, *map(commands.delete_container, sorted(tree.containers))]
        case 2 | 3 | 4 | 5:
            items = [item for _ in range(rng.randint(1, 3)) for item in random_items(rng)]
            return write(Op.MULTI, pack_multi((*items,)))
    return [command for item in random_items(rng) for command in write(item.op, item.encode())]


@pytest.mark.integration
@given(st.integers(0, 2**32))
def test_usage_equals_a_recount_on_all_replicas(seed: int) -> None:
    rng, writer = random.Random(seed), Writer()
    store = writer.store
    store.work_per_apply = rng.choice([1, 250])
    for path in SUBTREES:
        set_quota(writer, path, rng.choice([b"", b"count=2", b"countHardLimit=9", b"byteHardLimit=90"]))
    replica = None
    for step in range(80):
        snapshot, digest = (store.snapshot(), store.digest()) if step % 20 == 0 else (None, "")
        batch = [*random_commands(rng, writer), commands.delete_container(b"/missing")]
        results = apply_all(store, batch, store.time_ms + 2)
        if snapshot is not None:
            replica = ZooKeeperStore()
            loader = replica.restore()
            for chunk in snapshot:
                loader.feed(chunk)
            loader.finish()
            assert replica.digest() == digest
        assert replica is not None
        assert apply_all(replica, batch, store.time_ms) == results
        assert_usage_is_exact(store)
        assert_usage_is_exact(replica)


def test_hard_limits_reject_and_soft_limits_are_recorded() -> None:
    writer = Writer()
    quotas = writer.store.tree.quotas
    writer.create(b"/a", b"12")
    set_quota(writer, b"/a", b"count=-1,bytes=3=;countHardLimit=2")
    stats_before = writer.stat(QUOTA_ROOT + b"/a" + STATS)
    assert writer.create(b"/a/b", b"34")[0] == ErrorCode.OK
    assert (quotas.soft_violations, quotas.last_violation) == (1, (b"/a", "soft bytes", 3, 4))
    assert writer.create(b"/a/c")[0] == ErrorCode.QUOTA_EXCEEDED
    assert writer.create(b"/a/b")[0] == ErrorCode.NODE_EXISTS
    assert writer.create(b"/ab")[0] == ErrorCode.OK
    body = writer.write(Op.MULTI, pack_multi((SetData(b"/a", b""), Create(b"/a/c", b""))))[2]
    assert [result.error for result in read_multi_results(JuteReader(body))] == [0, ErrorCode.QUOTA_EXCEEDED]
    writer.set_data(QUOTA_ROOT + b"/a" + LIMITS, b"count=-1,bytes=-1=;byteHardLimit=4")
    assert writer.set_data(b"/a", b"123", version=7)[0] == ErrorCode.QUOTA_EXCEEDED
    assert (usage(writer.store, b"/a"), quotas.hard_violations) == (b"count=2,bytes=4", 3)
    assert writer.stat(QUOTA_ROOT + b"/a" + STATS) == stats_before
    writer.delete(QUOTA_ROOT + b"/a" + LIMITS)
    assert writer.set_data(b"/a", b"123")[0] == ErrorCode.OK


def test_session_end_deletes_ephemeral_stats_together_with_their_subtree() -> None:
    writer = Writer()
    for path in (b"", b"/1", b"/2", b"/3", b"/4", b"/5"):
        writer.create(QUOTA_ROOT + b"/a" + path)
    writer.create(QUOTA_ROOT + b"/a" + STATS, flags=1)
    writer.create(b"/a", flags=1)
    assert writer.apply(commands.close_session(writer.session_id, writer.epoch))[0] == ErrorCode.OK
    assert usage(writer.store, b"/a") is None
    assert_usage_is_exact(writer.store)


@pytest.mark.parametrize(
    "limits", [None, b"=", b"\xff", b"countHardLimit=", b"countHardLimit=0x", b"countHardLimit=" + b"0" * 5_000]
)
def test_malformed_limits_are_ignored(limits: bytes | None) -> None:
    writer = Writer()
    set_quota(writer, b"/a", limits)
    assert (writer.create(b"/a")[0], usage(writer.store, b"/a")) == (ErrorCode.OK, b"count=1,bytes=0")


@pytest.mark.parametrize("path", [b"", b"/zookeeper", b"/zookeeper/quota", b"/x" * (MAX_QUOTA_DEPTH + 1)])
def test_unsupported_subtrees_have_no_quota(path: bytes) -> None:
    writer = Writer()
    set_quota(writer, path, b"countHardLimit=0")
    for depth in range(1, MAX_QUOTA_DEPTH + 2):
        assert writer.create(b"/x" * depth)[0] == ErrorCode.OK
    assert (writer.create(QUOTA_ROOT + b"/y")[0], usage(writer.store, path)) == (ErrorCode.OK, b"count=0,bytes=0")


@pytest.mark.parametrize("in_multi", [False, True])
def test_large_subtree_is_counted_in_steps(in_multi: bool) -> None:
    writer = Writer()
    store = writer.store
    writer.write(Op.MULTI, pack_multi((Create(b"/a", b""), *(Create(b"/a/%d" % n, b"x") for n in range(12_000)))))
    writer.create(QUOTA_ROOT + b"/a")
    item, zxid = Create(QUOTA_ROOT + b"/a" + STATS, b""), store.zxid
    op, body = (Op.MULTI, pack_multi((item,))) if in_multi else (Op.CREATE, item.encode())
    pauses = 0
    while not store.apply([commands.write(writer.session_id, writer.epoch, op, body)], store.time_ms):
        pauses += 1
        assert store.zxid == zxid and usage(store, b"/a") is None
    assert pauses >= 3 and usage(store, b"/a") == b"count=12001,bytes=12000"


def test_multi_can_count_every_subtree_once_but_not_one_subtree_repeatedly() -> None:
    writer = Writer()
    writer.write(Op.MULTI, pack_multi((Create(b"/a", b""), *(Create(b"/a/%d" % n, b"") for n in range(12_000)))))
    for path in (b"/a", b"/c", b"/d"):
        writer.create(QUOTA_ROOT + path)

    def errors(*items: MultiItem) -> list[int]:
        return [result.error for result in read_multi_results(JuteReader(writer.write(Op.MULTI, pack_multi(items))[2]))]

    stats = QUOTA_ROOT + b"/a" + STATS
    assert errors(*(Create(stats, b""), Delete(stats)) * 10)[:5] == [0, 0, 0, 0, ErrorCode.BAD_ARGUMENTS]
    assert errors(*(Create(QUOTA_ROOT + path + STATS, b"") for path in (b"/a", b"/c", b"/d"))) == [0, 0, 0]
    assert_usage_is_exact(writer.store)


@given(st.integers(0, 2**32))
def test_descendants_are_counted_at_one_zxid_while_the_tree_changes(seed: int) -> None:
    rng, writer = random.Random(seed), Writer()
    store, tree = writer.store, writer.store.tree
    writer.create(b"/a")
    writer.create(b"/ab")

    def change(delete_share: float) -> None:
        nodes = [*walk(b"/a", tree.get(b"/a")), *walk(b"/ab", tree.get(b"/ab"))]
        path, node = rng.choice(nodes)
        items: list[MultiItem] = [Create(path + b"/%d" % n, b"", flags=rng.choice([0, 0, 1])) for n in range(5)]
        if rng.random() < delete_share and path not in (b"/a", b"/ab"):
            items = [Delete(descendant) for descendant, _ in reversed([*walk(path, node)])]
        writer.write(Op.MULTI, pack_multi((*items, *[Delete(b"/missing")] * (rng.random() < 0.2))))
        apply_all(store, random_commands(rng, writer) if rng.random() < 0.3 else [], store.time_ms)

    for _ in range(20):
        change(0)
    writer.create(b"/a")  # A random command may have deleted it.
    top = tree.get(b"/a")
    assert top is not None
    expected = len([*walk(b"/a", top)]) - 1
    with pytest.MonkeyPatch.context() as patch, pytest.raises(StopIteration) as stop:
        patch.setattr(descendant_count, "STEP_ITEMS", 2)
        steps = descendant_count.count_descendants(tree, b"/a", top, store.zxid)
        while True:
            next(steps)
            change(0.8)
    assert stop.value.value == expected
    assert not tree.observers and not tree.is_recording
