"""Mutants of the `quorate.AsyncClient` recipes and of their shared building blocks."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_CAS_LOOP: Final = "quorate.client.shared.cas_loop"
_PREFIX_CACHE: Final = "quorate.client.shared.prefix_cache"
_LOCK_BASE: Final = "quorate.client.recipes.lock_base"
_JOB_RECORDS: Final = "quorate.net.wire.job_records"
_JOB_TRANSITIONS: Final = "quorate.client.jobs.transitions"
_JOB_UPKEEP: Final = "quorate.client.jobs.upkeep"
_RATE_LIMITER: Final = "quorate.client.recipes.rate_limiter"
_WAIT_QUEUE: Final = "quorate.client.recipes.wait_queue"
_EXACTLY_ONCE: Final = "quorate.client.shared.exactly_once"
_RWLOCK: Final = "quorate.client.recipes.rwlock"
_SEMAPHORE: Final = "quorate.client.recipes.semaphore"
_SESSION: Final = "quorate.client.shared.session"
_TRANSACTION: Final = "quorate.client.kv.transaction"
_ORDER_TESTS: Final = "tests/components/client/jobs/test_queue_order.py::"


def _recipe(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "recipes", check=check)


MUTANTS: Final = (
    _recipe(
        "unacknowledged_keep_alive_counted",
        "A session expires on the client before the server: the client counts an unacknowledged keep-alive",
        Change(
            _SESSION,
            "except TimeoutError:\n",
            """except TimeoutError:
            self._expires_at_s = sent_s + self.ttl_s
""",
        ),
        check="tests/components/client/test_failover.py"
        "::test_etcd_lock_does_not_count_an_unacknowledged_keep_alive_as_a_renewal",
    ),
    _recipe(
        "held_stays_true_after_stall",
        "`held` follows the clock: after an event loop stall it stays true until the expiry timer runs",
        Change(
            _SESSION,
            "return 0.0 if self.end_reason or self.is_expired else max(self._expires_at_s - self._loop.time(), 0.0)",
            "return 0.0 if self.end_reason or self.is_expired else self.ttl_s",
        ),
        check="mutual exclusion",
    ),
    _recipe(
        "block_continues_after_lock_loss",
        "Losing a lock cancels its block: the block keeps running",
        Change(_LOCK_BASE, "        self._interrupt_block()\n", ""),
        check="lock lost",
    ),
    _recipe(
        "deletion_lost_to_compaction",
        "A holder is notified when its key is deleted: it ignores a deletion during a gap in its watch",
        Change(
            _SESSION,
            """                if not response.kvs or response.kvs[0].create_revision > revision:
                    break
