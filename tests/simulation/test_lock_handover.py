"""Scripted tests of lock handover in simulated time: its round trips, and the checks that make a local read safe."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import permutations
from random import Random
from typing import Any, Protocol, Self, TypeVar

import pytest

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.client import EtcdClient
from quorate.client.jobs.job import AsyncJob
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.lock import AsyncZnodeLock
from quorate.errors import LockLost
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.api import Service
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.harness.cluster import (
    CLIENT_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_host,
    node_host,
)
from quorate.simulation.runtime.scheduler import Simulation

pytestmark = pytest.mark.integration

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
        return max((each for each in keys if b"name/" in each.key), key=lambda each: each.create_revision)

    def delete(self, claim: pb.KeyValue) -> None:
        self.run(self.etcd(self.leader).delete_range(pb.DeleteRangeRequest(key=claim.key)))

    def recreate(self, claim: pb.KeyValue) -> None:
        self.delete(claim)
        self.run(self.etcd(self.leader).put(pb.PutRequest(key=claim.key, lease=claim.lease)))

    @contextmanager
    def unnoticed_by(self, client: AsyncClient) -> Iterator[None]:
        """Disconnect a client during the block, and compact the block's changes before it reconnects."""
        self.machine.loop.call_soon(client._context.etcd.suspend)
        self.sleep()
        yield
        operator = self.etcd(self.leader)
        revision = self.run(operator.put(pb.PutRequest(key=b"other"))).header.revision
        self.run(operator.compact(pb.CompactionRequest(revision=revision)))
        self.machine.loop.call_soon(client._context.etcd.resume)
        self.sleep(1)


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

    def retry_on(self, cluster: Cluster, host: str) -> Self:
        """Return a caller with the same lease, and therefore the same key."""
        retry = type(self)(cluster, host)
        retry._lease = self._lease
        return retry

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


# --- keys that are deleted and created again -------------------------------------------------


@pytest.mark.parametrize("create", [lock, election, writer, last_permit, RpcLock, RpcElection])
def test_recreated_predecessor_is_behind_the_waiter(cluster: Cluster, create: LockFactory) -> None:
    hold(cluster, create)
    claim = cluster.newest_claim()
    waiting = cluster.start(create(cluster, cluster.follower).acquire())
    cluster.network.cut(cluster.leader, cluster.follower)
    cluster.recreate(claim)
    cluster.network.heal(cluster.leader, cluster.follower)
    cluster.finish(waiting)


@pytest.mark.parametrize("create", [lock, election, writer, last_permit])
def test_waiter_whose_claim_was_recreated_rejoins_at_the_back(cluster: Cluster, create: LockFactory) -> None:
    holder, successor = hold(cluster, create), create(cluster, cluster.leader)
    waiting = cluster.start(create(cluster, cluster.follower).acquire())
    claim = cluster.newest_claim()
    successor_waiting = cluster.start(successor.acquire())
    cluster.network.cut(cluster.leader, cluster.follower)
    cluster.recreate(claim)
    cluster.network.heal(cluster.leader, cluster.follower)
    cluster.run(holder.release())
    cluster.sleep(1)
    assert successor_waiting.done() and not waiting.done()
    cluster.run(successor.release())
    cluster.finish(waiting)


def test_holder_notices_that_its_claim_was_recreated_before_a_compaction(cluster: Cluster) -> None:
    client = cluster.client(cluster.leader)
    cluster.run((holder := client.lock("name")).acquire())
    with cluster.unnoticed_by(client):
        cluster.recreate(cluster.newest_claim())
    assert not holder.held


def test_recreated_claim_does_not_satisfy_a_transaction(cluster: Cluster) -> None:
    client = cluster.client(cluster.leader)
    cluster.run((holder := client.lock("name")).acquire())
    (transaction := client.transaction()).require(holder)
    cluster.recreate(cluster.newest_claim())
    with pytest.raises(LockLost):
        cluster.run(transaction.commit())


def test_barrier_that_was_closed_again_before_a_compaction_releases_its_waiter(cluster: Cluster) -> None:
    client, barrier = cluster.client(cluster.leader), cluster.client(cluster.leader).barrier("name")
    cluster.run(barrier.close())
    waiting = cluster.start(client.barrier("name").wait())
    with cluster.unnoticed_by(client):
        cluster.run(barrier.close())
    assert not waiting.done()
    with cluster.unnoticed_by(client):
        cluster.run(barrier.open())
        cluster.run(barrier.close())
    assert waiting.done()


