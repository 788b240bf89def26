"""Scripted tests of lock handover in simulated time: its round trips, and the checks that make a local read safe."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing
from itertools import permutations
from random import Random
from typing import Any, Protocol, TypeVar

import pytest

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.client import EtcdClient
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.lock import AsyncZnodeLock
from quorate.lab.simulation.harness.cluster import (
    CLIENT_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_host,
    node_host,
)
from quorate.lab.simulation.runtime.scheduler import Simulation
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.api import Service
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.services.zookeeper.service import ZOOKEEPER

T = TypeVar("T")
ETCD = create_service(EtcdConfig())
PROTOCOLS = ("raft", "paxos", "zab")
ROUND_TRIP_S = 0.06
SETTLE_S = 0.05
"""Long enough for a few requests over links without a delay, and too short for an election."""


class Lock(Protocol):
    async def acquire(self) -> object: ...

    async def release(self) -> None: ...


class Cluster:
    """Three simulated nodes, and a machine for clients that each use one of them."""

    def __init__(self, protocol: str = "raft", service: Service = ETCD) -> None:
        self.simulation = Simulation(0)
        self.network = self.simulation.network
        nodes = SimulatedCluster(self.simulation, ClusterSettings(3, [service], protocol))
        for node in range(3):
            nodes.start(node)
        self.simulation.step_while(lambda: nodes.leader() is None)
        self.sleep(1)
        leader = nodes.leader()
        assert leader is not None
        self.hosts = [node_host((leader + offset) % 3) for offset in range(3)]
        self.leader, self.follower, self.other_follower = self.hosts
        self.machine = self.simulation.boot(client_host(0))
        self._random = Random(0)
        self._clients: list[AsyncClient | EtcdClient] = []

    def close(self) -> None:
        for client in self._clients:
            self.run(client.close())
        for machine in self.simulation.machines.values():
            machine.loop.close_unstarted_tasks()

    def sleep(self, duration_s: float = SETTLE_S) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self.simulation.run(self.machine, asyncio.wait_for(coroutine, 20))

    def start(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a call, and check that it has to wait."""
        task = self.simulation.start(self.machine, coroutine)
        self.sleep()
        assert not task.done()
        return task

    def finish(self, task: asyncio.Task[T]) -> T:
        return self.run(asyncio.wait_for(task, None))

    def client(self, host: str) -> AsyncClient:
        self._clients.append(client := AsyncClient(f"{host}:{CLIENT_PORT}", random=self._random))
        return client

    def etcd(self, host: str) -> EtcdClient:
        self._clients.append(client := EtcdClient([f"{host}:{CLIENT_PORT}"], self._random))
        return client

    def zookeeper(self, host: str) -> ZooKeeperClient:
        return ZooKeeperClient([f"{host}:{CLIENT_PORT}"], self._random)

    def set_round_trip(self, round_trip_s: float) -> None:
        for source, target in permutations(self.hosts, 2):
            self.network.link(source, target).delay_s = (round_trip_s / 2, round_trip_s / 2)

    def delay_follower(self) -> None:
        """Let the follower fall 1.2 s behind, so slowly that it never misses its leader."""
        for step in range(1, 13):
            self.network.link(self.leader, self.follower).delay_s = (step / 10, step / 10)
            self.sleep(0.2)

    def newest_claim(self) -> pb.KeyValue:
        keys = self.run(self.etcd(self.leader).range(pb.RangeRequest(key=b"\0", range_end=b"\0"))).kvs
        return max((each for each in keys if b"/name/" in each.key), key=lambda each: each.create_revision)


class RpcLock:
    """A caller of the Lock service, with its own lease."""

    def __init__(self, cluster: Cluster, host: str) -> None:
        self._etcd = cluster.etcd(cluster.leader)
        self._lease = cluster.run(self._etcd.lease_grant(pb.LeaseGrantRequest(TTL=60))).ID
        self._channel = Channel(host, CLIENT_PORT)
        cluster.run(self._channel.connect())

    async def acquire(self) -> None:
        request = pb.LockRequest(name=b"name", lease=self._lease)
        await self._channel.unary("/v3lockpb.Lock/Lock", request.SerializeToString())

    async def release(self) -> None:
        request = pb.UnlockRequest(key=b"name/%x" % self._lease)
        await self._channel.unary("/v3lockpb.Lock/Unlock", request.SerializeToString())

    async def revoke(self) -> None:
        await self._etcd.lease_revoke(pb.LeaseRevokeRequest(ID=self._lease))


