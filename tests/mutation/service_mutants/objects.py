"""Bugs in the service of objects: calls, transactions, tasks, and reads on levels."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_LINES: Final = "quorate.services.objects.execution.call_queues"
_READS: Final = "quorate.node.replication.read_consistency"
_RUNNER: Final = "quorate.objects.worker.executor"
_RUNS: Final = "quorate.services.objects.execution.transactions"
_STORE: Final = "quorate.services.objects.store.store"
_TABLE: Final = "quorate.services.objects.store.table"


def _mutant(name: str, breaks: str, *changes: Change) -> Mutant:
    return Mutant(name, breaks, changes, service="objects")


MUTANTS: Final = (
    _mutant(
        "commit_on_changed_objects",
        "revisions are not compared: what others have done since is overwritten",
        Change(_STORE, "if (0 if held is None else held[0]) != seen:", "if seen is None:"),
    ),
    _mutant(
        "commit_behind_one_that_failed",
        "a transaction ran on what another one was to leave, which never came to be",
        Change(_STORE, "seen = self.revision_of(seen)", "seen = 0 if held is None else held[0]"),
    ),
    _mutant(
        "compare_written_objects_alone",
        "two transactions each change what the other one only read",
        Change(
            _RUNS,
            "tuple(attempt.reads.items()),",
            "tuple(each for each in attempt.reads.items() if each[0] in {object_key(w.target) for w in done.writes}),",
        ),
    ),
    _mutant(
        "delete_what_came_to_be_since",
        "whoever is told that there was nothing to delete has deleted what others made meanwhile",
        Change(_RUNS, "((key, revision),),", "(),"),
    ),
    _mutant(
        "answer_before_commit_is_applied",
        "the leader dies, and what was answered never was",
        Change(
            _LINES,
            "rows=len(command.tasks))",
            "rows=len(command.tasks)); self._answer(batch)",
        ),
    ),
    _mutant(
        "run_answered_requests_again",
        "whoever repeats a request whose answer was lost has it carried out twice",
        Change(_STORE, "if answers.get(key) is not None:", "if answers.get(key) is not None and not key:"),
        Change(_LINES, "answer = self._store.answers.get(asked.answer_key)", "answer: tuple[int, bytes] | None = None"),
        Change(_RUNS, "answer = self._store.answers.get(trip.answer_key)", "answer: tuple[int, bytes] | None = None"),
    ),
    _mutant(
        "run_forgotten_requests_again",
        "answers are forgotten, and ids of that time are taken all the same",
        Change(_STORE, "return answer_key >= self._first_key", "return True"),
    ),
    _mutant(
        "answers_are_in_no_snapshot",
        "a node that was started again does not know what it has answered, and leads",
        Change(
            _STORE,
            "self.objects, self.answers, self.tasks, self.deletions, self.retained = tables",
            "self.objects, _, self.tasks, self.deletions, _ = tables; self.answers, self.retained = Table(), Table()",
        ),
    ),
    _mutant(
        "transactions_that_only_read_without_barrier",
        "the node that was asked may not have heard yet of what was answered elsewhere",
        Change(
            _RUNS,
            "self._group.barrier(lambda done: None if passed.done() else passed.set_result(done))",
            "passed.set_result(True)",
        ),
    ),
    _mutant(
        "transactions_that_only_read_are_not_confirmed",
        "they show what was true when they began, or never all at once",
        Change(
            _RUNS,
            """        if not attempt.holds(applied=True):
            trip.fought = attempt.changed
            return None
""",
            "",
        ),
    ),
    _mutant(
        "tasks_stay",
        "what was asked for later is carried out again and again",
        Change(
            _STORE,
            """        for task in commit.done:
            self._end_task(task.encode())
""",
            "",
        ),
    ),
    _mutant(
        "tasks_of_the_last_call_alone",
        "calls that ran together share a commit, and what the others asked for later is never done",
        Change(
            _LINES,
            "tasks += [Task(later, key) for later in called.later]",
            "tasks = [Task(later, key) for later in called.later]",
        ),
    ),
    _mutant(
        "worker_not_told_what_others_changed",
        "it has the object from last time, and runs the next call on that, whoever has changed it since",
        Change(
            "quorate.services.objects.workers.client",
            "elif revision and cached[1] == revision:",
            "elif revision:",
        ),
    ),
    _mutant(
        "second_execution_stays_cached",
        "work queued behind a slow method runs twice; the first result is committed, and the next call sees the second",
        Change(_RUNNER, "self._last_cache_tag = self._last_cache_tag + 1", "self._last_cache_tag + calls.work"),
        Change(
            "quorate.services.objects.workers.pool",
            "(isinstance(work, Send) or self._is_slow(work))",
            "isinstance(work, Send)",
        ),
    ),
    _mutant(
        "cancelled_task_runs_in_batch",
        "a task runs although an earlier call of the same batch cancelled or rescheduled it",
        Change(_RUNNER, "call.task_name in replaced_tasks:", "call.task_name in ():"),
    ),
    _mutant(
        "same_revision_for_whole_batch",
        "a call sees the revision from before its batch, although an earlier call of the batch changed the object",
        Change(_RUNNER, "                revision = PendingRevision()\n", "                pass\n"),
    ),
    _mutant(
        "wrong_revision_in_pipelined_transaction",
        "a transaction sees a made-up revision for a state whose commit is still in flight",
        Change(_RUNS, "seen if isinstance(seen, int) else None", "seen if isinstance(seen, int) else 1"),
    ),
    _mutant(
        "token_ignored",
        "a client goes to another node, and does not see what it has written itself",
        Change(_READS, "freshness.token <= applied_position", "applied_position >= 0"),
    ),
    _mutant(
        "token_of_what_is_not_applied_yet",
        "a write is answered amid its entry, and the next node has only what came before",
        Change(
            "quorate.node.replication.group",
            "return self.applied_position + self._holds_partial_entry()",
            "return self.applied_position",
        ),
    ),
    _mutant(
        "bounded_reads_of_any_age",
        "a node that is cut off says that what it shows is new",
        Change(_READS, "holds = age_s * 1000 <= freshness.max_age_ms", "holds = age_s * 1000 <= 1e9"),
    ),
    _mutant(
        "snapshot_without_preimages_of_deleted_rows",
        "what is deleted while a snapshot is taken is not in it, though it was there",
        Change(
            _TABLE,
            """            self._keep(key, before)
        self.size_bytes -= len(before[1])
        self._keys.remove(key)
""",
            """            pass
        self.size_bytes -= len(before[1])
        self._keys.remove(key)
""",
        ),
    ),
)
