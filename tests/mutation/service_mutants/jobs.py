"""Mutants of the job worker: its five prefetch rules, and the conditions that keep jobs safe."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_BACKLOG: Final = "quorate.client.worker.backlog"
_CLAIMS: Final = "quorate.client.worker.claims"
_EXECUTION: Final = "quorate.client.worker.execution"
_SLOTS: Final = "quorate.client.worker.slots"
_WORKER: Final = "quorate.client.worker.worker"
_FUNCTION_JOB: Final = "quorate.client.jobs.function_job"
_POOL: Final = "quorate.objects.supervision.activity_pool"
_TEST: Final = "tests/simulation/test_job_worker.py::test_"


def _mutant(name: str, description: str, module: str, before: str, after: str, check: Check) -> Mutant:
    return Mutant(name, description, (Change(module, before, after),), "jobs", check=check)


MUTANTS: Final = (
    # --- prefetching -------------------------------------------------------------------------
    _mutant(
        "prefetch_budget_ignored",
        "A worker holds about 50 ms of work: it prefetches without adding up the durations",
        _SLOTS,
        "self.prefetched_us + cost_us <= PREFETCH_US",
        "cost_us <= PREFETCH_US",
        _TEST + "worker_prefetches_about_50_ms_of_work",
    ),
    _mutant(
        "unmeasured_function_prefetched",
        "Nothing is prefetched for an unknown function: it counts as fast until it has run",
        _SLOTS,
        "duration_s: float = inf",
        "duration_s: float = 0.001",
        "prefetching",
    ),
    _mutant(
        "slow_function_prefetched",
        "Nothing is prefetched for a slow function: it is, if its duration divided by the slots is short",
        _SLOTS,
        "SLOW_S: Final = 0.05",
        "SLOW_S: Final = 0.5",
        _TEST + "slow_function_is_not_prefetched",
    ),
    _mutant(
        "held_job_never_returned",
        "A held job returns after 100 ms: it waits for a slot however long that takes",
        _EXECUTION,
        "        self.give_back(overdue)\n",
        "        self._held.extend(overdue)\n",
        _TEST + "held_job_returns_to_its_place_after_100_ms",
    ),
    _mutant(
        "acknowledgment_waits_for_next_claim",
        "A finished job is acknowledged within 10 ms: the worker waits until it has no prefetched job left",
        _WORKER,
        "if self._slots.prefetched_us > PREFETCH_US // 2:",
        "while self._slots.prefetched_us:",
        _TEST + "finished_job_is_acknowledged_within_10_ms_however_long_the_next_one_runs",
    ),
    _mutant(
        "prefetched_job_counted_when_lost",
        "A lost worker does not use up the attempts of prefetched jobs: they count like running ones",
        _FUNCTION_JOB,
        "            return self.move_ops(job, record, 0.0)\n",
        "            return self.move_ops(job, self.count_failure(record, WORKER_LOST), 0.0)\n",
        "job attempts",
    ),
    _mutant(
        "lost_job_prefetched_again",
        "A prefetched job returns uncounted only once: it is prefetched again",
        _SLOTS,
        "if not (is_last_attempt or gates):",
        "if not (is_last_attempt or record.isolated):",
        "prefetching",
    ),
    _mutant(
        "last_attempt_prefetched",
        "A job's last attempt is never prefetched: it is, so a lost worker gives the job another one",
        _SLOTS,
        "if not (is_last_attempt or gates):",
        "if not gates:",
        _TEST + "last_attempt_is_not_prefetched_and_does_not_hold_up_other_jobs",
    ),
    _mutant(
        "claim_unbounded_in_count",
        "One write has a bounded number of jobs: it takes a whole page, with more operations than etcd accepts",
        _BACKLOG,
        "if len(chosen) >= max_count or (chosen and size > MAX_TXN_BYTES):",
        "if chosen and size > MAX_TXN_BYTES:",
        _TEST + "claims_are_bounded_in_count_and_bytes",
    ),
    _mutant(
        "claim_unbounded_in_bytes",
        "One write has a bounded size: it takes large jobs as if they were small",
        _BACKLOG,
        "if len(chosen) >= max_count or (chosen and size > MAX_TXN_BYTES):",
        "if len(chosen) >= max_count:",
        _TEST + "claims_are_bounded_in_count_and_bytes",
    ),
    _mutant(
        "workers_fight_over_the_head",
        "Many workers do not fight over the same jobs: conflicts do not spread them out",
        _BACKLOG,
        "MAX_CONTENTION: Final = 128",
        "MAX_CONTENTION: Final = 1",
        _TEST + "many_workers_do_not_fight_over_the_same_jobs",
    ),
    # --- safety ------------------------------------------------------------------------------
    _mutant(
        "job_claimed_without_condition",
        "One worker holds a job at a time: a claim does not check that the job still waits",
        _CLAIMS,
        "        add_compare(key=key, target=Compare.MOD, mod_revision=item.mod_revision)\n",
        "",
        ("job states", "job starts"),
    ),
    _mutant(
        "acknowledgment_spans_unfinished_job",
        "No job is lost: one deletion covers the unfinished jobs between two finished ones",
        _CLAIMS,
        "finished[end].number == finished[end - 1].number + 1",
        "finished[end].number <= finished[end - 1].number + 3",
        _TEST + "running_job_between_finished_ones_stays_claimed",
    ),
    _mutant(
        "lost_attempt_not_counted",
        "A job that kills its worker becomes a dead letter: it returns uncounted every time",
        _FUNCTION_JOB,
        "        record = self.count_failure(record, WORKER_LOST)\n",
        "        record = replace(record, error=WORKER_LOST)\n",
        "job attempts",
    ),
    _mutant(
        "interrupted_single_attempt_returned",
        "A function with attempts=1 never starts twice: it returns uncounted after a crash or a shutdown",
        _EXECUTION,
        "if job.function.options.attempts == 1:",
        "if job.function.options.attempts == 0:",
        _TEST + "interrupted_single_attempt_becomes_a_dead_letter",
    ),
    _mutant(
        "crash_counted_for_all_jobs",
        "A job that crashes its process dies alone: the crash counts for every job of that process",
        _EXECUTION,
        "elif result.has_crashed and not record.isolated:",
        "elif result.has_crashed and not record.isolated and not self.running_count:",
        "job attempts",
    ),
    _mutant(
        "crashed_job_shares_its_process",
        "A job that crashes its process dies alone: its next attempt runs beside other jobs",
        _EXECUTION,
        "            record.isolated,\n",
        "            False,\n",
        "dies alone",
    ),
    _mutant(
        "suspect_runs_beside_lost_jobs",
        "A job that kills its worker dies alone: the jobs that were lost with it run beside it again",
        _SLOTS,
        "SharedGate.SUSPECT: record.losses >= (1 if is_last_attempt else 2),",
        "SharedGate.SUSPECT: False,",
        _TEST + "job_that_kills_its_worker_dies_alone",
    ),
    _mutant(
        "job_outlives_session",
        "A job runs in one place at a time: a worker that has lost its session lets its jobs continue",
        _WORKER,
        "            if self._runner.running_count:\n",
        "            if self._runner.running_count and self._stopping.is_set():\n",
        _TEST + "disconnected_worker_ends_its_job_before_another_takes_it",
    ),
    _mutant(
        "held_job_started_without_session",
        "A job runs in one place at a time: after a pause, a worker starts the jobs that it has lost",
        _EXECUTION,
        "self._session is None or not self._session.is_live:",
        "self._session is None:",
        _TEST + "paused_worker_does_not_start_a_prefetched_job_that_it_has_lost",
    ),
    _mutant(
        "stuck_job_retried_while_running",
        "A job that has timed out stays claimed until it has ended: it is retried at once",
        _POOL,
        "                process.stuck[work.work_id] = result\n",
        "                pass\n",
        _TEST + "job_that_has_timed_out_stays_claimed_until_it_has_ended",
    ),
    _mutant(
        "function_concurrency_ignored",
        "A function's concurrency holds: prefetched jobs start in any free slot",
        _EXECUTION,
        "if job.function.running >= job.function.limit:",
        "if job.function.running >= self._slots.concurrency:",
        "job concurrency",
    ),
    _mutant(
        "job_token_is_attempt",
        "A job's tokens increase: an uncounted return repeats the token",
        _EXECUTION,
        "token=job.revision,",
        "token=record.attempts + 1,",
        "job starts",
    ),
)
