"""Tests that the objects store ignores commands of superseded attempts and moves, and applies no commit in part."""

from __future__ import annotations

from itertools import permutations, product

import pytest
from msgspec.structs import replace

from quorate.objects.protocol.messages import TaskSpec
from quorate.services.common.shard_map import SlotMove
from quorate.services.objects.store.commands import (
    Adopt,
    Attempt,
    AttemptFailure,
    CancelTask,
    Command,
    Commit,
    Decide,
    Drain,
    Forget,
    Postpone,
    Prepare,
    Purge,
    Release,
    Resolve,
    RetryTask,
    StartAttempt,
    Sweep,
    Task,
    object_slot,
)
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.state import Aborted
from quorate.services.objects.store.store import ObjectsStore
from tests.support.objects.store_helpers import APPLES, NOW_MS, PEARS, apply, restore_store, result_key

ATTEMPT = Attempt(b"first", 0, NOW_MS + 10)
ACTIVITY = Task(TaskSpec(NOW_MS, "activity:charge", b"{}"), APPLES)


def assert_ignored(store: ObjectsStore, commands: list[Command]) -> None:
    before = [*store.snapshot()]
    for command in commands:
        apply(store, command)
        assert [*store.snapshot()] == before, command


def task_ids(store: ObjectsStore) -> list[str]:
    return [key.decode() for key in store.tasks.rows.keys(b"", None, 10)]


def test_first_outcome_of_an_attempt_is_final() -> None:
    """Commands have the initial time, as if from a leader with a slower clock, so only the sweeps advance the clock."""
    commit = Commit((), ((APPLES, b"new"),), attempt=ATTEMPT, participants=(1,))
    events = ("commit", "conflict", "decide", "forget", "at deadline", "past deadline", "restart")
    for history in permutations(events, 3):
        store, is_committed = ObjectsStore(), None
        for event in (*history, "commit", "decide"):
            if is_committed is None and event in ("commit", "conflict", "decide", "past deadline"):
                is_committed = event == "commit"
            if event == "restart":
                store = restore_store([*store.snapshot()])
            elif event.endswith("deadline"):
                apply(store, Sweep(0), at_ms=ATTEMPT.deadline_ms + (event == "past deadline"))
            elif event == "forget":
                apply(store, Forget((b"other" if is_committed else ATTEMPT.id,)))
            else:
                part = commit if event == "commit" else replace(commit, reads=((PEARS, 9),))
                [result] = apply(store, Decide(ATTEMPT) if event == "decide" else part)
                assert isinstance(result, int) == is_committed, history
        assert store.revision == is_committed, history


@pytest.mark.parametrize("is_committed", [False, True])
def test_late_outcome_leaves_the_next_attempt_prepared(is_committed: bool) -> None:
    store, part = ObjectsStore(), Commit(((PEARS, 0),), ((APPLES, b"new"),))
    first, second = Prepare(ATTEMPT, part), Prepare(replace(ATTEMPT, id=b"second"), part)
    apply(store, first, Resolve(ATTEMPT.id, is_committed), second)
    assert_ignored(store, [first, second, Resolve(ATTEMPT.id, False), Resolve(ATTEMPT.id, True), part])
    assert store.locks.is_locked(PEARS)
    apply(store, Resolve(b"second", True))
    assert not store.locks and store.revision == 1 + is_committed


@pytest.mark.parametrize("end", ["completed", "cancelled", "failed"])
def test_superseded_attempt_cannot_change_its_task(end: str) -> None:
    """Only a late success counts, while the task is pending, because the activity has then had its effect."""
    store, failure = ObjectsStore(), AttemptFailure("error", NOW_MS, is_permanent=True)
    apply(store, Commit((), tasks=(ACTIVITY,)))
    [task_id], late = task_ids(store), list[Command]()

    def advance(command: Command) -> None:
        assert isinstance(apply(store, command)[0], int)
        assert_ignored(store, late)

    for attempt_id in (5, 9, 2):  # IDs are random, so they have no order.
        start = StartAttempt(task_id, store.revision, attempt_id)
        retry = Postpone(task_id, NOW_MS + 5, attempt_id=attempt_id)
        advance(start)
        rivals: list[Command] = [StartAttempt(task_id, revision, 7) for revision in (start.revision, store.revision)]
        assert_ignored(store, [*rivals, replace(retry, attempt_id=0), RetryTask(task_id)])
        give_up, call_back = replace(retry, failure=failure), replace(retry, successors=(ACTIVITY,))
        late += [start, *rivals, retry, replace(retry, is_failure=False), give_up, call_back]
        if attempt_id == 9:
            advance(give_up)
            advance(RetryTask(task_id))
        else:
            advance(retry)
    complete = Commit((), tasks=(ACTIVITY,), completed_tasks=(task_id,))
    late += [complete, Postpone(task_id, NOW_MS)]
    ends: dict[str, Command] = {"completed": complete, "cancelled": CancelTask(task_id)}
    advance(ends.get(end, Postpone(task_id, NOW_MS, failure=failure)))


