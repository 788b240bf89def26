"""Wraps every simulated replica to check invariants after each step and to drop, delay or duplicate its messages.

A node receives its protocols as an argument (`Node(..., protocols)`). Those returned by `InvariantObserver.protocols`
build the real replicas and wrap each in an `ObservedReplica`. The wrapper passes every step to the group's checkers,
and may drop, delay or duplicate incoming messages:

```python
observer = Observer(voters, stop_the_run)
# On every start of a node:
Node(config, environment, hosted, observer.protocols(node, true_s, receive))
observer.on_disk_corrupted(node)  # when a fault destroys synced data
observer.coverage()  # the code paths that the run exercised
```

A violation is not raised into the node, which would treat it as an internal error and halt. The first violation goes to
`on_violation`, and nothing is checked after that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from types import MappingProxyType
from typing import TypeAlias

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import RecoveredState, TruncateFrom
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    Event,
    Message,
    NodeId,
    ReadIndex,
    Receive,
    Replica,
    ReplicaConfig,
    Status,
)
from quorate.consensus.registry import PROTOCOLS
from quorate.node.replication.messages import OpenedEnvelope
from quorate.services.membership.directory import replica_identity
from quorate.simulation.invariants.common import CoverageCounts, GroupInvariants
from quorate.simulation.invariants.membership import MembershipChangeCounts
from quorate.simulation.invariants.registry import GroupCheckers, ProtocolInvariants, create_checkers
from quorate.simulation.runtime.message_faults import DeliveryDecision, MessageFaults
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.labels import message_label, term_label

MessageReceiver: TypeAlias = Callable[[NodeId, list[tuple[int, Message]]], None]
"""The running node's `Node.on_messages`, called with (sender, [(group ID, message)])."""

TraceCallback: TypeAlias = Callable[[NodeId, str, str], None]
"""Records a trace event. It is called with (node, kind, text)."""


class InvariantObserver:
    """Attaches invariant checkers to all groups on all nodes of one simulated run, and collects their coverage."""

    def __init__(
        self,
        voters: Sequence[NodeId],
        on_violation: Callable[[Violation], None],
        message_faults: MessageFaults | None = None,
        trace: TraceCallback | None = None,
        protocols: Mapping[str, ConsensusProtocol] = PROTOCOLS,
    ) -> None:
        """Create an observer. `protocols` maps names to the consensus protocols that the nodes may use."""
        self._protocols = protocols
        self.groups: dict[int, GroupInvariants] = {}
        """The checker of each group that some node has hosted so far."""
        self._protocol_checkers: dict[int, ProtocolInvariants] = {}
        self._earlier_epochs: dict[int, list[tuple[int, GroupCheckers]]] = {}
        """For each recovered shard, the checkers of its earlier epochs, with the replica ID that ended each."""
        self.message_faults = message_faults
        self.trace = trace
        self.violation: Violation | None = None
        """The first violation, if there was one."""
        self.on_configuration: list[Callable[[NodeId, Configuration], None]] = []
        """Callbacks for when a node's latest configuration changes or is committed."""
        self.on_forwarded_read: list[Callable[[NodeId], None]] = []
        """Callbacks for when a node forwards a read index request to its leader."""
        self._corrupted_nodes: set[NodeId] = set()
        self._voters = tuple(voters)
        self._on_violation = on_violation

    def protocols(
        self, node: NodeId, true_s: Callable[[], float], receive: MessageReceiver
    ) -> Mapping[str, ConsensusProtocol]:
        """Return the wrapped protocols for one start of a node.

        Args:
            node: The node that is starting.
            true_s: Returns the true time in seconds that corresponds to the clock of the node's event loop, regardless
                of the CPU time spent in the current iteration.
            receive: Receives the messages that were delayed. It is called on the node's event loop, so never after the
                node has crashed.
        """
        start = _NodeStart(self, node, true_s, receive)
        return MappingProxyType({name: _wrap_protocol(protocol, start) for name, protocol in self._protocols.items()})

    def checkers_for(self, group_id: int, protocol_name: str) -> GroupCheckers:
        """Return the checkers of a group, creating them for the given protocol on first use."""
        if group_id not in self.groups:
            self.groups[group_id], self._protocol_checkers[group_id] = create_checkers(protocol_name, self._voters)
        return self.groups[group_id], self._protocol_checkers[group_id]

    def checkers_of(self, config: ReplicaConfig, recovered: RecoveredState, protocol_name: str) -> GroupCheckers:
        """Return the checkers for a replica that is starting. Each epoch of a recovered shard has its own."""
        group_id, replica_id = config.group_id, split_identity(config.incarnation)[1]
        checkers, earlier = self.checkers_for(group_id, protocol_name), self._earlier_epochs.setdefault(group_id, [])
        for end_id, earlier_checkers in earlier:
            if replica_id < end_id:
                return earlier_checkers
        is_source = replica_id > 0 and config.initial_configuration.voters == {config.node_id: config.incarnation}
        if is_source and (not earlier or earlier[-1][0] < replica_id):
            earlier.append((replica_id, checkers))
            checkers = create_checkers(protocol_name, self._voters, recovered.compacted)
            self.groups[group_id], self._protocol_checkers[group_id] = checkers
        return checkers

    def on_disk_corrupted(self, node: NodeId) -> None:
        """Skip the node's next recovery check, because a fault destroyed data that it had synced."""
        self._corrupted_nodes.add(node)
        for group in self.groups.values():
            group.on_disk_corrupted(node)

    def on_lost_history(self, report: str) -> None:
        """Treat a report of the history check as a violation, unless it is about a loss on a corrupted disk."""
        if not any(f"node {node} has lost history" in report for node in self._corrupted_nodes):
            self._on_violation(Violation("false history alarm", report))

    def on_data_lost(self, node: NodeId) -> None:
        """Record that the node's data directory was wiped or quarantined.

        If the node returns, it is a new incarnation.
        """
        self._corrupted_nodes.discard(node)
        for group in self.groups.values():
            group.on_data_lost(node)

    def report_violation(self, violation: Violation) -> None:
        """Report `violation` if it is the first.

        Later ones are ignored, because the checkers' state is no longer reliable.
        """
        if self.violation is None:
            self.violation = violation
            self._on_violation(violation)

    def coverage(self) -> dict[str, int]:
        """Return the coverage counters of the run, summed over all groups."""
        totals = asdict(CoverageCounts()) | asdict(MembershipChangeCounts())
        for group in self.groups.values():
            for name, count in (asdict(group.counts) | asdict(group.history.counts)).items():
                totals[name] += count
        for checker in self._protocol_checkers.values():
            for name, count in checker.counts.items():
                totals[name] = totals.get(name, 0) + count
        if self.message_faults is not None:
            totals["messages_dropped"] = self.message_faults.dropped
            totals["messages_delayed"] = self.message_faults.delayed
            totals["messages_duplicated"] = self.message_faults.duplicated
        return totals


