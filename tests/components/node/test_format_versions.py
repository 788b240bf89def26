"""Tests for format versions: when a cluster switches to a newer format, and how a node rejects an unknown one."""

from __future__ import annotations

import dataclasses

import msgspec
import pytest

from quorate.common.runtime.format_version import NEWEST, OLDEST, UnknownFormatError
from quorate.net.peer.handshake import LocalIdentity
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_reports import PeerReports
from quorate.node.replication.messages import Batch, Forward
from quorate.services.membership.commands import Add
from quorate.services.objects.store.commands import Commit
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.simulation.runtime.disk import SimulatedDisk
from tests.support.node.simulated_cluster import ZooKeeperCluster
from tests.support.node.zookeeper_clients import make_client
from tests.support.objects_cluster import ObjectsCluster

pytestmark = pytest.mark.integration


FORMATS = {
    "quorate.common.runtime.format_version.NEWEST": f"identity.json has format {NEWEST}",
    "quorate.storage.wal.segments.FORMAT_VERSION": r"log/0+1\.segment has format 3",
    "quorate.consensus.raft.hard_state._VERSION": "the Raft hard state in the WAL has format 1",
    "quorate.consensus.zab.hard_state._VERSION": "the ZAB hard state in the WAL has format 1",
    "quorate.storage.snapshots.FORMAT_VERSION": r"snapshots/0-.*\.snapshot has format 2",
    "quorate.services.zookeeper.store.snapshot.FORMAT_VERSION": "the ZooKeeper snapshot has format 4",
    "quorate.services.membership.store._FORMAT": "the list of members has format 2",
}
"""Maps each constant that declares a supported format to the error that is expected when the constant is changed."""


def read_files(disk: SimulatedDisk) -> dict[str, bytes]:
    return {
        path: disk.read(path)
        for directory in ("", "log", "snapshots")
        for name in disk.list(directory)
        if name not in ("log", "snapshots")
        for path in [f"{directory}/{name}" if directory else name]
    }


def test_unknown_format_is_named_in_the_error_and_no_file_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(3, seed=1, protocol="cluster=raft,zookeeper=zab")
    cluster.start_all()

    async def write() -> None:
        async with make_client(cluster) as client:
            await client.create("/precious")

    cluster.run(write())
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    for node in cluster.initial_members:
        cluster.simulation.start(cluster.machine(node), take_snapshots(cluster, node))
    cluster.pass_time(3)
    for node in cluster.initial_members:
        cluster.kill(node)
    exit_errors: list[BaseException] = []
    cluster.on_exit = lambda node, error, served: exit_errors.append(error)
    cluster.on_quarantine = lambda node, reason: pytest.fail(f"an unknown format was treated as corruption: {reason}")
    disk = cluster.disks[0]
    before = read_files(disk)
    assert len([path for path in before if path.startswith("snapshots/")]) == 2
    for constant, message in FORMATS.items():
        with monkeypatch.context() as release:
            if constant == "quorate.common.runtime.format_version.NEWEST":
                release.setattr("quorate.common.runtime.format_version.OLDEST", NEWEST + 1)
            release.setattr(constant, NEWEST + 1)
            cluster.start(0)
            cluster.pass_time(1)
        with pytest.raises(UnknownFormatError, match=f"{message}, but Quorate .* use the older release"):
            raise exit_errors.pop()
        assert not cluster.is_up(0) and read_files(disk) == before, constant
    cluster.start_all()

    async def read() -> None:
        async with make_client(cluster) as client:
            assert await client.exists("/precious")

    cluster.run(read())
    cluster.close()


async def take_snapshots(cluster: ZooKeeperCluster, node: int) -> None:
    cluster.nodes[node].snapshotter.request_all()


# --- rolling upgrade -------------------------------------------------------------------------------------


