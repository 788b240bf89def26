"""Mutants of the objects service: calls, transactions, tasks and read consistency levels."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_CALL_QUEUES: Final = "quorate.services.objects.execution.call_queues"
_READ_CONSISTENCY: Final = "quorate.node.replication.read_consistency"
_EXECUTOR: Final = "quorate.objects.worker.executor"
_DELETION: Final = "quorate.services.objects.execution.deletion"
_TRANSACTIONS: Final = "quorate.services.objects.transactions.executor"
_ATTEMPT: Final = "quorate.services.objects.transactions.attempt"
_RESULT_CACHE: Final = "quorate.services.objects.store.result_cache"
_STATE: Final = "quorate.services.objects.store.state"
_STORE: Final = "quorate.services.objects.store.store"
_WORKER_CLIENT: Final = "quorate.services.objects.workers.client"
_WATCHES: Final = "quorate.services.objects.routing.watches"
_TABLE: Final = "quorate.services.common.table"
_STALE_REPLICA_TESTS: Final = "tests/components/services/objects/test_stale_replica.py"
_WATCH_TESTS: Final = "tests/components/services/objects/routing/test_watches.py"


def _mutant(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, service="objects", check=check)


MUTANTS: Final = (
    _mutant(
        "old_code_rejects_newer_data",
        "Rollouts are invisible: a node fails a request that meets newer data instead of handing it to newer code",
        Change(_WORKER_CLIENT, "problem.code in (NEWER_SCHEMA, ", "problem.code in ("),
        check="rollouts",
    ),
    _mutant(
        "call_runs_for_client_of_another_version",
        "A call whose result the client cannot read is refused: it runs for a client of an older version",
        Change("quorate.objects.model.errors", "cls._quorate_version != version", "cls._quorate_version < version"),
        check="rollouts",
    ),
    _mutant(
        "old_code_rejects_new_method",
        "Rollouts are invisible: a node reports that a method does not exist although newer code has it",
        Change(_WORKER_CLIENT, " or is_unknown_target(problem)", ""),
        check="rollouts",
    ),
    _mutant(
        "late_copy_supersedes_its_own_failure",
        "A recorded failure is final for its request: a late copy of a request with retry_failed runs again",
        Change(
            "quorate.services.objects.store.commands",
            "self.generation < generation",
            "generation > 0",
        ),
        check="rejected requests",
    ),
    _mutant(
        "index_keeps_old_values",
        "An index equals a full scan: a write adds the entry for its new value, but keeps the previous one",
        Change("quorate.services.objects.store.indexes", "if new.get(index_id) != value:", "if index_id not in new:"),
        check="indexes",
    ),
    _mutant(
        "snapshot_loses_indexes",
        "An index equals a full scan: the objects of a snapshot are not indexed",
        Change(_STORE, "_OBJECTS_TABLE_INDEX: indexes.load,", ""),
        check="indexes",
    ),
    _mutant(
        "query_before_backfill",
        "A query finds every match: a new index answers queries before all objects have entries",
        Change("quorate.services.objects.routing.listing", "if count := store", "if count := 0 and store"),
        check="indexes",
    ),
    _mutant(
        "backfill_ignores_revisions",
        "A backfill changes no field: its commit overwrites a concurrent write",
        Change("quorate.services.objects.schemas.backfill", "tuple([(key, rows[key][0]) for key, _ in writes])", "()"),
        check=("responses", "watch order", "stored state"),
    ),
    _mutant(
        "task_arguments_are_not_checked",
        "Pending tasks keep their meaning: code is accepted although it has renamed a field in a task's argument",
        Change(
            "quorate.objects.model.schema",
            "if can_be_scheduled and (message := _task",
            "if False and (message := _task",
        ),
        check="releases",
    ),
    _mutant(
        "watch_reads_any_replica_state",
        "Watches never go backwards: a watch that resumes on a lagging node reads without a read index",
        Change(_WATCHES, "_CLIENT_READ, READ_TIMEOUT_S", "type(STRONG_READ)(type(STRONG_READ.level).EVENTUAL), 3.0"),
        check=f"{_WATCH_TESTS}::test_watch_on_a_lagging_node_starts_with_the_latest_state",
    ),
    _mutant(
        "task_needs_no_schema",
        "Pending tasks keep their meaning: a task is stored without the number of the schema of its arguments",
        Change("quorate.objects.worker.history", "replace(spec, schema=number, body=body)", "replace(spec, body=body)"),
        check="releases",
    ),
    _mutant(
        "commit_on_changed_objects",
        "No lost updates: a commit does not compare revisions and overwrites concurrent changes",
        Change(_STATE, "if (0 if row is None else row[0]) != expected:", "if expected is None:"),
        check="stored state",
    ),
    _mutant(
        "commit_after_failed_dependency",
        "Serializability: a transaction commits although it read the writes of one that failed",
        Change(_STATE, "expected = self.results.revision_of(expected)", "expected = 0 if row is None else row[0]"),
        check=("stored state", "exactly once", "responses", "strict serializability"),
    ),
    _mutant(
        "compare_written_objects_alone",
        "Serializability: only written objects are validated, which allows write skew",
        Change(
            _TRANSACTIONS,
            "(*attempt.reads.items(), *attempt.remote_reads.items()),\n",
            """tuple(
                target
                for target in (*attempt.reads.items(), *attempt.remote_reads.items())
                if target[0] in {object_key(w.target) for w in response.writes}
            ),
