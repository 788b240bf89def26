"""The exercise in which the reader's acceptor serves the proposers and learners of single-decree Paxos."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Final

from quorate.consensus.api.replica import Send
from quorate.lab.exercises.solution import BOOL, Instance, ReturnType, Solution, is_int
from quorate.lab.exercises.trial import Exercise, Trial, of_type
from quorate.lab.interactive.systems.single_decree_paxos import PAXOS, SingleDecreePaxos
from quorate.lab.textbook.single_decree_paxos import Acceptor
from quorate.lab.textbook.single_decree_paxos.messages import (
    Accept,
    Accepted,
    Ballot,
    Effects,
    Prepare,
    Promise,
    Proposal,
    Rejected,
    ToAcceptor,
)
from quorate.lab.textbook.single_decree_paxos.proposer import Phase
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation


def _is_promise(value: object) -> bool:
    match value:
        case (False, _) | (True, None):
            return True
        case (True, ((round_, proposer), str(text))):
            return is_int(round_) and is_int(proposer) and text.isprintable()
    return False


_PROMISE: Final = ReturnType("(False, None), (True, None) or (True, (ballot, value))", _is_promise)


class _Acceptor(Acceptor):
    """Passes requests to the reader's code. Its attributes record that code's responses, not its state."""

    def __init__(self, trial: Trial, solution: Solution, learners: tuple[int, ...], recovered: bytes | None) -> None:
        super().__init__(learners)
        self._trial, self._instance = trial, Instance(solution, "Acceptor")
        self._prepared = self.promised
        """The highest ballot in a `Promise`. Accepting also raises `promised`, but safety does not require that."""
        self._history: list[Proposal] = []
        if recovered is not None:
            self._instance.saved_disk, self.promised, self._prepared, self.accepted, self._history = pickle.loads(
                recovered
            )
        self._instance.start()

    def receive(self, sender: int, message: ToAcceptor) -> Effects:
        previous = self._encode()
        sends = self._prepare(sender, message.ballot) if isinstance(message, Prepare) else self._accept(message)
        if not sends and message.ballot < self.promised:
            sends = [Send(sender, Rejected(message.ballot, self.promised))]
        state = self._encode()
        return Effects(None if state == previous else state, tuple(sends))

    def _encode(self) -> bytes:
        return pickle.dumps((self._instance.saved_disk, self.promised, self._prepared, self.accepted, self._history))

    def _prepare(self, proposer: int, ballot: Ballot) -> list[Send]:
        promises, report = self._instance.call("on_prepare", tuple(ballot), returns=_PROMISE)
        if not promises:
            return []
        self.promised, self._prepared = max(self.promised, ballot), max(self._prepared, ballot)
        reported = None if report is None else Proposal(Ballot(*report[0]), report[1].encode())
        latest = max((each for each in self._history if each.ballot < ballot), default=None)
        response = f"on_prepare({tuple(ballot)}) reported {report}"
        if latest is not None and (reported is None or reported.ballot < latest.ballot):
            accepted = tuple(latest.ballot), latest.value.decode()
            self._trial.on_mistake(Violation("report", f"{response}, although this acceptor had accepted {accepted}"))
        elif reported is not None and reported not in self._history:
            self._trial.on_mistake(Violation("report", f"{response}, which this acceptor had never accepted"))
        return [Send(proposer, Promise(ballot, reported))]

    def _accept(self, request: Accept) -> list[Send]:
        arguments, proposal = (tuple(request.ballot), request.value.decode()), Proposal(request.ballot, request.value)
        if not self._instance.call("on_accept", *arguments, returns=BOOL):
            return []
        if proposal not in self._history:
            self._history.append(proposal)
            if request.ballot < self._prepared:
                text = f"on_accept{arguments} returned True, despite the promise for {tuple(self._prepared)}"
                self._trial.on_mistake(Violation("promise", text))
        self.promised, self.accepted = max(self.promised, request.ballot), max(self._history)
        return [Send(learner, Accepted(*proposal)) for learner in self._learners]


def _start_ballot(trial: Trial, node: int, value: str) -> None:
    assert isinstance(trial.system, SingleDecreePaxos)
    phase = trial.system.processes[node].proposer.phase
    if phase in (Phase.PREPARE, Phase.ACCEPT):
        trial.do(f"timeout:{node}")
    trial.do(f"write:{node}:{value}" if phase is Phase.IDLE else f"timeout:{node}")


def _propose(trial: Trial, node: int, value: str, promisers: Sequence[int], acceptors: Sequence[int]) -> None:
    """Run a ballot whose two phases reach only the given nodes besides the proposer's own."""
    _start_ballot(trial, node, value)
    trial.settle((node, *promisers), of_type(Prepare, Promise, Rejected))
    trial.settle((node, *acceptors), of_type(Accept))