class RpcElection(RpcLock):
    """A caller of the Election service."""

    async def acquire(self) -> None:
        request = pb.CampaignRequest(name=b"name", lease=self._lease)
        response = await self._channel.unary("/v3electionpb.Election/Campaign", request.SerializeToString())
        self._leader = pb.CampaignResponse.FromString(response).leader

    async def release(self) -> None:
        request = pb.ResignRequest(leader=self._leader)
        await self._channel.unary("/v3electionpb.Election/Resign", request.SerializeToString())


def lock(cluster: Cluster, host: str) -> AsyncBaseLock:
    return cluster.client(host).lock("name")


def election(cluster: Cluster, host: str) -> AsyncBaseLock:
    return cluster.client(host).election("name")


def reader(cluster: Cluster, host: str) -> AsyncBaseLock:
    return cluster.client(host).rwlock("name").read()


def writer(cluster: Cluster, host: str) -> AsyncBaseLock:
    return cluster.client(host).rwlock("name").write()


def last_permit(cluster: Cluster, host: str) -> AsyncBaseLock:
    """Return a permit of a semaphore whose only other permit is never released."""
    semaphore = cluster.client(host).semaphore("name", limit=2)
    if not cluster.run(semaphore.holders()):
        cluster.run(semaphore.permit().acquire())
    return semaphore.permit()


def znode_lock(cluster: Cluster, host: str) -> Lock:
    return AsyncZnodeLock(cluster.zookeeper(host), "/name", "owner", None)


LockFactory = Callable[[Cluster, str], Lock]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with closing(Cluster()) as cluster:
        yield cluster


def hold(cluster: Cluster, create: LockFactory = lock) -> Lock:
    holder = create(cluster, cluster.leader)
    cluster.run(holder.acquire())
    return holder


# --- round trips -----------------------------------------------------------------------------


def count_round_trips(cluster: Cluster, holder: Lock, waiter: Lock) -> float:
    cluster.run(holder.acquire())
    waiting = cluster.start(waiter.acquire())
    cluster.set_round_trip(ROUND_TRIP_S)
    started_s = cluster.simulation.now_s
    releasing = cluster.start(holder.release())
    cluster.finish(waiting)
    elapsed_s = cluster.simulation.now_s - started_s
    cluster.set_round_trip(0.001)
    cluster.finish(releasing)
    cluster.run(waiter.release())
    return elapsed_s / ROUND_TRIP_S


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(
    ("create_holder", "create_waiter"),
    [
        *((create, create) for create in (lock, election, last_permit, RpcLock, RpcElection, znode_lock)),
        (reader, writer),
        (writer, reader),
    ],
)
def test_handover_takes_one_round_trip_beside_the_leader_and_two_beside_followers(
    protocol: str, create_holder: LockFactory, create_waiter: LockFactory
) -> None:
    with closing(Cluster(protocol, ZOOKEEPER if create_holder is znode_lock else ETCD)) as cluster:
        leader, follower, other = cluster.hosts
        round_trips = [
            count_round_trips(cluster, create_holder(cluster, holder_host), create_waiter(cluster, waiter_host))
            for holder_host, waiter_host in ((leader, leader), (follower, follower), (follower, other))
        ]
    assert round_trips == pytest.approx([1, 2, 2], abs=0.2)


# --- the waiter's checks ---------------------------------------------------------------------


@pytest.mark.parametrize("create", [lock, writer, last_permit, RpcLock, RpcElection])
def test_waiter_keeps_waiting_when_its_predecessor_gives_up(cluster: Cluster, create: LockFactory) -> None:
    holder = hold(cluster, create)
    predecessor, waiting = (cluster.start(create(cluster, cluster.follower).acquire()) for _ in range(2))
    predecessor.cancel()
    cluster.sleep()
    assert not waiting.done()
    cluster.run(holder.release())
    cluster.finish(waiting)


@pytest.mark.parametrize("create", [lock, last_permit])
def test_waiter_whose_claim_was_deleted_rejoins_at_the_back(cluster: Cluster, create: LockFactory) -> None:
    holder, successor = hold(cluster, create), create(cluster, cluster.leader)
    waiting = cluster.start(create(cluster, cluster.follower).acquire())
    claim = cluster.newest_claim()
    successor_waiting = cluster.start(successor.acquire())
    cluster.run(cluster.etcd(cluster.leader).delete_range(pb.DeleteRangeRequest(key=claim.key)))
    cluster.run(holder.release())
    cluster.sleep()
    assert successor_waiting.done() and not waiting.done()
    cluster.run(successor.release())
    cluster.finish(waiting)


