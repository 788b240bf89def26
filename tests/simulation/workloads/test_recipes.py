"""Recipes of `quorate.AsyncClient` under faults, and what their campaign stands on."""

from __future__ import annotations

import asyncio
import gc
import inspect

import pytest

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.client.shared.session import open_session
from quorate.simulation.runner.run import Options, run_seed
from quorate.simulation.user import ClientWorld, Simulate
from quorate.wire.etcd.messages import LeaseKeepAliveResponse
from tests.support.simulation import user_code
from tests.support.simulation.user_code import Failed

TTL_S = 3.0
SHORT = Options(service="recipes", clients=5, duration_s=10.0)


def test_recipes_keep_their_promises() -> None:
    outcome = run_seed(1, SHORT)
    assert outcome.violation is None, outcome.violation
    assert outcome.coverage["operations"] > 50


async def _count_lives(world: ClientWorld) -> None:
    """The lock of a client that is killed comes free, and the client comes back."""
    lives = world.shared.setdefault("lives", [])
    lives.append(world.number)
    async with quorate.AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock) as client:
        while not world.stopping:
            async with client.lock("one", ttl=1) as lock:
                with world.history.operation("hold", lock.token) as operation:
                    await asyncio.sleep(0.05)
                    operation.ok()
    world.coverage["lives"] = len(lives)


def test_a_killed_client_begins_anew(simulate: Simulate) -> None:
    coverage = simulate(_count_lives, service="etcd", seeds=1, clients=3, duration_s=10, faults=["crash"])
    assert coverage["clients crashed"]


async def _stand_still(world: ClientWorld) -> None:
    """For so long that the session is over, with an answer at hand by which it would go on."""

    class Late(EtcdClient):
        async def keep_alive(self, lease: int) -> LeaseKeepAliveResponse:
            answer = await super().keep_alive(lease)
            await world.block(0.8 * TTL_S)
            world.shared["was live"] = session.is_live
            return answer

    async with Late(world.servers, world.random) as etcd:
        session = await open_session(etcd, TTL_S, b"me", 10.0)
        await asyncio.sleep(TTL_S / 2)
        assert not world.shared["was live"] and not session.is_live


def test_a_session_that_is_over_stays_over(simulate: Simulate) -> None:
    simulate(_stand_still, service="etcd", seeds=1, clients=1, duration_s=TTL_S, faults="none")


async def _trust_the_lock(world: ClientWorld) -> None:
    """Wrong: after a standstill another client may have the lock, and have written."""
    async with quorate.AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock) as client:
        while not world.stopping:
            try:
                async with client.lock("one", ttl=1) as lock:
                    await world.block(world.random.choice([0.0, 3.0]))
                    newest = world.shared.setdefault("token", 0)
                    world.shared["token"] = lock.token
                    if lock.token < newest:
                        world.fail("order", "somebody writes too late")
            except quorate.QuorateError:
                await asyncio.sleep(0.1)
            world.progress()


def test_a_lock_without_a_fence_is_caught() -> None:
    with pytest.raises(Failed, match=r"check    order\n  seen     somebody writes too late"):
        user_code.simulate()(_trust_the_lock, service="etcd", seeds=1, duration_s=10, faults="none", shrink_tries=0)
    coroutines = [each for each in gc.get_objects() if inspect.iscoroutine(each)]
    left = [each for each in coroutines if each.cr_code is _trust_the_lock.__code__ and each.cr_frame is not None]
    assert not left, "the collector would run their `finally` in the middle of something else"


def test_an_unknown_service_is_refused() -> None:
    with pytest.raises(ValueError, match="service 'consul': expected zookeeper or etcd"):
        user_code.simulate()(_trust_the_lock, service="consul")
