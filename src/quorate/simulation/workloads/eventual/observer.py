"""Watches the nodes' tables of eventually consistent objects, for the facts and checks that no client can see.

It tells `history` where each request ran, and when replicas moved or lost their data. It also checks that:

- no write leaves its node before it is durable, and no dot is used for two different entries;
- a context never includes a removal whose entry is still there, and a snapshot recreates its table;
- a count that a replica has deleted never returns there, and a reset tally stays while anything can revive it;
- a write to a register has a later timestamp than those that it replaces;
- a write at level `quorum` or `all` is on that many nodes when it is acknowledged;
- a replica counts toward quorums only once it has the quorum writes of the earlier replica sets;
- a node drops slots only after every current replica has them;
- a healthy replica accepts writes at level `one`, whatever happens to the network and to the other nodes;
- in the end, the replicas are identical, former replicas hold nothing, and no needless metadata is left.

TCP loses or reorders messages only when a connection breaks, which is too rare to keep anti-entropy busy. If the faults
`message-loss` and `reordering` are enabled, most runs therefore also lose and delay the replicas' messages.
The boards are small, so pulls are slowed down too. Otherwise few requests would meet a replica that is still empty.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from operator import ge
from random import Random
from types import MappingProxyType
from typing import Any, Final, cast

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.crdt.context import Dot
from quorate.crdt.entries import Assignment, Tally
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.objects.protocol.eventual import NO_ENTRIES, decode_entries
from quorate.objects.protocol.messages import Call, ObjectName, ReplicaOperation
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext, SlotContexts
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig, RejectReason
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.eventual.messages import Body, Envelope, FetchedObjects, SpanDescriptions
from quorate.services.objects.eventual.peers import MESSAGE_PREFIX
from quorate.services.objects.eventual.records import DropSlots, ObjectDelta, Patch, SetIdentity, Update, decode_record
from quorate.services.objects.eventual.requests import EventualOptions, EventualPage, EventualResult, Replicas
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.http.eventual import EventualRoutes
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.router import ObjectsRouter
from quorate.services.objects.store.commands import object_slot, parse_object_key
from quorate.services.sharded import RouterHost
from quorate.simulation.faults.network import MessageLoss, MessageReordering
from quorate.simulation.harness.operator import members_of
from quorate.simulation.harness.world import World
from quorate.simulation.runtime.disk import SYNC_LATENCY_S
from quorate.simulation.runtime.plan import Plan
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.eventual.fixtures import Board, Label, Receipt, View, marks_of
from quorate.simulation.workloads.eventual.history import (
    ALL_PLACES,
    DataDirectory,
    EventualHistory,
    Execution,
    Outcome,
    ReplicaSet,
    RequestRecord,
)
from quorate.simulation.workloads.objects.releases import load_release
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker

POLL_INTERVAL_S: Final = 0.1
MIN_LOCAL_TIMEOUT_S: Final = 1.0
"""A healthy replica may fail a request with a shorter timeout, such as a late retry."""
SNAPSHOT_CHECK_PROBABILITY: Final = 0.05
LOSS_RATES: Final = (0.0, 0.02, 0.1)
DELAY_RATES: Final = (0.0, 0.1, 0.4)
MAX_DELAYS_S: Final = (0.03, 0.5, 1.5)
MAX_PULL_DELAYS_S: Final = (0.0, 0.5, 1.5)
COUNTED_STATS: Final = MappingProxyType(
    {"eventual_repaired_objects": "anti-entropy repairs", "eventual_read_repairs": "read repairs"}
)

_decode_envelope: Final = msgspec.msgpack.Decoder(Envelope).decode


def _contents(table: ObjectTable) -> object:
    identity = (table.replica_id, table.last_dot, table.sealed) if table.replica_id else None
    contexts = table.contexts.ranges(), table.extra_contexts
    return dict(table.rows()), contexts, table.reset_keys, table.views.ranges(), identity


@dataclass(frozen=True, slots=True)
class _QuorumWrite:
    """An acknowledged write at level `quorum` or `all`, with the newest membership and placement at that time."""

    request: RequestRecord
    dot: Dot
    versions: tuple[int, ...]
    incarnations: frozenset[str]


class ClusterObserver:
    """Creates the routers of a run's nodes, and compares their tables."""

    def __init__(self, world: World, plan: Plan, history: EventualHistory) -> None:
        self.world: Final = world
        self.history: Final = history
        self.replicas: Final[dict[NodeId, ObservedReplica]] = {}
        """For each node, the latest process that has loaded its table. It may be dead."""
        self.last_writes: Final[dict[tuple[str, int], tuple[bytes, Dot]]] = {}
        """The row key and the last dot of each write, by its board and the marks that it added."""
        self._quorum_writes: dict[bytes, _QuorumWrite] = {}
        """The latest one for each object."""
        self.last_wipe_s = 0.0
        """The last time at which a node started with an empty directory."""
        self._placement: object = None
        self._dots: dict[Dot, tuple[bytes, object]] = {}
        """The object and the entry for which each dot stands. For a tally, which changes, only its path is kept."""
        self._removals: dict[Dot, list[Dot]] = {}
        """For each removed entry, the last dot of each write that has removed it."""
        random = self.random = Random(f"{plan.seed}/eventual messages")
        self._loss_rate = random.choice(LOSS_RATES) if MessageLoss.name in plan.faults else 0.0
        self._delay_rate = random.choice(DELAY_RATES) if MessageReordering.name in plan.faults else 0.0
        self._max_delay_s, self._healed_s = random.choice(MAX_DELAYS_S), plan.duration_s
        self._max_pull_delay_s = random.choice(MAX_PULL_DELAYS_S) if plan.faults else 0.0
        world.simulation.after(POLL_INTERVAL_S, self._poll)

    def choose_delay_s(self, body: Body) -> float | None:
        """Return how long a message is held back, or None if it is lost."""
        roll = self.random.random() if self.world.simulation.now_s < self._healed_s else 1.0
        if roll < self._loss_rate:
            return None
        if isinstance(body, SpanDescriptions) and self._max_pull_delay_s and roll < 1:
            return self.random.uniform(0, self._max_pull_delay_s)
        return self.random.uniform(0, self._max_delay_s) if roll < self._loss_rate + self._delay_rate else 0.0

    def create_router(self, host: RouterHost, config: FrontendConfig) -> ObjectsRouter:
        assert isinstance(host, HostedRouter)
        return ObservedReplica(self, host, config).router

    def _poll(self) -> None:
        for replica in self.replicas.values():
            if replica.machine.alive:
                replica.sample()
                self._check_counted_slots(replica)
                if self.random.random() < SNAPSHOT_CHECK_PROBABILITY:
                    self._check_snapshot(replica)
        self.world.simulation.after(POLL_INTERVAL_S, self._poll)

    def fail(self, check: str, text: str, node: NodeId) -> None:
        self.world.simulation.stop(Violation(check, text, f"node-{node}"))

    def note_placement(self, placement: list[ReplicaSet], now_s: float) -> None:
        """Record a disturbance if a node's view of the replicas differs from the last one that any node had."""
        if placement != self._placement:
            self._placement = placement
            self.history.disturbances_s.append(now_s)
            self.history.placements.append((now_s, placement))

    def check_dots(self, node: NodeId, key: bytes, state: bytes, *, is_durable: bool) -> None:
        """Check entries that are durable on a node, or that it has received. A crash may reuse the dots of others."""
        for dot, entry in decode_entries(state).items():
            meaning = key, entry.path if isinstance(entry, Tally) else entry
            if not is_durable and dot not in self._dots:
                self.fail("durability", f"node {node} received the dot {dot} before its writer had synced it", node)
            if (first := self._dots.setdefault(dot, meaning)) != meaning:
                self.fail("unique dots", f"the dot {dot} stands for both {first} and {meaning}", node)

    def record_removals(self, delta: ObjectDelta, last_dot: Dot) -> None:
        entries = decode_entries(delta.state)
        for dot in delta.context.dots():
            if dot not in entries:
                self._removals.setdefault(dot, []).append(last_dot)

    def check_removals(self, replica: ObservedReplica) -> None:
        """Check that a node has no entry whose removal it claims to have seen."""
        for key, state in replica.table.rows():
            context = replica.table.context_of(key)
            for dot in decode_entries(state):
                if any(removal in context for removal in self._removals.get(dot, ())):
                    text = f"node {replica.node_id} has the entry {dot} of {key!r}, and the dot of its removal"
                    self.fail("deleted data", text, replica.node_id)

    def check_discarded_tally(self, replica: ObservedReplica, key: bytes, dot: Dot, tally: Tally) -> None:
        """Check that the writer of a tally is fenced, and that the members have merged its reset and all its writes."""
        owners = replica.replicas_of(object_slot(key))
        for node, incarnation in replica.incarnations().items():
            member = self.replicas.get(node)
            if member is None or member.directory is not self.history.directories.get(incarnation):
                continue
            theirs = decode_entries(member.table.get(key)).get(dot)
            if member.table.replica_id == dot[0]:
                obstacle = "writes under that ID"
            elif isinstance(theirs, Tally) and (theirs != tally if node in owners else tally.merge(theirs) != tally):
                obstacle = f"has {theirs}"
            else:
                continue
            text = f"node {replica.node_id} discarded {tally} with the dot {dot}, although node {node} {obstacle}"
            self.fail("deleted data", text, replica.node_id)
        self.world.coverage["tallies of fenced writers discarded"] += 1

    def _check_snapshot(self, replica: ObservedReplica) -> None:
        """Check that a snapshot would recreate the table. Few of the real ones are ever loaded."""
        copy = ObjectTable()
        for record in replica.table.snapshot():
            copy.replay(record)
        if _contents(copy) != _contents(replica.table):
            self.fail("snapshot", f"a snapshot of node {replica.node_id} does not recreate its table", replica.node_id)

    def check_copies(self, request: RequestRecord, started_s: float, node: NodeId) -> None:
        """Check that enough nodes have an acknowledged write, unless one has lost its directory in the meantime."""
        write = self.last_writes.get((request.key, request.written))
        if write is None or self.last_wipe_s >= started_s:
            return
        count = sum(write[1] in replica.table.context_of(write[0]) for replica in self.replicas.values())
        if count < self.history.min_copies(request, self.world.simulation.now_s):
            self.fail("quorum", f"{request} succeeded on only {count} replicas", node)
        running = [replica for replica in self.replicas.values() if replica.machine.alive]
        versions = tuple(map(max, zip(*[replica.versions() for replica in running], strict=True)))
        incarnations = frozenset(name for replica in running for name in replica.incarnations().values())
        self._quorum_writes[write[0]] = _QuorumWrite(request, write[1], versions, incarnations)

    def _check_counted_slots(self, replica: ObservedReplica) -> None:
        """Check that a voter of a later replica set has the earlier quorum writes, unless a member has left since."""
        node, versions, incarnations = replica.node_id, replica.versions(), {*replica.incarnations().values()}
        for key, write in self._quorum_writes.items():
            request = write.request
            if request.outcome is not Outcome.DONE or self.last_wipe_s >= request.started_s:
                continue
            is_later = versions != write.versions and all(map(ge, versions, write.versions, strict=True))
            if not is_later or not write.incarnations <= incarnations or write.dot in replica.table.context_of(key):
                continue
            view = replica.router.eventual.quorums.counted_view(object_slot(key))
            if view is None or node not in view.voters:
                continue
            earlier = self.history.replica_sets(request.key, request.started_s, request.ended_s)
            if all(each.voters != tuple(view.voters) for each in earlier):
                self.fail("quorum", f"node {node} counts toward quorums, but lacks the earlier {request}", node)

    def check_handoff(self, former: ObservedReplica, slots: range, contexts: list[SlotContext]) -> None:
        """Check that the current replicas have the contexts of dropped slots, unless they have lost them since."""
        for node in former.replicas_of(slots.start):
            owner = self.replicas.get(node)
            directories = [each for each in self.history.directories.values() if each.node == node]
            dropped = [other for each in directories for _, other in each.handoffs]
            if len(directories) > 1 or any(slots.start < other.stop and other.start < slots.stop for other in dropped):
                continue
            if owner is None or not owner.table.contexts.covers(contexts):
                text = f"node {former.node_id} dropped the slots in {slots} before node {node} had pulled them"
                self.fail("handoff", text, former.node_id)

    # --- the final state ---------------------------------------------------------------------

    def _members(self) -> list[ObservedReplica]:
        """Return the members' replicas, and mark all other directories as lost."""
        nodes = sorted(members_of(self.world.operator.latest_members()))
        members = [self.replicas[node] for node in nodes if node in self.replicas]
        for directory in self.history.directories.values():
            directory.is_lost = all(directory is not member.directory for member in members)
        return members

    def unsettled_reason(self) -> str:
        """Return why the members' tables have not reached their final state, or "" if they have."""
        return next(self._unsettled_reasons(), "")

    def _unsettled_reasons(self) -> Iterator[str]:
        members = self._members()
        states = {member.node_id: dict(member.table.rows()) for member in members}
        for member in members:
            node, table = member.node_id, member.table
            if any(history.later for history in table.views.ranges()):
                yield f"node {node} has not caught up with the current replica sets"
            for slots in member.shard_map().ranges:
                contexts, owners = table.contexts.ranges(slots.start, slots.end), member.replicas(slots.shard)
                if node not in owners and not table.contexts.is_empty(slots.start, slots.end):
                    yield f"node {node} has not handed off {slots}"
                for other in members:
                    if other.node_id in owners and not other.table.contexts.covers(contexts):
                        yield f"node {other.node_id} lacks dots of node {node} in {slots}"
            for key, state in states[node].items():
                owners = member.replicas_of(object_slot(key))
                if node not in owners:
                    yield f"node {node} has not handed off {key!r}"
                for owner in owners:
                    if states.get(owner, {}).get(key, NO_ENTRIES) != state:
                        yield f"nodes {node} and {owner} have different states of {key!r}"
                yield from self._leftovers(member, key, state)

    def _leftovers(self, member: ObservedReplica, key: bytes, state: bytes) -> Iterator[str]:
        """Yield the metadata of an object that should have been freed. A lost writer's extra contexts stay."""
        table, name = member.table, parse_object_key(key).key
        for dot, entry in decode_entries(state).items():
            if isinstance(entry, Tally) and entry.is_reset():
                yield f"node {member.node_id} has not removed the reset tally {dot} of {name}"
        if (extra := table.extra_contexts.get(key)) is not None:
            if table.contexts.at(object_slot(key)).covers(extra) or not self.history.may_have_lost(
                {*extra.bounds}, name
            ):
                yield f"node {member.node_id} has not freed the extra context of {name}"
        elif state == NO_ENTRIES:
            yield f"node {member.node_id} keeps an empty row for {name}"

    def final_marks(self) -> dict[str, int]:
        """Return the marks of each board, once the replicas have converged."""
        rows = {key: state for member in self._members() for key, state in member.table.rows()}
        return {parse_object_key(key).key: marks_of(decode_entries(state).values()) for key, state in rows.items()}