""",
            "",
        ),
        check="liveness",
    ),
    _recipe(
        "waiter_acquires_without_recheck",
        "Mutual exclusion: when its predecessor gives up, a waiter takes the lock without checking for others",
        Change(_WAIT_QUEUE, "self.seen_revision)\n        return False", "self.seen_revision)\n        return True"),
        check="mutual exclusion",
    ),
    _recipe(
        "release_between_read_and_watch_missed",
        "Every waiter eventually acquires: a release between the waiter's read and its watch is missed",
        Change(
            _WAIT_QUEUE,
            'b"", self.seen_revision)',
            'b"", self.seen_revision + 2)',
        ),
        check="liveness",
    ),
    _recipe(
        "claim_deletion_not_retried",
        "A waiter that gives up blocks no other: a failed deletion of its claim is not retried",
        Change(
            _WAIT_QUEUE,
            "await asyncio.sleep(backoff.next_delay_s() if error.is_transient else REJECTED_RETRY_DELAY_S)",
            "return",
        ),
        check="liveness",
    ),
    _recipe(
        "one_permit_too_many",
        "A semaphore never exceeds its limit: it grants one permit too many",
        Change(
            _SEMAPHORE,
            "capacity=self._limit)",
            "capacity=self._limit + 1)",
        ),
        check="mutual exclusion",
    ),
    _recipe(
        "reader_ignores_writer",
        "Readers and writers exclude each other: a reader waits for readers instead of writers",
        Change(
            _RWLOCK,
            'return self._new_handle("reading", READ_TAG, conflict_tag=WRITE_TAG)',
            'return self._new_handle("reading", READ_TAG, conflict_tag=READ_TAG)',
        ),
        check="mutual exclusion",
    ),
    _recipe(
        "retried_change_not_deduplicated",
        "Exactly-once updates: a change that is retried after a lost response is not deduplicated",
        Change(_EXACTLY_ONCE, "compare=[slot.compare_version(), *conditions],", "compare=conditions,"),
        check="counter",
    ),
    _recipe(
        "lost_update",
        "No lost updates: compare-and-swap ignores the revision, so the last writer wins",
        Change(
            _CAS_LOOP,
            "Compare(key=self.key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=self._revision),",
            "Compare(key=self.key, target=Compare.MOD, result=Compare.GREATER, mod_revision=-1),",
        ),
        check="counter",
    ),
    _recipe(
        "hits_of_others_not_counted",
        "A rate limit applies across all clients: each client decides from its own cached count",
        Change(
            _RATE_LIMITER,
            "return cached_result if is_fresh and not cached_result else await hits.apply(record_hit)",
            "return cached_result",
        ),
        check="limiter",
    ),
    _recipe(
        "transaction_does_not_check_lock",
        "A transaction that requires a lock commits only while it is held: the server does not check the lock",
        Change(
            _TRANSACTION,
            "Compare(key=lock_key, target=Compare.CREATE, result=Compare.GREATER, create_revision=0)",
            "Compare(key=lock_key, target=Compare.CREATE, result=Compare.GREATER, create_revision=-1)",
        ),
        check="fencing",
    ),
    _recipe(
        "job_taken_from_living_worker",
        "A worker keeps its job while its session lives: other workers reclaim the job immediately",
        Change(
            _JOB_UPKEEP,
            "result=Compare.EQUAL,",
            "result=Compare.GREATER,",
        ),
        check="jobs",
    ),
    _recipe(
        "jobs_of_dead_workers_not_reclaimed",
        "No job is lost: the jobs of dead workers are never reclaimed",
        Change(
            _JOB_UPKEEP,
            "if now_s - self._last_recovery_s < consumers * POLL_INTERVAL_S:",
            "if now_s >= consumers:",
        ),
        check="jobs",
    ),
    _recipe(
        "two_workers_take_same_job",
        "A job has one worker: a worker takes a job that another has already taken",
        Change(_JOB_RECORDS, "compare=[compare_unchanged(job)],\n", "compare=[],\n"),
        check="mutual exclusion",
    ),
    _recipe(
        "duplicate_job_enqueued",
        "A deduplication ID adds one job within its window: the producer does not check that the ID is unused",
        Change(_JOB_TRANSITIONS, "[*conditions, *are_unused]", "conditions"),
        check="jobs",
    ),
    _recipe(
        "new_job_dropped_with_duplicate",
        "No job is lost: when one job of a batch is a duplicate, the producer drops the others too",
        Change(_JOB_TRANSITIONS, "if not puts:", "if not puts or existing:"),
        check="jobs",
    ),
    _recipe(
        "put_overtakes_waiting_job",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read ignores waiting jobs",
        Change(_JOB_TRANSITIONS, '_compare_empty(waiting + revision, waiting + b"0"),', ""),
        check=_ORDER_TESTS + "test_put_follows_the_job_of_another_producer[quorate-waiting]",
    ),
    _recipe(
        "put_overtakes_dead_letter",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read ignores dead letters",
        Change(_JOB_TRANSITIONS, '_compare_empty(dead + revision, dead + b"0"),', ""),
        check=_ORDER_TESTS + "test_put_follows_the_job_of_another_producer[quorate-dead]",
    ),
    _recipe(
        "put_overtakes_delayed_job",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read ignores delayed jobs",
        Change(_JOB_TRANSITIONS, '_compare_empty(self._root + b"later/", self._root + b"later0"),', ""),
        check=_ORDER_TESTS + "test_put_follows_the_job_of_another_producer[quorate-delayed]",
    ),
    _recipe(
        "put_overtakes_taken_job",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read ignores taken jobs",
        Change(_JOB_TRANSITIONS, '_compare_empty(self._root + b"taken/", self._root + b"taken0"),', ""),
        check=_ORDER_TESTS + "test_put_follows_the_job_of_another_producer[quorate-taken]",
    ),
    _recipe(
        "put_checks_only_first_priority",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read checks one of its priorities",
        Change(_JOB_TRANSITIONS, "all(job.rank == jobs[0].rank for job in jobs) and ", ""),
        check=_ORDER_TESTS + "test_concurrent_puts_follow_the_jobs_of_each_priority[quorate]",
    ),
    _recipe(
        "put_uses_revision_from_before_restore",
        "Jobs of one priority are delivered in FIFO order: a put that skips its read misses a restore",
        Change(_JOB_TRANSITIONS, "mod_revision=last.revision - 1", "mod_revision=-1"),
        check=_ORDER_TESTS + "test_put_follows_a_restore_that_lowers_the_revision",
    ),
    _recipe(
        "take_ignores_earlier_job",
        "Jobs are delivered in order: a take that skips its read ignores jobs that now precede its candidate",
        Change(_JOB_TRANSITIONS, "[is_first, is_none_due]", "[is_none_due]"),
        check=_ORDER_TESTS + "test_take_notices_a_change_since_its_last_read[quorate-urgent]",
    ),
    _recipe(
        "take_ignores_due_job",
        "Jobs are delivered by priority: a take that skips its read ignores delayed jobs that are due",
        Change(_JOB_TRANSITIONS, "[is_first, is_none_due]", "[is_first]"),
        check=_ORDER_TESTS + "test_take_notices_a_change_since_its_last_read[quorate-due]",
    ),
    _recipe(
        "single_candidate_taken_twice",
        "One worker holds a job: a take with one candidate does not check that it is still waiting",
        Change(_JOB_TRANSITIONS, "[compare_unchanged(job), *conditions]", "conditions"),
        check=_ORDER_TESTS + "test_take_notices_a_change_since_its_last_read[quorate-taken]",
    ),
    _recipe(
        "range_scan_admitted_as_emptiness_test",
        "Scans are rate limited: a compare that holds for every key passes as a test for an empty range",
        Change("quorate.services.etcd.store.txn", " and compare.result == pb.Compare.EQUAL and not ", " and not "),
        check="tests/components/services/etcd/pipeline/test_expensive_txns.py::"
        "test_few_emptiness_compares_are_not_rate_limited",
    ),
    _recipe(
        "completed_cron_run_repeated",
        "A completed run is never repeated: the client releases the schedule without recording the completion",
        Change("quorate.client.recipes.cron", "replace(self._latest_run(), is_complete=True)", "self._latest_run()"),
        check="cron",
    ),
    _recipe(
        "partial_change_published",
        "Atomic changes are observed atomically: the cache publishes a view after each key",
        Change(
            _PREFIX_CACHE,
            "                    yield keys\n",
            "                        yield keys\n",
        ),
        check="config",
    ),
    _recipe(
        "transaction_ignores_own_writes",
        "A transaction reads its own writes: it returns the key's stored value instead",
        Change(
            _TRANSACTION,
            "return self._read_set.get(encoded_key, ABSENT) if entry is ABSENT else entry",
            "return self._read_set.get(encoded_key, ABSENT)",
        ),
        check="transaction",
    ),
)
