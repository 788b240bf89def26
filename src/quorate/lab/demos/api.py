"""The list of demos, and the interface that each demo implements.

A demo is a module of this package or of `protocols` that defines `run(broken: bool) -> Outcome`. Its docstring explains
the scenario, and `quorate demo` lists the first line. With `broken=True`, the demo runs the same scenario without the
mechanism that it teaches. Demos are deterministic.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Final

from quorate.lab.interactive.link import Link
from quorate.lab.interactive.session import Session
from quorate.player.frames import Frame, digest_of
from quorate.player.text import Language, Text, translate
from quorate.simulation.tracing.diagram_svg import render_svg
from quorate.simulation.tracing.trace import TraceEvent

DEMO_TITLES: Final = MappingProxyType(
    {
        "consistency-models": Text("Consistency models"),
        "cap": Text("The CAP theorem"),
        "replication": Text("Synchronous replication"),
        "quorums": Text("Quorums and split brain"),
        "logical-clocks": Text("Logical clocks"),
        "paxos": Text("Paxos keeps a chosen value"),
        "duelling-proposers": Text("Duelling proposers"),
        "raft": Text("Raft's election restriction"),
        "split-vote": Text("A split vote"),
        "figure-8": Text("Figure 8 of the Raft paper"),
        "zab": Text("Synchronization in ZAB"),
        "two-phase-commit": Text("Two-phase commit of an order"),
        "coordinator-crash": Text("The coordinator crashes"),
        "sagas": Text("Sagas and compensation"),
        "state-machines": Text("Replicated state machines"),
        "failure-detection": Text("Failure detection"),
        "floodset": Text("FloodSet agrees in rounds"),
        "leases": Text("Leases and fencing tokens"),
        "sharding": Text("Moving data between shards"),
        "crdts": Text("CRDTs during a partition"),
        "choosing": Text("Choosing a read level"),
    }
)
DEMO_NAMES: Final = tuple(DEMO_TITLES)
"""The demos in course order. Each is named after its page in `docs/concepts/`."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of running a demo."""

    events: Sequence[TraceEvent]
    """The events that the diagram shows, usually 15 to 40. A send without its receive is drawn as a lost message."""
    conclusion: Text
    """A few sentences that explain the run, built from the values that it produced."""
    anomaly: bool
    """Whether a checker or a comparison found that the run violated the guarantee."""
    show_clocks: bool = False
    """Whether the diagram shows the Lamport and vector clocks of each event."""
    frames: Sequence[Frame] = ()
    """The steps that the player shows."""
    link: Link | None = None
    """The run in the laboratory, at the first of `frames`. None if a reader can only watch it."""
    labels: Sequence[Text | str] = ()
    """The labels of `events` with their translations. An event holds only the English version."""

    def events_in(self, language: Language) -> list[TraceEvent]:
        """Return the events with their labels in `language`."""
        labels = {str(label): translate(label, language) for label in self.labels if isinstance(label, Text)}
        return [replace(event, text=labels.get(event.text, event.text)) for event in self.events]

    def link_at(self, frame_index: int) -> Link | None:
        return None if self.link is None else replace(self.link, at=self.link.at + frame_index)

    def digest(self) -> str:
        """Return the digest that the laboratory shows at the end of this run."""
        if self.link is None:
            return digest_of(self.frames)
        session = Session(self.link.settings)
        for action in self.link.actions:
            session.apply(action)
        return session.digest()

    def svg(self, language: Language = "en") -> str:
        """Return the diagram as a standalone SVG image."""
        return render_svg(self.events_in(language), show_clocks=self.show_clocks, language=language)


@dataclass(frozen=True, slots=True)
class Demo:
    """A scenario that `quorate demo` can run."""

    summary: Text
    """The first line of the module's docstring."""
    run: Callable[[bool], Outcome]
    """Runs the scenario. The argument is `broken`."""


def load_demo(name: str) -> Demo:
    """Import the demo called `name`, which must be in `DEMO_NAMES`."""
    candidates = [f"quorate.lab.demos.{package}{name.replace('-', '_')}" for package in ("", "protocols.")]
    module = importlib.import_module(next(filter(importlib.util.find_spec, candidates)))
    return Demo(Text((module.__doc__ or "").partition("\n")[0]), module.run)
