"""Runs one protocol step by step, with a network, disks and timers that a reader can interfere with.

A step is the earliest pending event: a message arrives, a disk write completes, or a timer fires. The seed chooses the
message delays and election timeouts, so the same seed and actions always give the same run. An action that does not
apply, such as dropping a message that has already arrived, changes nothing. A list of actions therefore stays valid
when a safety rule is switched off.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from statistics import fmean
from string import ascii_uppercase
from typing import Any, Final, NamedTuple, ParamSpec

from quorate.lab.interactive.actions import Action
from quorate.lab.interactive.message_fields import view_content
from quorate.player.frames import (
    ContentView,
    Frame,
    MessageKind,
    MessageView,
    NodeView,
    ReadView,
    StateView,
    Statistics,
    ViolationView,
    digest_of,
)
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.tracing.trace import FAULTS_PLACE, Trace

NETWORK_DELAY_MS: Final = (9, 12)
FAR_DELAY_MS: Final = 20
"""The additional delay between nodes on opposite sides of the ring.

It makes one trip to a far node slower than a round trip to a near one, so a reader sees that a commit does not wait
for every node. All nodes have equally many far peers, so no leader has an advantage.
"""
DISK_DELAY_MS: Final = 2
EXTRA_DELAY_MS: Final = 100
"""The time that the action `delay` adds."""
MAX_IN_FLIGHT: Final = 200
MAX_WRITES: Final = 100
"""These limits keep a frame drawable, and bound the work that one link can cause."""

_P = ParamSpec("_P")


class Write(NamedTuple):
    """A client's write. Several writes can have the same value."""

    number: int
    value: str
    submitted_ms: int


class System(ABC):
    """Connects the nodes of one protocol, and the checkers of its guarantees, to a `Run`.

    A method that handles an event returns the sentence that explains it. It calls checkers through `Run.check`, and
    raises `Violation` only if it cannot finish the step.
    """

    def __init__(self, run: Run) -> None:
        self.run: Final = run

    def name(self, node: int) -> str:
        return f"node-{node}"

    @abstractmethod
    def start(self, node: int) -> None:
        """Start a node from the contents of its disk."""

    @abstractmethod
    def crash(self, node: int) -> Text | None:
        """Discard a node's memory, and return a sentence if the crash has further effects.

        The node's pending `Run.persist` callbacks are never called.
        """

    @abstractmethod
    def write(self, node: int | None, write: Write) -> Text:
        """Submit a client's write to a running node, or to the one that a client would choose."""

    def read(self, node: int, level: str, number: int) -> Text:
        """Submit the client's read with this number to a running or crashed node."""
        return Text("This protocol has no read levels. To read, choose Raft, Multi-Paxos or ZAB.")

    @abstractmethod
    def receive(self, node: int, sender: int, message: Any) -> Text: ...

    @abstractmethod
    def deadline_ms(self, node: int) -> int | None:
        """Return the time on a running node's clock at which `tick` is due, or None if it has no timer."""

    @abstractmethod
    def tick(self, node: int) -> Text: ...

    @abstractmethod
    def view(self, node: int) -> StateView:
        """Describe a running or crashed node, without changing anything."""

    def view_reads(self) -> Sequence[ReadView]:
        return ()

    def view_content(self, message: Any) -> ContentView:
        return view_content(message)


@dataclass(frozen=True, slots=True)
class Rule:
    """A safety rule that a reader can switch off."""

    name: str
    description: Text
    scenario: str
    """The demo whose broken run shows what the rule prevents."""


@dataclass(frozen=True, slots=True)
class LabProtocol:
    """A protocol that a reader can pick in the laboratory."""

    name: str
    title: Text | str
    fault_model: Text
    """The faults under which the protocol is safe."""
    build: Callable[[Run], System]
    rules: Sequence[Rule]
    explanations: Mapping[str, Text]
    """What a violation means, by the name of its check."""
    unsafe_actions: Collection[str] = ()
    """The actions that are outside the fault model, and may cause a violation although all rules are on."""
    write_hint: Text | str = ""
    """Tells the reader which values have a special effect."""
    counts_votes: bool = True
    """Whether the page reserves room for `StateView.tallies`."""
    serves_reads: bool = False
    """Whether the page offers the action `read`."""


@dataclass(slots=True)
class Envelope:
    """A message on the network."""

    id: int
    sender: int
    receiver: int
    message: Any
    label: Text | str
    kind: MessageKind
    sent_ms: int
    arrival_ms: int
    trace_number: int
    content: ContentView | None = None
    """Formatted when a frame first shows the message."""


