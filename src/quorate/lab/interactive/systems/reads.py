"""The client's reads from a replicated log: when a node answers, the sentences that say why, and their checker.

A node decides as `quorate.node.replication.read_consistency` does. An eventual read, and a session read whose token the
node has applied, return the local value. Any other read needs a read index from the replica, and then waits until that
index is applied. No leases are involved, so a jump of a node's clock can make a read fail, but not make it stale.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Event, Message, ReadIndex, Receive, Role, Tick
from quorate.lab.interactive.run import Rule, Run
from quorate.lab.interactive.systems.replica_step import ReplicaStep, label_entry
from quorate.player.frames import MessageKind, ReadState, ReadView
from quorate.player.text import Text
from quorate.simulation.invariants.leader_reads import READ_REQUESTS, READ_RESPONSES, term_of
from quorate.simulation.runtime.violation import Violation

MAX_PENDING_READS: Final = 5
"""Keeps a frame and its sentence short. A read that needs no other node is always served."""
FINISHED_READS_SHOWN: Final = 4

READ_INDEX: Final = Rule("read-index", Text("Confirm a strong read with a quorum"), "cap")
SESSION_TOKEN: Final = Rule("session-token", Text("Check the client's token in a session read"), "consistency-models")

_LEVEL_NAMES: Final = MappingProxyType(
    {
        "strong": Text("strong read"),
        "session": Text("session read"),
        "eventual": Text("eventual read"),
    }
)


@dataclass(slots=True)
class Read:
    """A client's read at one node."""

    number: int
    node: int
    level: str
    latest_write: Entry | None
    """The newest write that had been acknowledged when the read began."""
    index: int | None = None
    """The read index, once it is confirmed."""

    @property
    def name(self) -> Text:
        return Text("{level} #{number}", level=_LEVEL_NAMES[self.level], number=self.number)

    def view(self, state: ReadState, status: Text, value: str | None = None) -> ReadView:
        title = Text("{read} at node {node}", read=self.name, node=self.node)
        return ReadView(self.number, self.node, self.level, state, value, title, status)


class ClientReads:
    """The reads and the session token of a run's only client."""

    def __init__(self, run: Run, rules_off: Sequence[Rule]) -> None:
        self._rules_off: Final = rules_off
        self._run: Final = run
        self._token = 0
        """The highest log index that the client has seen in the response to a write or a read."""
        self._latest_write: Entry | None = None
        self._pending: Final[dict[int, Read]] = {}
        self._finished: Final[deque[ReadView]] = deque(maxlen=FINISHED_READS_SHOWN)

    def on_acknowledged(self, write: Entry) -> None:
        self._token = max(self._token, write.index)
        if self._latest_write is None or write.index > self._latest_write.index:
            self._latest_write = write

    def is_pending(self, number: int) -> bool:
        return number in self._pending

    def begin(self, number: int, node: int, level: str, applied_index: int, value: str) -> Text:
        """Start a read at a node in this state. If it stays pending, the caller requests a read index."""
        read = Read(number, node, level, self._latest_write)
        facts = {"node": node, "read": read.name, "index": applied_index, "token": self._token}
        is_local = True
        if level == "eventual":
            reason = Text("Node {node} serves {read} from its own copy, without asking another node.", **facts)
        elif (READ_INDEX if level == "strong" else SESSION_TOKEN) in self._rules_off:
            reason = Text("Node {node} serves {read} without checking that its copy is recent enough.", **facts)
        elif level == "strong":
            reason, is_local = Text("Node {node} receives {read}, but its copy might be stale.", **facts), False
        elif is_local := self._token <= applied_index:
            reason = Text(
                "The client's token is {token}, and node {node} has applied index {index}, so it needs no other node.",
                **facts,
            )
        else:
            reason = Text(
                "Node {node} receives {read} with the token {token}, but has applied only index {index}.", **facts
            )
        if is_local:
            self._answer(read, applied_index, value)
        elif len(self._pending) == MAX_PENDING_READS:
            return Text("{count} reads are already waiting. Let one of them finish first.", count=MAX_PENDING_READS)
        else:
            self._pending[number] = read
            self._run.note(node, "note", Text("{read} begins", read=_LEVEL_NAMES[level]))
        return reason

    def on_step(self, event: Event, step: ReplicaStep, applied_index: int, value: str) -> None:
        """Advance the reads of a node that has taken a step and applied its committed entries."""
        confirmed = {each.read_id: each.index for each in step.effects.reads_confirmed}
        for read in self._pending_at(step.node):
            read.index = confirmed.get(read.number, read.index)
            facts = {"node": read.node, "read": read.name, "index": read.index, "applied": applied_index}
            if read.number in step.effects.reads_failed:
                self._fail(read, _explain_failure(event, step))
            elif read.index is None:
                if event == ReadIndex(read.number):
                    self._run.add_sentence(_explain_request(step))
            elif read.index <= applied_index:
                if read.number in confirmed and step.after.role is Role.LEADER:
                    self._run.add_sentence(Text("A quorum has confirmed that node {node} still leads.", **facts))
                self._run.add_sentence(Text("It has applied the log up to the read index, {index}.", **facts))
                self._answer(self._pending.pop(read.number), applied_index, value)
            elif step.after.leader is None and read.index > step.after.commit_index:
                self._fail(read, Text("the node lost its leader before it could apply index {index}", **facts))
            elif read.number in confirmed:
                self._run.add_sentence(
                    Text("It has applied only index {applied}, so {read} waits for index {index}.", **facts)
                )
        for send in step.effects.messages:
            if isinstance(response := send.message, READ_RESPONSES) and response.index >= 0:
                self._run.add_sentence(
                    Text(
                        "A quorum has confirmed its leadership, so it sends node {to} the read index {index}.",
                        to=send.to,
                        index=response.index,
                    )
                )

    def on_crash(self, node: int) -> None:
        for read in self._pending_at(node):
            self._fail(read, Text("the node crashed"))

    def refuse(self, number: int, node: int, level: str) -> Text:
        """Fail a read at a node that is down."""
        self._fail(Read(number, node, level, None), Text("the node is down"))
        return Text("The client cannot connect to node {node}.", node=node)

    def views(self) -> list[ReadView]:
        views = [*self._finished]
        for read in self._pending.values():
            if read.index is None:
                status = Text("waits for a quorum to confirm a read index")
            else:
                status = Text("waits until the node has applied index {index}", index=read.index)
            views.append(read.view("waiting", status))
        return sorted(views, key=lambda view: view.number)

    def _pending_at(self, node: int) -> list[Read]:
        return [read for read in self._pending.values() if read.node == node]

    def _fail(self, read: Read, reason: Text) -> None:
        self._pending.pop(read.number, None)
        self._finished.append(read.view("failed", Text("failed: {reason}", reason=reason)))
        self._run.note(read.node, "note", Text("{read} fails", read=_LEVEL_NAMES[read.level]))
        self._run.add_sentence(Text("Read #{number} fails: {reason}.", number=read.number, reason=reason))

    def _answer(self, read: Read, index: int, value: str) -> None:
        run, write = self._run, read.latest_write
        self._token = max(self._token, index)
        facts = {"number": read.number, "value": value or Text("an empty value"), "index": index}
        run.note(read.node, "note", Text("{name}: {text}", name=_LEVEL_NAMES[read.level], text=facts["value"]))
        run.add_sentence(Text("Read #{number} returns {value}, as of index {index}.", **facts))
        if write is None or write.index <= index:
            self._finished.append(read.view("answered", Text("returned {value} (index {index})", **facts), value))
            return
        facts |= {"latest": label_entry(write), "latest_index": write.index}
        status = Text("was stale: it returned {value} (index {index}), not {latest} (index {latest_index})", **facts)
        self._finished.append(read.view("stale", status, value))
        run.add_sentence(Text("That is stale: {latest} was already acknowledged at index {latest_index}.", **facts))
        run.check(_check_stale_read, read, index, write)


