"""Tests that requests between nodes stay in their zone, and do not wait long for a peer whose packets are dropped."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import pytest

from quorate.net.http1.client import HttpClient
from quorate.node.config.config import PlacementConfig
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel, FrontendConfig
from quorate.services.objects.eventual.requests import Replicas
from quorate.services.objects.execution.result import STRONG_READ, ObjectReadOptions
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.routing.messages import ReadObjects
from quorate.services.objects.routing.watches import is_failure
from quorate.simulation.harness.cluster import SimulatedCluster, node_host
from quorate.simulation.runtime.gc_control import isolated_run
from tests.components.services.objects.transactions.bank import Bank
from tests.support.eventual_cluster import EventualCluster
from tests.support.objects_cluster import APPLES, ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration

ZONES = "abca"


@pytest.fixture(autouse=True)
def _isolate() -> Iterator[None]:
    with isolated_run():
        yield


def drop_packets(cluster: ObjectsCluster, node: int, peers: Iterable[int]) -> None:
    for peer in peers:
        if peer != node:
            cluster.simulation.network.cut(node_host(node), node_host(peer))
            cluster.simulation.network.cut(node_host(peer), node_host(node))


@contextmanager
def within(cluster: ObjectsCluster, limit_s: float) -> Iterator[None]:
    """Check the simulated duration of a block."""
    start_s = cluster.simulation.now_s
    yield
    assert cluster.simulation.now_s - start_s < limit_s


async def probe(cluster: ObjectsCluster, node: int, port: int = 8000) -> tuple[int, bytes]:
    """Return the status and the body of the response to a client's probe."""
    listener = HttpListener(cluster.frontend(node), FrontendConfig(node_host(node), port))
    await listener.start()
    await listener.open()
    response = await HttpClient(node_host(node), port).request("GET", "/-/nodes", {"quorate-require-leader": "true"})
    return response.status, response.body


def test_eventual_writes_and_weak_reads_use_the_replica_in_their_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedCluster, "_placement", lambda _, node: PlacementConfig(zone=ZONES[node]))
    cluster = EventualCluster(4)
    cluster.sleep(1)
    cluster.reshard(2, 3)
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(2)) and cluster.has_caught_up())
    for node, zone in enumerate(ZONES):
        for peer, peer_zone in enumerate(ZONES):
            if zone != peer_zone:
                cluster.simulation.network.link(node_host(node), node_host(peer)).delay_s = 0.04, 0.04
    router, weak = cluster.frontend(0), ObjectReadOptions(ConsistencyLevel.EVENTUAL)
    [shard] = {0, 1} - router.shards.keys()
    keys = [key for key in map(str, range(16)) if router.locator.owner(key_slot(key)) == shard]
    router.client._preferred[shard] = 1  # As after a strong read from there.
    assert router.locator.nearest_replica(shard) == 3
    assert json.loads(cluster.run(0, probe(cluster, 0))[1])["zone"] == "a"
    for key in keys:
        with within(cluster, 0.08):
            cluster.write(0, key, "view")
            assert not cluster.run(0, router.call(ObjectName("cell", key), "count", b"{}", read_options=weak)).problem

    cluster.simulation.network.cut(node_host(0), node_host(3))
    cluster.sleep(1.2)
    with within(cluster, 0.4):
        cluster.write(0, keys[0], "view")
        assert not cluster.run(0, router.call(ObjectName("cell", keys[0]), "count", b"{}", read_options=weak)).problem


def test_eventual_writes_avoid_a_slow_replica_until_it_recovers() -> None:
    cluster = EventualCluster(4)
    cluster.sleep(1)
    cluster.reshard(2, 3)
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(2)) and cluster.has_caught_up())
    [origin] = {0, 1, 2, 3} - cluster.replicas(1).keys()
    keys = [key for key in map(str, range(32)) if cluster.frontend(origin).locator.owner(key_slot(key)) == 1]
    slow = max(cluster.replicas(1))
    links = [cluster.simulation.network.link(*map(node_host, pair)) for pair in ((origin, slow), (slow, origin))]

    def count_delayed_writes(delay_s: float) -> int:
        for link in links:
            link.delay_s = delay_s, delay_s
        count = 0
        for key in keys * 2:
            cluster.sleep(0.1)
            start_s = cluster.simulation.now_s
            cluster.write(origin, key, "view", replicas=Replicas.QUORUM)
            count += cluster.simulation.now_s - start_s > 2 * delay_s
        return count

    assert count_delayed_writes(0.4) <= 1
    assert count_delayed_writes(0.1) > 1, "the replica is used again"