def test_waiter_that_switches_to_a_lagging_node_keeps_its_place(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder, client = hold(cluster), cluster.client(cluster.leader)
    cluster.network.cut(cluster.leader, cluster.follower)
    waiting = cluster.start(client.lock("name").acquire())
    claim = cluster.newest_claim()
    monkeypatch.setattr(client._context.etcd, "txn", cluster.etcd(cluster.follower).txn)
    cluster.run(holder.release())
    cluster.sleep()
    cluster.network.heal(cluster.leader, cluster.follower)
    assert cluster.finish(waiting) == claim.create_revision


def test_waiter_whose_session_expires_during_the_read_rejoins(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder, client = hold(cluster), cluster.client(cluster.follower)
    waiter, etcd = client.lock("name", ttl=2), client._context.etcd

    async def read_and_stall(request: pb.TxnRequest) -> pb.TxnResponse:
        monkeypatch.undo()
        response = await etcd.txn(request)
        cluster.machine.spend(4)
        await asyncio.sleep(0)
        return response

    waiting = cluster.start(waiter.acquire())
    claim = cluster.newest_claim()
    monkeypatch.setattr(etcd, "txn", read_and_stall)
    cluster.run(holder.release())
    assert cluster.finish(waiting) > claim.create_revision and waiter.held


def test_timeout_is_not_decided_by_a_lagging_node(cluster: Cluster) -> None:
    holder = hold(cluster)
    waiting = cluster.start(lock(cluster, cluster.follower).acquire(timeout=2 * SETTLE_S))
    cluster.network.cut(cluster.leader, cluster.follower)
    cluster.run(holder.release())
    cluster.sleep(2 * SETTLE_S)
    assert not waiting.done()
    cluster.network.heal(cluster.leader, cluster.follower)
    cluster.finish(waiting)


def test_waiter_acquires_after_the_release_was_compacted(cluster: Cluster) -> None:
    holder, client, operator = hold(cluster), cluster.client(cluster.follower), cluster.etcd(cluster.leader)

    async def release_unnoticed() -> None:
        client._context.etcd.suspend()
        await holder.release()
        response = await operator.put(pb.PutRequest(key=b"other"))
        await operator.compact(pb.CompactionRequest(revision=response.header.revision))
        client._context.etcd.resume()

    waiting = cluster.start(client.lock("name").acquire())
    claim = cluster.newest_claim()
    cluster.run(release_unnoticed())
    assert cluster.finish(waiting) == claim.create_revision


@pytest.mark.parametrize("create", [RpcLock, RpcElection])
def test_rpc_fails_if_its_lease_was_revoked(cluster: Cluster, create: type[RpcLock]) -> None:
    holder, waiter = hold(cluster, create), create(cluster, cluster.follower)
    waiting = cluster.start(waiter.acquire())
    cluster.run(waiter.revoke())
    cluster.run(holder.release())
    with pytest.raises(GrpcError, match=r"session is expired|election: not leader"):
        cluster.finish(waiting)


def test_rpc_on_a_lagging_node_fails_if_its_lease_ended_after_the_release(cluster: Cluster) -> None:
    holder, waiter = hold(cluster, RpcLock), RpcLock(cluster, cluster.follower)
    waiting = cluster.start(waiter.acquire())
    cluster.delay_follower()
    cluster.run(holder.release())
    cluster.sleep(0.2)
    cluster.run(waiter.revoke())
    cluster.set_round_trip(0.001)
    with pytest.raises(GrpcError, match="session is expired"):
        cluster.finish(waiting)


@pytest.mark.parametrize("create", [RpcLock, RpcElection])
def test_rpc_fails_if_its_lease_ended_before_its_node_applied_the_claim(
    cluster: Cluster, create: type[RpcLock]
) -> None:
    waiter = create(cluster, cluster.follower)
    cluster.delay_follower()
    waiting = cluster.start(waiter.acquire())
    cluster.sleep(0.2)
    cluster.run(waiter.revoke())
    hold(cluster, create)
    cluster.set_round_trip(0.001)
    with pytest.raises(GrpcError, match=r"session is expired|election: not leader"):
        cluster.finish(waiting)
