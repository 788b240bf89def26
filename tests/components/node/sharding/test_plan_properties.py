"""Property tests of the planner with unequal quotas, replicas of unequal size, lost nodes and drains."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from quorate.node.sharding.decisions import Move
from quorate.services.membership.commands import Drain, PlaceShard, Rebalance
from quorate.services.membership.sharding import replica_sets
from tests.support.shard_planning import Sharded, View

pytestmark = pytest.mark.integration


class Scenario:
    """A random cluster, with a model of its quotas that shares no code with the planner."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.members = range(1, random.randint(4, 8) + 1)
        count = random.choice([1, 3, 3])
        placements = {shard: tuple(sorted(random.sample(self.members, count))) for shard in range(random.randint(2, 9))}
        self.cluster = Sharded(len(self.members), placements)
        self.quota_bytes = {node: random.choice([400, 800, 1000, 1000, 2000]) for node in self.members}
        self.shard_bytes = {shard: random.choice([0, 10, 50, 100, 200, 450]) for shard in placements}
        self.lost = frozenset(random.sample(self.members, random.choice([0, 0, 1])))
        self.down = self.lost.union(random.sample(self.members, random.choice([0, 0, 0, 1])))
        self.stay_full = frozenset[int]()

    def usage(self, *, counts_leaving: bool = False) -> dict[int, tuple[int, int]]:
        """Return the used bytes and the enforced quota of each node that stays, once the running moves have ended."""
        staying = {*self.members}.difference(
            () if counts_leaving else {*self.lost, *self.cluster.store.sharding.draining}
        )
        holders = [staying.intersection(nodes) for nodes in self.cluster.nodes()]
        return {
            node: (
                sum(self.shard_bytes[shard] for shard, nodes in enumerate(holders) if node in nodes),
                min(self.quota_bytes[each] for each in {node}.union(*[nodes for nodes in holders if node in nodes])),
            )
            for node in staying
        }

    def overfilled(self) -> set[int]:
        return {node for node, (used, quota) in self.usage().items() if used > quota * 9 // 8}

    def view(self) -> View:
        """A node still enforces the quota of a leaving node with which it shares a shard."""
        live, usage = frozenset(self.members) - self.down, self.usage(counts_leaving=True)
        full = live.intersection(node for node, (used, quota) in usage.items() if used >= quota) | self.stay_full
        return View(live, full, self.lost, self.lost, self.quota_bytes, self.shard_bytes, at_quota=full)

    def apply(self, command: PlaceShard, is_rebuild: bool) -> None:
        """Start a move, and check that it overfills no node. A rebuild obeys only its target's own hard limit."""
        overfilled, previous = self.overfilled(), self.cluster.nodes()[command.shard]
        self.cluster.apply_ok(command)
        for target in {*command.nodes} - {*previous}:
            own_bytes = self.quota_bytes[target]
            assert self.usage()[target][0] <= (own_bytes * 9 // 8 if is_rebuild else own_bytes)
        assert is_rebuild or self.overfilled() <= overfilled

    def settle(self) -> None:
        """Run the controller until it has nothing to do. Moves finish at random times."""
        for _ in range(200):
            command = self.cluster.command(self.view())
            if isinstance(command, PlaceShard):
                self.apply(command, is_rebuild=not self.lost.isdisjoint(self.cluster.nodes()[command.shard]))
            elif command is not None:
                self.cluster.apply_ok(command)
            elif not any(each.is_changing for each in replica_sets(self.cluster.store).values()):
                return
            if command is None or self.random.random() < 0.3:
                self.cluster.finish()
        pytest.fail("the moves do not end")


scenarios = st.integers(0, 1 << 32).map(lambda seed: Scenario(Random(seed)))


@given(scenarios, st.sampled_from(["nothing", "rebalance", "drain"]))
def test_automatic_moves_end_and_overfill_no_node(scenario: Scenario, change: str) -> None:
    if change != "nothing":
        scenario.cluster.apply_ok(Rebalance() if change == "rebalance" else Drain(1))
    scenario.settle()


@given(scenarios)
def test_accepted_move_overfills_no_node(scenario: Scenario) -> None:
    for shard, nodes in enumerate(scenario.cluster.nodes()):
        move = Move(shard, scenario.random.choice(nodes), scenario.random.choice(scenario.members))
        if isinstance(command := scenario.cluster.plan(scenario.view(), move).command, PlaceShard):
            scenario.apply(command, is_rebuild=move.source in scenario.lost)


@given(scenarios)
def test_accepted_drain_completes(scenario: Scenario) -> None:
    """The nodes that were full stay so. Otherwise the planner, which is greedy, may choose targets that pack worse."""
    node, scenario.stay_full = scenario.random.choice(scenario.cluster.nodes()[0]), scenario.view().full
    assume(scenario.cluster.plan(scenario.view(), Drain(node)).command is not None)
    scenario.cluster.apply_ok(Drain(node))
    scenario.settle()
    assert not any(node in nodes for nodes in scenario.cluster.nodes())
