"""Tests for creating, moving and dropping groups on simulated nodes."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections.abc import Iterator

import pytest

from quorate.consensus.api.replica import Message, Role
from quorate.node.admin.health import health, readyz
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import HostedService
from quorate.node.replication.messages import OpenedEnvelope, ServiceMessage
from quorate.services.api import Service
from quorate.services.membership.commands import Add, AnyCommand, CreateGroup, DropGroup, Promote, Remove, SetReplicas
from quorate.services.membership.store import MembershipResult
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.harness.cluster import CLIENT_PORT, SERVICE_GROUP, node_host
from quorate.storage.datadir.metadata import Identity
from quorate.storage.snapshots import SnapshotStore
from tests.support.marks import soak
from tests.support.node.multi_group_cluster import JOURNAL, Inbox, MultiGroupCluster


@pytest.fixture
def cluster() -> Iterator[MultiGroupCluster]:
    cluster = MultiGroupCluster(spares=1)
    yield cluster
    cluster.close()


@pytest.mark.integration
def test_created_group_replicates_and_starts_without_a_cluster_leader(cluster: MultiGroupCluster) -> None:
    before = [group.leadership for group in cluster.nodes[0].groups()]
    group = cluster.create()
    cluster.append(group, b"one")
    cluster.wait_for_data(group, range(3), b".one")
    assert [other.leadership for other in cluster.nodes[0].groups() if other.group_id != group] == before
    for node in range(3):
        cluster.lose_power(node)
    alone = cluster.start_and_wait(0)
    assert [other.group_id for other in alone.groups()] == [SERVICE_GROUP, group, CLUSTER_GROUP]
    assert not alone.members.directory.version
    cluster.start(1)
    cluster.wait_for_data(group, [0, 1], b".one")


def test_dropped_group_frees_its_memory_budget(cluster: MultiGroupCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A closing frontend can still submit commands, as ZooKeeper's does, but a stopped group never dequeues them."""
    group = cluster.create()
    replica = cluster.replica(0, group)

    async def stop() -> None:
        assert not replica.submit([bytes(1 << 20)] * 3, [None] * 3)

    monkeypatch.setattr(replica.frontend, "stop", stop)
    cluster.execute(DropGroup(group))
    cluster.wait_for(lambda: not cluster.holders(group) or None)
    cluster.pass_time(0.5)
    assert cluster.nodes[0].memory.used_bytes == 0


@pytest.mark.integration
def test_dropped_group_frees_its_files_and_does_not_return_after_a_restart(cluster: MultiGroupCluster) -> None:
    group = cluster.create()
    cluster.append(group, b"one")
    cluster.wait_for_data(group, range(3), b"one")
    cluster.take_snapshots(0)
    cluster.wait_for(lambda: SnapshotStore(cluster.disks[0]).newest(group))
    for number in range(5):
        cluster.append(group, bytes(10_000) + b"%d" % number)
    assert cluster.nodes[0].status().wal_segments > 4
    cluster.execute(DropGroup(group))
    cluster.pass_time(0.5)
    assert all(group not in cluster.stored_groups(node) for node in range(3))
    assert cluster.nodes[0].status().wal_segments == 2, "only the active and the spare segment are needed"
    # Node 0 restarts from a snapshot of the directory that still lists the group.
    cluster.lose_power(0)
    started: list[str] = []
    cluster.find_service = lambda node, name: started.append(name)
    cluster.start_and_wait(0)
    cluster.wait_for(lambda: cluster.nodes[0].members.directory.is_dropped(group) or None)
    assert not started and not cluster.holders(group)


@pytest.mark.integration
def test_configured_service_can_be_dropped_and_enabled_again(cluster: MultiGroupCluster) -> None:
    cluster.create()  # The last service cannot be dropped.
    cluster.execute(DropGroup(SERVICE_GROUP))
    cluster.lose_power(0)
    cluster.start(0)
    cluster.pass_time(2)
    assert not cluster.holders(SERVICE_GROUP) and "zookeeper" not in cluster.nodes[0].status().endpoints
    group = cluster.execute(CreateGroup("zookeeper", "paxos")).group
    assert group is not None
    cluster.wait_for(lambda: all(cluster.replica(node, group).opened.is_set() for node in range(3)) or None)


