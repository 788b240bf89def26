"""Tests for the choice of the client that gives way when a shared resource is used up."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.fair_share import ClientId, FairShare
from quorate.common.runtime.memory import WATCHES, MemoryBudget

CAPACITY = 90
ANN, BOB = ClientId("ann", "proxy"), ClientId("bob", "proxy")


def compete(requests: Iterable[ClientId]) -> Counter[ClientId | None]:
    """Return how much each client holds after these requests for one unit each."""
    share: FairShare[int] = FairShare()
    for number, client in enumerate(requests):
        if len(share) == CAPACITY:
            if (victim := share.find_victim(client)) is None:
                continue
            share.remove(victim)
        share.add(number, client)
    return Counter(map(share.client_of, share.holders()))


def test_one_client_may_use_everything_until_another_needs_it() -> None:
    assert compete([ANN] * 200) == {ANN: CAPACITY}
    assert compete([ANN] * 200 + [BOB] * 10 + [ANN] * 200) == {ANN: 80, BOB: 10}
    assert compete([ANN] * 200 + [BOB] * 200) == {ANN: 45, BOB: 45}


@pytest.mark.parametrize(("user", "expected"), [("eve", 45), ("", 80)])
def test_further_addresses_give_no_larger_share(user: str, expected: int) -> None:
    attack = [ClientId(user, f"host-{number}") for number in range(200)]
    assert compete([*attack, *[ANN] * 200, *attack])[ANN] == expected


def test_hosts_of_one_user_share_equally() -> None:
    first, second = ClientId("", "first"), ClientId("", "second")
    assert compete([first] * 200 + [second] * 200) == {first: 45, second: 45}


@given(st.lists(st.tuples(st.integers(0, 5), st.sampled_from([ANN, BOB, ClientId("", "a")]), st.integers(0, 3))))
def test_amounts_follow_their_holders(steps: list[tuple[int, ClientId, int]]) -> None:
    share: FairShare[int] = FairShare()
    expected: Counter[int] = Counter()
    for holder, client, amount in steps:
        if amount:
            share.add(holder, client, amount)
            expected[holder] += amount
        else:
            assert share.remove(holder) == expected.pop(holder, 0)
    assert {holder: share.remove(holder) for holder in list(share.holders())} == expected
    assert share.find_victim(ANN) is None and share.oldest_anonymous() is None


def test_reservation_evicts_a_connection_of_the_largest_client() -> None:
    budget = MemoryBudget(8 * 400).for_use(WATCHES)
    evicted: list[str] = []
    budget.client_of, budget.evict = lambda connection: ClientId(connection[:3], "proxy"), evicted.append
    assert [budget.reserve(f"eve-{number}", 100) for number in range(5)] == [True] * 4 + [False]
    assert budget.reserve("ann-0", 10) and budget.reserve("ann-1", 90)
    assert evicted == ["eve-3"] and not budget.reserve("eve-3", 1)
    budget.release("eve-3", 100)
    assert budget.used_bytes == 400 and not budget.reserve("eve-3", 1)
