"""Tests for the livelock of dueling proposers (Paxos Made Simple, section 2.4), and for the back-off that ends it."""

from __future__ import annotations

from random import Random

import pytest

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.replica import Message, NodeId
from quorate.lab.textbook.single_decree_paxos.hard_state import decode_proposer
from quorate.lab.textbook.single_decree_paxos.messages import Accept
from tests.support.single_decree_paxos.environment import Environment


class NoBackOff:
    """A random source that always returns the shortest wait, which disables back-off."""

    def randrange(self, start: int, stop: int) -> int:
        return start


class SlowAccepts:
    """A fault model in which an `Accept` takes 30 ms, as if its value were large, and any other message takes 10 ms."""

    def delivery_delays_ms(self, sender: NodeId, to: NodeId, message: Message) -> list[int]:
        return [30 if isinstance(message, Accept) else 10]

    def write_ms(self) -> int:
        return 0


def duel(random: RandomSource, acceptors: int) -> Environment:
    """Start proposer 2 after proposer 1 has received its promises, but before its `Accept` messages arrive."""
    return Environment(tuple(range(3, 3 + acceptors)), {1: 0, 2: 25}, SlowAccepts(), random)


@pytest.mark.integration
@pytest.mark.parametrize("acceptors", [1, 3])
def test_proposers_livelock_without_back_off(acceptors: int) -> None:
    env = duel(NoBackOff(), acceptors)
    env.run(until_ms=60_000)
    assert env.checker.accepted == {}
    # This is a livelock, not a deadlock: every 50 ms, each proposer starts a ballot above the other's.
    rounds = [host.durable["proposer"] for host in env.hosts.values() if host.node in (1, 2)]
    assert [decode_proposer(state) > 1_000 for state in rounds] == [True, True]


@pytest.mark.parametrize("acceptors", [1, 3])
def test_random_back_off_lets_one_proposer_succeed(acceptors: int) -> None:
    for seed in range(100):
        env = duel(Random(seed), acceptors)
        env.run(until_ms=5_000, stop_when=env.have_all_learned)
        assert env.have_all_learned()
        assert len(env.checker.chosen) == 1
