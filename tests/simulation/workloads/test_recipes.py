"""Tests for the recipes of `quorate.AsyncClient` under faults, and for the simulator features they rely on."""

from __future__ import annotations

import asyncio
import gc
import inspect

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.shared.session import open_session
from quorate.net.wire.etcd.etcd_pb2 import LeaseKeepAliveResponse
from quorate.simulation import ClientWorld, Simulate
from quorate.simulation.runner.run import PlanOptions
from quorate.simulation.workloads.recipes import counters, queues, workload
from quorate.simulation.workloads.zookeeper.workload import ZooKeeperClients
from tests.support.simulation import user_code
from tests.support.simulation.seeds import run_seed
from tests.support.simulation.user_code import Failed

pytestmark = pytest.mark.integration


TTL_S = 3.0
SHORT = PlanOptions(service="recipes", clients=5, duration_s=10.0)


def test_recipes_workload_passes() -> None:
    result = run_seed(2, SHORT)
    assert result.violation is None, result.violation
    assert result.coverage["operations"] > 50


@pytest.mark.parametrize(
    ("clients_s", "inspection_s", "check"), [(30, 30, None), (50, 0, "liveness"), (0, 50, "liveness")]
)
def test_clients_and_final_inspection_have_separate_time_limits(
    monkeypatch: pytest.MonkeyPatch, clients_s: float, inspection_s: float, check: str | None
) -> None:
    monkeypatch.setattr(workload, "_check_liveness", lambda actor: asyncio.sleep(clients_s))
    monkeypatch.setattr(workload, "check_final_state", lambda shared, world: asyncio.sleep(inspection_s))
    result = run_seed(0, PlanOptions(service="recipes", clients=1, duration_s=1, faults=()))
    assert (result.violation and result.violation.check) == check


@pytest.mark.parametrize(("numbers", "check"), [((-1, -2), None), ((-1, -1), "liveness")])
def test_time_limit_of_inspection_restarts_after_each_distinct_job_and_after_the_queue(
    monkeypatch: pytest.MonkeyPatch, numbers: tuple[int, ...], check: str | None
) -> None:
    async def drain(jobs: queues.JobObservations, *_: object) -> None:
        for number in numbers:
            jobs.completing[number] = None
            await asyncio.sleep(30)

    monkeypatch.setattr(queues, "drain_and_check", drain)
    monkeypatch.setattr(counters, "check_counter", lambda *_: asyncio.sleep(30))
    result = run_seed(0, PlanOptions(service="recipes", clients=1, duration_s=1, faults=()))
    assert (result.violation and result.violation.check) == check


def test_inspection_does_not_extend_time_limit_of_another_service(monkeypatch: pytest.MonkeyPatch) -> None:
    run_client = ZooKeeperClients.run_client

    async def finish_late(clients: ZooKeeperClients, world: ClientWorld) -> None:
        await run_client(clients, world)
        await asyncio.sleep(50)

    monkeypatch.setattr(ZooKeeperClients, "run_client", finish_late)
    monkeypatch.setattr(workload, "_check_liveness", lambda actor: asyncio.sleep(30))
    result = run_seed(0, PlanOptions(service="zookeeper,recipes", clients=2, duration_s=1, faults=()))
    assert result.violation is not None and "all clients to finish" in str(result.violation)


async def _count_restarts(world: ClientWorld) -> None:
    """Take a lock repeatedly. If this client is killed, its lock is released and the client restarts."""
    starts = world.shared.setdefault("lives", [])
    starts.append(world.number)
    async with quorate.AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock) as client:
        while not world.stopping:
            async with client.lock("one", ttl=1) as lock:
                with world.history.operation("hold", lock.token) as operation:
                    await asyncio.sleep(0.05)
                    operation.ok()
    world.coverage["lives"] = len(starts)


def test_killed_client_is_restarted(simulate: Simulate) -> None:
    coverage = simulate(_count_restarts, service="etcd", seeds=1, clients=3, duration_s=10, faults=["crash"])
    assert coverage["clients crashed"]


async def _stall_past_ttl(world: ClientWorld) -> None:
    """Stall until the session expires, while holding a keep-alive response that would have extended it."""

    class StallingClient(EtcdClient):
        """A client that blocks its event loop after receiving each keep-alive response."""

        async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
            response = await super().keep_alive(lease)
            await world.block(0.8 * TTL_S)
            world.shared["was live"] = session.is_live
            return response

    async with StallingClient(world.servers, world.random) as etcd:
        session = await open_session(etcd, TTL_S, b"me", 10.0)
        await asyncio.sleep(TTL_S / 2)
        assert not world.shared["was live"] and not session.is_live


def test_late_keep_alive_does_not_revive_expired_session(simulate: Simulate) -> None:
    simulate(_stall_past_ttl, service="etcd", seeds=1, clients=1, duration_s=TTL_S, faults="none")


async def _lose_keep_alives(world: ClientWorld) -> None:
    class UnansweredClient(EtcdClient):
        """A client that receives no response to its keep-alives, although the server renews the lease."""

        async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
            response = await super().keep_alive(lease)
            await asyncio.Event().wait()
            return response

    async with UnansweredClient(world.servers, world.random) as etcd:
        session = await open_session(etcd, TTL_S, b"me", 10.0)
        await asyncio.sleep(TTL_S)
        assert not session.is_live


def test_unacknowledged_keep_alive_does_not_extend_session(simulate: Simulate) -> None:
    simulate(_lose_keep_alives, service="etcd", seeds=1, clients=1, duration_s=TTL_S, faults="none")


async def _write_without_fencing(world: ClientWorld) -> None:
    """Buggy client: after a stall, another client may have acquired the lock and written."""
    async with quorate.AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock) as client:
        while not world.stopping:
            try:
                async with client.lock("one", ttl=1) as lock:
                    await world.block(world.random.choice([0.0, 3.0]))
                    last_token = world.shared.setdefault("token", 0)
                    world.shared["token"] = lock.token
                    if lock.token < last_token:
                        world.fail("order", "a stale holder wrote")
            except quorate.QuorateError:
                await asyncio.sleep(0.1)
            world.progress()


def test_lock_without_fencing_is_detected() -> None:
    with pytest.raises(Failed, match=r"check    order\n  message  a stale holder wrote"):
        user_code.simulate()(
            _write_without_fencing, service="etcd", seeds=1, duration_s=10, faults="none", shrink_tries=0
        )
    coroutines = [candidate for candidate in gc.get_objects() if inspect.iscoroutine(candidate)]
    unfinished = [
        candidate
        for candidate in coroutines
        if candidate.cr_code is _write_without_fencing.__code__ and candidate.cr_frame is not None
    ]
    assert not unfinished, "the garbage collector would run their `finally` blocks during another run"


def test_unknown_service_is_rejected() -> None:
    with pytest.raises(ValueError, match="service 'consul': expected zookeeper or etcd"):
        user_code.simulate()(_write_without_fencing, service="consul")
