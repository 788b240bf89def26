"""A run that an exercise directs message by message, and the interface that each exercise implements."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final, NamedTuple

from quorate.lab.exercises.solution import Solution
from quorate.lab.interactive.actions import Action, parse_actions
from quorate.lab.interactive.run import Envelope, LabProtocol, Run, System
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

MAX_SETTLE_STEPS: Final = 200


class Move(NamedTuple):
    """An action. It describes its message instead of giving the id, which changes when earlier moves are removed."""

    action: Action
    route: tuple[int, int, type] | None = None
    """The sender, the receiver and the class of the message."""
    label: str = ""


@dataclass(frozen=True, slots=True)
class Exercise:
    """Describes how to run and test a reader's code."""

    name: str
    title: Text
    build: Callable[[Trial, Solution], System]
    explanations: Mapping[str, Text]
    schedules: Callable[[], Iterator[tuple[int, Callable[[Trial], None]]]]
    """Yields the number of nodes and the script of each trial, simplest first."""
    finish: Callable[[Trial], None]
    """Continues a trial without faults, and raises `Violation` unless it makes progress."""


class Trial(Run):
    """A run in which only the script delivers messages and fires timers. A move raises the `Violation` that it causes.

    Disk writes complete before the next move, as the starters promise.
    """

    def __init__(
        self, exercise: Exercise, solution: Solution, size: int, on_step: Callable[[Trial], None] = lambda _: None
    ) -> None:
        self.moves: Final[list[Move]] = []
        self.mistake: Violation | None = None
        """The first answer of the reader's code that is unsafe. The trial continues, to show the harm if it can."""
        self._on_step = on_step
        protocol = LabProtocol(
            exercise.name, exercise.title, exercise.title, lambda _: exercise.build(self, solution), (), {}
        )
        super().__init__(protocol, size, seed=0)
        self.timers_held = True
        on_step(self)
        self._sync()

    def on_mistake(self, violation: Violation) -> None:
        self.mistake = self.mistake or violation

    def play(self, move: Move) -> None:
        """Make a move, unless its message is not in flight."""
        action = move.action
        if move.route is not None:
            similar = [each for each in self.in_flight.values() if _route_of(each) == move.route]
            if not similar:
                return
            envelope = next((each for each in similar if str(each.label) == move.label), similar[-1])
            action, move = Action(action.name, (envelope.id,)), move._replace(label=str(envelope.label))
            if action.name == "deliver":
                self.now_ms = max(self.now_ms, envelope.arrival_ms)
        self.moves.append(move)
        self.apply(action)
        self._end_step()
        self._sync()

    def _sync(self) -> None:
        while self.has_disk_writes:
            self.sync_disk()
            self._end_step()

    def _end_step(self) -> None:
        self._on_step(self)
        if self.violation is not None:
            raise self.violation

    # --- building blocks of scripts ------------------------------------------------------------

    def do(self, actions: str) -> None:
        """Apply actions in the syntax of a link, such as `crash:1,timeout:2`."""
        for action in parse_actions(actions, len(self.nodes)):
            self.play(Move(action))

    def handle(self, action: str, envelope: Envelope) -> None:
        """Deliver, drop or duplicate a message."""
        self.play(Move(Action(action), _route_of(envelope), str(envelope.label)))

    def settle(self, nodes: Collection[int] = (), only: Callable[[Envelope], bool] = lambda _: True) -> None:
        """Deliver the selected messages between `nodes`, or all nodes, until none is left. The others are late."""
        nodes = nodes or self.nodes
        for _ in range(MAX_SETTLE_STEPS):
            between = (each for each in self.in_flight.values() if each.sender in nodes and each.receiver in nodes)
            if (envelope := next(filter(only, between), None)) is None:
                return
            self.handle("deliver", envelope)

    def drop_all(self) -> None:
        for envelope in [*self.in_flight.values()]:
            self.handle("drop", envelope)

    def reboot(self, *nodes: int) -> None:
        for node in nodes:
            self.do(f"restart:{node}" if node in self.crashed else f"crash:{node},restart:{node}")

    def play_randomly(self, seed: int, count: int, actions: Sequence[str]) -> None:
        """Deliver messages in any order, mixed with `actions`, in which `{0}` is any node."""
        random = Random(seed)
        action_rate = random.choice((0.15, 0.35))
        for _ in range(count):
            messages = [*self.in_flight.values()]
            action = random.choice(actions) if not messages or random.random() < action_rate else "deliver"
            if action not in ("deliver", "drop", "duplicate"):
                self.do(action.format(random.choice(self.nodes)))
            elif messages:
                self.handle(action, random.choice(messages))


def of_type(*classes: type) -> Callable[[Envelope], bool]:
    """Return a filter for `Trial.settle`."""
    return lambda envelope: isinstance(envelope.message, classes)


def _route_of(envelope: Envelope) -> tuple[int, int, type]:
    return envelope.sender, envelope.receiver, type(envelope.message)
