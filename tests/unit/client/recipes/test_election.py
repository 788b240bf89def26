"""Elections, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from tests.support.client.recipe_helpers import LIMIT_S, end_all_sessions, end_sessions, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_one_leads_and_resigns_at_the_end_of_the_block(client: quorate.Client) -> None:
    election = client.election("scheduler")
    assert election.leader() is None
    tokens = []
    for value in None, "10.0.0.7:8000":
        with client.election("scheduler", value=value, ttl=10, timeout=LIMIT_S) as term:
            leader = election.leader()
            assert leader is not None and (leader.token, leader.value) == (term.token, value or "tester")
            with pytest.raises(quorate.NotAcquired, match="leadership 'scheduler' was not to be had at once"):
                client.election("scheduler", timeout=0).acquire()
            assert term.held
            tokens.append(term.token)
    assert tokens[0] < tokens[1]
    assert election.leader() is None


def test_a_lost_leadership_is_an_error_of_its_own(client: quorate.Client, address: str) -> None:
    lost: list[str] = []
    with pytest.raises(quorate.LeadershipLost), client.election("fragile") as term:
        term.on_lost(lambda: lost.append("callback"))
        end_sessions(address)
        with pytest.raises(quorate.LeadershipLost):
            next(client.watch("nobody writes this"))
        assert not term.held
    client.get("something")
    assert lost == ["callback"]


def test_observers_need_not_stand(client: quorate.Client) -> None:
    observed = client.election("observed").observe()
    told: list[int] = []

    def observe() -> None:
        told.extend(next(observed).token for _ in range(3))

    tokens = []
    with in_threads(observe):
        for _ in range(3):
            with client.election("observed") as term:
                tokens.append(term.token)
    assert told == tokens


async def observe_over_lost_connections(address: str) -> None:
    async with quorate.AsyncClient(address) as observer, quorate.AsyncClient(address) as client:
        leaders = observer.election("seen").observe()
        for number in range(5):
            async with client.election("seen", value={"number": number}) as term, asyncio.timeout(LIMIT_S):
                leader = await anext(leaders)
                assert (leader.token, leader.value) == (term.token, f'{{"number":{number}}}')
            observer._core.etcd.drop_connection()
        # Leaders that came and went meanwhile are told, too.
        tokens = []
        for _ in range(3):
            async with client.election("seen") as term:
                tokens.append(term.token)
        async with asyncio.timeout(LIMIT_S):
            assert [(await anext(leaders)).token for _ in tokens] == tokens


def test_observers_miss_nobody_over_lost_connections(address: str) -> None:
    asyncio.run(observe_over_lost_connections(address))


async def lose_it(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        with pytest.raises(quorate.LeadershipLost):
            async with client.election("fragile"):
                await end_all_sessions(address)
                await asyncio.sleep(LIMIT_S)
                pytest.fail("the body was not cancelled")


def test_a_lost_leadership_cancels_asynchronous_code(address: str) -> None:
    asyncio.run(lose_it(address))