""",
        ),
        check=f"{_STALE_REPLICA_TESTS}::test_transaction_validates_an_object_that_it_does_not_write",
    ),
    _mutant(
        "delete_removes_concurrently_created_object",
        "Serializability: a delete reports that nothing existed but removes a concurrently created object",
        Change(_DELETION, "((key, revision),),", "(),"),
        check=f"{_STALE_REPLICA_TESTS}::test_deletion_reports_that_the_object_existed",
    ),
    _mutant(
        "respond_before_commit_is_applied",
        "Acknowledged calls are durable: the response is sent before the commit is applied",
        Change(
            _CALL_QUEUES,
            "elif len(batch.calls) > 1:\n",
            """    self._respond_to_batch(batch)
        elif len(batch.calls) > 1:
""",
        ),
        check="session read",
    ),
    _mutant(
        "rerun_completed_requests",
        "At-most-once execution: a request that is retried after a lost response runs again",
        Change(_STATE, "and not supersedes(result, row[1]):", "and not key:"),
        Change(
            _CALL_QUEUES,
            "cached = self._store.results.rows.get(queued.result_key)",
            "cached: tuple[int, bytes] | None = None",
        ),
        Change(
            _TRANSACTIONS,
            "cached = self._store.results.rows.get(txn.result_key)",
            "cached: tuple[int, bytes] | None = None",
        ),
        check="exactly once",
    ),
    _mutant(
        "rerun_expired_requests",
        "At-most-once execution: a request id is accepted although its stored result may have expired",
        Change(_RESULT_CACHE, "return result_key >= self._horizon_key", "return True"),
        check="rejected requests",
    ),
    _mutant(
        "restore_loses_request_results",
        "At-most-once execution: restoring a snapshot loses the stored results of earlier requests",
        Change(
            _STORE,
            "results.renewals = tables[5:]\n",
            """results.renewals = tables[5:]
        results.rows, results.opaque_index = Table(), Table()
""",
        ),
        check="state machine agreement",
    ),
    _mutant(
        "read_only_transaction_without_read_index",
        "Linearizable reads: a read-only transaction runs without a read index",
        Change(
            _TRANSACTIONS,
            "\n        if not await self._replica.read_index():",
            "\n        if False:",
        ),
        check="strict serializability",
    ),
    _mutant(
        "read_only_transaction_not_validated",
        "Serializability: a read-only transaction is not validated and may see stale or inconsistent state",
        Change(
            _TRANSACTIONS,
            """        if (change := find_changed_read(self._store, attempt.reads.items())) is not None:
            raise AttemptFailed(conflicting_object(change))
""",
            "",
        ),
        check=f"{_STALE_REPLICA_TESTS}::test_read_only_transaction_sees_the_latest_write",
    ),
    _mutant(
        "completed_tasks_not_removed",
        "A scheduled task runs once: completed tasks are not removed and run repeatedly",
        Change(
            _STATE,
            """        for task_id in commit.completed_tasks:
            self.tasks.remove(task_id.encode())
