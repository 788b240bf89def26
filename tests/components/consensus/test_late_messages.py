"""Tests that late messages change nothing, whatever their type and whenever they arrive.

Random delays rarely produce a late message whose round, index and read ID fit what its receiver is waiting for. Here
each message is preceded by a copy from an earlier term, so only the check of the term can tell the two apart.
"""

from __future__ import annotations

from random import Random
from typing import Any, get_args

import pytest
from msgspec import structs

from quorate.consensus.api.replica import (
    Effects,
    Event,
    NodeId,
    Propose,
    ReadIndex,
    Receive,
    SnapshotReceived,
    TransferLeadership,
)
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.paxos.ballots import NODE_ID_LIMIT
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from tests.support.consensus.group_setup import elect, make_cluster, settle
from tests.support.consensus.sim_cluster import SimCluster

pytestmark = pytest.mark.parametrize("protocol", PROTOCOLS)

NODES = (1, 2, 3)
VALID_IN_ANY_EPOCH = (zab.Notification, zab.FollowerInfo)
"""A server that has missed an epoch sends these to rejoin."""
REJECTIONS = (raft.AppendEntriesRejection, paxos.Rejected, zab.FollowerInfo)


def term_of(event: Receive | SnapshotReceived) -> int:
    """Return the term, ballot or epoch, which is the first field of every message."""
    return int(structs.astuple(event.message)[0]) if isinstance(event, Receive) else event.term


class RecordedCluster(SimCluster):
    """Three servers, with a record of their steps."""

    def __init__(self, protocol: str) -> None:
        servers = make_cluster(PROTOCOLS[protocol], len(NODES), max_log_cache_bytes=1).servers
        super().__init__(PROTOCOLS[protocol], [server.config for server in servers.values()], Random)
        self.steps: list[tuple[NodeId, Event, Effects]] = []
        self.step_observers.append(lambda server, *step: self.steps.append((server.config.node_id, *step)))

    def step(self, node: NodeId, event: Event) -> Effects:
        super().step(node, SnapshotReceived(node, 0, 0, 0, b""))  # An invalid event only updates the replica's clock.
        self.before_step(node, event)
        return super().step(node, event)

    def before_step(self, node: NodeId, event: Event) -> None:
        pass


class DisturbedCluster(RecordedCluster):
    """Delivers late messages of all types before each step, and checks that they are ignored or rejected."""

    def __init__(self, protocol: str) -> None:
        super().__init__(protocol)
        self.late_types: set[type] = set()
        self._term_step = NODE_ID_LIMIT if protocol == "paxos" else 1  # An earlier ballot of the same owner.
        self._late: dict[NodeId, dict[type, Receive | SnapshotReceived]] = {node: {} for node in NODES}

    def before_step(self, node: NodeId, event: Event) -> None:
        if isinstance(event, SnapshotReceived):
            term = event.term - self._term_step
            self._late[node][type(event)] = structs.replace(event, term=term, index_term=min(term, event.index_term))
        elif isinstance(event, Receive) and not isinstance(event.message, VALID_IN_ANY_EPOCH):
            self._late[node][type(event.message)] = structs.replace(event, message=self._backdate(event.message))
        replica = self.servers[node].running()
        before = replica.status(), replica.deadline_ms()
        for kind, late in self._late[node].items():
            # A granted pre-vote names the next term, so one for the current term is late too.
            is_grant = getattr(getattr(late, "message", None), "granted", False)
            if 0 <= term_of(late) < before[0].term + is_grant:
                self.late_types.add(kind)
                effects = replica.step(late, self.now_ms)
                assert effects == Effects([], effects.ticket, effects.messages, effects.messages_after_persist), late
                for send in (*effects.messages, *effects.messages_after_persist):
                    assert isinstance(send.message, REJECTIONS) or not getattr(send.message, "granted", True), late
        assert (replica.status(), replica.deadline_ms()) == before

    def _backdate(self, message: Any) -> Any:
        """Reduce every term in a message, so that it stays valid."""
        changes = {}
        for name, value in structs.asdict(message).items():
            if name.endswith(("term", "ballot", "epoch")):
                changes[name] = max(value - self._term_step, 0)
            elif name in ("entries", "accepted"):
                changes[name] = tuple(map(self._backdate, value))
            elif name == "entry":
                changes[name] = self._backdate(value)
        return structs.replace(message, **changes)


def run_for(cluster: SimCluster, ticks: int, isolated: NodeId | None = None) -> None:
    """Let the timers expire in order. An isolated server is also paused."""
    for _ in range(ticks):
        settle(cluster, lambda envelope: isolated not in (envelope.sender, envelope.to))
        for transfer in [*cluster.transfers]:
            cluster.finish_transfer(transfer, transfer.to != isolated)
        running = [node for node in NODES if node != isolated]
        cluster.tick(min(running, key=lambda node: cluster.servers[node].running().deadline_ms()))
    settle(cluster, lambda envelope: isolated not in (envelope.sender, envelope.to))


def run_history(cluster: SimCluster) -> None:
    """Go through transfers, reads, a failover with a conflicting entry, a lost entry, a snapshot and a restart."""
    elect(cluster, 3)
    for leader, target in ((3, 2), (2, 3)):
        cluster.step(leader, Propose(b"missed"))
        run_for(cluster, 0, isolated=1)
        cluster.step(leader, TransferLeadership(target))
        run_for(cluster, 2)
        for node in NODES:
            cluster.step(node, ReadIndex(target))
        cluster.step(target, Propose(b"committed"))
        settle(cluster)
    cluster.step(3, Propose(b"overwritten"))
    while cluster.leaders() == [3]:
        run_for(cluster, 1, isolated=3)
    cluster.step(3, Propose(b"rejected"))
    run_for(cluster, 4)
    [leader] = cluster.leaders()
    for needs_snapshot in (False, True):
        cluster.step(leader, Propose(b"missed"))
        run_for(cluster, 0, isolated=3)
        if needs_snapshot:
            cluster.compact(leader, len(cluster.servers[leader].applied))
        run_for(cluster, 4)
    for node in NODES:
        cluster.step(node, ReadIndex(0 if node == 3 else 1))
    settle(cluster)
    cluster.crash(3)
    cluster.restart(3)
    run_for(cluster, 3)


def test_messages_of_earlier_terms_change_nothing(protocol: str) -> None:
    def outcomes(cluster: RecordedCluster) -> list[object]:
        run_history(cluster)
        return [(node, each.records, each.committed, each.reads_confirmed) for node, _, each in cluster.steps]

    disturbed = DisturbedCluster(protocol)
    assert outcomes(disturbed) == outcomes(RecordedCluster(protocol))
    all_types = {*get_args(disturbed.protocol.message_type), SnapshotReceived}
    assert all_types - disturbed.late_types - {*VALID_IN_ANY_EPOCH} == set(), "extend the history to these messages"


def test_duplicates_confirm_no_new_read_and_commit_no_new_entry(protocol: str) -> None:
    """The duplicates include those of the current term, and a response to the same read ID before a restart."""
    cluster = RecordedCluster(protocol)
    run_history(cluster)
    history, [leader] = [*cluster.steps], cluster.leaders()
    for node in NODES:
        cluster.step(node, ReadIndex(0))
    cluster.step(leader, Propose(b"not replicated"))
    settle(cluster, lambda _: False)
    for node, event, _ in reversed(history):
        if isinstance(event, Receive):
            effects = cluster.step(node, event)
            assert not (effects.reads_confirmed or effects.committed), event
    assert cluster.leaders() == [leader]