def test_commands_of_finished_moves_change_nothing() -> None:
    """A slot moves back and forth. After every step, both shards get the commands of all finished steps again."""
    stores, slot = [ObjectsStore(0), ObjectsStore(1)], object_slot(APPLES)
    late: list[list[Command]] = [[], []]

    def advance(shard: int, command: Command, *finished: Command) -> None:
        assert isinstance(apply(stores[shard], command)[0], int), command
        late[shard] += finished
        assert_ignored(stores[shard], late[shard])

    for version, (source, target) in enumerate([(0, 1), (1, 0), (0, 1)], 1):
        advance(source, Commit((), ((APPLES, b"%d" % version),)))
        move = SlotMove(2 * version, source, target, slot, slot + 1)
        cancelled = replace(move, version=move.version - 1)
        nothing = replace(cancelled, end=slot)
        advance(source, Release(nothing), Drain(cancelled), Release(cancelled))
        advance(source, Purge(nothing, is_last=True))
        advance(source, Drain(move))
        advance(source, Release(move), Drain(move), Release(move))
        part = Adopt(move, [(APPLES, stores[source].revision, b"%d" % version)])
        advance(target, part)
        assert not stores[target].ownership.owns(slot)
        last = replace(part, source=stores[source].source_state())
        advance(target, last, part, last)
        purge = Purge(move, [APPLES], is_last=True)
        advance(source, purge, purge)


@pytest.mark.parametrize("cause", ["changed", "read lock", "write lock", "moved", "duplicate", "too old", "task done"])
def test_commit_with_one_refused_item_has_no_effect(cause: str) -> None:
    keys = [APPLES, PEARS, PEARS + b"2"]
    for position, role in product(range(3), ["single shard", "primary", "participant"]):
        store, key = ObjectsStore(), keys[position]
        apply(store, Commit((), tasks=(ACTIVITY,) * 3))
        results = [(result_key(number=number), b"") for number in range(3)]
        obstacles: dict[str, Command] = {
            "changed": Commit((), ((key, b"other"),)),
            "read lock": Prepare(replace(ATTEMPT, id=b"other"), Commit(((key, 0),))),
            "write lock": Prepare(replace(ATTEMPT, id=b"other"), Commit((), ((key, b"other"),))),
            "duplicate": Commit((), results=(results[position],)),
            "task done": CancelTask(task_ids(store)[position]),
        }
        completed = tuple(task_ids(store))
        if cause == "moved":
            store.ownership.set_state(object_slot(key), object_slot(key) + 1, SlotState.NOT_OWNED)
        elif cause == "too old":
            results[position] = result_key(NOW_MS - 86_400_000), b""
        else:
            apply(store, obstacles[cause])
        part = Commit(tuple((each, 0) for each in keys), tuple((each, b"new") for each in keys))
        commit = replace(part, results=tuple(results), tasks=(ACTIVITY,), completed_tasks=completed, slot=0)
        command: Command = replace(commit, attempt=ATTEMPT) if role == "primary" else commit
        if role == "participant" and cause not in ("duplicate", "too old", "task done"):
            command = Prepare(ATTEMPT, part)
        before = [*store.snapshot()], len(store.locks)
        assert isinstance(apply(store, command)[0], Aborted), (position, role)
        store.decisions.remove(ATTEMPT.id)
        assert ([*store.snapshot()], len(store.locks)) == before, (position, role)
