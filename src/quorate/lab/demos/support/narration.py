"""Records a demo's events with a sentence for each, for its space-time diagram and the player.

Demos that a reader can take over in the laboratory use `script` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from quorate.lab.demos.api import Outcome
from quorate.player.frames import MessageKind, StateView
from quorate.player.text import Text
from quorate.simulation.tracing.recording import Annotation, frames_of
from quorate.simulation.tracing.trace import Trace, TraceEvent


@dataclass(frozen=True, slots=True)
class MessageText:
    """The label of a message, and the sentences that explain its send and its receive."""

    label: Text | str
    kind: MessageKind = "request"
    sent: Text | None = None
    received: Text | None = None


class NarratedTrace(Trace):
    """A trace that also keeps an explanation of each event, and the state of all places at that moment."""

    def __init__(self, clock_s: Callable[[], float], observe: Callable[[], Mapping[str, StateView]]) -> None:
        super().__init__()
        self.start_s = clock_s()
        """The time that is shown as 0."""
        self.caption: Text | str = ""
        self.isolated: Collection[str] = ()
        self.message_texts: dict[int | None, MessageText] = {}
        """By message number."""
        self._clock_s, self._observe = clock_s, observe
        self._annotations: dict[int, Annotation] = {}
        self._next_text = MessageText("")

    def explain(self, place: str, kind: str, text: Text | str, explanation: Text) -> TraceEvent:
        """Record a local event. The diagram shows `text`, and the player shows `explanation`."""
        event = self.note(place, self._clock_s(), kind, str(text))
        self._annotations[event.number].label = text
        self._annotations[event.number].explanation = explanation
        return event

    def label_next(self, text: MessageText) -> str:
        """Attach `text` to the next message that is sent, and return the label to pass to `send`."""
        self._next_text = text
        return str(text.label)

    def post(self, sender: str, receiver: str, text: MessageText) -> int:
        """Record the send of a message outside the simulated network, and return its number."""
        return self.send(sender, self._clock_s(), receiver, self.label_next(text))

    def deliver(self, number: int, explanation: Text | None = None) -> None:
        """Record that a message from `post` has arrived and taken effect."""
        if explanation is not None:
            self.message_texts[number] = replace(self.message_texts[number], received=explanation)
        self.receive(self._sent[number].peer, self._clock_s(), number)

    def _append(self, event: TraceEvent) -> None:
        super()._append(event)
        annotation = Annotation(states=self._observe(), isolated=self.isolated, caption=self.caption)
        self._annotations[event.number] = annotation
        if event.kind == "send":
            self.message_texts[event.message] = self._next_text

    def outcome(self, conclusion: Text, *, show_clocks: bool = False) -> Outcome:
        """End the demo. It has an anomaly if a violation was recorded."""
        events = []
        for event in self.events:
            annotation = self._annotations[event.number]
            if (text := self.message_texts.get(event.message)) is not None:
                annotation.label, annotation.message_kind = text.label, text.kind
                annotation.explanation = text.sent if event.kind == "send" else text.received
            events.append(replace(event, time_s=event.time_s - self.start_s, text=str(annotation.label or event.text)))
        frames = frames_of(events, {0: self._annotations[1], **self._annotations})
        # As in the laboratory, the player stops at a violation.
        end = next((index + 1 for index, frame in enumerate(frames) if frame.violation is not None), None)
        labels = [annotation.label for annotation in self._annotations.values()]
        return Outcome(events, conclusion, end is not None, show_clocks, frames[:end], labels=labels)
