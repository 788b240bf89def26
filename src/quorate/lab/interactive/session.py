"""Applies a reader's actions to one run, or to the two runs of a side-by-side comparison of protocols.

The two runs share their clock, writes, crashes and partitions.
"""

from __future__ import annotations

import math
from typing import Final

from quorate.lab.interactive.actions import STEP, Action
from quorate.lab.interactive.link import Settings
from quorate.lab.interactive.run import Run
from quorate.lab.interactive.systems import PROTOCOLS
from quorate.player.frames import TranscriptLine


class Session:
    """The runs that the laboratory shows, and the actions that have led to their state."""

    def __init__(self, settings: Settings) -> None:
        self.settings: Final = settings
        self.runs: Final = [
            Run(PROTOCOLS[name], settings.nodes, settings.seed, settings.off) for name in settings.protocols
        ]
        self.actions: Final[list[Action]] = []
        self.transcript: Final[list[TranscriptLine]] = []
        self._transcribe(self.runs)

    @property
    def has_violation(self) -> bool:
        return any(run.violation is not None for run in self.runs)

    @property
    def is_idle(self) -> bool:
        return all(run.next_event() is None for run in self.runs)

    def apply(self, action: Action) -> list[Run]:
        """Apply an action, and return the runs that it affected. After a violation, nothing happens."""
        if self.has_violation:
            return []
        affected = self.runs
        if action.names_message:
            affected = [self.runs[action.numbers[1] - 1 if action.numbers[1:] else 0]]
        elif action == STEP and len(self.runs) > 1:
            affected = [min(self.runs, key=_next_time_ms)]
        is_congested = any(run.is_congested for run in affected)
        for run in affected:
            run.apply(action, is_congested)
        now_ms = max(run.now_ms for run in self.runs)
        for run in self.runs:
            run.now_ms = now_ms
        self.actions.append(action)
        self._transcribe(affected)
        return affected

    def _transcribe(self, runs: list[Run]) -> None:
        for run in runs:
            caption = run.protocol.title if len(self.runs) > 1 else ""
            self.transcript.append(TranscriptLine(len(self.actions), run.now_ms, run.sentence, caption))

    def digest(self) -> str:
        return "-".join(run.digest() for run in self.runs)


def _next_time_ms(run: Run) -> float:
    event = run.next_event()
    return math.inf if event is None else event[0]
