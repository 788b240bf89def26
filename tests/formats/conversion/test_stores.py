"""Tests the conversions of the membership, etcd, ZooKeeper and Consul.

The sample holds snapshots of the stores, by the commit whose code wrote them. For the membership of fc94db04, it holds
logs instead, in which each command is followed by the state after it.
"""

from __future__ import annotations

import lzma
from collections.abc import Iterator
from pathlib import Path
from typing import TypeVar

import msgspec
import pytest

from quorate.conversion import consul, etcd, membership, zookeeper
from quorate.conversion.source import Source
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.services.api import Store
from quorate.services.consul.store import acl_rows, kv_rows
from quorate.services.consul.store.store import ConsulStore
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.zookeeper.store_helpers import Writer

S = TypeVar("S", bound=Store)

SAMPLES = msgspec.msgpack.decode(
    lzma.decompress(Path(__file__).with_name("stores.msgpack.xz").read_bytes()), type=dict[str, dict[str, list[bytes]]]
)


def load(store: S, chunks: Iterator[bytes]) -> S:
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return store


def load_members(chunks: list[bytes], version: int, protocol: str = "raft") -> ClusterStore:
    return load(ClusterStore(), membership.convert_snapshot(iter(chunks), Source(version, pytest.fail, protocol)))


def load_tree(commit: str, version: int, reports: list[str]) -> ZooKeeperStore:
    chunks = iter(SAMPLES[commit]["zookeeper"])
    return load(ZooKeeperStore(), zookeeper.convert_snapshot(chunks, Source(version, reports.append)))


@pytest.mark.parametrize(
    ("protocol", "expected"),
    [("paxos", ["paxos"] * 3), ("cluster=raft,etcd=paxos:1+1,zookeeper=zab", ["raft", "zab", "paxos:1+1"])],
)
def test_membership_without_a_directory_gets_one(protocol: str, expected: list[str]) -> None:
    store = load_members(SAMPLES["8b94893"]["cluster"], 3, protocol)
    records = [*map(GroupRecord, range(3), ["cluster", "zookeeper", "etcd"], expected, strict=True)]
    assert [*store.directory.groups.values()] == records
    assert (store.voters, store.directory.version, store.directory.next_group) == ([1], 1, 100)


def test_group_without_a_protocol_is_refused() -> None:
    with pytest.raises(ValueError, match="protocol of group 2"):
        load_members(SAMPLES["8b94893"]["cluster"], 3, "cluster=raft,zookeeper=zab")


def test_unknown_membership_is_refused() -> None:
    with pytest.raises(ValueError, match="unknown layout"):
        load_members([msgspec.msgpack.encode([3, "", 0, [], [], {}, {}])], 22)


def test_schemas_of_format_15_keep_their_members() -> None:
    store = load_members(SAMPLES["6a764fd7"]["cluster"], 15)
    assert store.schemas.members == {1: 1}
    assert store.schemas.releases == {store.schemas.records[0].release: 1}
    assert store.directory.groups[3].service == "objects"


def replay(name: str) -> ClusterStore:
    """Apply a log, and check after each command that the state equals the converted snapshot."""
    log, store = SAMPLES["fc94db04"][name], ClusterStore()
    for command, state in zip(log[::2], log[1::2], strict=True):
        [result] = store.apply([membership.convert_command(command, Source(22, pytest.fail))], 0)
        assert result.problem is None
        assert store.serialize() == load_members([state], 22).serialize()
    return store


def test_revert_with_another_default_drops_access_rules_as_it_did() -> None:
    schemas = replay("revert").schemas
    assert schemas.records[0].structure == schemas.records[2].structure
    assert schemas.records[1].disabled and not schemas.disabled


def test_replica_that_replays_the_log_equals_one_with_a_later_snapshot() -> None:
    store = replay("cluster")
    schemas = store.schemas
    assert (schemas.members, schemas.rollback_number) == ({2: 5}, 3)
    assert (schemas.stranded, schemas.held) == ((SchemaPart(4, "customer"),), (("customer", "read"),))
    assert (store.sharding.revision_floor, store.sharding.leader_zone) == (5_000, "z")


def test_etcd_of_the_oldest_build_has_no_authentication() -> None:
    chunks = SAMPLES["8b94893"]["etcd"]
    store = load(EtcdStore(), etcd.convert_snapshot(iter(chunks), Source(3, pytest.fail)))
    assert (store.revision, store.leases[7].keys) == (3, {b"a"})
    assert (store.auth_store.enabled, store.auth_store.revision, store.alarms) == (False, 1, ())
    assert [*store.snapshot()][1:] == chunks[1:]


def test_quota_from_before_format_6_is_counted_and_enforced() -> None:
    writer = Writer(load_tree("8b94893", 3, []), session_id=1)
    path = b"/zookeeper/quota/app/zookeeper_stats"
    usage = writer.store.tree.get(path)
    assert usage is not None
    assert (usage.data_buffer[4:], writer.stat(path).data_length) == (b"count=4,bytes=5", 15)
    assert writer.create(b"/app/seq-", flags=2)[2].endswith(b"/app/seq-0000000003")
    assert writer.create(b"/app/sixth")[0] == ErrorCode.QUOTA_EXCEEDED


def test_inaccessible_znodes_are_kept_and_reported() -> None:
    reports: list[str] = []
    store = load_tree("8b94893", 3, reports)
    assert [report.partition(": ")[2] for report in reports] == ["/own", "/" + "x" * 199]
    assert {b"own", b"x" * 5_000} <= store.tree.root.children.keys()
    store.prepare_restore(1)
    assert store.tree.root.children.keys() == {b"zookeeper", b"app", b"apple", b"own", b"read"}


def test_containers_and_ttl_nodes_of_format_9_are_kept() -> None:
    reports: list[str] = []
    tree = load_tree("5652e788", 9, reports).tree
    assert ([*tree.containers], tree.ttls, reports) == ([b"/box"], {b"/ttl": 9_000}, [])


def test_consul_tokens_and_roles_of_format_9_keep_their_fields() -> None:
    store = load(ConsulStore(), consul.convert_snapshot(iter(SAMPLES["5652e788"]["consul"]), Source(9, pytest.fail)))
    assert acl_rows.get_role(store, "r1") == acl_rows.Role(
        "r1", "ops", policies=(acl_rows.MANAGEMENT_POLICY_ID,), create_index=2, modify_index=2
    )
    assert acl_rows.get_token(store, "t1") == acl_rows.Token(
        "t1", "secret", roles=("r1",), is_local=True, expires_ms=5_000, create_index=3, modify_index=3
    )
    assert kv_rows.get_entry(store, "at") == kv_rows.Entry(b"v", 3, 4)