@pytest.mark.integration
def test_node_that_joins_or_loses_its_data_gets_all_groups(cluster: MultiGroupCluster) -> None:
    everywhere, explicit = cluster.create(), cluster.create((0, 1, 2))
    for group in (everywhere, explicit):
        cluster.append(group, b"one")
    cluster.kill(2)
    cluster.wipe(2)
    late = cluster.create()
    old_identity = cluster.nodes[0].members.members[2].incarnation
    cluster.start(2)
    assert cluster.replica(2, late).replica.configuration_at(0).voters[2] == old_identity
    cluster.wait_for(lambda: (cluster.nodes[0].members.version == 3 and cluster.is_settled()) or None)
    cluster.wait_for_data(explicit, [2], b"one")
    cluster.execute(Add(0, 3, cluster.peer_address(3)))
    cluster.start(3)
    cluster.wait_for_data(everywhere, [3], b"one")
    cluster.wait_for(lambda: not cluster.nodes[0].members.pending_groups() or None)
    cluster.execute(Promote(0, 3))
    cluster.wait_for(lambda: 3 in cluster.replica(0, late).replica.configuration().voters or None)
    assert cluster.holders(explicit) == {0, 1, 2} and cluster.holders(SERVICE_GROUP) == {0, 1, 2, 3}


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_returning_replica_has_a_new_identity(cluster: MultiGroupCluster, protocol: str) -> None:
    group = cluster.create((0, 1, 2), protocol)
    cluster.append(group, b"one")
    cluster.move(group, (0, 1))
    cluster.wait_for(lambda: group not in cluster.stored_groups(2) or None)
    cluster.take_snapshots(2)
    cluster.pass_time(0.2)
    cluster.execute(SetReplicas(group, (0, 1, 2)))
    assert cluster.replica(2, group).replica.status().role is Role.LEARNER
    cluster.move(group, (1, 2))
    cluster.append(group, b"two")
    cluster.wait_for_data(group, [1, 2], b".onetwo")
    assert cluster.replica(1, group).replica.configuration().voters[2].endswith("/2")
    # The node restarts from a snapshot of the directory in which it has no replica.
    cluster.lose_power(2)
    cluster.start_and_wait(2)
    restarted = cluster.group(2, group)
    cluster.append(group, b"three")
    assert cluster.replica(2, group) is restarted


@pytest.mark.integration
def test_messages_to_or_from_an_earlier_replica_are_ignored(cluster: MultiGroupCluster) -> None:
    group = cluster.create((0, 1, 2))
    cluster.move(group, (0, 1))
    cluster.move(group, (0, 1, 2))

    def is_delivered(sender: int, recipient: int, message: Message) -> bool:
        inbox = cluster.replica(recipient, group).frontend
        assert isinstance(inbox, Inbox)
        inbox.messages.clear()
        cluster.nodes[recipient].on_messages(sender, [(group, message)])
        return bool(inbox.messages)

    note = ServiceMessage(b"note")
    assert is_delivered(0, 1, note)
    assert is_delivered(0, 2, OpenedEnvelope(0, 2, note)) and not is_delivered(0, 2, note)
    assert is_delivered(2, 0, OpenedEnvelope(2, 0, note)) and not is_delivered(2, 0, note)


