"""Tests that network faults take effect and are fully undone when they end."""

from __future__ import annotations

import asyncio

import pytest

from quorate.simulation.harness.cluster import client_host, node_host
from quorate.simulation.runtime.network import DEFAULT_DELAY_S, RETRANSMISSION_TIMEOUT_S
from tests.support.simulation.fault_cluster import FaultHarness, host_pairs


def _delays_s(harness: FaultHarness, source: str, target: str, count: int = 300) -> list[float]:
    return [harness.simulation.network.sample_delay_s(source, target) for _ in range(count)]


def test_delay_slows_only_the_links_of_its_target() -> None:
    harness = FaultHarness()
    harness.inject("delay", "0", 50.0, for_s=1.0)
    for other in (node_host(1), client_host(0)):
        assert min(_delays_s(harness, node_host(0), other)) >= 50 * DEFAULT_DELAY_S[0]
        assert min(_delays_s(harness, other, node_host(0))) >= 50 * DEFAULT_DELAY_S[0]
    assert max(_delays_s(harness, node_host(1), node_host(2))) <= DEFAULT_DELAY_S[1]
    harness.advance(1.01)
    assert max(_delays_s(harness, node_host(0), node_host(1))) <= DEFAULT_DELAY_S[1]
    assert harness.count("delay") == 1


def test_overlapping_delays_end_independently() -> None:
    harness = FaultHarness()
    harness.inject("delay", "all", 10.0, for_s=2.0)
    harness.inject("delay", "0", 100.0, for_s=1.0)
    assert min(_delays_s(harness, node_host(0), node_host(1))) >= 100 * DEFAULT_DELAY_S[0]
    harness.advance(1.01)
    assert 10 * DEFAULT_DELAY_S[0] <= min(_delays_s(harness, node_host(0), node_host(1))) < 20 * DEFAULT_DELAY_S[0]
    harness.advance(1.0)
    assert max(_delays_s(harness, node_host(0), node_host(1))) <= DEFAULT_DELAY_S[1]


def test_lost_packets_arrive_after_retransmission() -> None:
    harness = FaultHarness()
    harness.inject("packet-loss", "all", 0.2, for_s=1.0)
    late = [
        delay_s for delay_s in _delays_s(harness, node_host(0), client_host(1)) if delay_s > RETRANSMISSION_TIMEOUT_S
    ]
    assert 30 < len(late) < 100
    harness.advance(1.01)
    assert max(_delays_s(harness, node_host(0), client_host(1))) < RETRANSMISSION_TIMEOUT_S


@pytest.mark.integration
def test_peers_reconnect_after_connection_resets() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.inject("connection-reset", "all", 0.1, for_s=2.0)
    harness.advance(2.01)
    resets = harness.simulation.network.connections_reset
    assert resets > 5
    assert 0 < harness.count("connection-reset") <= resets
    harness.advance(5)
    assert harness.simulation.network.connections_reset == resets
    assert harness.cluster.leader() is not None


def test_split_reads_deliver_data_in_smaller_chunks() -> None:
    harness = FaultHarness(clients=2)
    server, client = harness.simulation.machines[client_host(0)], harness.simulation.machines[client_host(1)]
    reads: list[int] = []

    class ReadSizeRecorder(asyncio.Protocol):
        """Records the size of each read."""

        def data_received(self, data: bytes) -> None:
            reads.append(len(data))

    async def listen() -> None:
        await asyncio.get_running_loop().create_server(ReadSizeRecorder, client_host(0), 7000)

    async def send() -> None:
        _, writer = await asyncio.open_connection(client_host(0), 7000)
        for _ in range(20):
            writer.write(bytes(1000))
            await asyncio.sleep(0.01)

    harness.simulation.run(server, listen())
    harness.inject("split-reads", "all", 0.8, for_s=1.0)
    harness.simulation.run(client, send())
    harness.advance(1.0)
    assert sum(reads) == 20_000
    assert len(reads) > 40
    reads.clear()
    harness.simulation.run(client, send())
    harness.advance(0.1)
    assert reads == [1000] * 20


@pytest.mark.parametrize(
    ("fault", "counter"), [("message-loss", "dropped"), ("duplication", "duplicated"), ("reordering", "delayed")]
)
def test_message_faults_drop_duplicate_or_delay_consensus_messages(fault: str, counter: str) -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.inject(fault, "all", 0.3, for_s=2.0)
    harness.advance(2.01)
    counts = {name: getattr(harness.message_faults, name) for name in ("dropped", "duplicated", "delayed")}
    assert counts.pop(counter) > 5
    assert set(counts.values()) == {0}
    assert harness.message_faults.rates is None
    assert harness.count(fault) == 1