class ObservedReplica:
    """The `RouterHost` and `LocalLog` of one start of a node. It passes the calls on to the real ones."""

    def __init__(self, observer: ClusterObserver, host: HostedRouter, config: FrontendConfig) -> None:
        self._observer: Final = observer
        self._host: Final = host
        self._coverage: Final = observer.world.coverage
        self.node_id: Final = host.node_id
        self.local_log: Final = self
        self.had_torn_tail: Final = host.local_log.had_torn_tail
        self.machine: Final = observer.world.cluster.machine(host.node_id)
        self.directory = DataDirectory(host.node_id)
        self._impaired_s = 0.0
        """The last time at which this node had a reason to fail writes. A leaving member waits for a quorum."""
        self._placement: object = None
        self._counted = dict.fromkeys(COUNTED_STATS, 0)
        self._contexts: list[SlotContext] = []
        """The contexts before the latest record."""
        self._last_dot = 0
        self._old_state = NO_ENTRIES
        """The state of the object that the latest merge has changed."""
        self._unsynced: deque[tuple[str, int]] = deque()
        """The keys and new marks of the local writes that are not durable yet."""
        self._cleared_notes: set[str] = set()
        """The boards whose running batch has cleared the register, so that a later write in it observes nothing."""
        self._marks: dict[bytes, tuple[int, int]] = {}
        """For each object, the marks that it has, and all that it has had since this node last dropped its slot."""
        self._delayed: dict[tuple[NodeId, bytes], None] = {}
        behavior = ProcessBehavior(0.002, 0.002, has_true_time=False, on_report=self._on_execution)
        worker = simulated_worker(load_release((), Board, Label), behavior)
        self.router: Final = ObjectsRouter(
            cast(RouterHost, self), config, worker, partial(_ObservedListener, self), ObjectsConfig()
        )
        self.table: Final = self.router.eventual.table

    def __getattr__(self, name: str) -> Any:
        return getattr(self._host, name)

    def on_start(self) -> None:
        """Begin to observe the loaded table. The first record may precede the start of the listener."""
        if self._observer.replicas.get(self.node_id) is self:
            return
        history = self._observer.history
        incarnation = self._observer.world.cluster.nodes[self.node_id].local_identity().incarnation
        if incarnation not in history.directories:
            history.disturbances_s.append(self.machine.true_s())
            self._observer.last_wipe_s = self.machine.true_s()
        self.directory = history.directories.setdefault(incarnation, self.directory)
        self._observer.replicas[self.node_id] = self
        self._store = self._observer.world.cluster.nodes[self.node_id].members
        self._contexts, self._last_dot = self.table.contexts.ranges(), self.table.last_dot
        self._coverage["restarts with extra contexts"] += bool(self.table.extra_contexts)
        for key, state in self.table.rows():
            self._observer.check_dots(self.node_id, key, state, is_durable=True)
        self.table.observers.append(self._on_merge)
        self.sample()

    def replicas_of(self, slot: int) -> list[NodeId]:
        """Return the replicas of a slot, without the members that have never started."""
        joined, nodes = self._host.incarnations(), self._host.replicas(self._host.shard_map().owner(slot))
        return [node for node in nodes if node in joined or not joined]

    def versions(self) -> tuple[int, ...]:
        """Return the versions of the membership, the group directory and the slot map that the node has applied."""
        store = self._store
        return store.version, store.directory.version, 0 if store.shard_map is None else store.shard_map.version

    def sample(self) -> None:
        """Note the node's view of the replica sets, and whether its disk is healthy."""
        now_s = self.directory.last_seen_s = self.machine.true_s()
        host, disk = self._host, self._observer.world.cluster.disks[self.node_id]
        joined = host.incarnations()
        placement = [
            ReplicaSet(
                range(slots.start, slots.end),
                tuple(sorted(node for node in host.replicas(slots.shard) if node in joined)),
                tuple(sorted(node for node in host.voters(slots.shard) if node in joined)),
            )
            for slots in host.shard_map().ranges
        ]
        self._observer.note_placement(placement, now_s)
        is_disk_slow = disk.sync_s != SYNC_LATENCY_S or disk.hung_until_s > 0
        is_disk_faulty = is_disk_slow or disk.capacity_bytes is not None or disk.failing_syncs
        is_serving = host.is_open and not (host.is_leaving() or host.exclusion_reason() or host.local_log.is_full())
        if is_disk_faulty or placement != self._placement or not is_serving:
            self._impaired_s = now_s
        self._placement = placement

    # --- requests ----------------------------------------------------------------------------

    def observe_request(
        self,
        key: str,
        call: ReplicaOperation | None,
        options: EventualOptions,
        on_result: Callable[[EventualResult], None],
    ) -> Callable[[EventualResult], None]:
        """Return a callback that checks the result of a call or a deletion, and then passes it on."""
        self.sample()
        started_s = self.machine.true_s()

        def check(result: EventualResult) -> None:
            self.sample()
            if isinstance(call, Call) and call.method == Board.change.__name__ and result.problem is None:
                self._check_write(self._observer.history.requests[msgspec.json.decode(call.arguments)["id"]], started_s)
            self._check_availability(key, options, started_s, result)
            on_result(result)

        return check

    def count_repairs(self) -> None:
        stats = self.router.stats()
        for name in stats.keys() & COUNTED_STATS.keys():
            self._coverage[COUNTED_STATS[name]] += stats[name] - self._counted[name]
            self._counted[name] = stats[name]

    def _check_write(self, request: RequestRecord, started_s: float) -> None:
        if any(key == request.key and marks & request.written for key, marks in self._unsynced):
            text = f"node {self.node_id} acknowledged request {request.id} before syncing it"
            self._observer.fail("durability", text, self.node_id)
        if request.written and request.replicas is not Replicas.ONE:
            self._observer.check_copies(request, started_s, self.node_id)

    def _check_availability(self, key: str, options: EventualOptions, started_s: float, result: EventualResult) -> None:
        replicas, problem = self.replicas_of(key_slot(key)), result.problem
        is_local = (
            options.replicas is Replicas.ONE and not options.required and options.timeout_s >= MIN_LOCAL_TIMEOUT_S
        )
        if self.node_id not in replicas:
            self._coverage["requests forwarded"] += problem is None
        elif problem is None or problem.code == "object_error":
            is_isolated = [node for node in replicas if self._host.is_connected(node)] == [self.node_id]
            self._coverage["requests on isolated replicas"] += is_isolated
        elif is_local and max(self._impaired_s, self.machine.paused_until_s) < started_s:
            text = f"node {self.node_id} is a healthy replica, but a request for {key} failed with {problem}"
            self._observer.fail("availability", text, self.node_id)

    def _execution(self, key: str, receipt: Receipt) -> Execution:
        self.sample()
        voters = self._host.voters(self._host.shard_map().owner(key_slot(key)))
        return Execution(self.machine.true_s(), self.directory, max(len(voters), 1), receipt)

    def _on_execution(self, event: tuple[int, Receipt]) -> None:
        request = self._observer.history.requests[event[0]]
        request.executions.append(self._execution(request.key, event[1]))
        if request.place == "note" and request.mark is None and event[1].before.note is not None:
            self._cleared_notes.add(request.key)
        self._coverage["calls run again"] += len(request.executions) > 1

    # --- services.sharded.RouterHost ---------------------------------------------------------

    def send_message(self, node: NodeId, message: bytes) -> None:
        if node == self.node_id or not message.startswith(MESSAGE_PREFIX):
            self._host.send_message(node, message)
            return
        # A late delta is most dangerous just before the end of a pull, so deliver some of them now.
        delayed = [each for each in self._delayed if each[0] == node]
        body = _decode_envelope(message[len(MESSAGE_PREFIX) :]).body
        if delayed and isinstance(body, FetchedObjects):
            for each in self._observer.random.sample(delayed, (len(delayed) + 1) // 2):
                self._send_delayed(each)
        delay_s = self._observer.choose_delay_s(body)
        if delay_s:
            self._delayed[node, message] = None
            self.machine.loop.call_later(delay_s, self._send_delayed, (node, message))
        elif delay_s is not None:
            self._host.send_message(node, message)

    def _send_delayed(self, delayed: tuple[NodeId, bytes]) -> None:
        if delayed in self._delayed:
            del self._delayed[delayed]
            self._host.send_message(*delayed)

    # --- services.sharded.LocalLog -----------------------------------------------------------

    def when_durable(self, callback: Callable[[], None]) -> None:
        self._host.local_log.when_durable(callback)

    def is_full(self) -> bool:
        is_full = self._host.local_log.is_full()
        if is_full:
            self._impaired_s = self.machine.true_s()
            self._coverage["local log full"] += 1
        return is_full

    def storage_shortage(self) -> RejectReason | None:
        return self._host.local_log.storage_shortage()

    def has_space_for(self, size_bytes: int) -> bool:
        return self._host.local_log.has_space_for(size_bytes)

    def append(self, record: bytes) -> None:
        self._host.local_log.append(record)
        self.on_start()
        decoded, now_s = decode_record(record), self.machine.true_s()
        self.directory.last_seen_s = now_s
        if isinstance(decoded, Update):
            self._on_update(decoded)
        elif isinstance(decoded, Patch):
            self._on_update(Update((ObjectDelta(decoded.key, decoded.changed, decoded.context),)))
            self._coverage["patches logged"] += 1
        elif isinstance(decoded, SetIdentity) and not decoded.replica_id:
            self._coverage["replica IDs abandoned"] += 1
        elif isinstance(decoded, SetIdentity) and decoded.replica_id not in self.directory.replica_ids:
            self._coverage["replica IDs renewed"] += bool(self.directory.replica_ids)
            self.directory.replica_ids.add(decoded.replica_id)
        elif isinstance(decoded, DropSlots):
            slots = range(decoded.start, decoded.end)
            self._observer.check_handoff(self, slots, SlotContexts(self._contexts).ranges(slots.start, slots.stop))
            self.directory.handoffs.append((now_s, slots))
            self._observer.history.disturbances_s.append(now_s)
            self._marks = {key: marks for key, marks in self._marks.items() if object_slot(key) not in slots}
            self._coverage["handoffs"] += 1
        self._last_dot = self.table.last_dot
        if self._host.shard_map().version:
            self._contexts = self.table.contexts.ranges()

    def _on_merge(self, key: bytes, slot: int, dots: list[Dot]) -> None:
        self._old_state = self.table.get(key)

    def _on_update(self, update: Update) -> None:
        old_state, self._old_state = self._old_state, NO_ENTRIES
        self._coverage["extra contexts"] += any(delta.key in self.table.extra_contexts for delta in update.objects)
        for delta in update.objects:
            self._check_returned_marks(delta.key)
        if self.table.last_dot == self._last_dot:  # It came from another node.
            for delta in update.objects:
                self._observer.check_dots(self.node_id, delta.key, delta.state, is_durable=False)
            if not update.objects or any(len(part.context.bounds) > 1 for part in update.contexts):  # It ends a pull.
                self._observer.check_removals(self)
            return
        delta = update.objects[0]
        key, before = parse_object_key(delta.key).key, marks_of(decode_entries(old_state).values())
        after = marks_of(decode_entries(self.table.get(delta.key)).values())
        self._check_discarded_tallies(delta.key, old_state)
        if key in self._cleared_notes:
            self._cleared_notes.remove(key)
        else:
            self._check_timestamps(delta, old_state)
        self._observer.last_writes[key, after & ~before] = delta.key, (self.table.replica_id, self.table.last_dot)
        self._unsynced.append((key, after & ~before))
        self.when_durable(partial(self._on_durable, delta, (self.table.replica_id, self.table.last_dot)))
        # A deletion runs no method that could report it. It is among the local writes that leave no marks.
        if before and not after:
            for request in self._observer.history.boards[key].requests:
                if request.place == ALL_PLACES and request.outcome is Outcome.UNKNOWN:
                    request.executions.append(self._execution(key, Receipt(View(before), 0)))

    def _check_returned_marks(self, key: bytes) -> None:
        marks, (previous, seen) = marks_of(decode_entries(self.table.get(key)).values()), self._marks.get(key, (0, 0))
        if returned := marks & seen & ~previous:
            text = f"the marks {returned:#b} of {key!r} have returned to node {self.node_id}, which had deleted them"
            self._observer.fail("deleted data", text, self.node_id)
        self._marks[key] = marks, seen | marks

    def _check_discarded_tallies(self, key: bytes, old_state: bytes) -> None:
        """Check the tallies that a local write has removed, other than this node's own and those of sealed IDs."""
        entries, context = decode_entries(self.table.get(key)), self.table.context_of(key)
        for dot, old in decode_entries(old_state).items():
            is_final = dot[0] == self.table.replica_id or context.prefix_of(dot[0]) == SEALED
            if isinstance(old, Tally) and dot not in entries and not is_final:
                self._observer.check_discarded_tally(self, key, dot, old)

    def _check_timestamps(self, delta: ObjectDelta, old_state: bytes) -> None:
        written = [entry.timestamp for entry in decode_entries(delta.state).values() if isinstance(entry, Assignment)]
        if not written:
            return
        for dot, old in decode_entries(old_state).items():
            if isinstance(old, Assignment) and dot in delta.context and written[0] <= old.timestamp:
                self._observer.fail("register order", f"a write at time {written[0]} has replaced {old}", self.node_id)

    def _on_durable(self, delta: ObjectDelta, last_dot: Dot) -> None:
        self._unsynced.popleft()
        self._observer.check_dots(self.node_id, delta.key, delta.state, is_durable=True)
        self._observer.record_removals(delta, last_dot)


class _ObservedListener(HttpListener):
    """The production listener, whose requests for boards pass an `ObservedReplica` on their way to the router."""

    def __init__(self, replica: ObservedReplica, router: ObjectsRouter, config: FrontendConfig) -> None:
        super().__init__(router, config)
        self._replica = replica
        self._eventual = EventualRoutes(_ObservedExecutor(replica, router), self._config.scheduler)

    async def start(self) -> None:
        self._replica.on_start()
        await super().start()


class _ObservedExecutor:
    """The `EventualHost` and `EventualExecutor` of an `_ObservedListener`."""

    def __init__(self, replica: ObservedReplica, router: ObjectsRouter) -> None:
        self.eventual: Final = self
        self.locator: Final = router.locator
        self._replica: Final = replica
        self._real: Final = router.eventual

    def submit_call(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        options: EventualOptions,
        on_result: Callable[[EventualResult], None],
    ) -> None:
        self._real.submit_call(
            target, call, options, self._replica.observe_request(target.key, call, options, on_result)
        )

    def submit_delete(
        self, target: ObjectName, options: EventualOptions, on_result: Callable[[EventualResult], None]
    ) -> None:
        self._real.submit_delete(target, options, self._replica.observe_request(target.key, None, options, on_result))

    async def list(self, type_name: str, after_key: str, limit: int, options: EventualOptions) -> EventualPage:
        self._replica.sample()
        self._replica.count_repairs()
        return await self._real.list(type_name, after_key, limit, options)
