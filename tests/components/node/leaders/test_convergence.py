"""Enumerates small clusters and their faults, and checks that the leadership policy comes to rest.

The model has only the policy: a transfer takes effect at once. `test_placement` runs complete nodes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from itertools import combinations, pairwise, product
from random import Random

import pytest
from msgspec.structs import replace

from quorate.node.leaders import policy
from quorate.node.leaders.core import best_core, count_lost_quorums, find_cores
from quorate.node.leaders.policy import BalancedGroup, Fault, History, LedGroup, Transfer, View
from quorate.node.replication.messages import Fitness

Links = tuple[tuple[int, int], ...]
Health = tuple[tuple[str, ...], int, bool]
HEALTHY: Health = (), 0, False
FAILING: Health = ("etcd",), 0, False
FULL: Health = (), 1, False
STALLING: Health = (), 0, True
SINGLE_FAULTS = HEALTHY, FAILING, FULL, STALLING
ALL_FAULTS: list[Health] = [*product([(), ("etcd",)], range(3), [False, True])]
MINUTE_MS, HOUR_MS = 60_000, 3_600_000


def all_broken_links(count: int) -> Iterator[Links]:
    """Yield every set of broken links. A node without links is like one that is down."""
    links = [*combinations(range(count), 2)]
    for size in range(len(links) + 1):
        yield from combinations(links, size)


@cache
def connectivity(count: int, broken: Links, voter_sets: tuple[tuple[int, ...], ...]) -> list[Fitness]:
    nodes, reports = range(count), []
    unreachable = [tuple(peer for peer in nodes if (min(node, peer), max(node, peer)) in broken) for node in nodes]
    for missing in unreachable:
        core = best_core(find_cores({peer: unreachable[peer] for peer in nodes if peer not in missing}), voter_sets)
        reports.append(Fitness(missing, tuple(sorted({*nodes} - core)), count_lost_quorums(core, voter_sets)))
    return reports


class Model:
    """A cluster in which each node applies the policy to its own view. Group 0 is the cluster group."""

    def __init__(self, count: int, leader: int, shards: Sequence[tuple[int, ...]] = (), zone: Collection[int] = ()):
        self.nodes, self.zone = range(count), zone
        self.voters = (tuple(self.nodes), *shards)
        self.leaders = [leader if leader in voters else voters[0] for voters in self.voters]
        self.terms = [0] * len(self.voters)
        self.histories = [History() for _ in self.nodes]
        self.now_ms = HOUR_MS
        self.transfers_ms: list[int] = []
        self.lagging: Collection[int] = ()
        self.losers: Collection[int] = ()
        """The nodes that lose every election, which no report shows."""
        self.frozen_views: dict[int, dict[int, Fitness]] = {}
        self.inject((), [HEALTHY] * count)

    def inject(self, broken: Links, health: Sequence[Health]) -> None:
        self.links, self.health = connectivity(len(self.nodes), broken, self.voters), health

    def fitness(self, node: int) -> Fitness:
        links, has_stalled = self.links[node], self.histories[node].is_paused(self.now_ms, policy.STALLS)
        return Fitness(links.unreachable, links.outside_core, links.lost_quorums, *self.health[node], has_stalled)

    def reached(self, node: int) -> set[int]:
        return {*self.nodes}.difference(self.links[node].unreachable)

    def known(self, node: int) -> set[int]:
        return set[int]().union(*map(self.reached, self.reached(node)))

    def faults(self, node: int) -> list[Fault]:
        kinds = Fault.CANNOT_SERVE, Fault.FULL_DISK, Fault.SLOW_LOOP, Fault.BROKEN_LINK
        flags = *self.health[node], self.known(node) != self.reached(node)
        return [kind for kind, flag in zip(kinds, flags, strict=True) if flag]

    def group(self, group: int) -> LedGroup:
        voters, leader = self.voters[group], self.leaders[group]
        return LedGroup(group, "etcd", voters, len(voters) // 2 + 1, self.reached(leader) - {leader, *self.lagging})

    def has_quorum(self, group: int, node: int) -> bool:
        return 2 * len(self.reached(node).intersection(self.voters[group])) > len(self.voters[group])

    def view(self, node: int) -> View:
        reports = {peer: self.fitness(peer) for peer in self.known(node)} | self.frozen_views.get(node, {})
        leaders = {group: leader for group, leader in enumerate(self.leaders) if self.has_quorum(group, leader)}
        led = [self.group(group) for group in leaders if leaders[group] == node]
        balanced = {
            group: BalancedGroup(leader, self.terms[group], self.voters[group], group > 0)
            for group, leader in leaders.items()
            if (group or self.zone) and leader in self.reached(node)
        }
        peers = self.reached(node) if balanced and leaders.get(0) == node else set()
        willing = [peer for peer in peers if not self.faults(peer) and not self.histories[peer].is_paused(self.now_ms)]
        return View(self.now_ms, node, reports, self.zone, self.faults(node), led, balanced, willing)

    def step(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        for node, history in enumerate(self.histories):
            if node in self.leaders or history.faults or history.requests:
                history.observe(view := self.view(node))
                for transfer in policy.plan_leaders(view, history):
                    history.record(view, transfer)
                    self._apply(view, transfer)

    def _apply(self, view: View, transfer: Transfer) -> None:
        group, target, fault = transfer
        leader = self.leaders[group]
        if fault is None and not (
            view.balanced[group].term == self.terms[group]
            and policy.accepts_request(self.view(leader), self.group(group), target)
        ):
            return
        assert target in self.reached(leader) and target in self.voters[group]
        assert self.frozen_views or self.has_quorum(group, target)
        self.transfers_ms.append(self.now_ms)
        self.terms[group] += 1
        if target not in self.losers and self.has_quorum(group, target):
            self.leaders[group] = target

    def run(self, duration_ms: int, step_ms: int = 500) -> None:
        for _ in range(duration_ms // step_ms):
            self.step(step_ms)

    def settle(self, max_transfers: int) -> None:
        """Run until nothing moves although every wait has passed, so that no backoff can hide a cycle."""
        start, quiet_steps = len(self.transfers_ms), 0
        while quiet_steps < 3:
            count = len(self.transfers_ms)
            self.step(MINUTE_MS if quiet_steps < 2 else 2**60)
            quiet_steps = quiet_steps + 1 if count == len(self.transfers_ms) else 0
            assert len(self.transfers_ms) - start <= max_transfers, (self.links, self.health)

    def assert_best_leaders(self) -> None:
        for group, leader in enumerate(self.leaders):
            voters = [node for node in self.voters[group] if self.has_quorum(group, node)]
            if leader in voters:
                ranks = {node: policy.rank(self.fitness(node), self.group(group))[:-1] for node in voters}
                assert ranks[leader] == max(ranks.values()), (group, self.leaders, self.links, self.health)
                assert not self.health[leader][0] or all(self.health[node][0] for node in voters)


@pytest.mark.parametrize(
    ("count", "faults"),
    [
        pytest.param(3, SINGLE_FAULTS, id="3"),
        pytest.param(3, ALL_FAULTS, marks=pytest.mark.soak, id="3-combined"),
        pytest.param(4, SINGLE_FAULTS, marks=pytest.mark.integration, id="4"),
        pytest.param(5, [HEALTHY, FAILING], marks=pytest.mark.soak, id="5"),
    ],
)
def test_every_constant_set_of_faults_ends_with_the_best_leader(count: int, faults: Sequence[Health]) -> None:
    for broken, leader in product(all_broken_links(count), range(count)):
        if 2 * sum(leader in link for link in broken) >= count:
            continue  # This node cannot be the leader.
        for health in product(faults, repeat=count):
            model = Model(count, leader)
            model.inject(broken, health)
            model.settle(max_transfers=3)
            model.assert_best_leaders()


@pytest.mark.integration
@pytest.mark.parametrize("zone", [(), (0,), (2,), (1, 2)], ids=str)
def test_balancing_does_not_undo_a_transfer_for_a_fault(zone: tuple[int, ...]) -> None:
    for broken, health in product([(), ((0, 1),), ((0, 2),), ((1, 2),)], product(SINGLE_FAULTS, repeat=3)):
        model = Model(3, 0, [(0, 1, 2)] * 3, zone)
        model.inject(broken, health)
        model.settle(max_transfers=10)
        model.assert_best_leaders()
        if fit := {node for node in model.nodes if not model.faults(node)}:
            expected, loads = fit & {*zone} or fit, Counter(model.leaders[1:])
            assert loads.keys() == expected and max(loads.values()) - min(loads.values()) <= 1


@pytest.mark.integration
@pytest.mark.parametrize("seeds", [100, pytest.param(10_000, marks=pytest.mark.soak)])
def test_larger_clusters_come_to_rest_after_stale_views_and_with_a_lagging_voter(seeds: int) -> None:
    for random in map(Random, range(seeds)):
        nodes = range(random.randint(5, 7))
        model = Model(len(nodes), 0, [tuple(random.sample(nodes, 3)) for _ in range(4)], random.sample(nodes, 2))
        for _ in range(3):
            model.frozen_views = {a: {b: model.fitness(b) for b in random.sample(nodes, 2) if a != b} for a in nodes}
            broken = tuple(random.sample([*combinations(nodes, 2)], random.randint(0, 6)))
            model.inject(broken, [random.choice([HEALTHY, random.choice(ALL_FAULTS)]) for _ in nodes])
            model.run(3_000, 1_000)
        model.frozen_views, model.lagging = {}, [random.choice(nodes)]
        model.settle(max_transfers=100)


def test_relay_is_given_up_if_the_voter_behind_it_never_catches_up() -> None:
    model = Model(3, leader=1)
    model.lagging = [0]
    model.inject(((0, 1),), [HEALTHY, HEALTHY, FAILING])
    model.settle(max_transfers=2 * policy.MAX_RELAY_ATTEMPTS)
    assert model.leaders == [1] and model.transfers_ms


@pytest.mark.parametrize("fault", ["lost elections", "lost elections in the zone", "stalls as leader"])
def test_fault_that_only_a_transfer_reveals_is_probed_ever_more_rarely(fault: str) -> None:
    model = Model(3, leader=1, zone=[2] if "zone" in fault else [])
    model.losers = [2] if "lost" in fault else []
    for _ in range(6 * HOUR_MS // 10_000):
        health = [STALLING if "stalls" in fault and node in model.leaders else HEALTHY for node in model.nodes]
        model.inject(((0, 1),) if fault == "lost elections" else (), health)
        model.step(10_000)
    assert max(after - before for before, after in pairwise([*model.transfers_ms, model.now_ms])) > HOUR_MS


@pytest.mark.parametrize("period_ms", [2_000, 15_000, 2 * MINUTE_MS])
@pytest.mark.parametrize("zone", [(), (0,)], ids=str)
@pytest.mark.parametrize("fault", [HEALTHY, FAILING, FULL, STALLING], ids=["link", "service", "disk", "stalls"])
def test_flapping_fault_stops_moving_the_leader(fault: Health, zone: tuple[int, ...], period_ms: int) -> None:
    """The fault always strikes the current leader. A lease expires only while the leader stays."""
    model = Model(3, leader=0, zone=zone)
    for _ in range(80):
        [leader] = model.leaders
        broken = ((0, leader or 1),) if fault is HEALTHY else ()
        model.inject((), [HEALTHY] * 3)
        model.run(period_ms, period_ms // 4)
        model.inject(broken, [fault if node == leader else HEALTHY for node in model.nodes])
        model.run(period_ms, period_ms // 4)
    assert max(after - before for before, after in pairwise([*model.transfers_ms, model.now_ms])) > 20 * period_ms


def test_flapping_delays_only_the_same_fault_and_is_forgotten() -> None:
    def yields_soon(health: Health) -> bool:
        model.leaders = [0]
        model.inject((), [HEALTHY] * 3)
        model.run(1_000)
        model.inject((), [health, HEALTHY, HEALTHY])
        model.run(2_000)
        return model.leaders != [0]

    model = Model(3, leader=0)
    assert [yields_soon(FAILING) for _ in range(5)] == [True, True, True, False, False]
    assert yields_soon(FULL)
    model.run(policy.FORGET_MS, MINUTE_MS)
    assert yields_soon(FAILING)


def test_balancing_does_not_leave_the_leadership_on_a_flapping_node() -> None:
    model = Model(3, leader=0, zone=[0])
    for period_ms in [20_000] * 6 + [100_000] * 6:
        model.inject(((0, 1),), [HEALTHY] * 3)
        model.run(2_000)
        assert model.leaders == [2]
        model.inject((), [HEALTHY] * 3)
        model.run(period_ms, 2_000)


def test_node_that_has_stalled_before_is_the_last_choice_but_better_than_one_that_stalls_now() -> None:
    model = Model(3, leader=0)
    for expected in 1, 2, 0:
        model.inject((), [STALLING if node in model.leaders else HEALTHY for node in model.nodes])
        model.run(2_000)
        assert model.leaders == [expected]


def test_node_with_a_lasting_fault_yields_at_once_after_each_rare_election() -> None:
    model = Model(3, leader=0)
    model.inject((), [FAILING, HEALTHY, HEALTHY])
    for _ in range(10):
        model.leaders = [0]
        model.run(1_000)
        assert model.leaders != [0]
        model.run(HOUR_MS, MINUTE_MS)


def test_leadership_stops_following_a_better_node_that_keeps_crashing() -> None:
    model = Model(3, leader=0)
    for _ in range(20):
        model.leaders = [0]
        model.histories[0].on_disconnected(2)
        model.inject(((0, 2), (1, 2)), [FULL, FULL, HEALTHY])
        model.run(2_000)
        model.inject((), [FULL, FULL, HEALTHY])
        model.run(20_000)
    assert model.leaders == [0]


def test_leader_with_several_faults_tries_a_relay_no_more_often() -> None:
    model = Model(3, 0)
    model.lagging = [2]
    model.inject(((0, 2),), [((), 1, True), FAILING, HEALTHY])
    model.links = [replace(each, outside_core=(2,) if node == 0 else ()) for node, each in enumerate(model.links)]
    model.settle(max_transfers=2 * policy.MAX_RELAY_ATTEMPTS)
    assert len(model.transfers_ms) == 2 * policy.MAX_RELAY_ATTEMPTS and model.leaders == [0]