def test_replica_with_slow_links_hands_on_a_quorum_write() -> None:
    cluster = EventualCluster()
    cluster.sleep(0.5)
    slow = cluster.follower
    for peer in {0, 1, 2} - {slow}:
        for pair in ((slow, peer), (peer, slow)):
            cluster.simulation.network.link(*map(node_host, pair)).delay_s = 1.1, 1.1
    cluster.sleep(5)
    with within(cluster, 4.5):
        cluster.write(slow, "cart", "view", replicas=Replicas.QUORUM)


def test_session_reads_wait_only_once_for_a_lagging_replica_in_their_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SimulatedCluster, "_placement", lambda _, node: PlacementConfig(zone=ZONES[node]))
    cluster = ObjectsCluster(node_count=4)
    cluster.sleep(1)
    cluster.reshard(2, 3)
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(2)))
    cluster.sleep(1)
    router, session = cluster.frontend(0), ObjectReadOptions(ConsistencyLevel.SESSION)
    [shard] = {0, 1} - router.shards.keys()
    cell = ObjectName("cell", next(key for key in map(str, range(16)) if router.locator.owner(key_slot(key)) == shard))

    def read() -> None:
        assert not cluster.run(0, router.call(cell, "count", b"{}", read_options=session)).problem

    with monkeypatch.context() as patch:
        patch.setattr(cluster.frontend(3).client, "on_request", lambda *_: None)  # A lagging replica does not respond.
        read()
        with within(cluster, 0.4):
            for _ in range(3):
                read()
    cluster.sleep(10)
    read()
    assert router.client._preferred[shard] == 3


def test_eventual_quorum_outlasts_a_stall_but_not_a_partition() -> None:
    cluster = EventualCluster()
    cluster.sleep(0.5)
    cluster.nodes.machine(1).pause()
    cluster.simulation.start(cluster.nodes.machine(0), asyncio.sleep(1.3)).add_done_callback(
        lambda _: cluster.nodes.machine(1).resume()
    )
    cluster.write(0, "cart", "view", replicas=Replicas.ALL)
    cluster.sleep(0.5)
    drop_packets(cluster, 0, range(3))
    with within(cluster, 2.2):
        problem = cluster.call(0, "cart", "view", Replicas.QUORUM).problem
    assert problem is not None and problem.code == "unavailable"


def test_advisory_locks_of_a_silent_coordinator_are_released() -> None:
    bank = Bank()
    hot, coordinator = ObjectName("cell", bank.account(1)), bank.leader_of(0)
    for lock_id in range(1, 5):
        locking = bank.frontend(coordinator).client.request(1, ReadObjects((hot,), False, lock_id))
        bank.simulation.start(bank.nodes.machine(coordinator), locking)
    bank.sleep(0.1)
    drop_packets(bank, coordinator, range(3))
    with within(bank, 1.5):
        assert bank.add(bank.leader_of(1), hot, 1).problem is None


def test_transaction_releases_its_objects_when_another_shard_falls_silent() -> None:
    bank = Bank()
    hot, lost = bank.account(0), bank.account(2)
    for _ in range(5):
        bank.start("transfer", 0, source=hot, to=lost)
    bank.step_until(lambda: len(bank.leading(0).call_queues._locks) > 1 and bank.leading(2).participant._locks)
    bank.step_until(lambda: not bank.leading(2).participant._locks)
    bank.step_until(lambda: bank.leading(2).participant._locks)  # The coordinator awaits the response with the rows.
    drop_packets(bank, bank.leader_of(2), range(3))
    with within(bank, 1.6):
        assert bank.add(bank.leader_of(0), ObjectName("cell", hot), 1).problem is None


def test_busy_node_tells_clients_to_leave_while_it_is_cut_off_from_one_shard() -> None:
    bank = Bank()
    node, slow, lost = bank.leader_of(0), bank.account(1), bank.account(2)
    bank.sleep(8)  # Just after the start, an unreachable node may still be connecting.
    bank.value(bank.start_count(lost, node))
    drop_packets(bank, node, [bank.leader_of(2)])
    for key, pause_s in (lost, 1.5), (slow, 0.01):
        call = bank.frontend(node).call(ObjectName("cell", key), "add", b'{"n": 1, "takes_s": 0.1}', timeout_s=2)
        bank.simulation.start(bank.nodes.machine(node), call)
        bank.sleep(pause_s)
    assert bank.run(node, probe(bank, node))[0] == 503
    assert bank.frontend(node).awaited_shards().keys() == {1, 2}

    bank.sleep(1)
    network, hosts = bank.simulation.network, (node_host(node), node_host(bank.leader_of(2)))
    network.reset(*hosts)
    network.heal(*hosts)
    network.heal(*reversed(hosts))
    bank.wait_until(lambda: bank.frontend(node).locator.known_leader(2) is not None, 3)


