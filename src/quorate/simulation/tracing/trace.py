"""The trace of a run: every event in simulation order, stamped with Lamport and vector clocks.

Each event occurs at a "place", which is a machine ("node-0", "client-3") or "faults". A place is a process in the sense
of `quorate.crdt.clocks`. It keeps its clocks across a crash and a restart, because its later behavior
depends on what its disk retained. A message is received when its bytes arrive, which can be shortly before the process
reads them. The clocks may therefore show an influence slightly too early, but never too late.

Events are numbered from 1 in recording order, which never contradicts happens-before. It can contradict `time_s` by up
to one event loop iteration, because all events of an iteration are recorded together.

A trace file is in JSON Lines format. Each line (wrapped here) is one event with all nine fields:

    {"number":7,"time_s":0.25,"place":"node-1","kind":"receive","text":"vote, term 2",
     "lamport":5,"vector":{"node-0":4,"node-1":2},"message":3,"peer":"node-0"}

`time_s` is the simulated time in seconds since the start of the run. `vector` is the vector clock, without zero
entries. `message` is the number that a send shares with its receives, or null. `peer` is the other end of that message,
or "". Event numbers are consecutive, but a file can start at any number because the trace may have been bounded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Annotated, Final, TypeAlias

import msgspec

from quorate.crdt.clocks import CausalOrder, LamportClock, LamportStamp, VectorClock

FAULTS_PLACE: Final = "faults"
"""The pseudo-place at which injected faults are recorded."""

LANDMARK_KINDS: Final = frozenset({"fault", "crash", "start", "role", "violation"})
"""Kinds of events that help to explain a run even if they are outside the causal past of the event of interest."""

NOISE_PREFIXES: Final = ("heartbeat", "ping")
"""Label prefixes of the messages that `relevant` omits."""


class TraceError(ValueError):
    """A trace file is invalid. The message gives the line number and the reason."""


@dataclass(frozen=True, slots=True)
class TraceEvent:
    """One event of a simulated run, with its time, place and logical clocks."""

    number: int
    time_s: float
    """Simulated true time, in seconds from the start of the run."""
    place: str
    kind: str
    """The type of event, such as send, receive, fault, crash, start, role, commit, invoke, return or violation."""
    text: str
    lamport: int
    vector: VectorClock
    message: int | None = None
    """The message number that a send shares with its receives."""
    peer: str = ""
    """The other end of the message."""


@dataclass(slots=True)
class _Clocks:
    """The Lamport and vector clocks of one place in a simulator trace, after its latest event."""

    lamport: LamportClock
    vector: VectorClock = field(default_factory=VectorClock)


class Trace:
    """Records a simulated run's events with logical clocks, and supports happens-before queries on them.

    If `keep` is set, only that many recent events are kept. Clocks and query results remain exact, because each event
    is stamped when it is recorded. Beyond those events, memory grows only with messages that never arrive, whose send
    events are retained.
    """

    def __init__(self, keep: int | None = None) -> None:
        assert keep is None or keep > 0, f"keep must be positive, got {keep}"
        self._events: deque[TraceEvent] = deque(maxlen=keep)
        self._clocks: dict[str, _Clocks] = {}
        self._last_number = 0
        self._last_message = 0
        self._sent: dict[int, TraceEvent] = {}
        """Send events by message number. One is kept until it has arrived and left `_events`, since it may arrive
        twice.
        """
        self._arrived: set[int] = set()
        """The messages in `_sent` that have arrived at least once. This set is never iterated."""

    # --- recording ---------------------------------------------------------------------------

    def note(self, place: str, time_s: float, kind: str, text: str) -> TraceEvent:
        """Record an event that is neither a send nor a receive."""
        assert kind not in ("send", "receive"), f"use the {kind} method to record a {kind} event"
        return self._record(place, time_s, kind, text)

    def send(self, place: str, time_s: float, to: str, text: str) -> int:
        """Record a send, and return the message number (starting at 1) to pass to `receive`."""
        assert FAULTS_PLACE not in (place, to), "the faults place cannot send or receive messages"
        self._last_message += 1
        self._record(place, time_s, "send", text, self._last_message, to)
        return self._last_message

    def receive(self, place: str, time_s: float, number: int) -> None:
        """Record the arrival of message `number`.  A message may arrive more than once, or never."""
        assert 0 < number <= self._last_message, f"message {number} was never sent"
        sent = self._sent.get(number)
        if sent is None:
            # This is a duplicate that arrives long after the original. The place's clocks already merged the sender's
            # stamp when the original arrived.
            self._record(place, time_s, "receive", "duplicate", number)
            return
        clocks = self._clocks_of(place)
        clocks.lamport.receive(LamportStamp(sent.lamport, sent.place))
        clocks.vector = clocks.vector.merge(sent.vector)
        self._arrived.add(number)
        self._append(
            TraceEvent(
                self._last_number + 1, time_s, place, "receive", sent.text, clocks.lamport.time,
                clocks.vector.increment(place), number, sent.place,
            )
        )  # fmt: skip
        self._evict_send(sent)

    def _record(
        self, place: str, time_s: float, kind: str, text: str, message: int | None = None, peer: str = ""
    ) -> TraceEvent:
        clocks = self._clocks_of(place)
        lamport, vector = clocks.lamport.tick().time, clocks.vector.increment(place)
        event = TraceEvent(self._last_number + 1, time_s, place, kind, text, lamport, vector, message, peer)
        self._append(event)
        return event

    def _clocks_of(self, place: str) -> _Clocks:
        clocks = self._clocks.get(place)
        if clocks is None:
            clocks = self._clocks[place] = _Clocks(LamportClock(place))
        return clocks

    def _append(self, event: TraceEvent) -> None:
        oldest = self._events[0] if len(self._events) == self._events.maxlen else None
        self._events.append(event)
        self._last_number = event.number
        clocks = self._clocks_of(event.place)
        clocks.lamport.time, clocks.vector = event.lamport, event.vector
        if event.kind == "send" and event.message is not None:
            self._sent[event.message] = event
        if oldest is not None and oldest.kind == "send":
            self._evict_send(oldest)

    def _evict_send(self, sent: TraceEvent) -> None:
        """Discard a send event if its message has arrived and the event has left `_events`."""
        if sent.message in self._arrived and sent.number < self._events[0].number:
            self._arrived.discard(sent.message)
            del self._sent[sent.message]

    # --- queries ---------------------------------------------------------------------------------------

    @property
    def events(self) -> list[TraceEvent]:
        """A new list of the retained events, in recording order."""
        return list(self._events)

    def lamport_time(self, place: str) -> int:
        """Return the Lamport timestamp of a place's latest event, or 0 if it has none."""
        return self._clocks[place].lamport.time if place in self._clocks else 0

    def event(self, number: int) -> TraceEvent:
        """Return the event with this number. Raises `KeyError` if it does not exist or is no longer retained."""
        first = self._last_number - len(self._events) + 1
        if not first <= number <= self._last_number:
            raise KeyError(f"there is no event {number}: the trace holds {first} to {self._last_number}")
        return self._events[number - first]

    def order(self, first: TraceEvent, second: TraceEvent) -> CausalOrder:
        """Compare two events causally. The result is `CausalOrder.BEFORE` if `first` happened before `second`."""
        return first.vector.compare(second.vector)

    def before(self, event: TraceEvent, last: int | None = None) -> list[TraceEvent]:
        """Return the events that may have influenced `event` (its causal past), or only the `last` most recent ones."""
        past = self._events_with_order(CausalOrder.BEFORE, event)
        return past if last is None else past[max(0, len(past) - last) :]

    def after(self, event: TraceEvent) -> list[TraceEvent]:
        """Return the events that `event` may have influenced."""
        return self._events_with_order(CausalOrder.AFTER, event)

    def concurrent(self, event: TraceEvent) -> list[TraceEvent]:
        """Return the events that neither influenced `event` nor were influenced by it."""
        return self._events_with_order(CausalOrder.CONCURRENT, event)

    def _events_with_order(self, order: CausalOrder, event: TraceEvent) -> list[TraceEvent]:
        return [other for other in self._events if self.order(other, event) is order]

    # --- files -------------------------------------------------------------------------------

    def lines(self) -> Iterator[bytes]:
        """Yield the retained events as newline-terminated JSON lines, in the module docstring's format."""
        encode = msgspec.json.Encoder().encode
        for event in self._events:
            line = _TraceLine(
                event.number, event.time_s, event.place, event.kind, event.text, event.lamport,
                event.vector.counts(), event.message, event.peer,
            )  # fmt: skip
            yield encode(line) + b"\n"

    @classmethod
    def read(cls, lines: Iterable[bytes]) -> Trace:
        """Parse a trace from JSON lines, such as an open binary file. Raises `TraceError` if it is invalid."""
        trace, decoder = cls(), msgspec.json.Decoder(_TraceLine)
        for number, text in enumerate(lines, 1):
            try:
                trace._restore(decoder.decode(text))
            except (msgspec.DecodeError, ValueError) as error:
                raise TraceError(f"line {number}: {error}") from error
        return trace

    def _restore(self, line: _TraceLine) -> None:
        """Append an event from a file. Raises `ValueError` if its numbers or clocks are inconsistent."""
        event = TraceEvent(
            line.number, line.time_s, line.place, line.kind, line.text, line.lamport,
            VectorClock(line.vector), line.message, line.peer,
        )  # fmt: skip
        if self._events and event.number != self._last_number + 1:
            raise ValueError(f"event {event.number} follows event {self._last_number}")
        if (event.kind in ("send", "receive")) != (event.message is not None):
            raise ValueError(f'kind "{event.kind}" is inconsistent with message {event.message}')
        if event.message is not None and FAULTS_PLACE in (event.place, event.peer):
            raise ValueError(f"the place {FAULTS_PLACE} cannot send or receive messages")
        self._check_clocks(event)
        self._last_message = max(self._last_message, event.message or 0)
        self._append(event)

    def _check_clocks(self, event: TraceEvent) -> None:
        previous = self._clocks.get(event.place)
        if previous is not None:
            if event.vector[event.place] != previous.vector[event.place] + 1 or not previous.vector <= event.vector:
                raise ValueError(f"vector [{event.vector}] cannot follow [{previous.vector}] at {event.place}")
            if event.lamport <= previous.lamport.time:
                raise ValueError(f"lamport {event.lamport} cannot follow {previous.lamport.time} at {event.place}")
        if event.vector[event.place] < 1:
            raise ValueError(f"vector [{event.vector}] does not include the event itself at {event.place}")
        if event.message is None:
            return
        sent = self._sent.get(event.message)
        if event.kind == "send" and event.message <= self._last_message:
            raise ValueError(f"message {event.message} is sent after message {self._last_message}")
        if (
            event.kind == "receive"
            and sent is not None
            and not (sent.vector <= event.vector and sent.lamport < event.lamport)
        ):
            raise ValueError(f"the clocks do not include the send of message {event.message}")