def test_double_barrier_participant_rejoins_and_keeps_the_lowest_count(cluster: Cluster) -> None:
    client = cluster.client(cluster.leader)
    waiting = cluster.start(client.double_barrier("name", count=2).enter())
    cluster.delete(cluster.newest_claim())
    assert cluster.run(client.double_barrier("name", count=10).enter()) == cluster.finish(waiting)


def test_double_barrier_replaces_the_failed_round_of_an_old_client(cluster: Cluster) -> None:
    client = cluster.client(cluster.leader)
    # Commit fc94db04 left this value when the block of its only participant raised an exception.
    cluster.run(client.put("quorate/double-barriers/name/round", b'{"d54fdf782a3f1d0.6":"old"}'))
    first, second = (client.double_barrier("name", count=2) for _ in range(2))
    waiting = cluster.start(first.enter())
    assert not cluster.run(second.holders())
    assert cluster.run(second.enter()) == cluster.finish(waiting)


@pytest.mark.parametrize("create", [RpcLock, RpcElection])
def test_rpc_whose_claim_was_recreated_fails_and_keeps_the_new_claim(cluster: Cluster, create: type[RpcLock]) -> None:
    holder, old = hold(cluster, create), create(cluster, cluster.follower)
    new = old.retry_on(cluster, cluster.leader)
    old_call = cluster.start(old.acquire())
    cluster.network.cut(cluster.leader, cluster.follower)
    cluster.delete(cluster.newest_claim())
    new_call = cluster.start(new.acquire())
    cluster.network.heal(cluster.leader, cluster.follower)
    with pytest.raises(GrpcError, match=r"session is expired|election: not leader"):
        cluster.finish(old_call)
    cluster.sleep()
    cluster.run(holder.release())
    cluster.finish(new_call)


@pytest.mark.parametrize("create", [RpcLock, RpcElection])
@pytest.mark.parametrize("retry", ["waits", "is granted", "recreates the key", "is cancelled"])
def test_cancelled_rpc_does_not_release_the_lock_of_another_call(
    cluster: Cluster, create: type[RpcLock], retry: str
) -> None:
    holder, lagging = hold(cluster, create), create(cluster, cluster.follower)
    winner = lagging.retry_on(cluster, cluster.leader)
    calls = [cluster.start(winner.acquire())] if retry == "is cancelled" else []
    cancelled = cluster.start(lagging.acquire())
    if retry == "waits":
        calls.append(cluster.start(winner.acquire()))
    cluster.network.cut(cluster.leader, cluster.follower)
    if retry == "recreates the key":
        cluster.delete(cluster.newest_claim())
    cluster.run(holder.release())
    cluster.run(asyncio.wait_for(calls[0], None) if calls else winner.acquire())
    cancelled.cancel()
    cluster.sleep()
    cluster.network.heal(cluster.leader, cluster.follower)
    cluster.sleep(1)
    waiting = cluster.start(create(cluster, cluster.leader).acquire())
    cluster.run(winner.release())
    cluster.finish(waiting)


@pytest.mark.parametrize("create", [RpcLock, RpcElection])
def test_claim_is_withdrawn_when_an_rpc_and_its_retry_are_cancelled(cluster: Cluster, create: type[RpcLock]) -> None:
    holder, waiter = hold(cluster, create), create(cluster, cluster.follower)
    for call in [cluster.start(waiter.acquire()) for _ in range(2)]:
        assert not call.done()
        call.cancel()
        cluster.sleep()
    cluster.run(holder.release())
    hold(cluster, create)


# --- semaphores and queues -------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(3))
def test_semaphore_grants_exactly_the_claims_within_their_limit(cluster: Cluster, seed: int) -> None:
    random, clients = Random(seed), [cluster.client(host) for host in cluster.hosts]
    queue: list[tuple[AsyncBaseLock, int, asyncio.Task[int]]] = []
    for step in range(80):
        if not queue or random.random() < (0.8 if step < 40 else 0.2):
            limit = random.randint(3 - seed, 3)
            permit: AsyncBaseLock = random.choice(clients).semaphore("name", limit=limit).permit()
            queue.append((permit, limit, cluster.simulation.start(cluster.machine, permit.acquire())))
        else:
            permit, _, task = queue.pop(random.randrange(min(len(queue), random.choice([3, 99]))))
            if not task.cancel():
                cluster.run(permit.release())
        cluster.sleep()
        assert [each.held for each, _, _ in queue] == [index < limit for index, (_, limit, _) in enumerate(queue)]
    for _, _, task in queue:
        task.cancel()


