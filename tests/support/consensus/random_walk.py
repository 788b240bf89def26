"""A seeded random walk that applies requests and faults to a `SimCluster` while checking its invariants.

The walk is deterministic, so a seed is enough to reproduce a failure.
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
from tests.support.consensus.invariants import InvariantChecker, require
from tests.support.consensus.sim_cluster import Envelope, SimCluster


@dataclass(frozen=True, slots=True)
class FaultProfile:
    """The relative weights of the actions in a random walk.

    Each field selects the `RandomWalk` method of the same name with a leading underscore. `pick_target` picks a new
    target membership, and `change` requests it from the leader.
    """

    deliver: int = 600
    persist: int = 250
    propose: int = 60
    tick: int = 25
    read_index: int = 20
    drop: int = 10
    duplicate: int = 10
    crash: int = 2
    restart: int = 8
    compact: int = 4
    finish_snapshot: int = 12
    disconnect: int = 2
    partition: int = 2
    heal: int = 4
    isolate_leader: int = 1
    fill_disk: int = 1
    free_disks: int = 4
    change: int = 0
    pick_target: int = 0
    transfer_leader: int = 0
    wipe: int = 0


FAULT_PROFILES = (
    FaultProfile(),
    FaultProfile(drop=120, duplicate=60, tick=40),
    FaultProfile(crash=12, restart=30, tick=50, persist=120),
    FaultProfile(persist=60, propose=120),
    FaultProfile(tick=60, partition=8, heal=10),
    FaultProfile(compact=30, crash=6, restart=12, partition=6, finish_snapshot=20),
    FaultProfile(tick=60, disconnect=15, propose=120, crash=4, restart=16),
    FaultProfile(tick=60, isolate_leader=20, heal=20, propose=40, read_index=60),
    FaultProfile(read_index=120, crash=12, restart=60, duplicate=60, tick=40),
    FaultProfile(fill_disk=20, free_disks=30, tick=60, propose=120, compact=10),
    FaultProfile(change=60, pick_target=6, tick=50, read_index=5),
    FaultProfile(change=60, pick_target=12, tick=60, crash=8, restart=24, transfer_leader=30),
    FaultProfile(change=80, pick_target=12, tick=60, partition=8, heal=12, persist=120),
    FaultProfile(change=60, pick_target=12, tick=60, isolate_leader=10, heal=20, transfer_leader=20, disconnect=6),
    FaultProfile(
        change=60, pick_target=10, tick=50, compact=30, finish_snapshot=30, crash=4, restart=12, transfer_leader=20
    ),
    FaultProfile(transfer_leader=20, tick=60, drop=30, isolate_leader=4, heal=12),
)

DATA_LOSS_PROFILES = (
    FaultProfile(change=60, pick_target=8, wipe=6, tick=50, crash=6, restart=24),
    FaultProfile(change=60, pick_target=12, wipe=10, tick=80, partition=8, heal=12, restart=30, drop=60),
    FaultProfile(
        change=60,
        pick_target=10,
        wipe=6,
        tick=50,
        compact=20,
        finish_snapshot=30,
        isolate_leader=8,
        heal=20,
        transfer_leader=10,
        restart=24,
    ),
)
"""Profiles in which servers also restart with empty data directories."""


def walk_until_covered(walks: Iterable[Mapping[str, int]], required: Mapping[str, int], *, at_least: int) -> None:
    """Run at least `at_least` walks, and continue until their total coverage reaches `required`.

    A walk that elects no leader and commits nothing checks nothing. No fixed set of seeds is used, because every change
    to a protocol changes which seeds reach a rare case.

    Args:
        walks: Lazily runs one walk after another, and yields the coverage counts of each.
    """
    totals: Counter[str] = Counter()
    missing: dict[str, int] = dict(required)
    for number, coverage in enumerate(walks, start=1):
        totals.update(coverage)
        missing = {name: count - totals[name] for name, count in required.items() if totals[name] < count}
        if number >= at_least and not missing:
            return
    raise AssertionError(f"the walks did not reach the required coverage; still missing: {missing}")


class RandomWalk:
    """One random walk, determined by its seed."""

    def __init__(
        self,
        protocol: ConsensusProtocol,
        nodes: int,
        seed: int,
        invariants: Callable[[SimCluster], InvariantChecker] = InvariantChecker,
        profiles: Sequence[FaultProfile] = FAULT_PROFILES,
        initial_voters: int | None = None,
    ) -> None:
        """Create the cluster, with `initial_voters` voters if given. Otherwise the profile and the seed decide."""
        self.random = Random(seed)
        self.profile = profiles[seed % len(profiles)]
        all_nodes = tuple(range(1, nodes + 1))
        # If the profile changes the membership, start with a random number of voters.
        if initial_voters is None:
            initial_voters = self.random.randint(1, nodes) if self.profile.change else nodes
        initial = Configuration.make(1, dict.fromkeys(all_nodes[:initial_voters], ""))
        self._targets = [initial]
        configs = [
            ReplicaConfig(
                node,
                initial if node in initial.voters else NO_CONFIGURATION,
                max_in_flight_bytes=64,
                max_message_bytes=24,
                max_uncommitted_bytes=512,
                max_log_cache_bytes=self.random.choice((0, 40, 1000)),
            )
            for node in all_nodes
        ]
        self.cluster = SimCluster(protocol, configs, lambda node: Random(seed * 100 + node))
        self.invariants = invariants(self.cluster)
        self.cut_links: set[tuple[int, int]] = set()
        self.frozen: set[int] = set()
        """Servers that receive no ticks, as if their process were suspended."""
        self.full_disks: set[int] = set()
        """Servers whose disk is full. They drop messages that carry entries."""
        self.in_order_probability = self.random.random()
        self.proposals = 0
        self.lost_data_dirs = 0
        self.last_read_ids = dict.fromkeys(all_nodes, 0)
        self._actions: list[Callable[[], None]] = []
        self._weights: list[int] = []
        for name in FaultProfile.__dataclass_fields__:
            self._actions.append(getattr(self, f"_{name}"))
            self._weights.append(getattr(self.profile, name))

    @property
    def target(self) -> Configuration:
        """The membership that the cluster should currently move to."""
        return self._targets[-1]

    @property
    def coverage(self) -> dict[str, int]:
        """How often the walk reached each of the cases that a test may require."""
        return {
            "elections": self.invariants.elections,
            "commits": len(self.invariants.committed),
            "reads": self.invariants.reads_confirmed,
            "changes": self.invariants.config_changes,
        }

    def run(self, steps: int) -> None:
        self.run_random_steps(steps)
        self.recover()

    def run_random_steps(self, steps: int) -> None:
        for action in self.random.choices(self._actions, self._weights, k=steps):
            action()

    def make_voter_miss_change(self) -> None:
        """Keep a voter down while new voters join.

        Restart it when one of them has lost its data and there is no leader.
        """
        cluster, members = self.cluster, self.target.members
        self._reach_target()
        leader = cluster.leaders()[-1]
        absent = self.random.choice([node for node in members if node != leader])
        cluster.crash(absent)
        self._set_target(list(cluster.servers), [])
        self._reach_target()
        self.run_random_steps(self.random.randrange(60))
        self._lose_data_dir(self.random.choice([node for node in cluster.servers if node not in members]))
        for node in cluster.leaders():
            cluster.crash(node)
        for node in cluster.servers:
            if node not in cluster.live_nodes() and node != leader:
                self._start(node)
        cluster.network.clear()
        cluster.now_ms += 5_000
        cluster.tick(absent)

    def _reach_target(self) -> None:
        """Run the cluster without faults until the target membership is committed."""
        cluster = self.cluster
        while (
            not cluster.leaders()
            or cluster.servers[cluster.leaders()[-1]].running().committed_config_version() != self.target.version
        ):
            self._settle()
            self._change()
            cluster.tick(min(cluster.live_nodes(), key=lambda node: cluster.servers[node].running().deadline_ms()))

    def elect_with_minimal_quorum(self, limit_ms: int) -> int:
        """Keep only a minimal quorum running, and require it to elect a leader within `limit_ms`.

        Return the time taken.
        """
        cluster = self.cluster
        self._heal()
        self.full_disks.clear()
        self._settle()
        configurations = self.invariants.group.active_configurations()
        up = list(cluster.servers)
        for node in self.random.sample(up, len(up)):
            rest = [other for other in up if other != node]
            if all(self._is_quorum(configuration, rest) for configuration in configurations):
                up = rest
        for node in cluster.servers:
            if node not in up and node in cluster.live_nodes():
                cluster.crash(node)
            elif node in up and node not in cluster.live_nodes():
                self._start(node)
        start_ms = cluster.now_ms
        while not cluster.leaders():
            require(
                cluster.now_ms - start_ms < limit_ms, f"the quorum {up} did not elect a leader within {limit_ms} ms"
            )
            self._settle()
            cluster.tick(min(cluster.live_nodes(), key=lambda node: cluster.servers[node].running().deadline_ms()))
        return cluster.now_ms - start_ms

    def _is_quorum(self, configuration: Configuration, nodes: Sequence[int]) -> bool:
        """Return whether `nodes` form a quorum, counting only those whose current incarnation is a voter."""
        servers = self.cluster.servers
        valid_voters = [
            node for node in nodes if configuration.voter_incarnation(node) == servers[node].config.incarnation
        ]
        return configuration.quorum().is_quorum(valid_voters)

    def recover(self) -> None:
        """Restart all servers, heal the network, and require convergence on one log and the target membership."""
        cluster = self.cluster
        self.cut_links.clear()
        self.full_disks.clear()
        for node in cluster.servers:
            if node not in cluster.live_nodes():
                cluster.restart(node)
        marker = b"the end"
        for _ in range(3000):
            self._settle()
            if any(entry.payload == marker for entry in self.invariants.committed):
                leader = cluster.leaders()[-1] if cluster.leaders() else None
                if leader is not None and self._has_converged(leader):
                    return
                self._change()
            elif cluster.leaders():
                cluster.step(cluster.leaders()[-1], Propose(marker))
            cluster.tick(min(cluster.live_nodes(), key=lambda node: cluster.servers[node].running().deadline_ms()))
        require(False, "the group did not recover")

    def _has_converged(self, leader: int) -> bool:
        """Return whether the target membership is committed and every member has applied all committed entries."""
        servers, replica = self.cluster.servers, self.cluster.servers[leader].running()
        settled = replica.committed_config_version() == self.target.version and replica.configuration() == self.target
        return settled and all(servers[node].applied == self.invariants.committed for node in self.target.members)

    def _settle(self) -> None:
        """Persist records and deliver messages and snapshots until nothing is in flight."""
        cluster = self.cluster
        while cluster.network or cluster.transfers or any(server.unsynced for server in cluster.servers.values()):
            for node in cluster.live_nodes():
                while cluster.servers[node].unsynced:
                    cluster.persist(node)
            for transfer in list(cluster.transfers):
                cluster.finish_transfer(transfer)
            if cluster.network:
                cluster.deliver(cluster.network.pop(0))

    # --- actions -------------------------------------------------------------------------

    def _pop_message(self) -> Envelope | None:
        """Remove and return the next message to handle: either the oldest or a random one."""
        network = self.cluster.network
        if not network:
            return None
        return network.pop(
            0 if self.random.random() < self.in_order_probability else self.random.randrange(len(network))
        )

    def _deliver(self) -> None:
        envelope = self._pop_message()
        if envelope is None or (envelope.sender, envelope.to) in self.cut_links:
            return
        if envelope.to not in self.full_disks or envelope.message.payload_bytes() == 0:
            self.cluster.deliver(envelope)

    def _drop(self) -> None:
        self._pop_message()

    def _duplicate(self) -> None:
        if self.cluster.network:
            self.cluster.network.append(self.random.choice(self.cluster.network))

    def _persist(self) -> None:
        waiting = [node for node in self.cluster.live_nodes() if self.cluster.servers[node].unsynced]
        if waiting:
            self.cluster.persist(self.random.choice(waiting))

    def _propose(self) -> None:
        for node in self.cluster.live_nodes():
            if self.cluster.servers[node].running().status().role is Role.LEADER:
                self.proposals += 1
                self.cluster.step(node, Propose(b"%d" % self.proposals + bytes(self.random.randrange(20))))

    def _tick(self) -> None:
        unfrozen = [node for node in self.cluster.live_nodes() if node not in self.frozen]
        if unfrozen:
            if self.random.random() < 0.7:
                node = min(unfrozen, key=lambda node: self.cluster.servers[node].running().deadline_ms())
            else:
                node = self.random.choice(unfrozen)
            self.cluster.tick(node)

    def _read_index(self) -> None:
        if self.cluster.live_nodes():
            node = self.random.choice(self.cluster.live_nodes())
            self.last_read_ids[node] += 1
            self.cluster.step(node, ReadIndex(self.last_read_ids[node]))

    def _crash(self) -> None:
        if self.cluster.live_nodes():
            node = self.random.choice(self.cluster.live_nodes())
            unsynced = sum(len(batch.records) for batch in self.cluster.servers[node].unsynced)
            self.cluster.crash(node, self.random.choice((0, self.random.randint(0, unsynced))))
            if self.random.random() < 0.5:
                for other in self.cluster.live_nodes():
                    self.cluster.step(other, PeerDisconnected(node))

    def _restart(self) -> None:
        down = [node for node in self.cluster.servers if node not in self.cluster.live_nodes()]
        if down:
            self._start(self.random.choice(down))

    def _start(self, node: int) -> None:
        self.cluster.restart(node)
        self.last_read_ids[node] = 0

    def _compact(self) -> None:
        if self.cluster.live_nodes():
            node = self.random.choice(self.cluster.live_nodes())
            applied = len(self.cluster.servers[node].applied)
            if applied:
                self.cluster.compact(node, self.random.randint(1, applied))

    def _finish_snapshot(self) -> None:
        if self.cluster.transfers:
            transfer = self.random.choice(self.cluster.transfers)
            self.cluster.finish_transfer(transfer, arrives=self.random.random() < 0.8)

    def _disconnect(self) -> None:
        if self.cluster.live_nodes():
            self.cluster.step(
                self.random.choice(self.cluster.live_nodes()),
                PeerDisconnected(self.random.choice(list(self.cluster.servers))),
            )

    def _partition(self) -> None:
        """Cut off a random subset of the servers, in one direction or in both."""
        nodes = list(self.cluster.servers)
        inside = self.random.sample(nodes, self.random.randint(1, len(nodes) - 1))
        outside = [node for node in nodes if node not in inside]
        self.cut_links = {(a, b) for a in inside for b in outside}
        if self.random.random() < 0.7:
            self.cut_links |= {(b, a) for a, b in self.cut_links}

    def _isolate_leader(self) -> None:
        """Isolate the newest leader and freeze it, so that it does not notice that it is being replaced."""
        leaders = [
            (status.term, node)
            for node, status in [
                (node, self.cluster.servers[node].running().status()) for node in self.cluster.live_nodes()
            ]
            if status.role is Role.LEADER
        ]
        if leaders:
            _, leader = max(leaders)
            self.cut_links = {(leader, other) for other in self.cluster.servers} | {
                (other, leader) for other in self.cluster.servers
            }
            self.frozen = {leader}
            for other in self.cluster.live_nodes():
                if other != leader:
                    self.cluster.step(other, PeerDisconnected(leader))

    def _pick_target(self) -> None:
        """Choose a random new target membership."""
        nodes = list(self.cluster.servers)
        voters = self.random.sample(nodes, self.random.randint(1, len(nodes)))
        learners = [node for node in nodes if node not in voters and self.random.random() < 0.5]
        self._set_target(voters, learners)

    def _set_target(self, voters: Sequence[int], learners: Sequence[int]) -> None:
        """Set the target membership.

        A server that lost its data can become a voter only after its old incarnation has stopped being one. Until then
        it is a learner.
        """
        incarnations = {node: server.config.incarnation for node, server in self.cluster.servers.items()}
        active_configs = self.invariants.group.active_configurations()
        ready = [
            node
            for node in voters
            if all(c.voter_incarnation(node) in (None, incarnations[node]) for c in active_configs)
        ]
        if ready:
            others = [node for node in (*voters, *learners) if node not in ready]
            version = self.target.version + 1
            voters_now, learners_now = ({node: incarnations[node] for node in nodes} for nodes in (ready, others))
            self._targets.append(Configuration.make(version, voters_now, learners_now))

    def _wipe(self) -> None:
        self._lose_data_dir(self.random.choice(list(self.cluster.servers)))

    def _lose_data_dir(self, victim: int) -> None:
        """Erase a server's data directory if the others form a quorum of every configuration that may still apply."""
        cluster = self.cluster
        others = [node for node in cluster.servers if node != victim]
        group = self.invariants.group
        # An earlier target may still be on its way into a log.
        pending_targets = [target for target in self._targets if target.version >= group.history.latest.version]
        if not all(
            self._is_quorum(configuration, others)
            for configuration in [*group.active_configurations(), *pending_targets]
        ):
            return
        if victim in cluster.live_nodes():
            cluster.crash(victim)
        cluster.wipe(victim)
        self.lost_data_dirs += 1
        self.invariants.group.on_data_lost(victim)
        self._set_target(list(self.target.voters), list(self.target.learners))

    def _change(self) -> None:
        """Ask every leader to take the next step towards the target membership."""
        for node in self.cluster.live_nodes():
            if self.cluster.servers[node].running().status().role is Role.LEADER:
                self.cluster.step(node, ChangeMembers(self.target))

    def _transfer_leader(self) -> None:
        for node in self.cluster.live_nodes():
            if self.cluster.servers[node].running().status().role is Role.LEADER:
                target = self.random.choice([None, *self.cluster.servers])
                self.cluster.step(node, TransferLeadership(target))

    def _fill_disk(self) -> None:
        self.full_disks.add(self.random.choice(list(self.cluster.servers)))

    def _free_disks(self) -> None:
        self.full_disks.clear()

    def _heal(self) -> None:
        self.cut_links = set()
        self.frozen = set()