class Run:
    """One execution of a protocol on the nodes 1 to `size`, which ends at the first violation."""

    def __init__(self, protocol: LabProtocol, size: int, seed: int, rules_off: Collection[str] = ()) -> None:
        self.protocol: Final = protocol
        self.nodes: Final = tuple(range(1, size + 1))
        self.rules_off: Final = frozenset(rules_off)
        self.random: Final = Random(seed)
        self.notes: list[Text | str] = []
        """The labels of the local events, which the trace keeps only in English."""
        self.trace: Final = Trace()
        self.now_ms = 0
        self.sent: Final[list[Envelope]] = []
        self.in_flight: Final[dict[int, Envelope]] = {}
        self.crashed: Final[set[int]] = set()
        self.timers_held = False
        """Whether a timer fires only through the action `timeout`."""
        self.violation: Violation | None = None
        self.sentence = Text("The nodes have started.")
        self._isolated: Collection[int] = ()
        self._clock_offsets_ms = dict.fromkeys(self.nodes, 0)
        self._last_arrival_ms: dict[tuple[int, int], int] = {}
        self._disk_writes: deque[tuple[int, int, Callable[[], Text]]] = deque()
        """Tuples of (completion time, node, callback)."""
        self._write_count = 0
        self._read_count = 0
        self._added_sentences: list[Text] = []
        self._commit_times_ms: dict[Write, int] = {}
        self._heartbeat_count = 0
        self._active_node: int | None = None
        self._delivered: int | None = None
        self._history = hashlib.sha256()
        self.system: Final = protocol.build(self)
        for node in self.nodes:
            self.system.start(node)

    # --- services for the system -------------------------------------------------------------

    def are_partitioned(self, first: int, second: int) -> bool:
        return (first in self._isolated) != (second in self._isolated)

    @property
    def delivered_label(self) -> Text | str:
        """The label of the message that arrives in this step."""
        assert self._delivered is not None
        return self.sent[self._delivered - 1].label

    def clock_ms(self, node: int) -> int:
        return self.now_ms + self._clock_offsets_ms[node]

    def send(self, sender: int, receiver: int, message: object, label: Text | str, kind: MessageKind) -> None:
        """Send an immutable message. A link keeps its messages in order unless the reader interferes."""
        if self.violation is not None:
            return
        link, name = (sender, receiver), self.system.name
        arrival_ms = max(self.now_ms + self._delay_ms(sender, receiver), self._last_arrival_ms.get(link, 0))
        self._last_arrival_ms[link] = arrival_ms
        number = self.trace.send(name(sender), self.now_ms / 1000, name(receiver), str(label))
        self._add(Envelope(0, sender, receiver, message, label, kind, self.now_ms, arrival_ms, number))

    def persist(self, node: int, on_durable: Callable[[], Text]) -> None:
        """Start a disk write. Writes complete in order, each in a step of its own, unless the node crashes first."""
        self._disk_writes.append((self.now_ms + DISK_DELAY_MS, node, on_durable))

    def note(self, node: int | None, kind: str, text: Text | str) -> None:
        """Add an event to the space-time diagram. `kind` is a `TraceEvent.kind`."""
        place = FAULTS_PLACE if node is None else self.system.name(node)
        self.notes.append(text)
        self.trace.note(place, self.now_ms / 1000, kind, str(text))

    def add_sentence(self, sentence: Text) -> None:
        """Explain a further consequence of this step, after the step's own sentence."""
        self._added_sentences.append(sentence)

    def on_committed(self, write: Write) -> None:
        """Record that a write could now be acknowledged. Only the first call counts."""
        self._commit_times_ms.setdefault(write, self.now_ms - write.submitted_ms)

    def check(self, checker: Callable[_P, None], *arguments: _P.args, **keywords: _P.kwargs) -> None:
        """Call a checker. After a violation, the step sends nothing more, but continues so that it is explained."""
        if self.violation is None:
            try:
                checker(*arguments, **keywords)
            except Violation as violation:
                self.violation = violation

    def _delay_ms(self, sender: int, receiver: int) -> int:
        size = len(self.nodes)
        distance = min((sender - receiver) % size, (receiver - sender) % size)
        is_far = distance > 1 and distance == size // 2
        return self.random.randint(*NETWORK_DELAY_MS) + (FAR_DELAY_MS if is_far else 0)

    def _add(self, envelope: Envelope) -> None:
        self.sent.append(envelope)
        envelope.id = len(self.sent)
        self.in_flight[envelope.id] = envelope
        self._heartbeat_count += envelope.kind == "heartbeat"

    # --- steps -------------------------------------------------------------------------------

    @property
    def has_disk_writes(self) -> bool:
        return bool(self._disk_writes)

    @property
    def is_congested(self) -> bool:
        return len(self.in_flight) >= MAX_IN_FLIGHT

    def next_event(self) -> tuple[int, Callable[[], Text]] | None:
        """Return the time and the handler of the earliest pending event, or None if there is none."""
        events: list[tuple[int, Callable[[], Text]]] = []
        if self._disk_writes:
            events.append((self._disk_writes[0][0], self._finish_disk_write))
        if self.in_flight:
            envelope = min(self.in_flight.values(), key=lambda envelope: envelope.arrival_ms)
            events.append((envelope.arrival_ms, partial(self._deliver, envelope)))
        events += [
            (self.now_ms + remaining_ms, partial(self._fire_timer, node))
            for node in self.nodes
            if not self.timers_held and (remaining_ms := self._timeout_ms(node)) is not None
        ]
        return min(events, key=lambda event: event[0], default=None)

    def _step(self) -> Text:
        if (event := self.next_event()) is None:
            return Text("Nothing is pending. Submit a write or fire a timeout.")
        self.now_ms = max(self.now_ms, event[0])
        return event[1]()

    def _finish_disk_write(self) -> Text:
        _, self._active_node, on_durable = self._disk_writes.popleft()
        self.sentence = Text("A disk write of node {node} completes.", node=self._active_node)
        return on_durable()

    def _deliver(self, envelope: Envelope) -> Text:
        del self.in_flight[envelope.id]
        node, sender, label = envelope.receiver, envelope.sender, envelope.label
        if node in self.crashed:
            return Text("Node {node} is down, so it misses “{label}”.", node=node, label=label)
        if self.are_partitioned(node, sender):
            return Text("The partition keeps “{label}” from reaching node {node}.", node=node, label=label)
        self._active_node, self._delivered = node, envelope.id
        self.trace.receive(self.system.name(node), self.now_ms / 1000, envelope.trace_number)
        self.sentence = Text(
            "Node {node} receives “{label}” from node {sender}.", node=node, label=label, sender=sender
        )
        return self.system.receive(node, sender, envelope.message)

    def _timeout_ms(self, node: int) -> int | None:
        deadline_ms = None if node in self.crashed else self.system.deadline_ms(node)
        return None if deadline_ms is None else max(deadline_ms - self.clock_ms(node), 0)

    def _fire_timer(self, node: int) -> Text:
        """Advance the node's clock to its deadline. While the timers are held, that time passes for all nodes."""
        if (remaining_ms := self._timeout_ms(node)) is None:
            return Text("Node {node} has no timer running.", node=node)
        if self.timers_held:
            self.now_ms += remaining_ms
        else:
            self._clock_offsets_ms[node] += remaining_ms
        self._active_node = node
        self.sentence = Text("The timer of node {node} fires.", node=node)
        return self.system.tick(node)

    # --- actions -----------------------------------------------------------------------------

    def apply(self, action: Action, is_other_congested: bool = False) -> None:
        """Carry out an action. Both runs of a comparison refuse to add messages if either is congested."""
        adds_messages = action.name in ("write", "read", "timeout", "duplicate", "restart")
        if adds_messages and (self.is_congested or is_other_congested):
            self._record_step(lambda: Text("Too many messages are in flight. Let some of them arrive first."))
        else:
            self._record_step(partial(self._perform, action))

    def sync_disk(self) -> None:
        """Take a step in which the oldest pending disk write completes, even if another event is due earlier."""
        self._record_step(self._finish_disk_write)

    def _record_step(self, perform: Callable[[], Text]) -> None:
        """Take a step. Before `perform` calls the system, it sets the sentence that remains if the system raises."""
        assert self.violation is None, "the run has ended"
        self._active_node = self._delivered = None
        try:
            self.sentence = perform()
        except Violation as violation:
            self.violation = self.violation or violation
        for sentence in self._added_sentences:
            self.sentence = Text("{step} {consequence}", step=self.sentence, consequence=sentence)
        self._added_sentences.clear()
        if self.violation is not None:
            self.sentence = Text("{step} A checker stops the run here.", step=self.sentence)
            self.note(self._active_node, "violation", Text(self.violation.check))
        self._history.update(f"{self.now_ms} {len(self.sent)} {self.sentence}\n".encode())

    def _perform(self, action: Action) -> Text:
        match action.name, action.numbers:
            case "step", _:
                return self._step()
            case "write" | "crash", [node] if node in self.crashed:
                return Text("Node {node} is down.", node=node)
            case "write", nodes:
                return self._write(nodes[0] if nodes else None, action.value)
            case "read", [node]:
                return self._read(node, action.value)
            case "crash", [node]:
                return self._crash(node)
            case "restart", [node]:
                return self._restart(node)
            case "timeout", [node]:
                return self._fire_timer(node)
            case "partition" | "heal", nodes:
                return self._partition(sorted(set(nodes)))
            case "hold-timers", _:
                self.timers_held = True
                return Text("From now on, a timeout fires only on request.")
            case "release-timers", _:
                self.timers_held = False
                return Text("From now on, timeouts fire when they are due.")
        return self._interfere(action.name, action.numbers[0])

    def _write(self, node: int | None, value: str) -> Text:
        if self._write_count == MAX_WRITES:
            return Text("A run has at most {count} writes.", count=MAX_WRITES)
        cycle, letter = divmod(self._write_count, len(ascii_uppercase))
        value = value or f"{ascii_uppercase[letter]}{cycle or ''}"
        self._write_count += 1
        self._active_node = node
        self.sentence = Text("The client submits the write {value}.", value=value)
        return self.system.write(node, Write(self._write_count, value, self.now_ms))

    def _read(self, node: int, level: str) -> Text:
        self._read_count += 1
        self._active_node = node
        self.sentence = Text("The client reads from node {node}.", node=node)
        return self.system.read(node, level, self._read_count)

    def _crash(self, node: int) -> Text:
        self._active_node = node
        self.crashed.add(node)
        self._disk_writes = deque(write for write in self._disk_writes if write[1] != node)
        self.note(node, "crash", "")
        self.sentence = Text("Node {node} crashes, and loses everything that is not on its disk.", node=node)
        return self.system.crash(node) or self.sentence

    def _restart(self, node: int) -> Text:
        if node not in self.crashed:
            return Text("Node {node} is already running.", node=node)
        self._active_node = node
        self.crashed.remove(node)
        self.note(node, "start", "")
        self.sentence = Text("Node {node} restarts with what is on its disk.", node=node)
        self.system.start(node)
        return self.sentence

    def _partition(self, isolated: Sequence[int]) -> Text:
        others = [node for node in self.nodes if node not in isolated]
        self._isolated = isolated if others else ()
        sentence = Text("All nodes can reach each other.")
        if self._isolated:
            left, right = (f"{{{', '.join(map(str, side))}}}" for side in (isolated, others))
            sentence = Text("The network splits into {left} and {right}.", left=left, right=right)
        self.note(None, "fault", sentence)
        return sentence

    def _interfere(self, name: str, message_id: int) -> Text:
        if (envelope := self.in_flight.get(message_id)) is None:
            return Text("Message {id} is not in flight.", id=message_id)
        if name == "deliver":
            return self._deliver(envelope)
        message = Text(
            "“{label}” from node {a} to node {b}", label=envelope.label, a=envelope.sender, b=envelope.receiver
        )
        if name == "drop":
            del self.in_flight[message_id]
            return Text("The network loses {message}.", message=message)
        arrival_ms = max(envelope.arrival_ms, self.now_ms)
        if name == "delay":
            envelope.arrival_ms = arrival_ms + EXTRA_DELAY_MS
            return Text("The network delays {message} by {time} ms.", message=message, time=EXTRA_DELAY_MS)
        self._add(replace(envelope, sent_ms=self.now_ms, arrival_ms=arrival_ms + NETWORK_DELAY_MS[0]))
        return Text("The network duplicates {message}.", message=message)

    # --- results -----------------------------------------------------------------------------

    def frame(self, caption: Text | str = "") -> Frame:
        """Describe the current state for the browser."""
        violation = None
        if self.violation is not None:
            check = self.violation.check
            explanation = self.protocol.explanations.get(check) or Text(
                "The check “{check}” has failed.", check=Text(check)
            )
            violation = ViolationView(explanation, self.violation.report)
        times_ms = self._commit_times_ms.values()
        mean_ms = round(fmean(times_ms), 1) if times_ms else None
        return Frame(
            self.now_ms,
            self.sentence,
            [*map(self._view_node, self.nodes)],
            [*map(self._view_message, self.in_flight.values())],
            self._active_node,
            self._delivered,
            violation,
            Statistics(len(self.sent), self._heartbeat_count, self._write_count, len(times_ms), mean_ms),
            caption,
            self.system.view_reads(),
        )

    def _view_node(self, node: int) -> NodeView:
        name, side = self.system.name(node), int(node in self._isolated)
        timeout_ms = None if self.timers_held else self._timeout_ms(node)
        is_up = node not in self.crashed
        return NodeView(node, name, is_up, self.trace.lamport_time(name), self.system.view(node), timeout_ms, side)

    def _view_message(self, envelope: Envelope) -> MessageView:
        progress = round(min((self.now_ms - envelope.sent_ms) / (envelope.arrival_ms - envelope.sent_ms), 1), 2)
        envelope.content = envelope.content or self.system.view_content(envelope.message)
        return MessageView(
            envelope.id, envelope.sender, envelope.receiver, envelope.label, envelope.kind, progress, envelope.content
        )

    def digest(self) -> str:
        """Return a hash of all steps so far and of the current state."""
        return digest_of([self.frame()], self._history.digest())