@pytest.mark.integration
def test_node_that_was_down_learns_of_all_changes_from_one_snapshot(cluster: MultiGroupCluster) -> None:
    returning, dropped = cluster.create((0, 1, 2)), cluster.create()
    for group in (returning, dropped):
        cluster.append(group, b"one")
        cluster.wait_for_data(group, [2], b"one")
    cluster.kill(2)
    cluster.move(returning, (0, 1))
    cluster.execute(SetReplicas(returning, (0, 1, 2)))
    cluster.execute(DropGroup(dropped))
    for _ in range(20):
        cluster.execute(DropGroup(cluster.create()))
    for node in (0, 1):
        cluster.take_snapshots(node)
    cluster.pass_time(1)
    cluster.start(2)
    cluster.move(returning, (0, 1, 2))
    cluster.wait_for_data(returning, [2], b".one")
    cluster.wait_for(lambda: cluster.replica(2, returning).leadership.role is not Role.LEARNER or None)
    assert cluster.stored_groups(2) == {CLUSTER_GROUP, SERVICE_GROUP, returning}


@pytest.mark.integration
def test_node_keeps_running_and_replicating_if_it_cannot_serve(cluster: MultiGroupCluster) -> None:
    clashing = Service("second", ZOOKEEPER.create_store, ZOOKEEPER.create_frontend)
    services = [
        HostedService(0, clashing, node_host(0), CLIENT_PORT),
        HostedService(0, clashing, node_host(1), CLIENT_PORT + 1),
        HostedService(0, clashing, problem="no certificate"),
    ]
    cluster.find_service = lambda node, name: services[node] if name == "second" else None
    group = cluster.execute(CreateGroup("second", "raft")).group
    unknown = cluster.execute(CreateGroup("unknown", "raft")).group
    assert group is not None and unknown is not None
    cluster.wait_for(lambda: cluster.leader(group) == 1 or None, 120)
    cluster.pass_time(1)  # The followers catch up, and then open their listeners.
    statuses = [cluster.nodes[node].status() for node in range(3)]
    assert [sorted(status.service_problems) for status in statuses] == [
        ["second", "unknown"],
        ["unknown"],
        ["second", "unknown"],
    ]
    assert cluster.holders(group) == {0, 1, 2}
    assert readyz(statuses[0])[0] and not health(statuses[0])[0]
    cluster.execute(Remove(0, 2))
    cluster.execute(DropGroup(unknown))
    cluster.wait_for(lambda: 2 in cluster.exit_errors or None)
    assert not cluster.nodes[1].status().service_problems


@pytest.mark.integration
def test_membership_change_names_the_node_that_does_not_know_a_service(cluster: MultiGroupCluster) -> None:
    def rejection(change: Add | Promote | Remove) -> str:
        request = cluster.nodes[0].operations.change_membership(change, force=True)
        return cluster.simulation.run(cluster.machine(0), request).rejection or ""

    group = cluster.create()
    cluster.find_service = lambda node, name: None if node == 3 else HostedService(0, JOURNAL)
    cluster.execute(Add(0, 3, cluster.peer_address(3)))
    cluster.start_and_wait(3)
    cluster.wait_for(lambda: cluster.nodes[3].status().service_problems or None)
    cluster.wait_for(lambda: not cluster.nodes[0].members.pending_groups() or None)
    advice = "the service journal is unknown to node 3 and has no replica there: upgrade or remove node 3"
    assert advice in rejection(Promote(0, 3))
    cluster.execute(Promote(0, 3))  # An automatic promotion is not checked.
    cluster.pass_time(1)
    assert cluster.nodes[0].members.pending_groups().keys() == {group}
    assert "in progress" in (reason := rejection(Remove(0, 2))) and advice in reason
    assert not rejection(Remove(0, 3))
    cluster.wait_for(lambda: 3 in cluster.exit_errors or None)
    # The other remedy works although the service is not in the registry.
    disable = cluster.nodes[0]._service_operations.routes()["POST", "/services/disable"]
    response = disable({"service": "journal"})
    assert asyncio.iscoroutine(response)
    cluster.simulation.run(cluster.machine(0), response)
    assert cluster.nodes[0].members.directory.is_dropped(group)


