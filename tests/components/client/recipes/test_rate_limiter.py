"""Tests for the rate limiter recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio

import pytest

import quorate
from tests.support.client.lost_responses import drop_responses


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


def test_fast_clock_blocks_name_only_until_lease_expires(address: str) -> None:
    ahead = FakeClock()
    ahead.now_s += 3600
    with (
        quorate.Client(address, wall_clock=FakeClock()) as client,
        quorate.Client(address, wall_clock=ahead) as skewed_client,
    ):
        assert skewed_client.limiter("future", limit=1, per=60).hit()
        assert client.limiter("future", limit=1, per=60).hit().retry_after > 3600
        # Simulate the expiry of the key's lease.
        client.delete("quorate/limits/future/60")
        assert client.limiter("future", limit=1, per=60).hit()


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
