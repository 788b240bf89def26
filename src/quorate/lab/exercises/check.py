"""Checks a reader's solution: runs the exercise's trials, and shrinks and records the first one that fails."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.resources import files
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from msgspec.structs import replace

from quorate.lab.exercises import fenced_lock, paxos_acceptor, raft_rules, two_phase_participant
from quorate.lab.exercises.solution import Solution, SolutionError
from quorate.lab.exercises.trial import Exercise, Move, Trial
from quorate.player.frames import Frame, Recording, ViolationView
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

EXERCISES: Final = MappingProxyType(
    {each.EXERCISE.name: each.EXERCISE for each in (paxos_acceptor, raft_rules, two_phase_participant, fenced_lock)}
)
MAX_SHRINK_MOVES: Final = 10_000
"""Limits shrinking by work instead of time, so that every machine reports the same run."""


@dataclass(frozen=True, slots=True)
class Result:
    """The verdict on a solution."""

    exercise: str
    trial_count: int
    failure: Recording | None = None
    """The failing run, whose last frame has the violation."""
    output: Sequence[str] = ()
    """What the reader's code printed in each frame."""


class _Failure(NamedTuple):
    violation: Violation
    moves: Sequence[Move]
    needs_finish: bool = False


def starter_of(name: str) -> tuple[str, bytes]:
    """Return the file name and the contents of an exercise's starter."""
    file = files("quorate.lab.exercises.starters") / f"{name.replace('-', '_')}.py"
    return file.name, file.read_bytes()


def check_solution(path: Path) -> Result:
    """Check a file. Raises `SolutionError` if its code fails in a way that leaves no run to show."""
    solution = Solution(path)
    return solution.supervise(partial(_check, solution))


def _check(solution: Solution) -> Result:
    name = vars(solution.load()).get("EXERCISE")
    if not isinstance(name, str) or name not in EXERCISES:
        raise solution.error(f'the file needs the line EXERCISE = "NAME", where NAME is one of {", ".join(EXERCISES)}')
    exercise = EXERCISES[name]
    schedules = [*exercise.schedules()]
    found: tuple[int, _Failure] | None = None
    for size, script in schedules:
        trial = Trial(exercise, solution, size)
        if failure := _attempt(exercise, trial, script, finishes=True):
            if failure.violation is not trial.mistake:
                found = size, failure
                break
            found = found or (size, failure)  # A later trial may show the harm that the mistake does.
    if found is None:
        return Result(name, len(schedules))
    size, failure = found
    failure = _shrink(exercise, partial(Trial, exercise, solution, size), failure)
    return Result(name, len(schedules), *_record(exercise, solution, size, failure))


def _attempt(exercise: Exercise, trial: Trial, script: Callable[[Trial], None], finishes: bool) -> _Failure | None:
    moves: list[Move] = []
    try:
        script(trial)
        moves += trial.moves
        if finishes:
            exercise.finish(trial)
    except Violation as violation:
        if violation is trial.violation:
            return _Failure(violation, trial.moves)
        # A lack of progress counts only after the whole fault-free ending, so shrinking must not shorten that.
        if trial.mistake is None:
            return _Failure(violation, moves, needs_finish=True)
    return None if trial.mistake is None else _Failure(trial.mistake, trial.moves)


def _replay(moves: Sequence[Move], trial: Trial) -> None:
    for move in moves:
        trial.play(move)


def _shrink(exercise: Exercise, new_trial: Callable[[], Trial], failure: _Failure) -> _Failure:
    """Remove ever smaller chunks of moves for as long as the same check fails."""
    budget = MAX_SHRINK_MOVES
    for size in (64, 16, 4, 1, 2, 1):
        end = len(failure.moves)
        while end > 0 and budget > 0:
            start, trial = max(end - size, 0), new_trial()
            script = partial(_replay, [*failure.moves[:start], *failure.moves[end:]])
            shorter = _attempt(exercise, trial, script, failure.needs_finish)
            if shorter and shorter.violation.check == failure.violation.check:
                failure = shorter
            budget -= len(trial.moves)
            end = min(start if size > 2 else end - 1, len(failure.moves))
    return failure


def _record(exercise: Exercise, solution: Solution, size: int, failure: _Failure) -> tuple[Recording, list[str]]:
    frames: list[Frame] = []
    output: list[str] = []

    def on_step(trial: Trial) -> None:
        frames.append(trial.frame())
        output.append(solution.take_output())

    solution.take_output()
    trial = Trial(exercise, solution, size, on_step)
    repeated = _attempt(exercise, trial, partial(_replay, failure.moves), failure.needs_finish)
    if repeated is None:
        problem = "a run failed, but passed when it was repeated. Your code must not use clocks, files or randomness."
        raise solution.error(f"{problem} The failure was:\n{failure.violation.text}")
    violation = repeated.violation
    if isinstance(violation, SolutionError):
        view = ViolationView(Text("Your code has an error."), violation.text)
        if trial.violation is not None:
            frames[-1] = replace(frames[-1], sentence=Text("The next step calls your code, which fails."))
    else:
        check, report = violation.check, str(violation)
        if trial.mistake is not None and trial.mistake is not violation:
            report += f"\nThe first mistake: {trial.mistake.text}"
        explanation = exercise.explanations.get(check) or Text("The check “{check}” has failed.", check=check)
        view = ViolationView(explanation, report)
    frames[-1] = replace(frames[-1], violation=view)
    return Recording(exercise.title, _pace_messages(frames)), output


def _pace_messages(frames: Sequence[Frame]) -> list[Frame]:
    """Move each message evenly over its frames, because the script ignores the arrival times."""
    lifetimes = Counter(message.id for frame in frames for message in frame.messages)
    ages, paced = Counter[int](), []
    for frame in frames:
        ages.update(message.id for message in frame.messages)
        moved = [replace(each, progress=round(ages[each.id] / (lifetimes[each.id] + 1), 2)) for each in frame.messages]
        paced.append(replace(frame, messages=moved))
    return paced