def _replace_value(values: str, reboots: bool, trial: Trial) -> None:
    """Make node 1 accept two values, of which the second is chosen, and then report to a third proposer."""
    _propose(trial, 1, values[0], [2], [])
    trial.drop_all()
    _propose(trial, 2, values[1], [3], [1])
    trial.drop_all()
    if reboots:
        trial.reboot(1)
    _propose(trial, 3, "C", [1], [1])


def _delay_accept(reboots: bool, trial: Trial) -> None:
    """Let a proposal reach node 2 after it has promised a higher ballot."""
    _propose(trial, 1, "A", [2], [])
    _propose(trial, 3, "B", [2], [])
    if reboots:
        trial.reboot(2)
    trial.settle(only=of_type(Accept))


def _reverse_accepts(reboots: bool, trial: Trial) -> None:
    """Let two proposals reach node 3, which has promised nothing, in the wrong order."""
    _propose(trial, 1, "A", [2], [])
    _propose(trial, 2, "B", [1], [3])
    if reboots:
        trial.reboot(3)
    trial.settle((1, 3), of_type(Accept))


def _split_values(values: str, trial: Trial) -> None:
    """Leave a bare majority with different values, so that progress needs an acceptor to change its value."""
    _propose(trial, 1, values[0], [3], [])
    _propose(trial, 2, values[1], [3], [])
    trial.do("crash:3")


def _compete(seed: int, trial: Trial) -> None:
    """Run ballots with random quorums. The learners hear nothing, because they would stop the proposers."""
    random = Random(seed)
    for value in random.sample("ABCDE", 5):
        node, *others = random.sample(trial.nodes, len(trial.nodes))
        _propose(trial, node, value, others[: len(others) // 2], random.sample(others, random.randrange(3)))
        if random.random() < 0.3:
            trial.reboot(random.choice(trial.nodes))
    late = [*filter(of_type(Prepare, Accept), trial.in_flight.values())]
    for envelope in random.sample(late, len(late)):
        trial.handle("deliver", envelope)


def _schedules() -> Iterator[tuple[int, Callable[[Trial], None]]]:
    for reboots in False, True:
        yield 3, partial(_replace_value, "BA", reboots)
        yield 3, partial(_replace_value, "AB", reboots)
        yield 3, partial(_delay_accept, reboots)
        yield 3, partial(_reverse_accepts, reboots)
    yield from ((3, partial(_split_values, values)) for values in ("AB", "BA"))
    actions = ("write:{0}", "write:{0}", "timeout:{0}", "crash:{0},restart:{0}", "drop", "duplicate")
    for seed in range(20):
        yield 3, partial(_compete, seed)
        yield 3, partial(Trial.play_randomly, seed=seed, count=40, actions=actions)
    for seed in range(15):
        yield 5, partial(_compete, seed)


def _finish(trial: Trial) -> None:
    """Require that a new proposer without competitors learns a value, if a majority is running."""
    assert isinstance(trial.system, SingleDecreePaxos)
    trial.reboot(1)
    if 2 * len(trial.crashed) >= len(trial.nodes):
        return
    first_id = len(trial.sent) + 1
    for _ in range(3):
        _start_ballot(trial, 1, "Z")
        trial.settle(only=lambda each: each.id >= first_id and 1 in (each.sender, each.receiver))
        if trial.system.processes[1].learner.chosen is not None:
            return
    raise Violation("progress", "proposer 1 tried three ballots with a majority and no competitor, but all failed")


EXERCISE: Final = Exercise(
    "paxos-acceptor",
    Text("The acceptor of single-decree Paxos"),
    lambda trial, solution: SingleDecreePaxos(trial, acceptor=partial(_Acceptor, trial, solution)),
    {
        **PAXOS.explanations,
        "promise": Text("An acceptor broke its promise. A later proposer relies on it, so two values can be chosen."),
        "report": Text(
            "A promise must report the accepted proposal with the highest ballot, even after a crash. Otherwise, the "
            "proposer can miss a chosen value."
        ),
        "progress": Text("No ballot succeeds. An acceptor must promise and accept the highest ballot so far."),
    },
    _schedules,
    _finish,
)
