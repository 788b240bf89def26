"""A seeded walk through everything that may happen to a group, with the invariants watching.

The same seed walks the same way, so a failing seed is a reproduction.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration
from quorate.consensus.api.replica import (
    ChangeMembers,
    ConsensusProtocol,
    PeerDisconnected,
    Propose,
    ReadIndex,
    ReplicaConfig,
    Role,
    TransferLeadership,
)
from tests.support.consensus.invariants import Invariants, require
from tests.support.consensus.lab import InFlight, Lab


@dataclass(frozen=True, slots=True)
class Climate:
    """How often what happens, relative to one another."""

    deliver: int = 600
    persist: int = 250
    propose: int = 60
    tick: int = 25
    barrier: int = 20
    drop: int = 10
    duplicate: int = 10
    crash: int = 2
    restart: int = 8
    compact: int = 4
    transfer: int = 12
    peer_lost: int = 2
    partition: int = 2
    heal: int = 4
    coup: int = 1
    full: int = 1
    room: int = 4
    change: int = 0
    wish: int = 0
    hand_over: int = 0
    wipe: int = 0


CLIMATES = (
    Climate(),
    Climate(drop=120, duplicate=60, tick=40),
    Climate(crash=12, restart=30, tick=50, persist=120),
    Climate(persist=60, propose=120),
    Climate(tick=60, partition=8, heal=10),
    Climate(compact=30, crash=6, restart=12, partition=6, transfer=20),
    Climate(tick=60, peer_lost=15, propose=120, crash=4, restart=16),
    Climate(tick=60, coup=20, heal=20, propose=40, barrier=60),
    Climate(barrier=120, crash=12, restart=60, duplicate=60, tick=40),
    Climate(full=20, room=30, tick=60, propose=120, compact=10),
    Climate(change=60, wish=6, tick=50, barrier=5),
    Climate(change=60, wish=12, tick=60, crash=8, restart=24, hand_over=30),
    Climate(change=80, wish=12, tick=60, partition=8, heal=12, persist=120),
    Climate(change=60, wish=12, tick=60, coup=10, heal=20, hand_over=20, peer_lost=6),
    Climate(change=60, wish=10, tick=50, compact=30, transfer=30, crash=4, restart=12, hand_over=20),
    Climate(hand_over=20, tick=60, drop=30, coup=4, heal=12),
)

LOSING_FOLDERS = (
    Climate(change=60, wish=8, wipe=6, tick=50, crash=6, restart=24),
    Climate(change=60, wish=12, wipe=10, tick=80, partition=8, heal=12, restart=30, drop=60),
    Climate(change=60, wish=10, wipe=6, tick=50, compact=20, transfer=30, coup=8, heal=20, hand_over=10, restart=24),
)
"""Climates in which servers also come back with empty folders."""


def walk_until_passed(walks: Iterable[Mapping[str, int]], wanted: Mapping[str, int], *, at_least: int) -> None:
    """Walks until all that is wanted was passed: a walk that elects nobody and commits nothing checks nothing.

    `walks` runs one after the other and gives how often each came by what.  Which seed passes a rare place changes with
    every change of a protocol.
    """
    passed: Counter[str] = Counter()
    missing: dict[str, int] = dict(wanted)
    for number, places in enumerate(walks, start=1):
        passed.update(places)
        missing = {place: count - passed[place] for place, count in wanted.items() if passed[place] < count}
        if number >= at_least and not missing:
            return
    raise AssertionError(f"these were passed too rarely, by so much: {missing}")


class Walk:
    """One seeded walk."""

    def __init__(
        self,
        protocol: ConsensusProtocol,
        nodes: int,
        seed: int,
        invariants: Callable[[Lab], Invariants] = Invariants,
        climates: Sequence[Climate] = CLIMATES,
        first: int | None = None,
    ) -> None:
        """`first`: how many servers are members from the beginning, if that is not left to chance."""
        self.random = Random(seed)
        self.climate = climates[seed % len(climates)]
        everybody = tuple(range(1, nodes + 1))
        # Where members change, some or all of them are there from the beginning.
        if first is None:
            first = self.random.randint(1, nodes) if self.climate.change else nodes
        initial = Configuration.make(1, dict.fromkeys(everybody[:first], ""))
        self._goals = [initial]
        configs = [
            ReplicaConfig(
                node,
                initial if node in initial.voters else NO_CONFIGURATION,
                max_in_flight_bytes=64,
                max_message_bytes=24,
                max_uncommitted_bytes=512,
                max_log_cache_bytes=self.random.choice((0, 40, 1000)),
            )
            for node in everybody
        ]
        self.lab = Lab(protocol, configs, lambda node: Random(seed * 100 + node))
        self.invariants = invariants(self.lab)
        self.cut: set[tuple[int, int]] = set()
        self.frozen: set[int] = set()
        """Servers that no tick reaches, as if their process were stopped."""
        self.full: set[int] = set()
        """Servers whose disk is full: they lose what carries entries."""
        self.in_order = self.random.random()
        self.proposals = 0
        self.lost_folders = 0
        self.barriers = dict.fromkeys(everybody, 0)
        self._actions: list[Callable[[], None]] = []
        self._weights: list[int] = []
        for name in Climate.__dataclass_fields__:
            self._actions.append(getattr(self, f"_{name}"))
            self._weights.append(getattr(self.climate, name))

    @property
    def goal(self) -> Configuration:
        """The members that are wanted now."""
        return self._goals[-1]

    @property
    def passed(self) -> dict[str, int]:
        """How often the walk came by what a test may want to see."""
        return {
            "leaderships": self.invariants.leaderships,
            "commits": len(self.invariants.committed),
            "barriers": self.invariants.barriers_passed,
            "changes": self.invariants.changes,
        }

    def run(self, steps: int) -> None:
        self.stroll(steps)
        self.recover()

    def stroll(self, steps: int) -> None:
        for action in self.random.choices(self._actions, self._weights, k=steps):
            action()

    def sleep_through_a_change(self) -> None:
        """A voter is away while others come to vote.  It is back when one of them lost its folder and nobody leads."""
        lab, members = self.lab, self.goal.members
        self._reach_goal()
        leader = lab.leaders()[-1]
        asleep = self.random.choice([node for node in members if node != leader])
        lab.crash(asleep)
        self._want(list(lab.servers), [])
        self._reach_goal()
        self.stroll(self.random.randrange(60))
        self._lose_folder(self.random.choice([node for node in lab.servers if node not in members]))
        for node in lab.leaders():
            lab.crash(node)
        for node in lab.servers:
            if node not in lab.up() and node != leader:
                self._start(node)
        lab.network.clear()
        lab.now_ms += 5_000
        lab.tick(asleep)

    def _reach_goal(self) -> None:
        """With nothing in the way, the group comes to the members that are wanted."""
        lab = self.lab
        while (
            not lab.leaders()
            or lab.servers[lab.leaders()[-1]].running().committed_config_version() != self.goal.version
        ):
            self._settle()
            self._change()
            lab.tick(min(lab.up(), key=lambda node: lab.servers[node].running().deadline_ms()))

    def elect_by_a_quorum(self, limit_ms: int) -> int:
        """Those who decide are up, without one too many, and somebody leads within this time; how long it took."""
        lab = self.lab
        self._heal()
        self.full.clear()
        self._settle()
        configurations = self.invariants.group.active_configurations()
        up = list(lab.servers)
        for node in self.random.sample(up, len(up)):
            rest = [other for other in up if other != node]
            if all(self._is_quorum(configuration, rest) for configuration in configurations):
                up = rest
        for node in lab.servers:
            if node not in up and node in lab.up():
                lab.crash(node)
            elif node in up and node not in lab.up():
                self._start(node)
        began_ms = lab.now_ms
        while not lab.leaders():
            require(lab.now_ms - began_ms < limit_ms, f"{up} are a quorum, and nobody leads after {limit_ms} ms")
            self._settle()
            lab.tick(min(lab.up(), key=lambda node: lab.servers[node].running().deadline_ms()))
        return lab.now_ms - began_ms

    def _is_quorum(self, configuration: Configuration, nodes: Sequence[int]) -> bool:
        """Counted under their present incarnations."""
        servers = self.lab.servers
        sound = [node for node in nodes if configuration.voter_incarnation(node) == servers[node].config.incarnation]
        return configuration.quorum().is_quorum(sound)

    def recover(self) -> None:
        """With everybody up and the network whole, all members come to one history, and to who is wanted as such."""
        lab = self.lab
        self.cut.clear()
        self.full.clear()
        for node in lab.servers:
            if node not in lab.up():
                lab.restart(node)
        marker = b"the end"
        for _ in range(3000):
            self._settle()
            if any(entry.payload == marker for entry in self.invariants.committed):
                leader = lab.leaders()[-1] if lab.leaders() else None
                if leader is not None and self._is_settled(leader):
                    return
                self._change()
            elif lab.leaders():
                lab.step(lab.leaders()[-1], Propose(marker))
            lab.tick(min(lab.up(), key=lambda node: lab.servers[node].running().deadline_ms()))
        require(False, "the group did not recover")

    def _is_settled(self, leader: int) -> bool:
        """The members are those that were wanted last, and hold all that was ever committed."""
        servers, replica = self.lab.servers, self.lab.servers[leader].running()
        settled = replica.committed_config_version() == self.goal.version and replica.configuration() == self.goal
        return settled and all(servers[node].applied == self.invariants.committed for node in self.goal.members)

    def _settle(self) -> None:
        """Persist and deliver until nothing is under way."""
        lab = self.lab
        while lab.network or lab.transfers or any(server.unsynced for server in lab.servers.values()):
            for node in lab.up():
                while lab.servers[node].unsynced:
                    lab.persist(node)
            for transfer in list(lab.transfers):
                lab.finish_transfer(transfer)
            if lab.network:
                lab.deliver(lab.network.pop(0))

    # --- what may happen -----------------------------------------------------------------

    def _pick(self) -> InFlight | None:
        """A message to handle next: often the oldest, sometimes any."""
        network = self.lab.network
        if not network:
            return None
        return network.pop(0 if self.random.random() < self.in_order else self.random.randrange(len(network)))

    def _deliver(self) -> None:
        flight = self._pick()
        if flight is None or (flight.sender, flight.to) in self.cut:
            return
        if flight.to not in self.full or flight.message.payload_bytes() == 0:
            self.lab.deliver(flight)

    def _drop(self) -> None:
        self._pick()

    def _duplicate(self) -> None:
        if self.lab.network:
            self.lab.network.append(self.random.choice(self.lab.network))

    def _persist(self) -> None:
        waiting = [node for node in self.lab.up() if self.lab.servers[node].unsynced]
        if waiting:
            self.lab.persist(self.random.choice(waiting))

    def _propose(self) -> None:
        for node in self.lab.up():
            if self.lab.servers[node].running().status().role is Role.LEADER:
                self.proposals += 1
                self.lab.step(node, Propose(b"%d" % self.proposals + bytes(self.random.randrange(20))))

    def _tick(self) -> None:
        awake = [node for node in self.lab.up() if node not in self.frozen]
        if awake:
            if self.random.random() < 0.7:
                node = min(awake, key=lambda node: self.lab.servers[node].running().deadline_ms())
            else:
                node = self.random.choice(awake)
            self.lab.tick(node)

    def _barrier(self) -> None:
        if self.lab.up():
            node = self.random.choice(self.lab.up())
            self.barriers[node] += 1
            self.lab.step(node, ReadIndex(self.barriers[node]))

    def _crash(self) -> None:
        if self.lab.up():
            node = self.random.choice(self.lab.up())
            unsynced = sum(len(batch.records) for batch in self.lab.servers[node].unsynced)
            self.lab.crash(node, self.random.choice((0, self.random.randint(0, unsynced))))
            if self.random.random() < 0.5:
                for other in self.lab.up():
                    self.lab.step(other, PeerDisconnected(node))

    def _restart(self) -> None:
        down = [node for node in self.lab.servers if node not in self.lab.up()]
        if down:
            self._start(self.random.choice(down))

    def _start(self, node: int) -> None:
        self.lab.restart(node)
        self.barriers[node] = 0

    def _compact(self) -> None:
        if self.lab.up():
            node = self.random.choice(self.lab.up())
            applied = len(self.lab.servers[node].applied)
            if applied:
                self.lab.compact(node, self.random.randint(1, applied))

    def _transfer(self) -> None:
        if self.lab.transfers:
            transfer = self.random.choice(self.lab.transfers)
            self.lab.finish_transfer(transfer, arrives=self.random.random() < 0.8)

    def _peer_lost(self) -> None:
        if self.lab.up():
            self.lab.step(
                self.random.choice(self.lab.up()), PeerDisconnected(self.random.choice(list(self.lab.servers)))
            )

    def _partition(self) -> None:
        """Cut a random group off, in both directions or in one."""
        nodes = list(self.lab.servers)
        inside = self.random.sample(nodes, self.random.randint(1, len(nodes) - 1))
        outside = [node for node in nodes if node not in inside]
        self.cut = {(a, b) for a in inside for b in outside}
        if self.random.random() < 0.7:
            self.cut |= {(b, a) for a, b in self.cut}

    def _coup(self) -> None:
        """Cut the newest leader off, in the middle of whatever it does, and let it sleep: it does not know."""
        leaders = [
            (status.term, node)
            for node, status in [(node, self.lab.servers[node].running().status()) for node in self.lab.up()]
            if status.role is Role.LEADER
        ]
        if leaders:
            _, leader = max(leaders)
            self.cut = {(leader, other) for other in self.lab.servers} | {(other, leader) for other in self.lab.servers}
            self.frozen = {leader}
            for other in self.lab.up():
                if other != leader:
                    self.lab.step(other, PeerDisconnected(leader))

    def _wish(self) -> None:
        """Somebody decides on other members."""
        nodes = list(self.lab.servers)
        voters = self.random.sample(nodes, self.random.randint(1, len(nodes)))
        learners = [node for node in nodes if node not in voters and self.random.random() < 0.5]
        self._want(voters, learners)

    def _want(self, voters: Sequence[int], learners: Sequence[int]) -> None:
        """Of who lost its folder the former incarnation must stop voting before the present one may."""
        present = {node: server.config.incarnation for node, server in self.lab.servers.items()}
        counting = self.invariants.group.active_configurations()
        ready = [node for node in voters if all(c.voter_incarnation(node) in (None, present[node]) for c in counting)]
        if ready:
            others = [node for node in (*voters, *learners) if node not in ready]
            version = self.goal.version + 1
            voters_now, learners_now = ({node: present[node] for node in nodes} for nodes in (ready, others))
            self._goals.append(Configuration.make(version, voters_now, learners_now))

    def _wipe(self) -> None:
        self._lose_folder(self.random.choice(list(self.lab.servers)))

    def _lose_folder(self, lost: int) -> None:
        """A server loses its folder, where the others are a quorum of everything that may still decide."""
        lab = self.lab
        others = [node for node in lab.servers if node != lost]
        group = self.invariants.group
        # What was wanted once may be on its way to a log.
        wanted = [goal for goal in self._goals if goal.version >= group.history.latest.version]
        if not all(
            self._is_quorum(configuration, others) for configuration in [*group.active_configurations(), *wanted]
        ):
            return
        if lost in lab.up():
            lab.crash(lost)
        lab.wipe(lost)
        self.lost_folders += 1
        self.invariants.group.on_data_lost(lost)
        self._want(list(self.goal.voters), list(self.goal.learners))

    def _change(self) -> None:
        """Whoever leads is asked for a step towards that."""
        for node in self.lab.up():
            if self.lab.servers[node].running().status().role is Role.LEADER:
                self.lab.step(node, ChangeMembers(self.goal))

    def _hand_over(self) -> None:
        for node in self.lab.up():
            if self.lab.servers[node].running().status().role is Role.LEADER:
                target = self.random.choice([None, *self.lab.servers])
                self.lab.step(node, TransferLeadership(target))

    def _full(self) -> None:
        self.full.add(self.random.choice(list(self.lab.servers)))

    def _room(self) -> None:
        self.full.clear()

    def _heal(self) -> None:
        self.cut = set()
        self.frozen = set()
