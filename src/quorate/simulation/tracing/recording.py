"""Turns the events of a trace into frames for the player: one for the start, and one for each event.

Like a space-time diagram, the frames are not to scale: a message advances with each step until it arrives.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from quorate.player.frames import Frame, MessageKind, MessageView, NodeView, StateView, ViolationView
from quorate.player.text import Text
from quorate.simulation.tracing.diagram import Arrow, column_key, lay_out, printable, truncate
from quorate.simulation.tracing.trace import FAULTS_PLACE, TraceEvent, is_noise

MAX_LABEL_WIDTH: Final = 26
MAX_QUOTE_WIDTH: Final = 200
ROLE_VIEWS: Final = MappingProxyType(
    {
        "leader": StateView(Text("leader"), emphasis="leader"),
        "candidate": StateView(Text("candidate"), emphasis="candidate"),
        "follower": StateView(Text("follower")),
    }
)
_ROLE: Final = re.compile(r"group ([0-9]{1,9}): (leader|candidate|follower) in ([^,]*)")
_COMMIT: Final = re.compile(r"group ([0-9]{1,9}): (?:[0-9]+ to )?([0-9]+) in ")
"""These match the role changes and commits that `invariants.observer` traces."""


@dataclass(slots=True)
class Annotation:
    """What a demo knows about an event beyond its English text."""

    explanation: Text | None = None
    """Replaces the sentence for a local event, and follows the sentence for a message."""
    label: Text | str = ""
    message_kind: MessageKind = "request"
    states: Mapping[str, StateView] = field(default_factory=dict)
    """The state of each place after the event."""
    isolated: Collection[str] = ()
    """The places on the other side of a partition."""
    caption: Text | str = ""


def frames_of(
    events: Iterable[TraceEvent],
    annotations: Mapping[int, Annotation] = MappingProxyType({}),
    history: Iterable[TraceEvent] = (),
) -> list[Frame]:
    """Return the frames that show `events`.

    Args:
        events: A trace or a selection from one. A send without its receive is shown as a lost message.
        annotations: By event number. Those of number 0 apply to the first frame.
        history: The whole trace, from which the frames take the roles, crashes and faults that a selection omits.
    """
    return _FrameBuilder(events, annotations).build(history)


def places_of(events: Iterable[TraceEvent]) -> set[str]:
    """Return the nodes and clients that the player draws for these events."""
    return {place for event in events for place in (event.place, event.peer) if place} - {FAULTS_PLACE}


def view_violation(report: str) -> ViolationView:
    """Return the view of a checker's report."""
    explanation = Text("A checker has found a violation of a guarantee.")
    return ViolationView(explanation, "\n".join(map(printable, report.splitlines())))


@dataclass(slots=True)
class _Place:
    """What the events so far say about a node or client."""

    id: int
    is_up: bool = True
    clock: int = 0
    roles: dict[int, StateView] = field(default_factory=dict)
    commit_indexes: dict[int, str] = field(default_factory=dict)
    """Both are by consensus group."""
    latest_request: str = ""

    def apply(self, event: TraceEvent) -> None:
        self.clock = event.lamport
        if event.kind == "crash":
            self.is_up, self.roles, self.commit_indexes = False, {}, {}
        elif event.kind == "start":
            self.is_up = True
        elif event.kind in ("invoke", "return"):  # A client that restarts has no start event.
            self.is_up, self.latest_request = True, truncate(printable(event.text), 2 * MAX_LABEL_WIDTH)
        elif event.kind == "commit" and (match := _COMMIT.match(event.text)):
            self.commit_indexes[int(match[1])] = match[2]
        elif event.kind == "role" and (match := _ROLE.match(event.text)):
            self.roles[int(match[1])] = replace(ROLE_VIEWS[match[2]], term=printable(match[3]))

    def state(self) -> StateView:
        """Return the state in the first group that runs a service. Group 0 only holds the membership."""
        groups = self.roles.keys() | self.commit_indexes.keys()
        if not groups:
            return StateView(detail=self.latest_request)
        group = min(groups - {0}, default=0)
        detail = Text("group {group}", group=group)
        if index := self.commit_indexes.get(group):
            detail = Text("{group}, commit index {index}", group=detail, index=index)
        return replace(self.roles.get(group, StateView()), detail=detail)


