"""Rate limits, against Quorate and etcd."""

from __future__ import annotations

import asyncio

import pytest

import quorate
from tests.support.client.lost_responses import lose_answers


class Clock:
    now_s = 1_700_000_000.0

    def __call__(self) -> float:
        return self.now_s


def test_never_more_than_the_limit_in_any_time_span(address: str) -> None:
    clock = Clock()
    with quorate.Client(address, wall_clock=clock) as client:
        accepted: list[float] = []
        for _ in range(400):
            clock.now_s += 0.7
            limiter = client.limiter("login:ann", limit=5, per=20)
            if hit := limiter.hit():
                accepted.append(clock.now_s)
                assert hit.remaining >= 0
            else:
                assert 0 < hit.retry_after <= 21
        assert all(after - first >= 20 for first, after in zip(accepted, accepted[5:], strict=False))
        # Five in 21 s, for a hit is forgotten up to one twentieth late.
        assert len(accepted) >= 5 * 280 / 21.7


def test_it_says_when_to_come_again(address: str) -> None:
    clock = Clock()
    with quorate.Client(address, wall_clock=clock) as client:
        limiter = client.limiter("again", limit=2, per=10)
        assert [limiter.hit().remaining, limiter.hit().remaining] == [1, 0]
        refused = limiter.hit()
        assert not refused and refused.remaining == 0
        clock.now_s += refused.retry_after - 0.01
        assert not limiter.hit()
        clock.now_s += 0.02
        assert limiter.hit()
        # A lower limit counts what the higher one let in.
        assert not client.limiter("again", limit=1, per=10).hit()


async def hit_at_once(address: str) -> None:
    async with quorate.AsyncClient(address) as one, quorate.AsyncClient(address) as other:
        lost = lose_answers(one, every=3)
        hits = [client.limiter("at once", limit=30, per=1000).hit() for _ in range(40) for client in (one, other)]
        assert sum(map(bool, await asyncio.gather(*hits))) == 30
        for number in range(10):
            assert (await one.limiter(f"slow {number}", limit=1, per=1000).hit()).accepted
        assert lost


def test_the_limit_is_exact_among_many(address: str) -> None:
    asyncio.run(hit_at_once(address))


def test_a_refusal_costs_the_cluster_nothing(address: str) -> None:
    with quorate.Client(address) as client:
        limiter = client.limiter("attacked", limit=1, per=1000)
        assert limiter.hit()
        before = client.put("elsewhere", 1)
        assert not any(limiter.hit() for _ in range(100))
        assert client.put("elsewhere", 2) == before + 1


def test_a_clock_that_is_ahead_blocks_a_name_only_for_a_while(address: str) -> None:
    ahead = Clock()
    ahead.now_s += 3600
    with quorate.Client(address, wall_clock=Clock()) as client, quorate.Client(address, wall_clock=ahead) as wrong:
        assert wrong.limiter("future", limit=1, per=60).hit()
        assert client.limiter("future", limit=1, per=60).hit().retry_after > 3600
        # Its lease has ended.
        client.delete("quorate/limits/future/60")
        assert client.limiter("future", limit=1, per=60).hit()


def test_each_window_of_a_name_has_its_own_count(address: str) -> None:
    clock = Clock()
    with quorate.Client(address, wall_clock=clock) as client:
        short, long = client.limiter("two", limit=2, per=60), client.limiter("two", limit=3, per=3600)
        assert [bool(short.hit() and long.hit()) for _ in range(3)] == [True, True, False]
        clock.now_s += 70
        assert [bool(short.hit() and long.hit()) for _ in range(2)] == [True, False]
        assert not client.limiter("two", limit=3, per=3600.0).hit()


def test_a_name_disappears_by_itself(address: str) -> None:
    with quorate.Client(address) as client:
        assert client.limiter("short", limit=1, per=0.01).hit()
        entry = client.get("quorate/limits/short/0.01")
        assert entry is None or entry.lease


def test_a_limit_must_allow_something(address: str) -> None:
    with quorate.Client(address) as client:
        with pytest.raises(ValueError, match="at least 1"):
            client.limiter("none", limit=0, per=1)
        with pytest.raises(ValueError, match="more than 0 seconds"):
            client.limiter("none", limit=1, per=0)


def test_a_deleted_limit_is_free_again(quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Client(quorate_server.address) as client:
        limiter = client.limiter("locked out", limit=1, per=3600)
        assert [bool(limiter.hit()) for _ in range(2)] == [True, False]
        client.delete("quorate/limits/locked out/3600")
        monkeypatch.setattr("quorate.client.recipes.rate_limiter.BELIEF_S", 0)
        assert limiter.hit()
