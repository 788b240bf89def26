"""Drives the production replicas of Raft, Multi-Paxos or ZAB in a run, with a client and the simulator's checkers.

The driver persists, sends and applies as a real node does. The modules `raft`, `multi_paxos` and `zab` extend it with
each protocol's labels, sentences and safety rules.

While all rules are on, every invariant is checked. Most of them fail in the step that breaks a rule, before any harm is
visible. A run with a rule switched off therefore uses only `HarmInvariants`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import ClassVar, Final, NoReturn, TypeAlias

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry, TruncateFrom
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    Event,
    Message,
    Persisted,
    Propose,
    ReadIndex,
    ReadIndexConfirmed,
    Receive,
    Replica,
    ReplicaConfig,
    Role,
    Send,
    Status,
    Tick,
)
from quorate.consensus.common.base_leader import BaseLeader
from quorate.lab.interactive.run import Rule, Run, System, Write
from quorate.lab.interactive.systems.inspection import election_tallies, replication_progress, role_of
from quorate.lab.interactive.systems.reads import ClientReads, describe_read_message, explain_read_message
from quorate.lab.interactive.systems.replica_step import Command, ReplicaStep, label_entry
from quorate.player.frames import EntryState, EntryView, MessageKind, ReadView, StateView, TallyView
from quorate.player.text import Text
from quorate.simulation.invariants.common import GroupInvariants, NodeView
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.invariants.leader_reads import ROUND_MESSAGES, term_of
from quorate.simulation.invariants.registry import CLOCK_SLACK_S, ProtocolInvariants, create_checkers
from quorate.simulation.invariants.state_hash import StateHashChecker, checksum_of
from quorate.simulation.runtime.violation import Violation

ReplicaFactory: TypeAlias = Callable[[ReplicaConfig, RecoveredState, RandomSource, int], Replica]

MAX_MESSAGE_BYTES: Final = 1
"""Each command travels alone, as large commands do. Figure 8 needs an old entry to arrive without the new no-op."""
MAX_IN_FLIGHT_BYTES: Final = 128
"""About 20 commands, so that a follower that catches up does not flood the picture."""
COMMAND_DEADLINE_MS: Final = 30
"""The state machine is one value, which a command replaces unless this much time has passed since its timestamp."""

SYNCHRONOUS_REPLICATION: Final = Rule(
    "synchronous-replication", Text("Acknowledge a write only after it is committed"), "replication"
)
DETERMINISTIC_COMMANDS: Final = Rule(
    "deterministic-commands", Text("Commands read the time from the log, not from the node's clock"), "state-machines"
)
FAULT_MODEL: Final = Text(
    "Safe under crashes, partitions, and lost, late or duplicated messages. It makes progress while a majority can "
    "communicate."
)
EXPLANATIONS: Final[Mapping[str, Text]] = MappingProxyType(
    {
        "election safety": Text(
            "Two nodes have won the same term. They can write different entries with the same index and term, which "
            "followers cannot tell apart."
        ),
        "durable quorum": Text(
            "An entry counts as committed, but a quorum does not hold it any more. A write that the client was told "
            "is safe can disappear."
        ),
        "state machine safety": Text(
            "Two nodes have committed different entries at the same index. Their clients now see histories that "
            "contradict each other."
        ),
        "ready leader": Text(
            "A new leader serves clients without an entry that an earlier leader committed, so that entry is lost."
        ),
        "acknowledged write": Text(
            "The client was told that its write had succeeded, but the new leader does not have it. The write is lost."
        ),
        "state machine agreement": Text(
            "Two nodes have applied the same log, but hold different values. Each compared the command's deadline "
            "with its own clock, and only one was in time."
        ),
        "linearizable read": Text(
            "A strong read missed a write that was acknowledged before the read began. A single copy of the data "
            "could not do that, so the history is not linearizable."
        ),
        "session read": Text(
            "A session read went back in time: it returned an older state than the client had already written or read."
        ),
        "replica assertion": Text(
            "A node has reached a state that is impossible while all rules are on. A real server would stop here to "
            "protect its data."
        ),
    }
)


class HarmInvariants(GroupInvariants):
    """The common invariants, without those that fail before an entry has been lost, misapplied or missed by a read."""

    def _check_entry(self, node: int, entry: Entry, prev_term: int) -> None:
        pass

    def _check_confirmed_reads(self, view: NodeView, reads: Sequence[ReadIndexConfirmed]) -> None:
        pass

    def _check_leader_completeness(self, view: NodeView, term: int) -> None:
        pass


@dataclass(slots=True)
class Process:
    """The memory of a node since its latest start."""

    replica: Replica
    status: Status
    log: LogModel
    """The log, including the records that are not durable yet."""
    applied: list[Entry] = field(default_factory=list)
    value: str = ""
    """The state of the state machine."""
    winning_tallies: list[TallyView] = field(default_factory=list)
    """The result of the last election that the node won, which the replica itself forgets."""

    @property
    def applied_values(self) -> list[str]:
        return [label_entry(entry) for entry in self.applied if entry.payload]


class ReplicatedLog(System):
    """The replicas of one consensus group, and a client that can reach every running node."""

    protocol: ClassVar[ConsensusProtocol]

    def __init__(self, run: Run, build: ReplicaFactory | None = None) -> None:
        """`build` replaces the protocol's replicas, for example with those of an exercise."""
        super().__init__(run)
        self.rules_off: Final = [rule for rule in run.protocol.rules if rule.name in run.rules_off]
        self.processes: Final[dict[int, Process]] = {}
        self.acknowledged_by: Final[dict[str, int]] = {}
        """The node that acknowledged each value to the client."""
        self._build = build or (self.unsafe_replica_factory() if self.rules_off else self.protocol.build)
        self._is_modified = bool(build or self.rules_off)
        self._disks = {node: LogModel(RecoveredState()) for node in run.nodes}
        self.rule_checker: ProtocolInvariants | None
        self.group_checker, self.rule_checker = (
            (self.create_harm_checker(), None) if self.rules_off else create_checkers(self.protocol.name, run.nodes)
        )
        self._state_checker = StateHashChecker(_raise)
        self._highest_applied_index = 0
        self._pending_terms: dict[Write, int] = {}
        """The writes that the client retries at each new leader, with the term of the last attempt."""
        self._proposed: dict[tuple[int, bytes], Write] = {}
        """The write behind each entry, by index and payload. Multi-Paxos can change an entry's term."""
        self._acknowledged_early: list[Entry] = []
        self._reads = ClientReads(run, self.rules_off)
        self._read_rounds: set[tuple[int, int]] = set()
        """The term and number of each heartbeat round that a leader began in order to confirm reads."""

    # --- the parts that depend on the protocol -----------------------------------------------

    @abstractmethod
    def unsafe_replica_factory(self) -> ReplicaFactory:
        """Return the factory of replicas that ignore `rules_off`."""

    def create_harm_checker(self) -> GroupInvariants:
        return HarmInvariants(self.run.nodes, CLOCK_SLACK_S)

    @abstractmethod
    def describe_term(self, term: int) -> Text: ...

    @abstractmethod
    def describe_message(self, message: Message) -> tuple[Text | str, MessageKind]: ...

    def describe_sent(self, message: Message, cause: Event, step: ReplicaStep) -> tuple[Text | str, MessageKind]:
        """Describe a message that a node sends because of `cause`.

        A reply to a heartbeat can confirm a lower index than an earlier reply. Its label omits the index, which would
        look like lost data.
        """
        if self._is_read_heartbeat(message):
            return Text("still the leader?"), "request"
        if description := describe_read_message(message):
            return description
        label, kind = self.describe_message(message)
        if kind == "response" and isinstance(cause, Receive):
            if self._is_read_heartbeat(cause.message):
                return Text("still the leader"), kind
            if self._is_heartbeat(cause.message):
                return Text("heartbeat reply"), "heartbeat"
        return label, kind

    def _is_heartbeat(self, message: Message) -> bool:
        return isinstance(message, ROUND_MESSAGES) and self.describe_message(message)[1] == "heartbeat"

    def _is_read_heartbeat(self, message: Message) -> bool:
        is_read_round = isinstance(message, ROUND_MESSAGES) and (term_of(message), message.round) in self._read_rounds
        return is_read_round and self._is_heartbeat(message)

    def describe_role(self, status: Status) -> Text:
        if status.role is Role.CANDIDATE:
            return Text("pre-candidate") if status.protocol_state["state"] == "pre-candidate" else Text("candidate")
        return Text("leader") if status.role is Role.LEADER else Text("follower")

    def describe_vote(self, hard_state: bytes | None) -> Text | str:
        return ""

    @abstractmethod
    def explain_message(self, step: ReplicaStep, sender: int, message: Message) -> Text | None:
        """Explain what a node did with a message, or return None if the message no longer mattered."""

    def explain_timeout(self, step: ReplicaStep) -> Text:
        """Explain the timeout of a node that is not the leader."""
        return step.explain_pre_vote_start()

    # --- events ------------------------------------------------------------------------------

    def start(self, node: int) -> None:
        voters = Configuration.make(1, dict.fromkeys(self.run.nodes, ""))
        config = ReplicaConfig(
            node, voters, max_message_bytes=MAX_MESSAGE_BYTES, max_in_flight_bytes=MAX_IN_FLIGHT_BYTES
        )
        recovered, now_ms = self._disks[node].recover(), self.run.clock_ms(node)
        replica = self._build(config, recovered, self.run.random, now_ms)
        self.processes[node] = Process(replica, replica.status(), LogModel(recovered))
        self.group_checker.on_start(node, recovered, now_ms)

    def crash(self, node: int) -> None:
        """Keep the process until the restart, so that `view` can still mark the entries that it had committed."""
        self.processes[node].log = self._disks[node]
        self._reads.on_crash(node)

    def deadline_ms(self, node: int) -> int:
        return self.processes[node].replica.deadline_ms()

    def tick(self, node: int) -> Text:
        step = self._step(node, Tick())
        if step.after.role is Role.FOLLOWER and step.after.leader is not None and not step.sent(Message):
            if not step.effects.reads_failed:
                return Text("Node {node} finds that no read is overdue. Its election timer keeps running.", node=node)
            return Text("Node {node} checks whether a read has waited too long for its read index.", node=node)
        return step.explain_leader_timeout() if step.before.role is Role.LEADER else self.explain_timeout(step)

    def receive(self, node: int, sender: int, message: Message) -> Text:
        step = self._step(node, Receive(sender, message))
        explain = explain_read_message if describe_read_message(message) else self.explain_message
        sentence = explain(step, sender, message)
        if step.before.role is Role.LEADER and step.after.role is not Role.LEADER:
            sentence = Text(
                "Node {node} learns from node {sender} that its leadership is outdated, and steps down.",
                node=node,
                sender=sender,
            )
        elif sentence is None:
            sentence = Text(
                "Node {node} has moved on, and no longer needs “{label}” from node {sender}.",
                node=node,
                label=self.run.delivered_label,
                sender=sender,
            )
        return self._retry_writes(node, sentence)

    def _on_durable(self, cause: Event, write: ReplicaStep) -> Text:
        node, effects = write.node, write.effects
        for record in effects.records:
            self._disks[node].write(record)
        self._send(write, effects.messages_after_persist, cause)
        step = self._step(node, Persisted(effects.ticket))
        if isinstance(cause, Propose) and SYNCHRONOUS_REPLICATION in self.rules_off:
            value = Command.decode(cause.payload).value
            self._acknowledged_early += write.saved
            self._acknowledge(node, write.saved[-1])
            return Text(
                "Node {node} has {value} on its own disk, and acknowledges it without waiting for a copy.",
                node=node,
                value=value,
            )
        labels = (self.describe_sent(send.message, cause, write)[0] for send in effects.messages_after_persist)
        return self._retry_writes(node, step.explain_disk_write(write.saved, next(labels, None)))

    # --- the client --------------------------------------------------------------------------

    def leader(self) -> int | None:
        """Return the newest leader that accepts writes, if there is one."""
        return max(
            filter(self._is_ready, self.run.nodes), key=lambda node: self.processes[node].status.term, default=None
        )

    def _is_ready(self, node: int) -> bool:
        return node not in self.run.crashed and self.processes[node].status.ready

    def write(self, node: int | None, write: Write) -> Text:
        """Submit a write. The client retries it until it is acknowledged, unless the reader has chosen the node."""
        value = write.value
        if node is None:
            self._pending_terms[write] = 0
            if (node := self.leader()) is None:
                return Text("No leader is ready, so the client will retry {value} until there is one.", value=value)
        leader = self.processes[node].status.leader
        if leader is not None and self.run.are_partitioned(node, leader):
            return Text(
                "The write {value} fails, because the partition separates node {node} and its client from the leader.",
                node=node,
                value=value,
            )
        if leader is None or not self._is_ready(leader):
            return Text(
                "Node {node} refuses {value}, because it knows no leader that is ready for writes.",
                node=node,
                value=value,
            )
        self._propose(leader, write)
        if leader != node:
            return Text(
                "Node {node} redirects the client to its leader, node {leader}, which appends {value} to its log.",
                node=node,
                leader=leader,
                value=value,
            )
        return Text(
            "Node {node}, the leader, appends the client's write {value} to its log and starts to replicate it.",
            node=node,
            value=value,
        )

    def read(self, node: int, level: str, number: int) -> Text:
        if node in self.run.crashed:
            return self._reads.refuse(number, node, level)
        process = self.processes[node]
        sentence = self._reads.begin(number, node, level, len(process.applied), process.value)
        if self._reads.is_pending(number):
            self._step(node, ReadIndex(number))
        return sentence

    def _propose(self, leader: int, write: Write) -> None:
        if write in self._pending_terms:
            self._pending_terms[write] = self.processes[leader].status.term
        self.run.note(leader, "note", Text("client writes {value}", value=write.value))
        step = self._step(leader, Propose(Command(write.value, self.run.clock_ms(leader)).encode()))
        assert step.effects.rejected is None, step.effects.rejected
        self._proposed[step.saved[-1].index, step.saved[-1].payload] = write

    def _retry_writes(self, node: int, sentence: Text) -> Text:
        """Resubmit the pending writes if `node` is a new leader, and add that to the step's sentence.

        A ready leader has applied every earlier attempt that can ever be committed, so no write is applied twice.
        """
        status, retried = self.processes[node].status, []
        if status.ready:
            for write, term in [*self._pending_terms.items()]:
                if term < status.term and not self.run.is_congested and self.run.violation is None:
                    self._propose(node, write)
                    retried.append(write.value)
        if not retried:
            return sentence
        return Text("{sentence} The client now retries {values} there.", sentence=sentence, values=", ".join(retried))

    def _acknowledge(self, node: int, entry: Entry) -> None:
        self.acknowledged_by.setdefault(label_entry(entry), node)
        self._reads.on_acknowledged(entry)
        self.run.note(node, "note", Text("OK to the client"))
        # With a rule switched off, an entry may have moved to another index.
        if (write := self._proposed.get((entry.index, entry.payload))) is not None:
            self._pending_terms.pop(write, None)
            self.run.on_committed(write)

    # --- the driver --------------------------------------------------------------------------

    def _step(self, node: int, event: Event) -> ReplicaStep:
        """Pass an event to a replica. The effects are checked last, so that the frame of a violation shows them."""
        process, run = self.processes[node], self.run
        role = role_of(process.replica)
        old_round = role.rounds.current if isinstance(role, BaseLeader) else 0
        try:
            effects = process.replica.step(event, run.clock_ms(node))
        except AssertionError as error:
            if not self._is_modified:
                raise
            raise Violation(
                "replica assertion", Text("an assertion failed on node {node}: {error}", node=node, error=error)
            ) from error
        before, process.status = process.status, process.replica.status()
        saved = [record.entry for record in effects.records if isinstance(record, SaveEntry)]
        step = ReplicaStep(node, before, process.status, effects, saved, self.describe_term(process.status.term))
        if step.is_elected:
            process.winning_tallies = election_tallies(role)
            run.note(node, "role", Text("leader, {term}", term=step.term))
        for record in effects.records:
            if isinstance(record, TruncateFrom):
                old = process.log.entries[record.index]
                is_kept = old.payload and any(entry.payload == old.payload for entry in saved)
                value = label_entry(old)
                text = Text("keeps {value}", value=value) if is_kept else Text("discards {value}", value=value)
                run.note(node, "note", text)
            process.log.write(record)
        if effects.ticket:
            run.persist(node, partial(self._on_durable, event, step))
        for entry in effects.committed:
            self._apply(node, entry)
        if isinstance(role, BaseLeader) and role.rounds.current > old_round and not isinstance(event, Tick):
            self._read_rounds.add((before.term, role.rounds.current))
        self._reads.on_step(event, step, len(process.applied), process.value)
        self._send(step, effects.messages, event)
        run.check(self.check_step, node, event, effects)
        return step

    def _send(self, step: ReplicaStep, sends: list[Send], cause: Event) -> None:
        for send in sends:
            label, kind = self.describe_sent(send.message, cause, step)
            self.run.send(step.node, send.to, send.message, label, kind)

    def _apply(self, node: int, entry: Entry) -> None:
        process = self.processes[node]
        process.applied.append(entry)
        if not entry.payload:
            return
        command = Command.decode(entry.payload)
        time_ms = self.run.clock_ms(node) if DETERMINISTIC_COMMANDS in self.rules_off else command.timestamp_ms
        is_in_time = time_ms < command.timestamp_ms + COMMAND_DEADLINE_MS
        if is_in_time:
            process.value = command.value
        self.run.note(node, "commit", command.value if is_in_time else Text("{value} is too late", value=command.value))
        if entry.index > self._highest_applied_index and entry not in self._acknowledged_early:
            self._highest_applied_index = entry.index
            self._acknowledge(node, entry)

    def check_step(self, node: int, event: Event, effects: Effects) -> None:
        """Pass a step to `group_checker`, `rule_checker` and the checks of the state machine. Raises `Violation`."""
        process = self.processes[node]
        self.group_checker.on_step(node, event, effects, self.run.clock_ms(node), self.run.now_ms / 1000)
        if self.rule_checker is not None:
            self.rule_checker.on_step(node, event, effects, lambda: process.status)
        if effects.committed:
            self._state_checker.check_state(node, len(process.applied_values), checksum_of(process.value))
        if process.status.ready:
            for entry in self._acknowledged_early:
                if entry.term < process.status.term and not process.log.contains(entry):
                    raise Violation(
                        "acknowledged write",
                        Text("node {node} leads without the write {value}", node=node, value=label_entry(entry)),
                    )

    # --- the picture -------------------------------------------------------------------------

    def view(self, node: int) -> StateView:
        process = self.processes[node]
        status, hard_state = process.status, process.log.state
        log = [self._view_entry(node, entry) for _, entry in sorted(process.log.entries.items())]
        term, detail = self.describe_term(self.protocol.term_of(hard_state)), self.describe_vote(hard_state)
        if node in self.run.crashed:
            return StateView("", term, detail, log)
        if status.leader is not None and process.applied:
            detail = Text("value: {value}", value=process.value) if process.value else Text("no value")
        name, role = self.describe_role(status), role_of(process.replica)
        if status.role is Role.LEADER:
            return StateView(name, term, detail, log, "leader", process.winning_tallies, replication_progress(role))
        return StateView(
            name, term, detail, log, "none" if status.role is Role.FOLLOWER else "candidate", election_tallies(role)
        )

    def view_reads(self) -> list[ReadView]:
        return self._reads.views()

    def _view_entry(self, node: int, entry: Entry) -> EntryView:
        applied, term = self.processes[node].applied, self.protocol.describe_term(entry.term).split()[1]
        state: EntryState = "durable" if self._disks[node].contains(entry) else "volatile"
        if entry.index <= len(applied):
            # Multi-Paxos applies a void entry as a no-op.
            entry, state = applied[entry.index - 1], "committed"
        return EntryView(entry.index, label_entry(entry), state, term)


def _raise(violation: Violation) -> NoReturn:
    raise violation