class _FrameBuilder:
    """Follows the places and messages through a trace."""

    def __init__(self, events: Iterable[TraceEvent], annotations: Mapping[int, Annotation]) -> None:
        self._layout = layout = lay_out(events)
        self._annotations = annotations
        names = sorted(places_of(layout.events), key=column_key)
        self._places = {name: _Place(number) for number, name in enumerate(names, 1)}
        arrows = [arrow for arrow in layout.arrows if arrow.source and arrow.target]
        self._messages = [(arrow, self._view_message(number, arrow)) for number, arrow in enumerate(arrows, 1)]
        self._delivered = {arrow.arrival_row: view.id for arrow, view in self._messages}
        self._lost_rows = {arrow.sent_row for arrow in arrows if arrow.arrival_row is None}
        self._latest_fault: Text | str = ""

    def build(self, history: Iterable[TraceEvent]) -> list[Frame]:
        start = Text("The recording starts here.")
        rows = {event.number: row for row, event in enumerate(self._layout.events)}
        frames = []
        for number, event in sorted({event.number: event for event in (*history, *self._layout.events)}.items()):
            row, place = rows.get(number), self._places.get(event.place)
            if row == 0:
                frames.append(self._frame(-1, round(event.time_s * 1000, 1), start, self._annotation(0)))
            if place is not None:
                place.apply(event)
            if event.kind == "fault":
                self._latest_fault = Text("Latest fault event: {text}", text=_quote(event))
            if row is not None:
                # The events of one loop iteration can be recorded slightly out of time order.
                time_ms = max(round(event.time_s * 1000, 1), frames[-1].time_ms)
                annotation = self._annotation(number)
                frame = self._frame(row, time_ms, _sentence(event, annotation, row in self._lost_rows), annotation)
                if event.kind == "violation":
                    explanation = annotation.explanation
                    violation = ViolationView(explanation) if explanation else view_violation(event.text)
                    frame = replace(frame, violation=violation)
                frames.append(replace(frame, active_node=None if place is None else place.id))
        return frames or [Frame(0, start, (), ())]

    def _annotation(self, number: int) -> Annotation:
        return self._annotations.get(number) or Annotation()

    def _view_message(self, number: int, arrow: Arrow) -> MessageView:
        event = self._layout.events[arrow.arrival_row or arrow.sent_row or 0]
        annotation = self._annotation(event.number)
        label = annotation.label or truncate(printable(event.text), MAX_LABEL_WIDTH)
        kind = "heartbeat" if is_noise(event) else annotation.message_kind
        return MessageView(number, self._places[arrow.source].id, self._places[arrow.target].id, label, kind, 0)

    def _frame(self, row: int, time_ms: float, sentence: Text, annotation: Annotation) -> Frame:
        nodes, messages = [], []
        for name, place in self._places.items():
            state, side = annotation.states.get(name) or place.state(), int(name in annotation.isolated)
            nodes.append(NodeView(place.id, printable(name), place.is_up, place.clock, state, side=side))
        for arrow, view in self._messages:
            first = -1 if arrow.sent_row is None else arrow.sent_row
            end = first + 1 if arrow.arrival_row is None else arrow.arrival_row
            if first <= row < end:
                messages.append(replace(view, progress=round((row - first + 1) / (end - first + 1), 2)))
        caption = annotation.caption or self._latest_fault
        return Frame(time_ms, sentence, nodes, messages, delivered=self._delivered.get(row), caption=caption)


def _quote(event: TraceEvent) -> str:
    return truncate(printable(event.text), MAX_QUOTE_WIDTH)


def _sentence(event: TraceEvent, annotation: Annotation, is_lost: bool) -> Text:
    if event.kind == "violation":
        return Text("The check of this run fails here.")
    if event.message is None:
        return annotation.explanation or _local_sentence(event)
    place, peer, label = printable(event.place), printable(event.peer or "?"), annotation.label or _quote(event)
    if event.kind == "receive":
        sentence = Text("{place} receives “{label}” from {peer}.", place=place, label=label, peer=peer)
    elif is_lost:
        sentence = Text("{place} sends “{label}”, which does not reach {peer}.", place=place, label=label, peer=peer)
    else:
        sentence = Text("{place} sends “{label}” to {peer}.", place=place, label=label, peer=peer)
    reason = annotation.explanation
    return sentence if reason is None else Text("{sentence} {reason}", sentence=sentence, reason=reason)


def _local_sentence(event: TraceEvent) -> Text:
    place, text = printable(event.place), _quote(event)
    match event.kind:
        case "fault":
            return Text("Fault injection: {text}", text=text)
        case "crash":
            return Text("{place} goes down ({text}).", place=place, text=text or event.kind)
        case "start":
            return Text("{place} starts.", place=place)
        case "role":
            return Text("{place} updates its role ({text}).", place=place, text=text)
        case "commit":
            return Text("{place} commits log entries ({text}).", place=place, text=text)
        case "invoke":
            return Text("{place} starts a request: {text}", place=place, text=text)
        case "return":
            return Text("The request of {place} ends: {text}", place=place, text=text)
        case _:
            text = text if event.kind == "note" else f"{printable(event.kind)}: {text}"
            return Text("At {place}: {text}", place=place, text=text)
