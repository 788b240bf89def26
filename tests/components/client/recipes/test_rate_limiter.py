"""Tests for the rate limiter recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

import quorate
from tests.support.client.lost_responses import drop_responses
from tests.support.earlier_client import EarlierClient


class FakeClock:
    """A wall clock that the test advances manually."""

    now_s = 1_700_000_000.0

    def __call__(self) -> float:
        return self.now_s


def test_limit_holds_in_every_sliding_window(address: str) -> None:
    clock = FakeClock()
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
        # Expect five hits per 21 s, because a hit expires up to one twentieth of the window late.
        assert len(accepted) >= 5 * 280 / 21.7


def test_rejected_hit_reports_retry_after(address: str) -> None:
    clock = FakeClock()
    with quorate.Client(address, wall_clock=clock) as client:
        limiter = client.limiter("again", limit=2, per=10)
        assert [limiter.hit().remaining, limiter.hit().remaining] == [1, 0]
        rejected = limiter.hit()
        assert not rejected and rejected.remaining == 0
        clock.now_s += rejected.retry_after - 0.01
        assert not limiter.hit()
        clock.now_s += 0.02
        assert limiter.hit()
        # A lower limit counts the hits that the higher limit accepted.
        assert not client.limiter("again", limit=1, per=10).hit()


async def hit_concurrently(address: str) -> None:
    async with quorate.AsyncClient(address) as lossy_client, quorate.AsyncClient(address) as other:
        lost = drop_responses(lossy_client, every=3)
        hits = [
            client.limiter("at once", limit=30, per=1000).hit() for _ in range(40) for client in (lossy_client, other)
        ]
        assert sum(map(bool, await asyncio.gather(*hits))) == 30
        for number in range(10):
            assert (await lossy_client.limiter(f"slow {number}", limit=1, per=1000).hit()).accepted
        assert lost


def test_limit_is_exact_under_contention(address: str) -> None:
    asyncio.run(hit_concurrently(address))


def test_rejected_hit_writes_nothing(address: str) -> None:
    with quorate.Client(address) as client:
        limiter = client.limiter("attacked", limit=1, per=1000)
        assert limiter.hit()
        before = client.put("elsewhere", 1)
        assert not any(limiter.hit() for _ in range(100))
        assert client.put("elsewhere", 2) == before + 1


@pytest.mark.parametrize("error_s", [3600, -3600])
def test_wrong_clock_neither_blocks_nor_lifts_the_limit_of_other_clients(address: str, error_s: int) -> None:
    clock, accepted = FakeClock(), list[float]()
    with (
        quorate.Client(address, wall_clock=clock) as client,
        quorate.Client(address, wall_clock=lambda: clock() + error_s) as skewed_client,
    ):
        limiter, skewed = (each.limiter(f"skew {error_s}", limit=2, per=60) for each in (client, skewed_client))
        for step in range(60):
            if hit := (skewed if step % 7 == 0 else limiter).hit():
                accepted.append(clock.now_s)
            assert hit.retry_after <= 63
            clock.now_s += 10
    assert len(accepted) >= 16
    # The first hit of the faster clock may expire the earlier ones.
    assert all(after - first >= 60 for first, after in zip(accepted[1:], accepted[3:], strict=False))


@pytest.mark.parametrize("error_s", [3600, -3600])
@pytest.mark.parametrize("has_expired", [False, True])
def test_corrected_clock_does_not_lift_the_limit(address: str, error_s: int, has_expired: bool) -> None:
    clock, wrong_clock, name = FakeClock(), FakeClock(), f"corrected {error_s} {has_expired}"
    wrong_clock.now_s += error_s
    with (
        quorate.Client(address, wall_clock=clock) as first,
        quorate.Client(address, wall_clock=clock) as newcomer,
        quorate.Client(address, wall_clock=wrong_clock) as wrong,
    ):
        limiter, new, corrected = (each.limiter(name, limit=5, per=60) for each in (first, newcomer, wrong))
        assert all(each.hit() for each in (limiter, corrected, limiter))
        clock.now_s = wrong_clock.now_s = clock.now_s + 55
        if has_expired:
            first.delete(f"quorate/limits/{name}/60")
        assert sum(new.hit().accepted for _ in range(5)) >= 2
        clock.now_s = wrong_clock.now_s = clock.now_s + 15
        accepted = sum(each.hit().accepted for each in [limiter] * 5 + [corrected] * 5)
        assert accepted <= (0 if has_expired else 3)


def test_client_whose_slow_clock_is_corrected_expires_no_hits(address: str) -> None:
    clock, slow_clock = FakeClock(), FakeClock()
    slow_clock.now_s -= 3600
    with quorate.Client(address, wall_clock=clock) as first, quorate.Client(address, wall_clock=slow_clock) as slow:
        limiter, corrected = (each.limiter("slow clock", limit=2, per=60) for each in (first, slow))
        assert limiter.hit() and corrected.hit()
        slow_clock.now_s = clock.now_s
        assert not corrected.hit()


@pytest.mark.integration
def test_limit_is_shared_with_an_earlier_client(
    quorate_server: quorate.Server, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old = earlier_client(quorate_server.address)
    assert old.run("(limiter := client.limiter('shared', limit=100, per=3600)).hit().accepted")
    old.start("sum(limiter.hit().accepted for _ in range(100))")
    with quorate.Client(quorate_server.address) as client:
        accepted = sum(client.limiter("shared", limit=100, per=3600).hit().accepted for _ in range(100))
    assert accepted + old.result() == 99


def test_windows_with_same_name_are_counted_separately(address: str) -> None:
    clock = FakeClock()
    with quorate.Client(address, wall_clock=clock) as client:
        short, long = client.limiter("two", limit=2, per=60), client.limiter("two", limit=3, per=3600)
        assert [bool(short.hit() and long.hit()) for _ in range(3)] == [True, True, False]
        clock.now_s += 70
        assert [bool(short.hit() and long.hit()) for _ in range(2)] == [True, False]
        assert not client.limiter("two", limit=3, per=3600.0).hit()


def test_limiter_key_expires_automatically(address: str) -> None:
    with quorate.Client(address) as client:
        assert client.limiter("short", limit=1, per=0.01).hit()
        entry = client.get("quorate/limits/short/0.01")
        assert entry is None or entry.lease


def test_zero_limit_or_window_is_rejected(address: str) -> None:
    with quorate.Client(address) as client:
        with pytest.raises(ValueError, match="at least 1"):
            client.limiter("none", limit=0, per=1)
        with pytest.raises(ValueError, match="more than 0 seconds"):
            client.limiter("none", limit=1, per=0)


def test_deleting_key_resets_limit(quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Client(quorate_server.address) as client:
        limiter = client.limiter("locked out", limit=1, per=3600)
        assert [bool(limiter.hit()) for _ in range(2)] == [True, False]
        client.delete("quorate/limits/locked out/3600")
        monkeypatch.setattr("quorate.client.recipes.rate_limiter.CACHE_TTL_S", 0)
        assert limiter.hit()
