"""Scripts a demo with the actions that a reader has in the laboratory, so that the reader can take over at any step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import msgspec

from quorate.lab.demos.api import Outcome
from quorate.lab.interactive.actions import MAX_ACTIONS, parse_actions
from quorate.lab.interactive.link import Link, Settings
from quorate.lab.interactive.run import Envelope
from quorate.lab.interactive.session import Session
from quorate.player.frames import Frame
from quorate.player.text import Text


class Script:
    """A scripted run, in which a timer fires only on request. After a violation, the remaining actions are skipped."""

    def __init__(self, protocol: str, nodes: int, off: Sequence[str] = (), seed: int = 0) -> None:
        self._session = Session(Settings(protocol, nodes, seed, tuple(sorted(off))))
        self.run: Final = self._session.runs[0]
        self.caption: Text | str = ""
        """Tells the reader what the next steps show."""
        self._frames: list[Frame] = []
        self._first_event = self._start_ms = 0
        self.do("hold-timers")

    def begin(self, caption: Text) -> None:
        """Start the part that is shown. The steps so far only set the scene."""
        first = msgspec.structs.replace(self.run.frame(caption), sentence=Text("The scenario starts here."))
        self.caption, self._frames = caption, [first]
        self._first_event, self._start_ms = len(self.run.trace.events), self.run.now_ms

    def do(self, actions: str) -> None:
        """Apply actions in the syntax of a link, such as `crash:1,timeout:2`."""
        for action in parse_actions(actions, len(self.run.nodes)):
            assert len(self._session.actions) < MAX_ACTIONS, "the script does not end"
            if self._session.apply(action):
                self._frames.append(self.run.frame(self.caption))

    def settle(
        self, drop: Callable[[Envelope], bool] = lambda _: False, until: Callable[[], object] = lambda: False
    ) -> None:
        """Take steps until nothing is pending or `until` holds, and drop the messages that `drop` selects."""
        while self.run.violation is None and self.run.next_event() is not None and not until():
            lost = next(filter(drop, self.run.in_flight.values()), None)
            self.do("step" if lost is None else f"drop:{lost.id}")

    def outcome(self, conclusion: Text, is_drawn: Callable[[Envelope], bool] = lambda _: True) -> Outcome:
        """End the script. The space-time diagram shows the messages that `is_drawn` selects, except for heartbeats."""
        drawn = {each.trace_number for each in self.run.sent if each.kind != "heartbeat" and is_drawn(each)}
        events = [
            replace(event, time_s=event.time_s - self._start_ms / 1000)
            for event in self.run.trace.events[self._first_event :]
            if event.message is None or event.message in drawn
        ]
        actions = tuple(self._session.actions)
        link = Link(self._session.settings, actions, len(actions) + 1 - len(self._frames))
        labels = [*self.run.notes, *(each.label for each in self.run.sent)]
        return Outcome(
            events, conclusion, self.run.violation is not None, frames=self._frames, link=link, labels=labels
        )
