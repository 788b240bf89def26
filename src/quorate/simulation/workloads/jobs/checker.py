"""Follows every function job through the revisions of the store, and compares its changes with what really ran.

A claim allows one start. When the claim ends, the count of attempts may stay unchanged only if the job has not started,
or for one of the reasons that the guide to jobs lists. That bounds the starts exactly. The prefetch rules that depend
on time need a healthy cluster, so `tests/simulation/test_job_worker.py` checks them.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import groupby
from types import MappingProxyType
from typing import Any, Final

from quorate.client.jobs.function_job import PREFETCHED
from quorate.client.worker.moves import RESULT_WAIT_S
from quorate.net.wire.job_records import CANCELLED, FunctionRecord, decode_record
from quorate.objects.model.job_calls import job_options
from quorate.services.etcd.store.store import EtcdStore
from quorate.simulation.harness.workload import Workload
from quorate.simulation.runtime.machine import EPOCH_MS
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.jobs.functions import FUNCTIONS, PERIOD_S, TICK, TIMEOUT_S, Run, Worker

PENDING: Final = ("waiting", "later", "taken")
_NEXT_STATES: Final = MappingProxyType(
    {
        "new": ("waiting", "later"),
        "waiting": ("taken", "cancelled"),
        "later": ("waiting", "cancelled"),
        "taken": ("waiting", "later", "dead", "succeeded", "deleted"),
    }
)


@dataclass(slots=True, eq=False)
class Claim:
    """The time for which one worker holds a job."""

    session: bytes
    worker: Worker
    record: FunctionRecord
    is_prefetched: bool
    at_s: float
    run: Run | None = None


@dataclass(slots=True, eq=False)
class Job:
    """The stored state of a job, and all its claims by their revisions."""

    id: str
    record: FunctionRecord
    state: str = "new"
    claims: dict[int, Claim] = field(default_factory=dict)
    killers: Counter[str] = field(default_factory=Counter)
    """How often each other job has killed a worker that held this one."""


class JobChecker:
    """Checks the jobs of one run while it happens."""

    def __init__(self, workload: Workload) -> None:
        self.jobs: dict[str, Job] = {}
        self.workers: dict[bytes, Worker] = {}
        """By the names of their clients."""
        self.killed_by: dict[Worker, str] = {}
        self.finished_count = 0
        self._simulation, self._coverage = workload.simulation, workload.coverage
        self._has_full_disks = any(injection.fault == "full-disk" for injection in workload.plan.injections)
        self._sessions: dict[bytes, Worker] = {}
        self._revision = self._tick_count = 0

    def require(self, condition: object, check: str, job: Job, text: str) -> None:
        if not condition:
            self._simulation.stop(Violation(check, f"job {job.id} {text}; it was {job.state} with {job.record}"))

    def on_revision(self, store: EtcdStore) -> None:
        """Check the changes that no other replica has applied before."""
        for revision, changes in groupby(store.changes_since(self._revision + 1), lambda change: change.mod_revision):
            if revision > store.revision:
                break  # The store is in the middle of a long command.
            self._revision, removed, added = revision, list[str](), dict[str, tuple[list[bytes], bytes]]()
            for change in changes:
                kind, *path = change.key.partition(b"/functions/")[2].split(b"/")
                if kind == b"workers" and change.version:
                    self._sessions[path[0]] = self.workers[change.value]
                elif kind == b"workers":
                    self._sessions.pop(path[0], None)
                elif kind not in (b"", b"dedup", b"delayed"):
                    job_id = b"-".join(path[-2:]).decode()
                    if change.version:
                        added[job_id] = [kind, *path], change.value
                    else:
                        removed.append(job_id)
            for job_id in dict.fromkeys([*removed, *added]):
                path, value = added.get(job_id, ([b"deleted"], b""))
                job = self.jobs.setdefault(job_id, Job(job_id, decode_record(value)))
                self.require(job.state == "new" or job_id in removed, "job states", job, f"has a copy at {path}")
                self._on_change(job, path, value)

    def _on_change(self, job: Job, path: list[bytes], value: bytes) -> None:
        state, record, now_s = path[0].decode(), job.record, self._simulation.now_s
        if state == "outcome":
            state = "cancelled" if value == CANCELLED else "succeeded"
        elif state != "deleted":
            record = decode_record(value)
        self.require(state in _NEXT_STATES.get(job.state, ()), "job states", job, f"became {state}")
        if job.state == "taken":
            self._on_claim_ended(job, [*job.claims.values()][-1], state, record)
        elif job.state == "new" and record.function == "tick":
            self._tick_count += 1
            self.require(self._tick_count <= now_s / PERIOD_S, "periodic jobs", job, "repeats a scheduled time")
        if state == "taken":
            claim = Claim(path[1], self._sessions[path[1]], record, path[2].endswith(PREFETCHED), now_s)
            job.claims[self._revision] = claim
            self.require(record.ready_ms <= EPOCH_MS + now_s * 1000 + 1, "job delays", job, "was taken early")
            if claim.is_prefetched:
                self._coverage["jobs prefetched"] += 1
                returned = {run.function for run in claim.worker.runs if run.ending == "returned"}
                is_fast = record.function in returned - {"slow"}
                is_spare = not record.losses and record.attempts + 1 < _options(record.function).attempts
                self.require(is_fast and is_spare, "prefetching", job, "was prefetched")
        self._coverage[f"jobs {state}"] += 1
        self.finished_count += state not in PENDING and record.function != "tick"
        job.state, job.record = state, record

    def on_start(self, run: Run) -> None:
        job, worker = self.jobs[run.info.idempotency_key], run.child.worker
        claim, options = job.claims.get(run.info.token), _options(run.function)
        if claim is None or claim.run is not None or claim.worker is not worker:
            return self.require(False, "job starts", job, f"started without a claim of its own: {run.info}")
        claim.run = run
        # Only a pause can delay a start until the job belongs to another worker. Its token then is the lower one.
        is_held = job.state == "taken" and run.info.token == max(job.claims)
        self.require(is_held or worker.is_frozen, "job starts", job, "started after its claim had ended")
        is_allowed = run.info.attempt == claim.record.attempts + 1 <= options.attempts
        is_repeated = options.attempts == 1 and sum(each.run is not None for each in job.claims.values()) > 1
        self.require(is_allowed and not is_repeated, "job attempts", job, f"started attempt {run.info.attempt}")
        running = [other.function for other in worker.runs if other.is_running]
        has_room = running.count(run.function) <= (options.concurrency or worker.concurrency)
        self.require(has_room and len(running) <= worker.concurrency, "job concurrency", job, f"is one of {running}")
        self.require(not claim.record.isolated or len(run.child.runs) == 1, "dies alone", job, "shares its process")

    def _on_claim_ended(self, job: Job, claim: Claim, state: str, new: FunctionRecord) -> None:
        old, run, options = claim.record, claim.run, _options(job.record.function)
        is_lost, counted = new.losses > old.losses, new.attempts - old.attempts
        has_stopped = run is None or not run.is_running or (is_lost and claim.worker.is_frozen)
        self.require(has_stopped, "job starts", job, f"became {state} while it was running")
        if state in ("succeeded", "deleted"):
            # A result may be dropped for lack of room, but only after a wait, or if its worker cannot wait.
            has_waited = run is not None and self._simulation.now_s >= run.ended_s + RESULT_WAIT_S
            may_drop = self._has_full_disks and (has_waited or claim.worker.is_shutting_down())
            is_right = bool(options.keep_result_s) if state == "succeeded" else may_drop or not options.keep_result_s
            is_done = run and run.ending == "returned" and is_right
            return self.require(is_done, "job lost", job, f"became {state} after {run}")
        if is_lost:
            self.require(claim.session not in self._sessions, "job states", job, "was taken from a live worker")
            reasons = {"lost while prefetched": 0} if claim.is_prefetched else {"lost": 1}
            if (killer := self.killed_by.get(claim.worker, job.id)) != job.id:
                job.killers[killer] += 1
                is_spared = job.killers[killer] <= (1 if state == "dead" else 2)
                self.require(is_spared, "dies alone", job, f"became {state}, again because of job {killer}")
        else:
            reasons = self._explain_return(claim, new)
        reason = next((reason for reason, count in reasons.items() if count == counted), "")
        self.require(reason, "job attempts", job, f"became {state} with {new}, after {run}; expected one of {reasons}")
        self._coverage[f"attempts {reason}"] += 1
        # A worker that lacks the function does not know its limit, so the next one makes the job a dead letter.
        is_final = new.attempts >= options.attempts or reason == "failed permanently"
        is_deferred = is_lost and old.function == "rare" and is_final
        self.require((state == "dead") == is_final or is_deferred, "dead letters", job, f"became {state} with {new}")

    def _explain_return(self, claim: Claim, new: FunctionRecord) -> dict[str, int]:
        """Return the possible reasons why a live worker has given up a job, and how many attempts each counts."""
        old, run, is_once = claim.record, claim.run, _options(new.function).attempts == 1
        if run is None:
            # A process may have ended after the worker had sent it the job.
            reasons, ended = {"not started": 0}, [each for each in claim.worker.children if each.ended_s > claim.at_s]
        else:
            reasons = {run.ending: 1} if run.ending.startswith("failed") else {}
            ended = [run.child] if run.is_interrupted else []
        for child in ended:
            if child.was_shut_down:
                reasons["stopped"] = int(is_once)
            if new.isolated and child.ended_s <= self._simulation.now_s:
                reasons["crashed alone" if old.isolated else "crashed"] = int(old.isolated or is_once)
            if claim.at_s + TIMEOUT_S < child.ended_s <= self._simulation.now_s and "timed out" in new.error:
                reasons["timed out"] = 1
        return reasons


def _options(function: str) -> Any:
    return job_options(FUNCTIONS.get(function, TICK))