def test_service_that_cannot_be_imported_is_rejected_and_stops_no_node(cluster: MultiGroupCluster) -> None:
    def find_service(node: int, name: str) -> HostedService:
        raise ModuleNotFoundError("No module named 'google.protobuf'")

    cluster.find_service = find_service
    enabling = cluster.nodes[0]._service_operations.routes()["POST", "/services/enable"]({"service": "etcd"})
    assert asyncio.iscoroutine(enabling)
    response = cluster.simulation.run(cluster.machine(0), enabling)
    assert not cluster.exit_errors
    assert b"node 2: etcd cannot be loaded: ModuleNotFoundError: No module named 'google.protobuf'" in response.body


def test_service_is_found_again_when_it_is_enabled_again(cluster: MultiGroupCluster) -> None:
    cluster.find_service = lambda node, name: HostedService(0, JOURNAL, problem="no certificate")
    group = cluster.create()
    cluster.append(group, b"one")
    cluster.execute(DropGroup(group))
    cluster.find_service = lambda node, name: HostedService(0, JOURNAL)
    group = cluster.create()
    cluster.wait_for(lambda: all(cluster.replica(node, group).opened.is_set() for node in range(3)) or None, 5)


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 16))])
def test_crashes_during_creation_moves_and_removal_lose_nothing(seed: int) -> None:
    cluster = MultiGroupCluster(seed=seed)
    random = cluster.random

    def execute_and_crash(command: AnyCommand) -> MembershipResult:
        victim = random.randrange(3)
        cluster.take_snapshots(victim)
        result = cluster.execute(command)
        cluster.pass_time(random.choice([0, 0.001, 0.003, 0.01, 0.1, 0.3]) * random.random())
        cluster.kill(victim, power_loss=random.random() < 0.7)
        cluster.start_and_wait(victim)
        cluster.pass_time(1)
        return result

    protocol = random.choice(["raft", "paxos", "zab"])
    group = execute_and_crash(CreateGroup("journal", protocol, (0, 1, 2))).group
    assert group is not None
    expected = b"."
    for step in range(5):
        cluster.append(group, b"%d" % step)
        expected += b"%d" % step
        nodes = tuple(sorted(random.sample(range(3), random.randint(1, 3))))
        execute_and_crash(SetReplicas(group, nodes))
        cluster.move(group, nodes)
        cluster.wait_for_data(group, nodes, expected)
    execute_and_crash(DropGroup(group))
    cluster.wait_for(lambda: all(group not in cluster.stored_groups(node) for node in range(3)) or None)
    cluster.close()


def test_snapshots_that_a_crash_left_behind_are_removed_at_the_next_start(
    cluster: MultiGroupCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = cluster.create()
    cluster.append(group, b"one")
    cluster.wait_for_data(group, [0], b"one")
    cluster.take_snapshots(0)
    cluster.wait_for(lambda: SnapshotStore(cluster.disks[0]).newest(group))
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotStore, "remove_all", lambda snapshots, group: None)
        cluster.execute(DropGroup(group))
        cluster.pass_time(0.5)
    cluster.kill(0)
    assert group in cluster.stored_groups(0)
    cluster.start_and_wait(0)
    assert group not in cluster.stored_groups(0)


def test_group_is_dropped_during_its_snapshot(cluster: MultiGroupCluster) -> None:
    group, disk = cluster.create(), cluster.disks[0]
    cluster.append(group, b"one")
    cluster.wait_for_data(group, [0], b"one")
    # A snapshot without an end is certainly still in progress.
    cluster.replica(0, group).store.snapshot = lambda: (b"" for _ in itertools.count())  # type: ignore[method-assign]
    cluster.take_snapshots(0)
    cluster.wait_for(lambda: any(name.startswith(f"{group}-") for name in disk.list("snapshots")) or None)
    cluster.execute(DropGroup(group))
    cluster.wait_for(lambda: not any(name.startswith(f"{group}-") for name in disk.list("snapshots")) or None)
    cluster.wait_for(lambda: SnapshotStore(disk).newest(CLUSTER_GROUP))


