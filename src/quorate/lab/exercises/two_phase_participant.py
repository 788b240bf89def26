"""The exercise in which the reader's participant takes part in the transactions of the textbook coordinator."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from quorate.lab.exercises.solution import BOOL, NOTHING, Instance, ReturnType, Solution
from quorate.lab.exercises.trial import Exercise, Trial, of_type
from quorate.lab.interactive.systems.two_phase_commit import BALANCE, TwoPhaseCommit
from quorate.lab.textbook.two_phase_commit import Participant, ParticipantConfig, ParticipantState
from quorate.lab.textbook.two_phase_commit.messages import (
    Acknowledgement,
    Decision,
    Inquiry,
    Prepare,
    TransactionId,
    Vote,
)
from quorate.lab.textbook.two_phase_commit.records import Prepared, Resolved
from quorate.lab.textbook.two_phase_commit.resource import OperationRejectedError
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

_STATE: Final = ReturnType(
    '"unknown", "prepared", "committed" or "aborted"',
    lambda value: isinstance(value, str) and value in ("unknown", "prepared", "committed", "aborted"),
)
_ANSWER: Final = ReturnType("True, False or None", lambda value: isinstance(value, bool | None))
_OVERDRAW: Final = f"write:1:pay={BALANCE + 10}"


class _Participant(Participant):
    """Passes events to the reader's code, and logs each change of its states for the checker and the player."""

    def __init__(self, system: _System, config: ParticipantConfig, state: ParticipantState, now_ms: int) -> None:
        super().__init__(config, state, now_ms)
        self._system, self._instance = system, system.instances[config.name]
        self._instance.start()
        for transaction in [*state.prepared, *state.resolved]:
            self._log_state(transaction, "a crash")

    def _call(self, method: str, transaction: TransactionId, *arguments: bool, returns: ReturnType) -> Any:
        result = self._instance.call(method, self._system.name_of(transaction), *arguments, returns=returns)
        self._log_state(transaction, method)
        return result

    def _logged_state(self, transaction: TransactionId) -> str:
        if transaction in self._state.prepared:
            return "prepared"
        return {None: "unknown", True: "committed", False: "aborted"}[self._state.resolved.get(transaction)]

    def _log_state(self, transaction: TransactionId, cause: str) -> None:
        name, effects = self._system.name_of(transaction), self._effects
        old, new = self._logged_state(transaction), self._instance.call("state", name, returns=_STATE)
        # Forgetting a transaction is a valid way to abort it.
        if new == old or (old, new) == ("aborted", "unknown"):
            return
        if old == "committed" or (old == "prepared" and cause == "a crash"):
            raise Violation("durability", f"{name} was {old} at {self._config.name}, but is {new} after {cause}")
        if old != "prepared" and new != "aborted":
            participants = tuple(self._system.instances)
            effects.save(transaction, Prepared(effects.incarnation, transaction, participants, 0, (), {}, b""))
            self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
        if new != "prepared":
            effects.save(transaction, Resolved(effects.incarnation, transaction, new == "committed"))
            self._next_inquiry_ms.pop(transaction, None)

    def _handle_prepare(self, prepare: Prepare) -> None:
        transaction, can_commit = prepare.transaction, True
        try:
            self._state.resource.plan(prepare.operation)
        except OperationRejectedError:
            can_commit = False
        vote = self._call("on_prepare", transaction, can_commit, returns=BOOL)
        if vote and (not can_commit or self._logged_state(transaction) == "unknown"):
            reason = 'its state is "unknown"' if can_commit else "can_commit is False"
            name = self._system.name_of(transaction)
            raise Violation("vote", f"{self._config.name} voted yes on {name}, although {reason}")
        self._effects.send(transaction.coordinator, Vote(transaction, vote))

    def _handle_decision(self, sender: str, decision: Decision) -> None:
        transaction = decision.transaction
        # The coordinator forgets an acknowledged commit, and then presumes an abort when a late message arrives.
        if decision.committed or not self._system.is_committed(transaction):
            self._call("on_decision", transaction, decision.committed, returns=NOTHING)
        if decision.committed and self._logged_state(transaction) == "committed":
            self._effects.send(transaction.coordinator, Acknowledgement(transaction))

    def _send_inquiries(self) -> None:
        for transaction, due_ms in [*self._next_inquiry_ms.items()]:
            if due_ms <= self._now_ms and not self._effects.needs_first_step():
                self._call("on_timeout", transaction, returns=NOTHING)
        super()._send_inquiries()

    def _handle_inquiry(self, sender: str, transaction: TransactionId) -> None:
        if (commits := self._call("on_inquiry", transaction, returns=_ANSWER)) is not None:
            self._effects.send(sender, Decision(transaction, commits))