def _check_stale_read(read: Read, index: int, missed: Entry) -> None:
    """Raise `Violation` unless the read's level allows it to miss a write that was acknowledged before it began.

    Other checkers ensure that all nodes apply the same log. A write is acknowledged no later than the first node
    applies it, so this also covers every value that an earlier read returned. It relies on no token or read index.
    """
    if read.level != "eventual":
        raise Violation(
            "linearizable read" if read.level == "strong" else "session read",
            Text(
                "node {node} served {read} at index {index}, but the write {value} at index {missed} was "
                "acknowledged before the read began",
                node=read.node,
                read=read.name,
                index=index,
                value=label_entry(missed),
                missed=missed.index,
            ),
        )


def _explain_request(step: ReplicaStep) -> Text:
    """Explain what a node waits for after a request for a read index."""
    if step.after.role is not Role.LEADER:
        return Text("It asks its leader, node {leader}, for the index that it must apply.", leader=step.after.leader)
    if not step.after.ready:
        return Text("As a new leader, it must first commit its no-op to learn which entries are committed.")
    return Text("Another leader may have been elected, so it waits for a quorum to confirm that it still leads.")


def _explain_failure(event: Event, step: ReplicaStep) -> Text:
    if isinstance(event, ReadIndex):
        return Text("the node knows no leader that could confirm it")
    if step.before.role is Role.LEADER or (isinstance(event, Receive) and isinstance(event.message, READ_RESPONSES)):
        return Text("the leader stepped down before a quorum confirmed it")
    if isinstance(event, Tick):
        return Text("the leader did not respond in time")
    return Text("the node no longer follows the leader that it asked")


def describe_read_message(message: Message) -> tuple[Text, MessageKind] | None:
    """Label a request for a read index or its response, or return None for any other message."""
    if isinstance(message, READ_REQUESTS):
        return Text("read index?"), "request"
    if not isinstance(message, READ_RESPONSES):
        return None
    if message.index < 0:
        return Text("no read index"), "rejection"
    return Text("read index is {index}", index=message.index), "response"


def explain_read_message(step: ReplicaStep, sender: int, message: Message) -> Text | None:
    """Explain a request for a read index or its response, or return None if it no longer mattered."""
    facts = {"node": step.node, "sender": sender}
    if isinstance(message, READ_RESPONSES):
        if step.effects.reads_confirmed:
            return Text(
                "Node {node} learns from node {sender} that the read must include index {index}.",
                index=message.index,
                **facts,
            )
        return (
            Text("Node {node} gets no read index from node {sender}.", **facts) if step.effects.reads_failed else None
        )
    if step.after.role is not Role.LEADER or term_of(message) != step.after.term:
        return Text("The leadership has changed, so node {node} gives node {sender} no read index.", **facts)
    if any(map(step.sent, READ_RESPONSES)):
        return Text("Node {node} sees from the request that node {sender} still follows it.", **facts)
    return Text("Node {node} is asked for a read index. {reason}", reason=_explain_request(step), **facts)
