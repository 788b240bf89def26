"""Decides, without I/O, when a leadership moves and where to. An election picks any node, and this corrects it.

Every node reports its `Fitness` in its heartbeats. One ordering ranks the voters of a group: able to serve, healthy
core, disk space, no stalls, working links (see `Rank`), and then preferred zone and load. `plan_leaders` has two rules:

1. **A leader with a `Fault` yields to a voter that ranks higher** and has less of that fault. Each leader decides this
   on its own view, because a broken link may separate it from any coordinator.
2. **The leader of the cluster group balances.** It moves leaders to the preferred zone, and spreads those of the shards
   evenly, but only to nodes without a fault.

Both rules strictly improve the ordering, at worst by way of a relay, and a node's rank depends only on its own report.
Transfers therefore end once the reports stop changing. If all voters have the same fault, the leader stays.

Each transfer restarts the timeouts of leases, so transfers must also die down if a fault flaps, or shows only when the
node takes over. `History` therefore doubles the wait before a repeated transfer, without an upper limit.

A shutdown, a removal, a planned pause and an operator bypass the plan, but also choose among `best_successors`.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.consensus.api.replica import NodeId
from quorate.node.replication.messages import Fitness
from quorate.services.membership.leader_balance import next_transfers


class Fault(enum.Enum):
    """A reason for a leader to yield. The values are the `reason` labels in metrics."""

    CANNOT_SERVE = "code"
    """The service has failed, its code is not loaded, or the node is leaving or misses membership updates."""
    FULL_DISK = "full"
    SLOW_FSYNC = "fsync"  # The fsyncs of a leader keep finishing long after those of its peers.
    SLOW_LOOP = "loop"  # The event loop has stalled twice within the last ten seconds.
    BROKEN_LINK = "link"
    """The node does not reach a member that a third node reaches. A member that is down is not a fault of this node."""


STALLS: Final = (Fault.SLOW_FSYNC, Fault.SLOW_LOOP)
"""A node ignores its stalls for `NEW_LEADER_MS` after an election, because taking over causes some."""
NEW_LEADER_MS: Final = 10_000
CONFIRM_MS: Final = MappingProxyType(dict.fromkeys(Fault, 300) | {Fault.FULL_DISK: 1_000, Fault.SLOW_FSYNC: 0})
"""How long a better voter must have existed. Peers need time to report the same fault: equal disks fill together."""
MAX_FLAPS: Final = 3
FLAPPING_CONFIRM_MS: Final = 10_000
"""Replaces `CONFIRM_MS` during the pause after a node has yielded `MAX_FLAPS` times, and doubles each further time."""
RETRY_MS: Final = 600
MAX_RELAY_ATTEMPTS: Final = 3
SHORT_PAUSE_MS: Final = 3_000
LONG_PAUSE_MS: Final = 60_000
FORGET_MS: Final = 600_000
"""A backoff starts afresh if it has not been needed for this long."""
TRANSFERS_PER_ROUND: Final = 8


class Rank(NamedTuple):
    """How good a leader of one group a node would be. Greater is better, and earlier fields take precedence."""

    can_serve: bool
    core: tuple[int, ...]
    """A core is a set of nodes that all reach each other. The node's core is better with a majority of more groups,
    more nodes, and then lower IDs, so that all leaders gather in one. It must have a majority of this group.
    """
    space: int
    is_responsive: bool
    links: int
    is_proven: bool  # False during the pause after stalls, because they may show only while the node leads.


class LedGroup(NamedTuple):
    """A group that this node leads."""

    group: int
    service: str
    voters: Collection[NodeId]
    election_quorum: int
    caught_up: Collection[NodeId]
    """The peers that this node reaches, that have its log, and that are not stopping."""
    shard: int | None = None


class BalancedGroup(NamedTuple):
    """A shard, or any group if there is a preferred zone, as its leader has reported it."""

    leader: NodeId
    term: int
    voters: Sequence[NodeId]
    is_shard: bool


class View(NamedTuple):
    """A node's knowledge of its cluster, which may be stale."""

    now_ms: int
    node: NodeId
    fitness: Mapping[NodeId, Fitness]
    """The reports of this node, of the peers that it reaches, and of the nodes that those peers reach."""
    preferred: Collection[NodeId] = ()
    """The nodes in the preferred leader zone."""
    faults: Collection[Fault] = ()
    led: Sequence[LedGroup] = ()
    balanced: Mapping[int, BalancedGroup] = {}
    willing: Collection[NodeId] = ()
    """The nodes that have been up for `SHORT_PAUSE_MS`, run the current code, and have neither a fault nor a pause (see
    `History.pauses`). Empty unless this node leads the cluster group.
    """