@dataclass(frozen=True, slots=True)
class _NodeStart:
    """The context that the simulator's observed replicas share during one incarnation of a node.

    See `InvariantObserver.protocols` for the fields.
    """

    observer: InvariantObserver
    node: NodeId
    true_s: Callable[[], float]
    receive: MessageReceiver


def _wrap_protocol(protocol: ConsensusProtocol, start: _NodeStart) -> ConsensusProtocol:
    """Return a copy of `protocol` that builds observed replicas."""

    def build(config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> Replica:
        observer = start.observer
        checkers = observer.checkers_of(config, recovered, protocol.name)
        if observer.violation is None:
            try:
                checkers[0].on_start(start.node, recovered, now_ms, config.initial_configuration, config.incarnation)
            except Violation as violation:
                observer.report_violation(violation)
        return ObservedReplica(
            protocol.build(config, recovered, random, now_ms), config, protocol.name, checkers, start
        )

    return replace(protocol, build=build)


class ObservedReplica:
    """A simulator wrapper that checks and traces a `Replica`'s steps, and injects faults into incoming messages."""

    def __init__(
        self, replica: Replica, config: ReplicaConfig, protocol_name: str, checkers: GroupCheckers, start: _NodeStart
    ) -> None:
        self.deadline_ms: Callable[[], int] = replica.deadline_ms
        self.status: Callable[[], Status] = replica.status
        self.configuration: Callable[[], Configuration] = replica.configuration
        self.committed_config_version: Callable[[], int] = replica.committed_config_version
        self.uncommitted_bytes: Callable[[], int] = replica.uncommitted_bytes
        self.log_after: Callable[[int], RecoveredState] = replica.log_after
        self.entries_between = replica.entries_between
        self._replica = replica
        self._observer = start.observer
        self._group, self._protocol_checker = checkers
        self._group_id = config.group_id
        self._replica_id = split_identity(config.incarnation)[1]
        self._protocol_name = protocol_name
        self._node = start.node
        self._true_s = start.true_s
        self._receive = start.receive
        self._message_faults = start.observer.message_faults
        self._delayed_event: Receive | None = None
        """The delayed message that is being delivered right now, in its original form. It is exempt from further
        faults.
        """

    def step(self, event: Event, now_ms: int) -> Effects:
        message_faults = self._message_faults
        if self._delayed_event is not None:
            event = self._delayed_event  # the sender's incarnation may have changed since
        elif message_faults is not None and message_faults.rates is not None and isinstance(event, Receive):
            delivery = message_faults.decide()
            if self._observer.trace is not None:
                self._trace_delivery(self._observer.trace, delivery, event.message)
            if delivery.delay_s is not None:
                asyncio.get_running_loop().call_later(delivery.delay_s, self._deliver_delayed, event)
            if not delivery.immediate:
                return Effects()
        effects = self._replica.step(event, now_ms)
        observer = self._observer
        if observer.violation is None:
            group = self._group
            try:
                group.on_step(self._node, event, effects, now_ms, self._true_s())
                self._protocol_checker.on_step(self._node, event, effects, self.status)
                if group.is_deposed(self._node):
                    group.check_contact(self._node, self._replica.quorum_contact_ms())
            except Violation as violation:
                observer.report_violation(violation)
        if observer.trace is not None:
            self._trace_effects(observer.trace, effects)
        if effects.configuration is not None:
            for listener in tuple(observer.on_configuration):
                listener(self._node, effects.configuration)
        if observer.on_forwarded_read and isinstance(event, ReadIndex) and effects.messages:
            for read_listener in tuple(observer.on_forwarded_read):
                read_listener(self._node)
        return effects

    def configuration_at(self, index: int) -> Configuration:
        configuration = self._replica.configuration_at(index)
        if self._observer.violation is None:
            try:
                self._group.history.check(self._node, index, configuration)
            except Violation as violation:
                self._observer.report_violation(violation)
        return configuration

    def quorum_contact_ms(self) -> int | None:
        contact_ms = self._replica.quorum_contact_ms()
        if self._observer.violation is None:
            try:
                self._group.check_contact(self._node, contact_ms)
            except Violation as violation:
                self._observer.report_violation(violation)
        return contact_ms

    def _deliver_delayed(self, event: Receive) -> None:
        self._delayed_event = event
        if self._observer.trace is not None:
            self._observer.trace(self._node, "mailbox", f"delivered late: {message_label(event.message)}")
        replica_ids = split_identity(event.incarnation)[1], self._replica_id
        # Restore the envelope, so that the node decides again whether the message is between current replicas.
        message = OpenedEnvelope(*replica_ids, event.message) if any(replica_ids) else event.message
        try:
            self._receive(event.sender, [(self._group_id, message)])
        finally:
            self._delayed_event = None

    def _trace_delivery(self, trace: TraceCallback, delivery: DeliveryDecision, message: Message) -> None:
        label = message_label(message)
        if not delivery.immediate:
            outcome = "lost" if delivery.delay_s is None else "delayed"
            trace(self._node, "mailbox", f"{outcome}: {label}")
        elif delivery.delay_s is not None:
            trace(self._node, "mailbox", f"duplicated: {label}")

    def _term_label(self, term: int) -> str:
        return term_label(self._protocol_name, term)

    def _trace_effects(self, trace: TraceCallback, effects: Effects) -> None:
        node = self._node
        for record in effects.records:
            if isinstance(record, TruncateFrom):
                trace(node, "truncate", f"group {self._group_id}: from {record.index}")
        if effects.install is not None:
            trace(node, "install", f"group {self._group_id}: snapshot at {effects.install.index}")
        if effects.committed:
            first, last = effects.committed[0], effects.committed[-1]
            indexes = f"{first.index}" if first is last else f"{first.index} to {last.index}"
            trace(node, "commit", f"group {self._group_id}: {indexes} in {self._term_label(last.term)}")
        if effects.configuration is not None:
            trace(node, "members", f"group {self._group_id}: {describe_configuration(effects.configuration)}")
        leadership = effects.leadership
        if leadership is not None:
            leader = "nobody" if leadership.leader is None else f"node {leadership.leader}"
            ready = ", ready" if leadership.ready else ""
            trace(
                node,
                "role",
                f"group {self._group_id}: {leadership.role.value} in {self._term_label(leadership.term)}, "
                f"led by {leader}{ready}",
            )


def split_identity(identity: str) -> tuple[str, int]:
    """Return the incarnation and the replica ID from which `replica_identity` formed `identity`."""
    incarnation, _, replica_id = identity.partition("/")
    return incarnation, int(replica_id or 0)


def describe_configuration(configuration: Configuration) -> str:
    """Return a one-line description of a configuration, with incarnations abbreviated to four characters."""

    def format_members(members: Mapping[int, str]) -> str:
        return " ".join(f"{node}:{_abbreviate(identity)}" for node, identity in members.items()) or "-"

    learners = f", learners {format_members(configuration.learners)}" if configuration.learners else ""
    old_voters = f", jointly with {format_members(configuration.old_voters)}" if configuration.is_joint else ""
    return f"version {configuration.version}: voters {format_members(configuration.voters)}{old_voters}{learners}"


def _abbreviate(identity: str) -> str:
    incarnation, replica_id = split_identity(identity)
    return replica_identity(incarnation[:4], replica_id)
