"""Tests for creating a new cluster from a surviving node's data directory or from a backup.

The results are checked by running real replicas and stores on them.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration, is_configuration
from quorate.consensus.api.records import Entry, SaveEntry, SaveState, TruncateFrom
from quorate.consensus.api.replica import Persisted, Replica, ReplicaConfig, Role, Tick
from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.protocols import parse_stored_protocols
from quorate.node.disaster_recovery import (
    RecoveryError,
    RecoveryOptions,
    RecoveryResult,
    inspect_backup,
    inspect_data_dir,
    recover,
    restore_backup,
)
from quorate.node.groups.metadata import SavedDirectory, SavedRecord
from quorate.node.replication.messages import PayloadCodec
from quorate.services.membership.store import ClusterStore
from quorate.storage.backup import DataDirNotEmptyError
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.errors import CorruptWalError
from quorate.storage.wal.format import SaveMetadata
from quorate.storage.wal.log import WriteAheadLog
from tests.support.node.data_dirs import (
    ADD_LEARNER,
    CLUSTER_ID,
    INCARNATIONS,
    SERVICE_LOG,
    make_backup,
    open_session,
    read_files,
    write_data_dir,
    zookeeper_state,
)

OPTIONS = RecoveryOptions("e" * 32, "f" * 32, revision_bump=0)


@pytest.fixture
def disk(tmp_path: Path) -> PosixDisk:
    return PosixDisk(tmp_path / "data")


def recover_survivor(disk: PosixDisk, options: RecoveryOptions) -> RecoveryResult:
    return asyncio.run(recover(disk, inspect_data_dir(disk), options, "test"))


class RestartedNode:
    """Runs the groups of a recovered data directory until they are leaders, and applies group 0 to a real store."""

    def __init__(self, disk: PosixDisk) -> None:
        identity = Identity.load(disk)
        assert identity is not None
        self.identity = identity
        self.log, recovery = WriteAheadLog.open(disk)
        self.store = ClusterStore()
        self.committed: dict[int, list[Entry]] = {}
        self.replicas: dict[int, Replica] = {}
        snapshots = SnapshotStore(disk)
        for group, recovered in recovery.groups.items():
            if group == 0 and recovered.compacted.index:
                (info,) = [i for i in snapshots.list_snapshots(0) if i.index == recovered.compacted.index]
                _, content = snapshots.open(info)
                loader = self.store.restore()
                loader.feed(content)
                loader.finish()
            config = ReplicaConfig(identity.node, NO_CONFIGURATION, incarnation=identity.incarnation)
            protocol = parse_stored_protocols(identity.protocol, ["zookeeper" if group else "cluster"]).popitem()[1]
            replica = PROTOCOLS[protocol].build(config, recovered, Random(1), 0)
            self.replicas[group] = replica
            self.committed[group] = self._run_until_leader(group, replica)
        for entry in self.committed[0]:
            if entry.payload and not is_configuration(entry.payload):
                for batch in PayloadCodec().decode(entry.payload).batches:
                    for outcome in self.store.apply(batch.commands, 0):
                        assert outcome.problem is None
        self.log.close()

    def _run_until_leader(self, group: int, replica: Replica) -> list[Entry]:
        committed: list[Entry] = []
        now_ms = 0
        while not replica.status().ready:
            assert now_ms < 60_000, "a single voter must become leader after an election timeout"
            now_ms = max(now_ms + 1, replica.deadline_ms())
            effects = replica.step(Tick(), now_ms)
            while effects.ticket or effects.committed:
                committed += effects.committed
                self.log.append(group, effects.records)
                self.log.commit()
                effects = replica.step(Persisted(effects.ticket), now_ms)
        return committed


def test_inspection_reports_log_state_membership_and_warnings(disk: PosixDisk) -> None:
    write_data_dir(disk)
    inspection = inspect_data_dir(disk)
    assert (inspection.cluster, inspection.cluster_id, inspection.node) == ("lab", CLUSTER_ID, 1)
    assert inspection.groups[1].last_index == 4
    assert (inspection.groups[1].term, inspection.groups[1].hard_state_term) == (2, 3)
    assert inspection.groups[1].configuration.version == 4
    assert inspection.groups[0].configuration == Configuration.make(1, INCARNATIONS), (
        "expected the initial configuration"
    )
    assert inspection.members.version == 2
    assert inspection.membership_version() == 4
    assert inspection.other_voters() == [0, 2]
    assert [
        warning for warning in inspection.data_loss_warnings() if "group 1" in warning and "has seen term 3" in warning
    ]
    assert not [warning for warning in inspection.data_loss_warnings() if "was not a voter" in warning]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_survivor_becomes_a_single_node_cluster_with_all_its_data(disk: PosixDisk, protocol: str) -> None:
    write_data_dir(disk, protocol=protocol)
    recovery = recover_survivor(disk, OPTIONS)
    assert recovery == RecoveryResult(
        "lab", OPTIONS.cluster_id, 1, "10.0.0.2:3181", protocol, ("zookeeper",), "before-recovery-1"
    )
    node = RestartedNode(disk)
    assert (node.identity.cluster_id, node.identity.incarnation) == (OPTIONS.cluster_id, OPTIONS.incarnation)
    assert (node.identity.recovered_from, node.identity.protocol) == (CLUSTER_ID, protocol)
    assert not node.identity.founders
    assert [*zookeeper_state(disk).sessions] == [1, 2]
    for replica in node.replicas.values():
        assert replica.configuration() == Configuration.make(5, {1: OPTIONS.incarnation})
        assert replica.committed_config_version() == 5
        assert replica.status().role is Role.LEADER
    assert list(node.store.members) == [1]
    assert node.store.cluster_id == OPTIONS.cluster_id
    assert node.store.version == 5, "must match the groups' configurations, or later changes would be impossible"
    assert not node.store.pending_groups()
    assert node.store.target_configuration() == Configuration.make(5, {1: OPTIONS.incarnation})
    for incarnation in INCARNATIONS.values():
        assert node.store.removal_reason(incarnation), "former members must not be able to rejoin"
    assert node.store.execute(ADD_LEARNER).problem is None, "the cluster must accept new members"


ROUND = 1_000_000_000
FIRST_BALLOT, SECOND_BALLOT = ROUND, 2 * ROUND + 2
"""Ballots of node 0 and of node 2."""
LOG_WITH_GAPS = (
    Entry(1, FIRST_BALLOT, b""),
    Entry(2, FIRST_BALLOT, open_session(1)),
    Entry(4, FIRST_BALLOT, open_session(3)),
    Entry(7, SECOND_BALLOT, b""),
    Entry(8, SECOND_BALLOT, open_session(4)),
)
"""Entry 3 reached only other members, as did entries 5 and 6, with which node 2 filled the slots that it found
empty.
"""


def test_paxos_entries_after_a_gap_from_the_same_leader_are_void(disk: PosixDisk) -> None:
    write_data_dir(disk, protocol="paxos", service_log=LOG_WITH_GAPS)
    inspection = inspect_data_dir(disk)
    assert (inspection.groups[1].gaps, inspection.groups[1].last_index) == ((3, 5, 6), 8)
    assert [
        warning
        for warning in inspection.data_loss_warnings()
        if "this node never received 3 of the entries before its last one" in warning
    ]
    recover_survivor(disk, OPTIONS)
    assert RestartedNode(disk).committed[1][0].index == 9
    assert [*zookeeper_state(disk).sessions] == [1, 4]


def test_recovery_replaces_flexible_quorums_with_majorities(disk: PosixDisk) -> None:
    write_data_dir(disk, protocol="cluster=raft,zookeeper=paxos:3+1")
    assert recover_survivor(disk, OPTIONS).protocol == "cluster=raft,zookeeper=paxos"
    assert RestartedNode(disk).replicas[1].status().role is Role.LEADER


def test_recovery_writes_the_records_from_which_the_node_starts(disk: PosixDisk) -> None:
    write_data_dir(disk)
    recover_survivor(disk, OPTIONS)
    metadata, directory = WriteAheadLog.read(disk)[1].metadata, inspect_data_dir(disk).members.directory
    assert msgspec.msgpack.decode(metadata[0], type=SavedDirectory).version == directory.version
    assert msgspec.msgpack.decode(metadata[1], type=SavedRecord) == SavedRecord(
        *msgspec.structs.astuple(directory.groups[1])
    )


def test_gap_in_a_raft_log_is_rejected(disk: PosixDisk) -> None:
    write_data_dir(disk, service_log=(SERVICE_LOG[0], SERVICE_LOG[2]))
    with pytest.raises(RecoveryError, match="the log of group 1 has no entry at index 2"):
        inspect_data_dir(disk)


def test_recovery_reads_the_membership_from_a_snapshot(disk: PosixDisk) -> None:
    write_data_dir(disk, snapshot_at=2)
    inspection = inspect_data_dir(disk)
    assert (inspection.groups[0].snapshot_index, inspection.groups[0].last_index) == (2, 3)
    assert inspection.members.version == 2
    recover_survivor(disk, OPTIONS)
    node = RestartedNode(disk)
    assert (node.store.cluster_id, list(node.store.members)) == (OPTIONS.cluster_id, [1])


def test_terms_never_decrease_in_the_recovered_log(disk: PosixDisk) -> None:
    write_data_dir(disk)
    recover_survivor(disk, OPTIONS)
    for entries in RestartedNode(disk).committed.values():
        terms = [entry.term for entry in entries]
        assert terms == sorted(terms)


def test_recovery_can_change_the_peer_address_and_cluster_name(disk: PosixDisk) -> None:
    write_data_dir(disk)
    options = RecoveryOptions("e" * 32, "f" * 32, 1, "127.0.0.1:9", "rehearsal")
    recovery = recover_survivor(disk, options)
    assert (recovery.cluster, recovery.peer) == ("rehearsal", "127.0.0.1:9")
    node = RestartedNode(disk)
    assert node.identity.cluster == "rehearsal"
    assert node.store.members[1].address == "127.0.0.1:9"


def test_data_dir_of_another_node_is_rejected(disk: PosixDisk, tmp_path: Path) -> None:
    write_data_dir(disk)
    before = read_files(tmp_path)
    with pytest.raises(RecoveryError, match="belongs to node 1, not to node 2"):
        recover_survivor(disk, RecoveryOptions("e" * 32, "f" * 32, 2))
    assert read_files(tmp_path) == before


def test_inspection_warns_if_the_node_was_not_a_voter(disk: PosixDisk) -> None:
    write_data_dir(disk)
    log, _ = WriteAheadLog.open(disk)
    log.append(1, [SaveEntry(Entry(5, 3, Configuration.make(5, {0: INCARNATIONS[0]}, {1: "9" * 32}).encode()))])
    log.close()
    assert [
        warning
        for warning in inspect_data_dir(disk).data_loss_warnings()
        if "group 1: node 1 was not a voter" in warning
    ]


def test_data_dir_without_identity_cluster_or_wal_is_rejected(tmp_path: Path) -> None:
    disk = PosixDisk(tmp_path / "empty")
    with pytest.raises(RecoveryError, match=r"no identity\.json"):
        inspect_data_dir(disk)
    disk = PosixDisk(tmp_path / "forming")
    Identity.create(disk, "lab", 1, INCARNATIONS[1], "raft")
    with pytest.raises(RecoveryError, match="never joined a cluster"):
        inspect_data_dir(disk)
    disk = PosixDisk(tmp_path / "without a log")
    Identity.create(disk, "lab", 1, INCARNATIONS[1], "raft", cluster_id=CLUSTER_ID)
    with pytest.raises(RecoveryError, match="the WAL is missing"):
        inspect_data_dir(disk)


def test_gap_after_a_truncation_is_rejected(disk: PosixDisk) -> None:
    write_data_dir(disk)
    log, _ = WriteAheadLog.open(disk)
    log.append(1, [TruncateFrom(4), SaveEntry(Entry(6, 2, b""))])
    log.close()
    with pytest.raises(RecoveryError, match="the log of group 1 has no entry at index 4"):
        inspect_data_dir(disk)


def test_missing_snapshot_is_rejected(disk: PosixDisk, tmp_path: Path) -> None:
    write_data_dir(disk, snapshot_at=2)
    for path in (tmp_path / "data" / "snapshots").iterdir():
        path.unlink()
    with pytest.raises(RecoveryError, match="starts after index 2, but the snapshot at that index is missing"):
        inspect_data_dir(disk)


def test_hard_state_of_another_protocol_is_rejected(disk: PosixDisk) -> None:
    write_data_dir(disk)
    log, _ = WriteAheadLog.open(disk)
    log.append(1, [SaveState(b"?")])
    log.close()
    with pytest.raises(UnknownFormatError, match=r"hard state of group 1 .*Raft hard state"):
        inspect_data_dir(disk)


def test_corrupt_wal_is_rejected_and_left_unchanged(disk: PosixDisk, tmp_path: Path) -> None:
    write_data_dir(disk)
    (segment, *_) = sorted((tmp_path / "data" / "log").iterdir())
    content = bytearray(segment.read_bytes())
    content[content.index(b"10.0.0.1") + 1] ^= 1
    segment.write_bytes(content)
    before = read_files(tmp_path)
    with pytest.raises(CorruptWalError):
        inspect_data_dir(disk)
    assert read_files(tmp_path) == before


# --- backups ---------------------------------------------------------------------------------


@pytest.fixture
def backup_path(tmp_path: Path) -> Path:
    return save_backup(tmp_path)


def save_backup(tmp_path: Path, **options: Any) -> Path:
    path = tmp_path / "lab.quorate"
    path.write_bytes(make_backup(PosixDisk(tmp_path / "served"), **options))
    return path


def restore(disk: PosixDisk, path: Path) -> RecoveryResult:
    options = RecoveryOptions("e" * 32, "f" * 32, 7, "127.0.0.1:9", revision_bump=1000)
    return asyncio.run(restore_backup(disk, path, inspect_backup(path), options))


@pytest.mark.parametrize(("protocol", "term"), [*((name, 6) for name in PROTOCOLS), ("paxos", 0)])
def test_backup_is_restored_as_a_single_node_cluster(disk: PosixDisk, tmp_path: Path, protocol: str, term: int) -> None:
    """A Paxos snapshot has term 0 if the last entry that it covers was void."""
    recovery = restore(disk, save_backup(tmp_path, protocol=protocol, term=term))
    assert (recovery.cluster, recovery.node, recovery.peer) == ("lab", 7, "127.0.0.1:9")
    node = RestartedNode(disk)
    assert node.identity.recovered_from == CLUSTER_ID
    assert list(node.store.members) == [7]
    assert node.store.version == node.replicas[1].committed_config_version() == 3
    assert node.store.removal_reason(INCARNATIONS[0])
    # The log starts at the snapshot's index, and the entries after the snapshot have a higher term.
    (info,) = SnapshotStore(disk).list_snapshots(1)
    assert info.index == 1400, "session tokens are log indexes, so indexes must be bumped too"
    assert zookeeper_state(disk).tree.get(b"/precious") is not None
    assert [(entry.index, entry.term > term) for entry in node.committed[1]] == [
        (1401, True),
        (1402, True),
    ]


def test_restore_requires_an_empty_data_dir(disk: PosixDisk, backup_path: Path, tmp_path: Path) -> None:
    write_data_dir(disk)
    before = read_files(tmp_path)
    with pytest.raises(DataDirNotEmptyError):
        restore(disk, backup_path)
    assert read_files(tmp_path) == before


@pytest.mark.parametrize(
    ("overrides", "message"),
    [({"protocol": "viewstamped"}, "viewstamped"), ({"groups": (1,)}, "the membership is missing")],
)
def test_unusable_backup_is_rejected_without_writing_files(
    disk: PosixDisk, tmp_path: Path, overrides: dict[str, object], message: str
) -> None:
    path = save_backup(tmp_path, **overrides)
    with pytest.raises(RecoveryError, match=message):
        restore(disk, path)
    assert Identity.load(disk) is None
    assert not [name for name in read_files(tmp_path / "data") if name != "lock"]


def test_survivor_of_an_unfinished_formation_keeps_a_service_without_a_log(disk: PosixDisk) -> None:
    """The node received nothing in the service's group, and never saw `FormCluster`."""
    Identity.create(disk, "lab", 1, INCARNATIONS[1], "raft", cluster_id=CLUSTER_ID, founders=INCARNATIONS)
    log, _ = WriteAheadLog.open(disk)
    log.append(1, [SaveMetadata(msgspec.msgpack.encode(SavedRecord(1, "zookeeper", "raft")))])
    log.append(0, [SaveEntry(Entry(1, 1, b""))])
    log.close()
    assert recover_survivor(disk, replace(OPTIONS, peer="10.0.0.2:3181")).services == ("zookeeper",)
    node = RestartedNode(disk)
    assert node.store.groups == sorted(node.replicas) == [0, 1]
