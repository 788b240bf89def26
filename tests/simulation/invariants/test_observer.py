"""Tests that the observer detects broken nodes and never reports correct ones."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from random import Random

import msgspec
import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import NodeExists, ZooKeeperError
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import RecoveredState, SaveState
from quorate.consensus.api.replica import ConsensusProtocol, Message, Receive, ReplicaConfig, Tick
from quorate.consensus.raft.messages import RaftMessage, RequestVote
from quorate.net.wire.zookeeper.protocol import PASSWORD_BYTES, Create, Op
from quorate.node.config.config import ReplicationConfig, StorageConfig
from quorate.services.api import Service
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.services.zookeeper.store.commands import create_session, write
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import EPHEMERAL, Result
from quorate.simulation.harness.cluster import SERVICE_GROUP, ClusterSettings, SimulatedCluster, client_host
from quorate.simulation.invariants.membership import MembershipChangeCounts
from quorate.simulation.invariants.observer import InvariantObserver
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.message_faults import MessageFaultRates, MessageFaults
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.zookeeper.observed_store import (
    ObservedStore,
    SmallChunkStore,
    make_observed_zookeeper,
)
from quorate.storage.wal.log import WriteAheadLog
from tests.support.marks import soak

NODES = 3
SETTINGS = ClusterSettings(
    NODES,
    [ZOOKEEPER],
    replication=ReplicationConfig(max_log_cache_bytes=64 << 10, max_message_bytes=16 << 10),
    storage=StorageConfig(segment_bytes=1 << 16, snapshot_threshold_bytes=1 << 17),
)


class ClusterRun:
    """A simulated cluster, with or without an observer, whose clients write continuously."""

    def __init__(self, seed: int, observed: bool = True) -> None:
        self.simulation = Simulation(seed)
        self.random = Random(f"{seed}/test")
        self.violations: list[Violation] = []
        self.trace_events: list[tuple[int, str, str]] = []
        self.written = 0
        self.message_faults = MessageFaults(Random(f"{seed}/mailbox"))
        record_event = lambda node, kind, text: self.trace_events.append((node, kind, text))  # noqa: E731
        self.observer = InvariantObserver(range(NODES), self.violations.append, self.message_faults, record_event)
        self.hash_checker = StateHashChecker(self.observer.report_violation)
        if observed:
            self.cluster = SimulatedCluster(
                self.simulation, SETTINGS, protocols=self._protocols, services=lambda node: [self._service(node)]
            )
        else:
            unobserved = replace(ZOOKEEPER, create_store=SmallChunkStore)
            self.cluster = SimulatedCluster(self.simulation, SETTINGS, services=lambda _: [unobserved])
        self.cluster.on_lost_history = self.observer.on_lost_history
        self.cluster.on_exit = lambda node, error, served: self.violations.append(Violation("end", repr(error)))
        for node in range(NODES):
            self.cluster.start(node)
        for client in range(3):
            machine = self.simulation.boot(client_host(client))
            self.simulation.start(machine, self._write(client))

    def _protocols(self, node: int) -> Mapping[str, ConsensusProtocol]:
        receive = lambda sender, items: self.cluster.nodes[node].on_messages(sender, items)  # noqa: E731
        return self.observer.protocols(node, self.cluster.machine(node).true_s, receive)

    def _service(self, node: int) -> Service:
        return make_observed_zookeeper(self.hash_checker, node)

    async def _write(self, number: int) -> None:
        random = Random(number)
        while True:
            client = ZooKeeperClient(self.cluster.client_addresses(), Random(random.getrandbits(32)), timeout_ms=4_000)
            try:
                await client.start()
                with contextlib.suppress(NodeExists):
                    await client.create(f"/{number}")
                await client.create(f"/{number}/e-", ephemeral=True, sequential=True)
                while True:
                    await client.set(f"/{number}", bytes(2_000))
                    self.written += 1
                    await asyncio.sleep(0.03)
            except ZooKeeperError:
                client.abandon()
                await asyncio.sleep(0.1)

    def advance(self, seconds: float) -> None:
        self.simulation.run_until(self.simulation.now_s + seconds)

    def leader(self) -> int:
        for _ in range(300):
            leader = self.cluster.leader()
            if leader is not None:
                return leader
            self.advance(0.1)
        raise AssertionError(f"no leader: {self.cluster.describe()}")


@pytest.mark.integration
@pytest.mark.parametrize("rounds", [4, *soak(8)])
def test_no_false_positives_under_crashes_and_message_faults(rounds: int) -> None:
    run = ClusterRun(1)
    run.leader()
    for _ in range(rounds):
        before = run.written
        run.message_faults.rates = run.random.choice(
            (None, MessageFaultRates(dropped=0.05, delayed=0.1, duplicated=0.1, max_delay_s=0.3))
        )
        # In each round, one node stays down long enough to need a snapshot.
        node = run.random.choice((run.leader(), run.random.randrange(NODES)))
        run.cluster.kill(node, power_loss=run.random.random() < 0.5)
        run.advance(4.0)
        run.cluster.start(node)
        run.advance(2.0)
        assert run.written > before
    assert run.violations == []
    coverage = run.observer.coverage()
    uncovered = {name for name, count in coverage.items() if count == 0} - asdict(MembershipChangeCounts()).keys()
    # Such a short run may miss the cases that depend on timing.
    optional = {"truncations", "step_downs", "reads_failed", "leadership transfers", "elections_in_joint_configuration"}
    optional |= {"stale_term_responses", "truncations_by_snapshot", "read_responses_after_restart"}
    assert uncovered <= optional, coverage
    assert {"role", "commit", "install"} <= {kind for _, kind, _ in run.trace_events}


@pytest.mark.integration
def test_observer_does_not_change_the_run() -> None:
    digests = []
    for observed in (True, False):
        run = ClusterRun(3, observed)
        run.advance(3.0)
        run.cluster.kill(run.leader(), power_loss=True)
        run.advance(3.0)
        digests.append(run.simulation.digest())
        assert bool(run.observer.groups) is observed
    assert digests[0] == digests[1]


@pytest.mark.integration
def test_missing_sync_is_detected_on_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ClusterRun(4)
    leader = run.leader()
    with monkeypatch.context() as patch:
        patch.setattr(WriteAheadLog, "sync", lambda self: None)
        run.advance(0.1)
        run.cluster.kill(leader, power_loss=True)
    run.cluster.start(leader)
    run.advance(0.5)
    assert [violation.check for violation in run.violations] == ["durability"]


def test_data_loss_on_corrupt_disk_is_not_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ClusterRun(4)
    follower = (run.leader() + 1) % NODES
    with monkeypatch.context() as patch:
        patch.setattr(WriteAheadLog, "sync", lambda self: None)
        run.advance(0.1)
        run.cluster.kill(follower, power_loss=True)
    run.observer.on_disk_corrupted(follower)
    run.cluster.start(follower)
    run.advance(0.5)
    assert run.violations == []
    run.observer.on_lost_history(f"node {follower}, group 1: node {follower + 1} has lost history")
    run.observer.on_lost_history(f"the committed history of this node conflicts with that of node {follower}")
    run.observer.on_data_lost(follower)
    run.observer.on_lost_history(f"node {follower} has lost history")
    assert [violation.check for violation in run.violations] == ["false history alarm"] * 3


@pytest.mark.integration
def test_violation_is_reported_once_and_does_not_stop_node() -> None:
    run = ClusterRun(5)
    run.leader()
    run.observer.groups[SERVICE_GROUP].views[0].delivered_index -= 1
    run.advance(2.0)
    assert [violation.check for violation in run.violations] == ["state machine safety"]
    written = run.written
    run.advance(1.0)
    assert run.written > written
    assert all(not node.failed.done() for node in run.cluster.nodes.values())


# --- one replica ---------------------------------------------------------------------------------


CONFIG = ReplicaConfig(0, Configuration.make(1, {0: "", 1: "", 2: ""}))


def request() -> RaftMessage:
    return RequestVote(1, 0, 0, False)


def test_groups_are_identified_by_their_configuration() -> None:
    violations: list[Violation] = []
    observer = InvariantObserver(range(3), violations.append)
    for _ in range(2):
        raft = observer.protocols(0, lambda: 0.0, lambda sender, items: None)["raft"]
        first = raft.build(dataclasses.replace(CONFIG, group_id=7), RecoveredState(), Random(1), 0)
        second = raft.build(dataclasses.replace(CONFIG, group_id=3), RecoveredState(), Random(1), 0)
    first.step(Receive(1, request()), 0)
    states = {group: group_id for group_id, view in observer.groups.items() for group in [view.views[0].written.state]}
    assert set(states.values()) == {7, 3} and states[None] == 3
    second.step(Receive(1, request()), 0)
    assert observer.groups[3].views[0].written.state == observer.groups[7].views[0].written.state is not None
    assert violations == []


@pytest.mark.parametrize(
    ("rates", "delivered_immediately", "late_count"),
    [
        (MessageFaultRates(), True, 0),
        (MessageFaultRates(dropped=1.0), False, 0),
        (MessageFaultRates(delayed=1.0, max_delay_s=0.5), False, 1),
        (MessageFaultRates(duplicated=1.0, max_delay_s=0.5), True, 1),
    ],
    ids=["nothing", "dropped", "delayed", "duplicated"],
)
def test_message_faults_drop_delay_or_duplicate_a_message(
    rates: MessageFaultRates, delivered_immediately: bool, late_count: int
) -> None:
    message_faults = MessageFaults(Random(1))
    message_faults.rates = rates
    violations: list[Violation] = []
    observer = InvariantObserver(range(3), violations.append, message_faults)
    received: list[tuple[int, int]] = []

    def receive(sender: int, items: list[tuple[int, Message]]) -> None:
        for group_id, message in items:
            received.append((sender, group_id))
            effects = replica.step(Receive(sender, message), 0)
            assert effects.messages or effects.messages_after_persist

    replica = observer.protocols(0, lambda: 0.0, receive)["raft"].build(
        dataclasses.replace(CONFIG, group_id=5), RecoveredState(), Random(1), 0
    )
    simulation = Simulation(0)

    async def work() -> bool:
        effects = replica.step(Receive(1, request()), 0)
        assert not received
        # Message faults apply only to messages, not to other events.
        replica.step(Tick(), 10_000)
        return any(isinstance(record, SaveState) for record in effects.records)

    machine = simulation.boot("10.0.0.1")
    assert simulation.run(machine, work()) is delivered_immediately
    simulation.run_until(2.0)
    assert received == [(1, 5)] * late_count
    assert violations == []
    assert observer.coverage()["messages_dropped"] == (rates.dropped == 1.0)
    assert observer.coverage()["messages_delayed"] == (rates.delayed == 1.0)
    assert observer.coverage()["messages_duplicated"] == (rates.duplicated == 1.0)


# --- stores --------------------------------------------------------------------------------------

PASSWORD = bytes(PASSWORD_BYTES)


def stores() -> tuple[ObservedStore, ObservedStore, list[Violation]]:
    violations: list[Violation] = []
    hash_checker = StateHashChecker(violations.append)
    return ObservedStore(hash_checker, 0), ObservedStore(hash_checker, 1), violations


def ephemeral(session: int, path: bytes) -> bytes:
    return write(session, 1, Op.CREATE, Create(path, b"x", flags=EPHEMERAL).encode())


def commands() -> list[bytes]:
    return [create_session(1, 4_000, PASSWORD, 0), ephemeral(1, b"/e"), ephemeral(1, b"/f")]


def test_equal_and_restored_stores_agree() -> None:
    first, second, violations = stores()
    first.apply(commands(), 5)
    second.apply(commands(), 5)
    first.check_state()
    second.check_state()
    loader = second.restore()
    for chunk in first.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert violations == []
    assert first.zxid == second.zxid == 3 and len(first.tree.ephemerals[1]) == 2


@pytest.mark.parametrize(
    ("batch", "time_ms"), [([*commands()[:2], ephemeral(1, b"/g")], 5), (commands(), 6)], ids=["commands", "time"]
)
def test_different_commands_or_timestamps_are_detected(batch: list[bytes], time_ms: int) -> None:
    first, second, violations = stores()
    first.apply(commands(), 5)
    second.apply(batch, time_ms)
    assert [violation.check for violation in violations] == ["state machine agreement"]


def test_different_results_are_detected() -> None:
    first, second, violations = stores()
    for store in (first, second):
        store.apply(commands()[:1], 5)
    second.sessions[1] = msgspec.structs.replace(second.sessions[1], epoch=9)
    for store in (first, second):
        store.apply(commands()[1:], 5)
    assert [violation.check for violation in violations] == ["state machine agreement"]


def test_check_state_detects_different_state() -> None:
    first, second, violations = stores()
    for store in (first, second):
        store.apply(commands(), 5)
    znode = second.tree.get(b"/e")
    assert znode is not None
    znode.data_buffer = b"\0\0\0\1y"
    first.check_state()
    second.check_state()
    assert [violation.check for violation in violations] == ["state machine agreement"]


def test_time_going_backwards_is_detected_even_after_restore() -> None:
    first, second, violations = stores()
    first.apply(commands()[:1], 5)
    first.apply(commands()[1:2], 5)
    loader = second.restore()
    for chunk in first.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert violations == []
    first.apply(commands()[2:], 4)
    second.apply(commands()[2:], 4)
    assert [violation.check for violation in violations] == ["time order"] * 2


def test_ephemerals_outliving_their_session_are_detected() -> None:
    first, _, violations = stores()
    first.apply(commands(), 5)
    del first.sessions[1]
    first.apply([create_session(2, 4_000, PASSWORD, 0)], 6)
    assert [violation.check for violation in violations] == ["ephemeral owner"]


def test_check_state_detects_unlisted_ephemeral() -> None:
    first, _, violations = stores()
    first.apply(commands(), 5)
    del first.tree.ephemerals[1][b"/e"]
    first.check_state()
    assert [violation.check for violation in violations] == ["ephemeral owner"] * 2


def test_command_without_zxid_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = ZooKeeperStore.apply

    def apply_without_zxid(self: ZooKeeperStore, commands: Sequence[bytes], time_ms: int) -> list[Result]:
        results = apply(self, commands, time_ms)
        self.zxid -= 1
        return results

    first, _, violations = stores()
    monkeypatch.setattr(ZooKeeperStore, "apply", apply_without_zxid)
    first.apply(commands(), 5)
    assert [violation.check for violation in violations] == ["zxid order"]