@pytest.mark.integration
def test_leadership_moves_only_to_a_node_that_can_serve(cluster: MultiGroupCluster) -> None:
    broken = {0, 1, 2}
    cluster.find_service = lambda node, name: HostedService(0, JOURNAL, problem="broken" if node in broken else "")
    group = cluster.create()
    leader = cluster.wait_for(lambda: cluster.leader(group))
    term = cluster.replica(leader, group).leadership.term
    cluster.pass_time(3)
    assert cluster.replica(leader, group).leadership.term == term
    repaired = (leader + 2) % 3
    broken.remove(repaired)
    cluster.kill(repaired)
    cluster.start(repaired)
    cluster.wait_for(lambda: cluster.leader(group) == repaired or None, 5)


@pytest.mark.integration
def test_recovery_supersedes_a_pending_move(cluster: MultiGroupCluster) -> None:
    group = cluster.create((0, 1))
    cluster.append(group, b"one")
    cluster.wait_for_data(group, [0], b"one")
    cluster.kill(1)
    cluster.pass_time(2)
    for nodes in [(0, 1, 2), (0, 2), (0,), (0, 2)]:
        cluster.execute(SetReplicas(group, nodes))
    cluster.pass_time(0.5)
    cluster.take_snapshots(0)
    cluster.pass_time(0.5)
    old_target = cluster.nodes[0].members.group_configuration_version(group)
    cluster.recover_from(0)
    cluster.append(group, b"two")
    cluster.wait_for(lambda: cluster.is_settled(2) or None, 5)
    # Until the node has applied `Recover`, its reconciler still sees the old target.
    assert cluster.nodes[0].members.version > old_target


@pytest.mark.integration
def test_recovery_and_resync_after_a_service_was_enabled_again(cluster: MultiGroupCluster) -> None:
    other = cluster.create()  # The last service cannot be dropped.
    cluster.execute(DropGroup(SERVICE_GROUP))
    group = cluster.execute(CreateGroup("zookeeper", "paxos")).group
    cluster.execute(DropGroup(other))
    assert group is not None
    cluster.kill(2)
    cluster.wipe(2)
    cluster.start(2)
    cluster.wait_for(lambda: (cluster.nodes[0].members.version == 3 and cluster.holders(group) == {0, 1, 2}) or None)
    cluster.pass_time(1)
    cluster.recover_from(2)
    cluster.wait_for(lambda: cluster.replica(2, group).opened.is_set() or None)
    cluster.pass_time(1)
    cluster.lose_power(2)
    cluster.start_and_wait(2)
    assert cluster.replica(2, group).protocol.name == "paxos"
    assert cluster.stored_groups(2) == {CLUSTER_GROUP, group}


@pytest.mark.integration
def test_corrupt_node_rejoins_although_it_no_longer_lists_a_founding_service(cluster: MultiGroupCluster) -> None:
    cluster.create()
    cluster.execute(DropGroup(SERVICE_GROUP))
    cluster.pass_time(0.5)
    cluster.kill(2)
    identity, disk = Identity.load(cluster.disks[2]), cluster.disks[2]
    assert identity is not None
    cluster.settings = dataclasses.replace(cluster.settings, protocol=None)
    cluster._services = lambda node: [JOURNAL]
    for name in disk.list("log"):
        disk.remove(f"log/{name}")
    assert cluster.start_and_wait(2).local_identity().incarnation != identity.incarnation
    cluster.wait_for(lambda: cluster.nodes[0].members.version == 3 or None)


@pytest.mark.soak
def test_many_groups_survive_a_restart_and_a_membership_change(cluster: MultiGroupCluster) -> None:
    groups = [cluster.create() for _ in range(256)]
    cluster.lose_power(0)
    assert len(cluster.start_and_wait(0).groups()) >= 256
    cluster.execute(Add(0, 3, cluster.peer_address(3)))
    cluster.start(3)
    cluster.wait_for(lambda: (len(cluster.holders(groups[-1])) == 4 and cluster.is_settled(3)) or None)