def test_disconnected_waiter_occupies_only_its_own_permit(cluster: Cluster) -> None:
    absent, client = cluster.client(cluster.leader), cluster.client(cluster.leader)
    holders = [hold(cluster, lambda *_: client.semaphore("name", limit=2).permit()) for _ in range(2)]
    first, second = (cluster.start(each.semaphore("name", limit=2).permit().acquire()) for each in (absent, client))
    with cluster.unnoticed_by(absent):
        for holder in holders:
            cluster.run(holder.release())
        cluster.sleep()
        assert second.done() and not first.done()
    assert first.result() < second.result()


def test_slow_promotion_of_due_jobs_is_not_reported_as_an_outage(cluster: Cluster) -> None:
    queue = cluster.client(cluster.follower).queue("name")
    queue._policy._wall_clock = lambda: cluster.simulation.now_s
    cluster.run(queue.put_many(range(600), delay=1))
    cluster.run(queue.put("urgent", priority=1, delay=1))
    cluster.sleep(2)
    cluster.set_round_trip(0.1)
    assert cluster.run(queue._next_job(timeout=0)).value == "urgent"


def test_get_obeys_its_timeout_and_the_priorities_of_many_due_jobs(cluster: Cluster) -> None:
    queue = cluster.client(cluster.follower).queue("name")
    queue._policy._wall_clock = lambda: cluster.simulation.now_s
    cluster.run(queue.put_many(range(3000), delay=1))
    cluster.run(queue.put("urgent", priority=1, delay=1))
    cluster.sleep(2)
    cluster.set_round_trip(0.02)
    for expected in "urgent", 0:
        started_s = cluster.simulation.now_s
        assert cluster.run(queue._next_job(timeout=1)).value == expected
        assert cluster.simulation.now_s - started_s < 1.25


def test_distant_worker_gets_jobs_beside_faster_ones(cluster: Cluster) -> None:
    near, far = (cluster.client(host).queue("name") for host in (cluster.leader, cluster.follower))
    cluster.run(near.put_many(range(3000)))
    cluster.network.link(cluster.leader, cluster.follower).delay_s = (0.03, 0.03)

    async def work() -> None:
        while True:
            await asyncio.gather(*[near.get(timeout=0) for _ in range(16)])
            await asyncio.sleep(0.01)

    working = cluster.start(work())
    cluster.run(far._next_job(timeout=0))
    assert cluster.run(near.counts()).waiting > 0
    working.cancel()


@pytest.mark.parametrize("burst_size", [48, 96])
def test_distant_worker_overtakes_no_job_at_the_end_of_a_burst(cluster: Cluster, burst_size: int) -> None:
    near, far = (cluster.client(host).queue("name") for host in (cluster.leader, cluster.follower))
    cluster.run(near.put_many(range(3000)))
    cluster.network.link(cluster.leader, cluster.follower).delay_s = (0.03, 0.03)
    taken = [cluster.run(far._next_job()).value]
    far._consumer._candidate_count = far._consumer._stride = 16  # as after many lost takes
    claim = far._consumer._claim_jobs
    bursts = [burst_size]

    async def claim_after_burst(
        jobs: list[pb.KeyValue], count: int, conditions: Sequence[pb.Compare] = ()
    ) -> list[AsyncJob]:
        while bursts:
            taken.extend(job.value for job in await asyncio.gather(*[near.get() for _ in range(bursts.pop())]))
        return await claim(jobs, count, conditions)

    async def take_concurrently() -> list[AsyncJob]:
        return await asyncio.gather(*[far.get() for _ in range(8)])

    far._consumer._claim_jobs = claim_after_burst  # type: ignore[method-assign]
    jobs = cluster.run(take_concurrently())
    assert sorted(taken + [job.value for job in jobs]) == [*range(1 + burst_size + 8)]
    assert cluster.run(near.counts()).in_flight == 1 + burst_size + 8
    assert {job.attempt for job in jobs} == {1}