_Positive: TypeAlias = Annotated[int, msgspec.Meta(ge=1)]


class _TraceLine(msgspec.Struct, forbid_unknown_fields=True):
    """The JSON schema of one event in a trace file."""

    number: _Positive
    time_s: float
    place: str
    kind: str
    text: str
    lamport: _Positive
    vector: dict[str, _Positive]
    message: _Positive | None
    peer: str


def is_noise(event: TraceEvent) -> bool:
    """Return whether the event is a heartbeat or ping, or a frame whose comma-separated parts all are."""
    return event.text != "" and all(part.startswith(NOISE_PREFIXES) for part in event.text.lower().split(", "))


def repeated_messages(events: Iterable[TraceEvent]) -> set[int]:
    """Return the numbers of messages whose label equals that of the previous and next message on the same link.

    Responses to heartbeats are an example. The first and last message of a series are not included.
    """
    sends_by_link: dict[tuple[str, str], list[TraceEvent]] = {}
    for event in events:
        if event.kind == "send":
            sends_by_link.setdefault((event.place, event.peer), []).append(event)
    return {
        middle.message
        for sends in sends_by_link.values()
        for first, middle, last in zip(sends, sends[1:], sends[2:], strict=False)
        if middle.message is not None and first.text == middle.text == last.text
    }