def test_overlapping_message_faults_keep_their_own_rates() -> None:
    harness = FaultHarness()
    harness.inject("message-loss", "all", 0.1, for_s=3.0)
    harness.inject("message-loss", "all", 0.2, for_s=1.0)
    harness.inject("reordering", "all", 0.3, for_s=2.0)
    rates = harness.message_faults.rates
    assert rates is not None
    assert (rates.dropped, rates.delayed, rates.duplicated) == (0.2, 0.3, 0.0)
    assert rates.max_delay_s > 0
    harness.advance(2.01)
    rates = harness.message_faults.rates
    assert rates is not None
    assert (rates.dropped, rates.delayed, rates.max_delay_s) == (0.1, 0.0, 0.0)
    harness.advance(1)
    assert harness.message_faults.rates is None


def test_halves_partition_cuts_all_links_between_sides() -> None:
    harness = FaultHarness(nodes=5)
    harness.inject("partition-halves", "0,3", for_s=1.0)
    assert harness.cut_links() == host_pairs([0, 3], [1, 2, 4])
    harness.advance(1.01)
    assert harness.cut_links() == set()
    assert harness.count("partition-halves") == harness.count("partitions") == 1


def test_halves_partition_can_split_clients() -> None:
    harness = FaultHarness(clients=10)
    harness.inject("partition-halves", "0", amount=1.0, for_s=1.0)
    cut_clients = {
        source for source, target in harness.cut_links() if source.startswith("10.0.1") and target == node_host(0)
    }
    cut_from_rest = {
        source for source, target in harness.cut_links() if source.startswith("10.0.1") and target == node_host(1)
    }
    assert cut_clients and cut_from_rest
    assert not cut_clients & cut_from_rest
    assert len(cut_clients | cut_from_rest) == 10


@pytest.mark.integration
def test_isolated_leader_is_replaced_and_rejoins_as_follower() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    old_leader = harness.wait_for_leader()
    others = [node for node in harness.cluster.initial_members if node != old_leader]
    harness.inject("partition-isolation", "leader", for_s=5.0)
    assert harness.cut_links() == host_pairs([old_leader], others)
    harness.wait_for(lambda: harness.cluster.leader() not in (old_leader, None), within_s=4)
    harness.advance(6)
    assert harness.cut_links() == set()
    harness.wait_for(lambda: len(set(map(harness.cluster.applied_index, harness.cluster.initial_members))) == 1)
    assert harness.cluster.nodes[old_leader].status().role == "follower"
    assert not harness.violations


@pytest.mark.parametrize(("amount", "outward"), [(0.0, True), (1.0, False)])
def test_one_way_partition_cuts_one_direction(amount: float, outward: bool) -> None:
    harness = FaultHarness()
    harness.inject("partition-one-way", "1", amount, for_s=1.0)
    outgoing = {(node_host(1), node_host(0)), (node_host(1), node_host(2))}
    assert harness.cut_links() == (outgoing if outward else {(target, source) for source, target in outgoing})
    harness.advance(1.01)
    assert harness.cut_links() == set()


def test_bridge_node_reaches_both_sides() -> None:
    harness = FaultHarness(nodes=5)
    harness.inject("partition-bridge", "2", for_s=1.0)
    closed = harness.cut_links()
    assert all(node_host(2) not in link for link in closed)
    # Two nodes on each side make four pairs, each cut in both directions.
    assert len(closed) == 8
    harness.advance(1.01)
    assert harness.cut_links() == set()


def test_flapping_partition_repeatedly_cuts_and_heals() -> None:
    harness = FaultHarness()
    harness.inject("partition-flapping", "0", 0.1, for_s=3.0)
    cut_counts = set()
    for _ in range(60):
        cut_counts.add(len(harness.cut_links()))
        harness.advance(0.05)
    assert cut_counts == {0, 4}
    assert harness.count("partitions") > 5
    harness.advance(0.1)
    assert harness.cut_links() == set()


def test_client_partition_cuts_client_off_from_leader() -> None:
    harness = FaultHarness()
    leader = harness.wait_for_leader()
    harness.inject("partition-client", "client-1,leader", 0.0, for_s=2.0)
    harness.inject("partition-client", "client-0,leader", 1.0, for_s=1.0)
    link = (client_host(1), node_host(leader))
    assert harness.cut_links() == {link, link[::-1], (client_host(0), node_host(leader))}
    harness.advance(1.01)
    assert harness.cut_links() == {link, link[::-1]}
    harness.advance(1)
    assert harness.cut_links() == set()