@pytest.mark.parametrize("reaches_a_replica", [False, True])
def test_isolated_idle_node_does_not_pass_a_probe_for_each_remote_shard(reaches_a_replica: bool) -> None:
    cluster, node = sharded_cluster(9, 6, 3), 8
    cluster.wait_until(lambda: all(len(cluster.replicas(shard)) == 3 for shard in range(6)))
    cluster.nodes.kill(node)
    cluster.boot(node)  # It no longer knows the leaders of the remote shards.
    cluster.sleep(2)
    isolated, own_shards = {node}, cluster.frontend(node).shards.keys()
    if reaches_a_replica:
        held = {peer: router.shards.keys() for peer, router in cluster.routers().items()}
        isolated.add(next(peer for peer, shards in held.items() if len(shards) > 1 and own_shards.isdisjoint(shards)))
    for each in isolated:
        drop_packets(cluster, each, {*range(9)} - isolated)
    cluster.sleep(3)
    if reaches_a_replica:
        assert cluster.run(node, probe(cluster, node, 8001))[0] == 200  # The replica may know a leader.
        cluster.sleep(0.5)
    assert cluster.run(node, probe(cluster, node))[0] == 503


def test_node_that_is_still_connecting_does_not_count_as_isolated() -> None:
    cluster = sharded_cluster(4, 1, 3)
    cluster.wait_until(lambda: len(cluster.replicas(0)) == 3)
    [node] = {*range(4)} - cluster.replicas(0).keys()
    cluster.nodes.kill(node)
    drop_packets(cluster, node, range(4))
    cluster.boot(node)
    cluster.wait_until(lambda: node in cluster.routers())
    cluster.sleep(2)  # A large local log delays the connections for this long.
    assert cluster.run(node, probe(cluster, node))[0] == 200


def test_node_that_reconnects_at_once_does_not_count_as_isolated() -> None:
    cluster = sharded_cluster(4, 1, 3)
    cluster.wait_until(lambda: len(cluster.replicas(0)) == 3)
    [node] = {*range(4)} - cluster.replicas(0).keys()
    cluster.sleep(2)
    for port in 8000, 8001:  # The first reset must not leave an expired search behind.
        for peer in cluster.replicas(0):
            cluster.simulation.network.reset(node_host(node), node_host(peer))
        cluster.sleep(0.005)
        assert cluster.run(node, probe(cluster, node, port))[0] == 200
        cluster.sleep(2)


def test_node_does_not_count_as_isolated_once_it_reaches_the_replicas_again() -> None:
    cluster = sharded_cluster(4, 1, 3)
    cluster.wait_until(lambda: len(cluster.replicas(0)) == 3)
    [node] = {*range(4)} - cluster.replicas(0).keys()
    cluster.sleep(1)
    drop_packets(cluster, node, range(4))
    cluster.sleep(3)
    locator = cluster.frontend(node).locator
    assert cluster.run(node, probe(cluster, node, 8001))[0] == 503
    for peer in cluster.replicas(0):
        cluster.simulation.network.heal(node_host(node), node_host(peer))
        cluster.simulation.network.heal(node_host(peer), node_host(node))
        cluster.simulation.network.link(node_host(node), node_host(peer)).delay_s = (0.02, 0.02)
    cluster.simulation.step_while(lambda: locator.nearest_replica(0) is None)
    assert cluster.run(node, probe(cluster, node))[0] == 200
    assert locator.known_leader(0) is None


def test_node_without_a_leader_ends_its_watches_and_confirmed_reads() -> None:
    cluster = ObjectsCluster()
    cluster.sleep(1.5)
    node, outcomes = cluster.follower, list[bool]()
    group = cluster.nodes.group(node)
    assert group is not None
    group._confirmed_reads.append((group.applied_index + 100, [outcomes.append]))  # As on a follower that lags.

    async def watch() -> None:
        with cluster.frontend(node).watches.watch(APPLES) as watcher:
            await watcher.next(None)
            await asyncio.sleep(0.2)
            drop_packets(cluster, node, range(3))
            result = await watcher.next(2.2)
            assert result is not None and is_failure(result)

    cluster.run(node, watch())
    assert outcomes == [False]


@pytest.mark.parametrize("is_resharded", [False, True])
def test_read_that_its_replica_cannot_confirm_goes_to_another(is_resharded: bool) -> None:
    cluster = ObjectsCluster()
    cluster.add(0, APPLES, 1)
    if is_resharded:
        cluster.reshard(1)
    cluster.sleep(1)
    node = cluster.follower
    cluster.nodes.disks[node].capacity_bytes = 0  # The follower cannot store the next write.
    cluster.sleep(1)
    cluster.add(cluster.leader, APPLES, 1)
    result = cluster.run(node, cluster.frontend(node).call(APPLES, "count", b"{}", read_options=STRONG_READ))
    assert cluster.nodes.applied_index(node) < cluster.nodes.applied_index(cluster.leader)
    assert (result.problem, result.value) == (None, b"2")