class _System(TwoPhaseCommit):
    def __init__(self, trial: Trial, solution: Solution) -> None:
        super().__init__(trial, participant=partial(_Participant, self))
        self.instances: Final = {self.name(node): Instance(solution, "Participant") for node in trial.nodes[1:]}

    def is_committed(self, transaction: TransactionId) -> bool:
        """Return whether every participant has committed the transaction."""
        return all(self.recover(node).resolved.get(transaction) for node in self.run.nodes[1:])


def _delay_decision(write: str, voters: tuple[int, ...], actions: str, trial: Trial) -> None:
    """Let some participants vote. After the `actions`, they hear from each other before they hear the decision."""
    trial.do(write)
    trial.settle((1, *voters), of_type(Prepare, Vote))
    trial.do(actions)
    trial.settle((2, 3), of_type(Inquiry, Decision))
    if "crash" in actions:
        trial.reboot(3)


def _mix_faults(seed: int, trial: Trial) -> None:
    actions = ("timeout:{0}", "timeout:{0}", "crash:{0},restart:{0}", "drop", "duplicate", "duplicate")
    trial.do("write")
    trial.play_randomly(seed, 12, actions)
    trial.do("write" if seed % 3 else _OVERDRAW)
    trial.play_randomly(seed + 1_000, 25, actions)


def _schedules() -> Iterator[tuple[int, Callable[[Trial], None]]]:
    for actions in "", "timeout:2", "crash:2,restart:2", "crash:1,timeout:2,restart:1":
        for write in "write", _OVERDRAW:
            for voters in (2, 3), (2,):
                yield 3, partial(_delay_decision, write, voters, actions)
    for seed in range(40):
        yield (3 if seed < 30 else 4), partial(_mix_faults, seed)


def _finish(trial: Trial) -> None:
    """Require that all transactions end, and that a new one commits."""
    system = trial.system
    assert isinstance(system, _System)
    trial.reboot(*sorted(trial.crashed))
    trial.settle()
    for node in trial.nodes * 3:
        if system.deadline_ms(node) is not None:
            trial.do(f"timeout:{node}")
            trial.settle()
    for node in trial.nodes[1:]:
        for transaction in system.recover(node).prepared:
            raise Violation("progress", f"{system.name_of(transaction)} is still prepared at node {node}")
    trial.do("write:1:Z")
    transaction = trial.sent[-1].message.transaction
    trial.settle()
    if not system.is_committed(transaction):
        raise Violation("progress", "Z did not commit on every node, although nothing went wrong")


EXERCISE: Final = Exercise(
    "two-phase-participant",
    Text("A participant in two-phase commit"),
    _System,
    {
        "agreement": Text(
            "One node has committed a transaction that another has aborted. A participant that has voted yes must not "
            "decide alone, and one that has told another to abort must never vote yes."
        ),
        "durability": Text("A prepared transaction must survive a crash, and a committed one must stay committed."),
        "vote": Text("A yes vote is a promise to commit on request, so the participant must have prepared its part."),
        "progress": Text("A participant must vote yes if it can commit, and must carry out the decision."),
    },
    _schedules,
    _finish,
)