class UpgradedCluster(ZooKeeperCluster):
    """A cluster in which some nodes run a release that supports one more format version."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *upgraded: int, spares: int = 0) -> None:
        super().__init__(3, spares=spares)
        self.upgraded = {*upgraded}
        self.upgraded_twice: set[int] = set()
        for module in ("common.runtime.format_version", "node.replication.messages"):
            monkeypatch.setattr(f"quorate.{module}.NEWEST", NEWEST + 1)
        original = PeerAdmission.local_identity

        def patched_identity(admission: PeerAdmission) -> LocalIdentity:
            identity = original(admission)
            if identity.node in self.upgraded_twice:
                return dataclasses.replace(identity, formats=(NEWEST + 1, NEWEST + 1))
            newest_readable = NEWEST + 1 if identity.node in self.upgraded else NEWEST
            return dataclasses.replace(identity, formats=(OLDEST, newest_readable))

        monkeypatch.setattr(PeerAdmission, "local_identity", patched_identity)
        self.start_all()
        self.wait_for(lambda: self.is_settled(1) or None)

    def formats(self) -> set[tuple[int, int]]:
        """Perform a write, then return the distinct (data directory format, service format) pairs of the nodes."""
        self.pass_time(1)

        async def write() -> None:
            async with make_client(self) as client:
                await client.set("/", b"")

        self.run(write())
        self.pass_time(1)
        return {(node.status().format, self.stores[number].cluster_format) for number, node in self.nodes.items()}


def test_newer_format_is_enabled_once_every_member_supports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = UpgradedCluster(monkeypatch, 0, 1)
    assert cluster.formats() == {(NEWEST, NEWEST)}
    cluster.kill(2)
    cluster.upgraded.add(2)
    assert cluster.formats() == {(NEWEST, NEWEST)}, "the formats that a stopped node supports are unknown"
    cluster.start_and_wait(2)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.kill(0)
    cluster.start_and_wait(0)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.close()


def test_new_member_must_support_the_cluster_format(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = UpgradedCluster(monkeypatch, 0, 1, 2, spares=1)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.start(3)
    with pytest.raises(AssertionError, match="still waiting"):
        cluster.change_membership(Add(0, 3, cluster.peer_address(3)), timeout_s=5)
    assert f"reads formats {OLDEST} to {NEWEST}; node" in str(cluster.nodes[3].status().waiting_for)
    cluster.kill(3)
    cluster.upgraded.add(3)
    cluster.start(3)
    cluster.wait_for(lambda: cluster.is_settled(2) or None)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.close()


def test_empty_node_of_the_previous_release_joins_during_a_second_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = UpgradedCluster(monkeypatch, 0, 1, 2, 3, spares=1)
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.upgraded_twice = {0, 1, 2}
    cluster.start(3)
    cluster.change_membership(Add(0, 3, cluster.peer_address(3)))
    assert cluster.formats() == {(NEWEST + 1, NEWEST + 1)}
    cluster.close()


def test_new_cluster_starts_with_the_newest_format() -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    assert {group.format() for node in cluster.nodes.values() for group in node.groups()} == {NEWEST}
    cluster.close()


def test_idle_cluster_adopts_the_newer_format(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = UpgradedCluster(monkeypatch, 0, 1)
    cluster.pass_time(60)
    cluster.kill(2)
    cluster.upgraded.add(2)
    cluster.start_and_wait(2)
    cluster.pass_time(2)
    assert {group.format() for node in cluster.nodes.values() for group in node.groups()} == {NEWEST + 1}
    cluster.close()


def test_command_is_applied_with_the_format_of_its_proposer(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = UpgradedCluster(monkeypatch, 0, 1)
    [group] = [group for group in cluster.nodes[0].groups() if group.service_name == "cluster"]
    leader = group.leadership.leader
    assert leader is not None
    follower = 1 if leader == 0 else 0
    [follower_group] = [group for group in cluster.nodes[follower].groups() if group.service_name == "cluster"]
    # The follower has recorded the switch, and the leader has not learned of it.
    monkeypatch.setattr(PeerReports, "on_report", lambda *_: None)
    follower_group._formats.record(NEWEST + 1)

    async def submit() -> None:
        frontend = cluster.nodes[follower].cluster_frontend
        assert frontend is not None
        await frontend.submit(Add(0, 0, "a:1"))

    cluster.simulation.start(cluster.machine(follower), submit())
    cluster.pass_time(1)
    assert group.store.cluster_format == NEWEST + 1
    cluster.close()


# --- undecodable commands --------------------------------------------------------------------------------


@pytest.mark.parametrize("service", ["zookeeper", "cluster"])
def test_node_stops_at_a_committed_command_that_it_cannot_decode(service: str) -> None:
    cluster = ZooKeeperCluster(1)
    cluster.start_all()
    cluster.pass_time(1)
    errors: list[BaseException] = []
    cluster.on_exit = lambda node, error, served: errors.append(error)
    cluster.on_quarantine = lambda node, reason: pytest.fail(reason)
    [group] = [group for group in cluster.nodes[0].groups() if group.service_name == service]

    async def forward_unchecked() -> None:
        group.proposals.on_forward(1, Forward(group.leadership.term, Batch(1, 1, 1, [b"new"])), group.leadership)
        group.read_index(lambda _: None)

    cluster.simulation.start(cluster.machine(0), forward_unchecked())
    cluster.pass_time(1)
    cluster.start(0)
    cluster.pass_time(1)
    assert [type(error) for error in errors] == [UnknownFormatError] * 2
    assert f"in the log of {service} is committed, but" in str(errors[0])
    cluster.close()


def test_undecodable_commands_are_refused_before_the_log() -> None:
    cluster = ObjectsCluster()
    leader = cluster.leader

    async def submit() -> None:
        frontend = cluster.nodes.nodes[leader].cluster_frontend
        assert frontend is not None
        for command in (Add(0, True, "a:1"), Add(0, 1 << 64, "a:1"), Add(0, 3, "\ud800")):
            assert (await frontend.submit(command)).problem
        outcome = await cluster.shard(leader).submit(msgspec.msgpack.encode(Commit((), slot=-1)))
        assert outcome == Aborted(AbortReason.INVALID_COMMAND)

    cluster.run(leader, submit())