def relevant(trace: Trace, around: TraceEvent, limit: int) -> list[TraceEvent]:
    """Return at most `limit` events that explain `around`, including `around` itself, in recording order.

    The most recent events of its causal past are selected first. Each send is selected together with its receives, so a
    message that has no receive in the result had none in the run. Up to a quarter of the limit is reserved for
    concurrent landmarks of the same period: faults, crashes, starts and role changes. Noise and repeated messages are
    omitted, except for `around`.

    Some events have no causal past, such as the result of a final check or an event at the faults place. For those, the
    most recent events that were recorded before them are used instead.
    """
    assert limit > 0, f"limit must be positive, got {limit}"
    events = [event for event in trace.events if not is_noise(event)]
    past = [event for event in events if trace.order(event, around) is CausalOrder.BEFORE]
    if not past or around.place == FAULTS_PLACE:
        past = [event for event in events if event.number < around.number]
    repeated = repeated_messages(past) - {around.message}
    past = [event for event in past if event.message not in repeated]
    receipts: dict[int, list[TraceEvent]] = {}
    for event in events:
        if event.kind == "receive" and event.message is not None:
            receipts.setdefault(event.message, []).append(event)
    selected = {around.number: around}

    def fill(budget: int) -> None:
        for event in reversed([*past, around]):
            event_receipts = receipts.get(event.message or 0, []) if event.kind == "send" else []
            additions = {
                candidate.number: candidate
                for candidate in [event, *event_receipts]
                if candidate.number not in selected
            }
            if len(selected) + len(additions) > budget:
                return
            selected.update(additions)

    fill(limit - limit // 4)
    first = min(selected)
    for event in reversed(events):
        if first < event.number < around.number and event.kind in LANDMARK_KINDS:
            if len(selected) >= limit:
                break
            selected.setdefault(event.number, event)
    fill(limit)  # If there were few landmarks, add more of the causal past.
    return [selected[number] for number in sorted(selected)]