""",
            "",
        ),
        check="exactly once",
    ),
    _mutant(
        "batch_commits_only_tasks_of_last_call",
        "Every scheduled task runs: a batch of calls commits only the tasks of its last call",
        Change(
            _CALL_QUEUES,
            "tasks += [Task(spec, key) for spec in call_result.tasks]",
            "tasks = [Task(spec, key) for spec in call_result.tasks]",
        ),
        check=("tasks", "dead letters"),
    ),
    _mutant(
        "worker_uses_stale_cached_object",
        "Calls see the latest state: a worker uses its cached object although the revision has changed",
        Change(
            "quorate.services.objects.workers.client",
            "elif revision and entry[1] == revision:",
            "elif revision:",
        ),
        check=("strong read", "session read", "bounded read", "read staleness"),
    ),
    _mutant(
        "second_execution_stays_cached",
        "Calls see only committed state: work queued behind a slow method runs twice, and the second run is cached",
        Change(
            _EXECUTOR,
            "cached.cache_tag = self._last_cache_tag = self._last_cache_tag + 1",
            "cached.cache_tag = self._last_cache_tag + batch.work_id",
        ),
        Change(
            "quorate.services.objects.workers.pool",
            " or (work.work_id in dispatched and self._is_slow(work)):",
            ":",
        ),
        check="stored state",
    ),
    _mutant(
        "caught_method_keeps_its_changes",
        "A method that fails leaves no changes: they are committed if its caller catches the exception",
        Change(
            "quorate.objects.model.undo",
            "plan.record_failure(number, function, error, (*args, *kwargs.values()))",
            "pass",
        ),
        check="caught errors",
    ),
    _mutant(
        "cancelled_task_runs_in_batch",
        "Cancelled tasks do not run: a task runs although an earlier call in its batch cancelled or rescheduled it",
        Change(
            _EXECUTOR,
            "if call.task_name and call.task_name in replaced_tasks:",
            "if call.task_name and call.task_name in ():",
        ),
        check="cancelled tasks",
    ),
    _mutant(
        "same_revision_for_whole_batch",
        "A call sees the object's current revision: it misses a change by an earlier call in the same batch",
        Change(_EXECUTOR, "                revision = PendingRevision()\n", "                pass\n"),
        check="revisions",
    ),
    _mutant(
        "wrong_revision_in_pipelined_transaction",
        "Transactions see only real revisions: a state whose commit is still in flight gets a made-up one",
        Change(
            _ATTEMPT,
            "return ObjectState(self._work_id, target, version if isinstance(version, int) else None, state)",
            "return ObjectState(self._work_id, target, version if isinstance(version, int) else 1, state)",
        ),
        check="revisions",
    ),
    _mutant(
        "session_token_ignored",
        "Read-your-writes: a node ignores the session token and serves older state",
        Change(
            _READ_CONSISTENCY,
            "level is ConsistencyLevel.SESSION and options.token <= applied_index",
            "level is ConsistencyLevel.SESSION and applied_index >= 0",
        ),
        check="session read",
    ),
    _mutant(
        "session_token_omits_partially_applied_entry",
        "Read-your-writes: the session token does not cover a partially applied entry",
        Change(
            "quorate.node.replication.group",
            "return self.applied_index + self._holds_partial_entry()",
            "return self.applied_index",
        ),
        check="session read",
    ),
    _mutant(
        "bounded_reads_of_any_age",
        "Bounded staleness: a partitioned node serves reads of any age",
        Change(
            _READ_CONSISTENCY, "is_satisfied = age_s * 1000 <= options.max_age_ms", "is_satisfied = age_s * 1000 <= 1e9"
        ),
        check="bounded read",
    ),
    _mutant(
        "snapshot_without_preimages_of_deleted_rows",
        "A snapshot captures one log index: rows deleted while it is being written are missing from it",
        Change(
            _TABLE,
            """if self._preimages is not None:
            self._save_preimage(key, old_row)
        self.size_bytes -= len(old_row[1])
""",
            """if self._preimages is not None:
            pass
        self.size_bytes -= len(old_row[1])
""",
        ),
        check="node failed",
    ),
    _mutant(
        "failed_call_completes_its_task",
        "Dead letters are kept: the commit of a batch also removes the tasks whose calls have failed",
        Change(_CALL_QUEUES, "            if call_result.problem is None:", "            if True:"),
        check=("dead letters", "callbacks"),
    ),
)
