"""Tests for the leader election recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions, revoke_all_sessions_sync


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_single_leader_resigns_when_block_exits(client: quorate.Client) -> None:
    election = client.election("scheduler")
    assert election.leader() is None
    tokens = []
    for value in None, "10.0.0.7:8000":
        with client.election("scheduler", value=value, ttl=10, timeout=TIMEOUT_S) as term:
            leader = election.leader()
            assert leader is not None and (leader.token, leader.value) == (term.token, value or "tester")
            with pytest.raises(quorate.NotAcquired, match="leadership 'scheduler' could not be acquired immediately"):
                client.election("scheduler", timeout=0).acquire()
            assert term.held
            tokens.append(term.token)
    assert tokens[0] < tokens[1]
    assert election.leader() is None


def test_session_loss_raises_leadership_lost(client: quorate.Client, address: str) -> None:
    lost: list[str] = []
    with pytest.raises(quorate.LeadershipLost), client.election("fragile") as term:
        term.on_lost(lambda: lost.append("callback"))
        revoke_all_sessions_sync(address)
        with pytest.raises(quorate.LeadershipLost):
            next(client.watch("nobody writes this"))
        assert not term.held
    client.get("something")
    assert lost == ["callback"]


def test_observer_sees_leaders_without_campaigning(client: quorate.Client) -> None:
    observed = client.election("observed").observe()
    observed_tokens: list[int] = []

    def observe() -> None:
        observed_tokens.extend(next(observed).token for _ in range(3))

    tokens = []
    with in_threads(observe):
        for _ in range(3):
            with client.election("observed") as term:
                tokens.append(term.token)
    assert observed_tokens == tokens


async def observe_over_lost_connections(address: str) -> None:
    async with quorate.AsyncClient(address) as observer, quorate.AsyncClient(address) as client:
        leaders = observer.election("seen").observe()
        for number in range(5):
            async with client.election("seen", value={"number": number}) as term, asyncio.timeout(TIMEOUT_S):
                leader = await anext(leaders)
                assert (leader.token, leader.value) == (term.token, f'{{"number":{number}}}')
            observer._context.etcd.drop_connection()
        # Leaders that were elected and resigned in the meantime are also reported.
        tokens = []
        for _ in range(3):
            async with client.election("seen") as term:
                tokens.append(term.token)
        async with asyncio.timeout(TIMEOUT_S):
            assert [(await anext(leaders)).token for _ in tokens] == tokens


def test_observer_misses_no_leader_across_reconnects(address: str) -> None:
    asyncio.run(observe_over_lost_connections(address))


async def lose_leadership(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        with pytest.raises(quorate.LeadershipLost):
            async with client.election("fragile"):
                await revoke_all_sessions(address)
                await asyncio.sleep(TIMEOUT_S)
                pytest.fail("the body was not cancelled")


def test_lost_leadership_cancels_async_block(address: str) -> None:
    asyncio.run(lose_leadership(address))
