"""What all clients of a run know together, and what must hold of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorate.checking.serializability import RecordedTransaction, TwoMakers, find_cycle
from quorate.simulation.workloads.objects.deletion_checker import Lives
from quorate.simulation.workloads.objects.journals import JournalHistory

CLOCK_RATE: Final = 1.05
"""Clocks are two percent too fast or too slow at most, and are read a moment before they are used."""


@dataclass(slots=True)
class Request:
    """A request to change cells."""

    id: str
    began_s: float
    ended_s: float | None = None
    """None: nobody heard what came of it."""
    saw: dict[str, int] = field(default_factory=dict)
    made: dict[str, int] = field(default_factory=dict)
    touches: tuple[str, ...] = ()
    """Cells that it changes, if it does anything."""
    was_refused: bool = False
    """It certainly changed nothing, and never will."""
    then: str = ""
    """The id under which it asked for another touch, later ..."""
    then_key: str = ""
    """... of this cell."""


class Arena:
    """Of one run.  Times are true."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.lives = Lives()
        self.journals = JournalHistory()
        self.ended = 0
        """Clients."""
        self._answered: dict[str, list[tuple[float, int]]] = {}
        """By cell: when it was known to whom that there is which version."""

    def answered(self, now_s: float, versions: Mapping[str, int]) -> None:
        for key, version in versions.items():
            known = self._answered.setdefault(key, [])
            if not known or version > known[-1][1]:
                known.append((now_s, version))

    def known_at(self, key: str, time_s: float) -> int:
        """The newest version of which anybody had heard by then."""
        return max((version for when_s, version in self._answered.get(key, ()) if when_s < time_s), default=0)

    # --- in the end --------------------------------------------------------------------------

    def missing(self, logs: Mapping[str, Sequence[str]]) -> list[str]:
        """Touches that were asked for, for later, and are still to come."""
        touched = {request for log in logs.values() for request in log}
        return [each.then for each in self.requests if each.then and each.id in touched and each.then not in touched]

    def contradictions(self, logs: Mapping[str, Sequence[str]]) -> Iterator[tuple[str, str]]:
        """(check, what is wrong), by the ids that are in the cells in the end."""
        made: dict[str, dict[str, int]] = {}
        for key, log in logs.items():
            for touched, count in Counter(log).items():
                if count > 1:
                    yield "once", f"{touched} changed {key} {count} times"
            for version, touched in enumerate(log, 1):
                made.setdefault(touched, {})[key] = version
        known = {each.id: each for each in self.requests}
        history = []
        for request in self.requests:
            effect = made.get(request.id, {})
            if effect and request.was_refused:
                yield "refusals", f"{request.id} was refused, and made {effect}"
            if request.made and request.made != effect:
                yield "answers", f"{request.id} was told that it made {request.made}, and made {effect}"
            if effect and effect.keys() != set(request.touches):
                yield "atomicity", f"{request.id} changes {request.touches}, and made {effect}"
            if request.ended_s is not None or effect:
                history.append(RecordedTransaction(request.id, request.began_s, request.ended_s, request.saw, effect))
        asked = {each.then: each for each in self.requests if each.then}
        for touched, effect in made.items():
            if touched not in known:
                if touched not in asked or asked[touched].id not in made:
                    yield "tasks", f"nobody asked for {touched}, which made {effect}"
                else:
                    history.append(RecordedTransaction(touched, asked[touched].began_s, None, {}, effect))
        try:
            cycle = find_cycle(history)
        except TwoMakers as error:
            cycle = [str(error)]
        if cycle:
            yield "strict serializability", "; ".join(cycle)