class Transfer(NamedTuple):
    """A planned change of a group's leader. Without a fault, it is a request to that leader, which may decline it."""

    group: int
    target: NodeId
    fault: Fault | None = None


def plan_leaders(view: View, history: History) -> list[Transfer]:
    """Return the transfers to start now. Call `History.observe` before, and `History.record` afterwards."""
    transfers = [transfer for group in view.led if (transfer := _plan_for_fault(view, history, group))]
    return transfers + _plan_balance(view, history) if view.willing else transfers


def rank(fitness: Fitness, group: LedGroup) -> Rank:
    outside = fitness.outside_core
    has_majority = 2 * sum(voter not in outside for voter in group.voters) > len(group.voters)
    core = (-fitness.lost_quorums, -len(outside), *outside) if has_majority else ()
    can_serve, links = group.service not in fitness.failing_services, -len(fitness.unreachable)
    return Rank(can_serve, core, -fitness.space_shortage, not fitness.is_stalling, links, not fitness.has_stalled)


def best_successors(view: View, group: LedGroup, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Return the best of those nodes that could take over at once, even if they rank below the leader."""
    able = [node for node in _electable(view, group, nodes) if node in group.caught_up]
    keys = {node: (rank(view.fitness[node], group), node in view.preferred) for node in able}
    return sorted(node for node in keys if keys[node] == max(keys.values()))


def accepts_request(view: View, group: LedGroup, target: NodeId) -> bool:
    """Return whether a leader follows a request to balance, which is based on older reports than its own view."""
    is_able = target in group.voters and bool(best_successors(view, group, [target]))
    return is_able and rank(view.fitness[target], group) >= rank(view.fitness[view.node], group)


def _electable(view: View, group: LedGroup, nodes: Iterable[NodeId]) -> list[NodeId]:
    """Return the nodes that reach a quorum. Any other successor would depose the leader without replacing it."""
    known = [node for node in nodes if node in view.fitness]
    return [node for node in known if len({*group.voters} - {*view.fitness[node].unreachable}) >= group.election_quorum]


def _better_voters(view: View, group: LedGroup, fault: Fault) -> list[NodeId]:
    def has_less_of_fault(other: Rank) -> bool:
        match fault:
            case Fault.CANNOT_SERVE:
                return other.can_serve > own.can_serve
            case Fault.FULL_DISK:
                return other.space > own.space
            case Fault.SLOW_FSYNC | Fault.SLOW_LOOP:
                return other.is_responsive > own.is_responsive
            case Fault.BROKEN_LINK:
                return (other.core, other.links) > (own.core, own.links)

    own = rank(view.fitness[view.node], group)
    ranks = {node: rank(view.fitness[node], group) for node in _electable(view, group, group.voters)}
    return [node for node, other in ranks.items() if other > own and has_less_of_fault(other)]


def _plan_for_fault(view: View, history: History, group: LedGroup) -> Transfer | None:
    for fault in view.faults:
        record, targets = history.faults.get((group.group, fault)), _better_voters(view, group, fault)
        if record is None or record.better_since_ms is None:
            continue
        if not best_successors(view, group, targets):
            # A better voter behind a broken link is reached in two steps. The relay may rank lower, because it passes
            # the leadership on. It hands the leadership back if that voter does not catch up, so attempts are limited.
            distant = {*targets} & {*view.fitness[view.node].unreachable}
            relays = [
                node for node in view.fitness.keys() & group.voters if distant - {*view.fitness[node].unreachable}
            ]
            targets = [node for node in relays if history.attempts(group.group, node) < MAX_RELAY_ATTEMPTS]
        confirm_ms = CONFIRM_MS[fault] if record.flaps < MAX_FLAPS else FLAPPING_CONFIRM_MS << record.flaps - MAX_FLAPS
        waited_ms = view.now_ms - record.better_since_ms - confirm_ms
        due = [node for node in targets if waited_ms >= RETRY_MS * (2 ** record.attempts[node] - 1)]
        if best := best_successors(view, group, due):
            return Transfer(group.group, best[(group.shard or 0) % len(best)], fault)
    return None


def _plan_balance(view: View, history: History) -> list[Transfer]:
    """Plan one round of balancing. Only shards are spread, because the other groups differ in their load."""
    willing = [node for node in view.willing if not history.targets.get(node, Backoff()).is_running(view.now_ms)]
    candidates: dict[int, Sequence[NodeId]] = {}
    targets: dict[int, NodeId] = {}
    for group, (leader, _, voters, is_shard) in view.balanced.items():
        is_paused = history.groups.get(group, Backoff()).is_running(view.now_ms)
        nodes = [node for node in voters if node == leader or (node in willing and not is_paused)]
        nodes = [node for node in nodes if node in view.preferred] or nodes
        if is_shard:
            candidates[group] = nodes
        elif nodes and leader not in nodes:
            targets[group] = min((history.declined[leader, node], node) for node in nodes)[1]
    leaders = {group: view.balanced[group].leader for group in candidates}
    for group, target in next_transfers(leaders, candidates, history.declined):
        targets[group] = target
        if len(targets) >= TRANSFERS_PER_ROUND:
            break
    return [Transfer(group, target) for group, target in targets.items() if target != view.balanced[group].leader]


@dataclass(slots=True)
class Backoff:
    """A pause that doubles each time it is needed again."""

    duration_ms: int = 0
    until_ms: int = 0

    def is_running(self, now_ms: int) -> bool:
        return now_ms < self.until_ms

    def start(self, now_ms: int, *steps_ms: int) -> None:
        """Start the next longer pause of `steps_ms`, or else twice the previous one. A running pause only restarts."""
        if not self.is_running(now_ms):
            last_ms = self.duration_ms if now_ms < self.until_ms + FORGET_MS else 0
            self.duration_ms = next((step_ms for step_ms in steps_ms if step_ms > last_ms), 2 * last_ms)
        self.until_ms = now_ms + self.duration_ms


@dataclass(slots=True)
class _FaultRecord:
    """The recent effects of one of this node's faults on one group."""

    seen_ms: int
    better_since_ms: int | None = None
    attempts: Counter[NodeId] = field(default_factory=Counter)
    """The transfers to each target since the fault last began."""
    flaps: int = 0
    """How often the fault has ended after causing a transfer."""


class History:
    """A node's memory of recent transfers. A restart clears it."""

    def __init__(self) -> None:
        self.faults: dict[tuple[int, Fault], _FaultRecord] = {}
        self.pauses: defaultdict[Fault | None, Backoff] = defaultdict(Backoff)
        """Keeps balancing away from this node after it has yielded. A pause counts from the end of its fault."""
        self.groups: defaultdict[int, Backoff] = defaultdict(Backoff)
        """Paces the requests to balance each group."""
        self.targets: defaultdict[NodeId, Backoff] = defaultdict(Backoff)
        """Keeps balancing away from a node that loses its elections, as it does on a very slow network."""
        self.requests: dict[int, tuple[BalancedGroup, NodeId, int]] = {}
        """The state of the group, the target and the time of each request whose outcome is unknown."""
        self.declined: Counter[tuple[NodeId, NodeId]] = Counter()
        """The pairs of leader and target for which requests start no election, as is common between distant zones."""

    def observe(self, view: View) -> None:
        """Note how long this node's faults have lasted, and the outcomes of its requests."""
        now_ms = view.now_ms
        curable = [(g.group, fault) for g in view.led for fault in view.faults if _better_voters(view, g, fault)]
        for key in {*self.faults, *curable}:
            record = self.faults.setdefault(key, _FaultRecord(now_ms))
            record.better_since_ms = (record.better_since_ms or now_ms) if key in curable else None
            if not self.is_paused(now_ms, [key[1]]):  # Balancing may return leaders, so yield promptly again.
                record.flaps = min(record.flaps, MAX_FLAPS - 1)
            if key in curable:
                record.seen_ms = now_ms
            elif key[1] not in view.faults and record.attempts:
                record.flaps, record.attempts = record.flaps + 1, Counter()
            elif now_ms >= record.seen_ms + FORGET_MS:
                del self.faults[key]
        for fault in view.faults:
            if self.pauses[fault].is_running(now_ms):
                self.pauses[fault].start(now_ms)
        if view.balanced:
            self._check_requests(view)

    def _check_requests(self, view: View) -> None:
        has_won: dict[NodeId, bool] = {}
        for group, (before, target, sent_ms) in [*self.requests.items()]:
            after, age_ms = view.balanced.get(group, before), view.now_ms - sent_ms
            if age_ms > LONG_PAUSE_MS:  # The request is too old to explain an election.
                del self.requests[group]
            elif age_ms >= SHORT_PAUSE_MS and after.term > before.term:
                del self.requests[group], self.declined[before.leader, target]
                has_won[target] = has_won.get(target) or after.leader == target
            elif age_ms >= SHORT_PAUSE_MS:
                self.declined[before.leader, target] += 1
        for target, is_winner in has_won.items():
            if is_winner:
                self.targets.pop(target, None)
            else:  # The pause grows quickly, because each lost election makes clients wait.
                self.targets[target].start(view.now_ms, SHORT_PAUSE_MS, 48_000, 600_000)

    def record(self, view: View, transfer: Transfer) -> None:
        """Note that a planned transfer has been started."""
        group, target, fault = transfer
        if fault is not None:
            self.faults[group, fault].attempts[target] += 1
            self.faults[group, fault].better_since_ms = None
            first_steps_ms = () if fault in STALLS else (SHORT_PAUSE_MS, 2 * SHORT_PAUSE_MS)
            self.pauses[fault].start(view.now_ms, *first_steps_ms, LONG_PAUSE_MS)
            return
        backoff = self.groups[group]
        if (view.balanced[group].leader, target) in self.declined and 2 * backoff.duration_ms > LONG_PAUSE_MS:
            backoff.until_ms = view.now_ms + backoff.duration_ms  # A declined request disturbs no client.
        backoff.start(view.now_ms, SHORT_PAUSE_MS)
        self.requests[group] = view.balanced[group], target, view.now_ms

    def attempts(self, group: int, target: NodeId) -> int:
        return sum(self.faults[group, fault].attempts[target] for fault in Fault if (group, fault) in self.faults)

    def is_paused(self, now_ms: int, faults: Iterable[Fault | None] = (None, *Fault)) -> bool:
        return any(self.pauses[fault].is_running(now_ms) for fault in faults)

    def on_operator_transfer(self, now_ms: int) -> None:
        self.pauses[None].until_ms = now_ms + LONG_PAUSE_MS

    def on_disconnected(self, peer: NodeId) -> None:
        """Forget a peer's lost elections, because it may be restarting after a repair."""
        self.targets.pop(peer, None)
