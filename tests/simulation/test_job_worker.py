"""Scripted tests in simulated time of the job worker's prefetch rules, which need a healthy cluster.

The `jobs` workload checks the rules that also hold under faults.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

import quorate
from quorate.client.async_client import AsyncClient
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.client.jobs.function_job import PREFETCHED
from quorate.client.shared.exactly_once import ExactlyOnceCommitter
from quorate.client.worker.backlog import Backlog
from quorate.client.worker.moves import MoveWriter
from quorate.client.worker.slots import MAX_ISOLATED
from quorate.client.worker.worker import JobWorker, WorkerSettings
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, PutRequest, RequestOp
from quorate.net.wire.job_records import FunctionRecord, decode_record, job_id_of, public_function_id
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.pipe import WorkerPipe
from quorate.objects.supervision.supervisor import WorkerOptions
from quorate.objects.worker.outbound import OutboundResponse
from quorate.services.etcd.store.store import EtcdStore
from quorate.simulation.harness.cluster import CLIENT_PORT, ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.machine import EPOCH_MS, Machine
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.workloads.etcd.observed_store import make_observed_etcd
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, SimulatedProcess, current_process

pytestmark = pytest.mark.integration

WRITE_S = 0.005
"""A write takes less than this in the simulated cluster."""


async def _work(duration_s: float) -> None:
    current_process().report(quorate.current_activity().idempotency_key)
    await asyncio.sleep(duration_s)


@quorate.activity
async def timed(duration_s: float, payload: str = "", blocks_s: float = 0) -> None:
    await _work(duration_s)
    current_process().spend(blocks_s)


@quorate.activity(attempts=2, concurrency=1, backoff=quorate.Backoff(0.01, 0.01))
async def limited(duration_s: float, fails: bool = False) -> None:
    await _work(duration_s)
    if fails:
        raise ValueError("failed")


@quorate.activity(attempts=2, backoff=quorate.Backoff(0.01, 0.01))
async def twice(duration_s: float) -> None:
    await _work(duration_s)


@quorate.activity(attempts=1, timeout=0.5)
async def once(cleanup_s: float) -> None:
    try:
        await _work(10)
    finally:
        await asyncio.sleep(cleanup_s)


@quorate.activity(attempts=2, backoff=quorate.Backoff(0.01, 0.01), keep_result=60)
async def kept(duration_s: float) -> None:
    await _work(duration_s)


@quorate.activity(timeout=0.5)
async def rejected(duration_s: float) -> None:
    await _work(duration_s)
    raise quorate.PermanentError("rejected")


@quorate.activity(timeout=0.5)
async def suppressing() -> None:
    try:
        await _work(10)
    except asyncio.CancelledError:
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
    raise quorate.PermanentError("rejected")


class Change(NamedTuple):
    """A job has entered a state, which is "deleted" if it has succeeded."""

    at_s: float
    revision: int
    job_id: str
    state: str
    is_prefetched: bool
    record: FunctionRecord


class World:
    """Three simulated nodes, a producer and workers, with the history of their jobs."""

    def __init__(self) -> None:
        self.simulation = Simulation(0)
        self.changes: list[Change] = []
        self.starts: list[tuple[str, float]] = []
        self.children: list[SimulatedProcess] = []
        self._workers: list[asyncio.Task[None]] = []
        self._revision = 0
        checker = StateHashChecker(self.simulation.stop)
        checker.on_revision = self._record
        nodes = SimulatedCluster(self.simulation, ClusterSettings(3, [make_observed_etcd(checker, 0)], "raft"))
        for node in range(3):
            nodes.start(node)
        self.simulation.step_while(lambda: nodes.leader() is None)
        self._address = f"{node_host(nodes.leader() or 0)}:{CLIENT_PORT}"
        self._machine = self.simulation.boot(client_host(0))
        self._client = self._connect()

    def close(self) -> None:
        for machine in self.simulation.machines.values():
            machine.resume()
        for task in self._workers:
            assert task.cancel(), task.exception()
        self.simulation.step_while(lambda: not all(task.done() for task in self._workers))
        self.simulation.run(self._machine, self._client.close())
        for machine in self.simulation.machines.values():
            machine.loop.close_unstarted_tasks()

    def _connect(self) -> AsyncClient:
        random = Random(self.simulation.random.random())
        return AsyncClient(self._address, random=random, wall_clock=lambda: EPOCH_MS / 1000 + self.simulation.now_s)

    def _record(self, store: EtcdStore) -> None:
        changes: dict[tuple[int, str], Change] = {}
        for item in sorted(store.changes_since(self._revision + 1), key=lambda item: (item.mod_revision, item.version)):
            if item.mod_revision > store.revision:
                break  # The store is in the middle of a long command.
            self._revision = item.mod_revision
            kind, *path = item.key.decode().partition("/functions/")[2].split("/")
            if kind in ("waiting", "later", "taken", "dead"):
                key, state = (item.mod_revision, "-".join(path[-2:])), kind if item.version else "deleted"
                is_prefetched = state == "taken" and PREFETCHED in item.key
                changes[key] = Change(self.simulation.now_s, *key, state, is_prefetched, decode_record(item.value))
        self.changes += changes.values()

    def sleep(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def submit(
        self, function: Callable[..., Any], *calls: tuple[Any, ...], priority: int = 0, queue_name: str = "default"
    ) -> list[str]:
        async def submit() -> list[str]:
            queue = self._client.queue(queue_name).options(priority=priority)
            return [job.id for job in await asyncio.gather(*[queue.submit(function, *call) for call in calls])]

        return self.simulation.run(self._machine, submit())

    def start_worker(
        self,
        concurrency: int,
        queues: tuple[str, ...] = ("default",),
        functions: Sequence[Callable[..., Any]] = (timed, limited, twice, once, kept, rejected, suppressing),
    ) -> Machine:
        behavior = ProcessBehavior(on_report=lambda job_id: self.starts.append((job_id, self.simulation.now_s)))

        async def post(request: object) -> OutboundResponse:
            raise AssertionError("jobs send no outbound requests")

        async def spawn(options: WorkerOptions, pipe: WorkerPipe) -> SimulatedProcess:
            child = SimulatedProcess(UserCode(functions), behavior, post, options.time_limit_s, pipe)
            self.children.append(child)
            return child

        async def run() -> None:
            async with self._connect() as client:
                options = WorkerOptions(Path("jobs"), job_modules=("jobs",))
                await JobWorker(client._context, WorkerSettings(queues, concurrency, ttl_s=2), options, spawn).run()

        machine = self.simulation.boot(client_host(len(self.simulation.machines)))
        self._workers.append(self.simulation.start(machine, run()))
        return machine

    def start_warm_worker(self, concurrency: int, function: Callable[..., Any] = timed) -> Machine:
        """Start a worker that has measured the function as fast."""
        machine = self.start_worker(concurrency)
        self.wait_for(self.submit(function, (0.001,)))
        return machine

    def disconnect(self, machine: Machine) -> None:
        for node in range(3):
            self.simulation.network.link(machine.host, node_host(node)).delay_s = (5, 5)

    def wait_for(self, job_ids: list[str], timeout_s: float = 10) -> None:
        deadline_s = self.simulation.now_s + timeout_s
        while not {change.job_id for change in self.changes if change.state == "deleted"}.issuperset(job_ids):
            assert self.simulation.now_s < deadline_s, "the jobs have not finished"
            self.sleep(0.02)

    def history(self, job_id: str) -> list[Change]:
        return [change for change in self.changes if change.job_id == job_id]

    def most_unstarted(self) -> int:
        """Return the most jobs that workers have held at a time without having started them."""
        claims = {change.job_id: change.at_s for change in self.changes if change.state == "taken"}
        spans = [(claims[job_id], started_s) for job_id, started_s in self.starts]
        return max(sum(start_s <= now_s < end_s for start_s, end_s in spans) for now_s in claims.values())


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.close()


def delay_outcomes(monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
    write = MoveWriter._write

    async def write_slowly(self: MoveWriter, moves: Any) -> bool:
        await asyncio.sleep(delay_s)
        return await write(self, moves)

    monkeypatch.setattr(MoveWriter, "_write", write_slowly)


def test_worker_prefetches_about_50_ms_of_work(world: World) -> None:
    jobs = world.submit(timed, *[(0.01,)] * 100)
    world.start_worker(concurrency=2)
    world.wait_for(jobs)
    assert 5 <= world.most_unstarted() <= 10 + 2


def test_slow_function_is_not_prefetched(world: World) -> None:
    jobs = world.submit(timed, *[(0.08,)] * 40)
    world.start_worker(concurrency=8)
    world.wait_for(jobs)
    assert not any(change.is_prefetched for change in world.changes)


def test_crash_does_not_make_a_slow_function_look_fast(world: World) -> None:
    machine = world.start_worker(concurrency=2)
    jobs = world.submit(timed, *[(0.5,)] * 8)
    world.simulation.step_while(lambda: not world.starts)
    machine.loop.call_later(0.005, world.children[0].kill)
    world.wait_for(jobs)
    assert not any(change.is_prefetched for change in world.changes)


def test_held_job_returns_to_its_place_after_100_ms(world: World) -> None:
    world.start_warm_worker(concurrency=1)
    _, held, behind = world.submit(timed, (2.0,), (0.001,), (0.001,))
    world.sleep(1)
    _, taken, returned = world.history(held)
    assert taken.is_prefetched and (returned.state, returned.record.attempts) == ("waiting", 0)
    assert 0.1 <= returned.at_s - taken.at_s <= 0.1 + 2 * WRITE_S
    (urgent,) = world.submit(timed, (0.001,), priority=1)
    world.wait_for([behind])
    assert [job_id for job_id, _ in world.starts[2:]] == [urgent, held, behind]


def test_urgent_job_overtakes_a_backlog_within_100_ms(world: World) -> None:
    world.submit(timed, *[(0.005,)] * 100)
    world.start_worker(concurrency=1)
    world.simulation.step_while(lambda: len(world.starts) < 20)
    (urgent,) = world.submit(timed, (0.005,), priority=1)
    world.wait_for([urgent])
    assert dict(world.starts)[urgent] - world.history(urgent)[0].at_s <= 0.1


def test_finished_job_is_acknowledged_within_10_ms_however_long_the_next_one_runs(world: World) -> None:
    world.start_warm_worker(concurrency=1)
    *short, _ = world.submit(timed, *[(0.004,)] * 40, (5.0,))
    world.submit(timed, *[(0.004,)] * 20)
    world.wait_for(short)
    starts = dict(world.starts)
    assert max(world.history(job)[-1].at_s - starts[job] - 0.004 for job in short) <= 0.01 + WRITE_S


@pytest.mark.parametrize(("count", "size"), [(400, 0), (24, 200_000)])
def test_claims_are_bounded_in_count_and_bytes(world: World, count: int, size: int) -> None:
    world.start_warm_worker(concurrency=200)
    # Small jobs come first, so that the worker's batches have grown when it meets the others.
    world.wait_for(world.submit(timed, *[(0.001,)] * 100))
    machine = [*world.simulation.machines.values()][-1]
    machine.pause()
    jobs = world.submit(timed, *[(0.001, "x" * size)] * count)
    machine.resume()
    world.wait_for(jobs)
    largest = max(
        Counter(each.revision for each in world.changes if each.state == "taken" and each.job_id in jobs).values()
    )
    assert 1 < largest <= 100 and largest * size <= 1 << 20


def test_many_workers_do_not_fight_over_the_same_jobs(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    conflicts, on_conflict = list[None](), Backlog.on_conflict
    monkeypatch.setattr(Backlog, "on_conflict", lambda *arguments: conflicts.append(on_conflict(*arguments)))
    jobs = world.submit(timed, *[(0.06,)] * 320)
    for _ in range(8):
        world.start_worker(concurrency=4)
    world.wait_for(jobs)
    claims = {change.revision for change in world.changes if change.state == "taken"}
    assert 0 < len(conflicts) < len(claims) / 2


def test_last_attempt_is_not_prefetched_and_does_not_hold_up_other_jobs(world: World) -> None:
    world.start_warm_worker(concurrency=4, function=limited)
    retried, _ = world.submit(limited, (0.001, True), (5.0,))
    world.sleep(0.5)
    assert [(change.state, change.record.attempts) for change in world.history(retried)][-1] == ("waiting", 1)
    assert not any(change.is_prefetched and change.record.attempts for change in world.changes)
    world.wait_for(world.submit(timed, (0.001,)), timeout_s=0.2)


@pytest.mark.parametrize(("count", "duration_s"), [(150, 0.3), (1000, 1.2)])
def test_job_behind_skipped_ones_starts_while_another_queue_fills_the_slots(
    world: World, count: int, duration_s: float
) -> None:
    world.submit(limited, *[(25.0,)] * count)
    behind = world.submit(timed, (0.001,))
    world.submit(timed, *[(duration_s,)] * 40, queue_name="busy")
    world.start_worker(concurrency=2, queues=("default", "busy"))
    world.wait_for(behind, timeout_s=8 * duration_s)


def test_paused_worker_does_not_start_a_prefetched_job_that_it_has_lost(world: World) -> None:
    machine = world.start_warm_worker(concurrency=1)
    _, held = world.submit(timed, (0.001, "", 0.005), (0.001,))
    world.simulation.step_while(lambda: len(world.starts) < 2)
    world.sleep(0.004)  # After the pause, the first job's result frees the slot before any timer has run.
    machine.pause()
    world.start_worker(concurrency=2)
    world.wait_for([held])
    machine.resume()
    world.sleep(1)
    assert [(change.state, change.record.attempts) for change in world.history(held)][2] == ("waiting", 0)
    assert [job_id for job_id, _ in world.starts].count(held) == 1


def test_disconnected_worker_ends_its_job_before_another_takes_it(world: World) -> None:
    machine = world.start_worker(concurrency=1)
    (job,) = world.submit(timed, (20.0,))
    world.simulation.step_while(lambda: not world.starts)
    has_ended = world.simulation.start(machine, world.children[0].wait())
    world.disconnect(machine)
    world.start_worker(concurrency=1)
    world.simulation.step_while(lambda: len(world.history(job)) < 3)
    assert has_ended.done()


def test_job_that_kills_its_worker_dies_alone(world: World) -> None:
    killer, *others = world.submit(twice, *[(0.1,)] * 4)
    for count in 1, 2:
        machine = world.start_worker(concurrency=4)
        while [job_id for job_id, _ in world.starts].count(killer) < count:
            world.sleep(0.02)
        machine.pause()  # To the cluster, this is a crash.
        world.sleep(3)
    world.start_worker(concurrency=4)
    world.wait_for(others)
    assert world.history(killer)[-1].state == "dead"


def test_suspect_is_not_taken_until_the_result_of_another_lost_job_is_written(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_ids = world.submit(kept, (0.1,), (0.1,))
    machine = world.start_worker(concurrency=4)
    world.simulation.step_while(lambda: len(world.starts) < 2)
    machine.pause()
    delay_outcomes(monkeypatch, 0.3)
    world.start_worker(concurrency=4)
    world.wait_for(job_ids)
    states = [change.state for change in world.changes if change.state in ("taken", "deleted")]
    assert states == ["taken", "taken", *["taken", "deleted"] * 2]


def test_suspect_is_taken_after_its_first_claim_has_failed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    job_ids = world.submit(twice, (0.1,))
    machine = world.start_worker(concurrency=1)
    world.simulation.step_while(lambda: not world.starts)
    machine.pause()
    commit, failed = ExactlyOnceCommitter.commit, list[object]()

    async def fail_once(self: ExactlyOnceCommitter, changes: Any = (), *rest: Any) -> Any:
        if not failed and any(b"/taken/" in each.request_put.key for each in changes):
            failed.append(changes)
            raise quorate.Unavailable("there is no leader")
        return await commit(self, changes, *rest)

    monkeypatch.setattr(ExactlyOnceCommitter, "commit", fail_once)
    world.start_worker(concurrency=1)
    world.wait_for(job_ids)
    assert failed and len(world.starts) == 2


def test_permanent_error_is_final_if_a_pause_has_let_the_timeout_expire_too(world: World) -> None:
    machine = world.start_worker(concurrency=1)
    (job,) = world.submit(rejected, (0.3,))
    world.simulation.step_while(lambda: not world.starts)
    world.sleep(0.2)
    machine.pause()
    world.sleep(0.5)
    machine.resume()
    world.sleep(0.5)
    assert [change.state for change in world.history(job)] == ["waiting", "taken", "dead"]


def test_error_after_a_suppressed_cancellation_counts_as_a_timeout(world: World) -> None:
    world.start_worker(concurrency=1)
    (job,) = world.submit(suppressing, ())
    world.sleep(1)
    retry = world.history(job)[2]
    assert retry.state == "later" and "timed out" in retry.record.error


def test_isolated_job_does_not_wait_for_the_outcomes_of_others(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    count = MAX_ISOLATED + 1
    world.submit(kept, *[(0.1,)] * count)
    machine = world.start_worker(concurrency=count)
    world.simulation.step_while(lambda: len(world.starts) < count)
    machine.loop.call_soon(world.children[0].kill)
    world.simulation.step_while(lambda: len(world.starts) <= count)
    delay_outcomes(monkeypatch, 2)
    world.sleep(1)
    assert len(world.starts) == 2 * count


def test_running_job_between_finished_ones_stays_claimed(world: World) -> None:
    first, running, last = world.submit(timed, (0.0,), (5.0,), (0.0,))
    world.start_worker(concurrency=4)
    world.wait_for([first, last])
    assert world.history(running)[-1].state == "taken"


def test_interrupted_single_attempt_becomes_a_dead_letter(world: World) -> None:
    machine = world.start_worker(concurrency=1)
    (job,) = world.submit(once, (0.0,))
    world.simulation.step_while(lambda: not world.starts)
    machine.loop.call_soon(world.children[0].kill)
    world.sleep(1)
    assert [change.state for change in world.history(job)] == ["waiting", "taken", "dead"]


def test_worker_continues_after_a_job_without_attempts_has_filled_its_slots(world: World) -> None:
    (exhausted,) = world.submit(once, (0.0,))
    machine = world.start_worker(concurrency=1)
    world.simulation.step_while(lambda: not world.starts)
    machine.pause()
    machine = world.start_worker(concurrency=1, functions=[limited])  # It does not know that `once` has one attempt.
    world.sleep(10)
    assert world.history(exhausted)[-1].state == "waiting"
    machine.pause()
    (healthy,) = world.submit(timed, (0.0,))
    world.start_worker(concurrency=1)
    world.wait_for([healthy])
    assert world.history(exhausted)[-1].state == "dead"
    assert [job for job, _ in world.starts] == [exhausted, healthy]


def test_job_that_has_timed_out_stays_claimed_until_it_has_ended(world: World) -> None:
    world.start_worker(concurrency=2)
    world.submit(timed, (5.0,))  # This keeps the process from being killed.
    (job,) = world.submit(once, (2.5,))
    world.sleep(4)
    *_, taken, dead = world.history(job)
    assert dead.state == "dead" and dead.at_s - taken.at_s >= 3


def test_batch_claim_keeps_a_job_that_appears_between_its_candidates(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit, inserted = ExactlyOnceCommitter.commit, list[str]()

    async def insert_first(self: ExactlyOnceCommitter, changes: Any = (), conditions: Any = (), *rest: Any) -> Any:
        if not inserted and any(each.range_end and each.target == each.MOD for each in conditions):
            key = conditions[1].key + b"0"
            inserted.append(public_function_id(job_id_of(KeyValue(key=key))))
            await commit(self, [RequestOp(request_put=PutRequest(key=key, value=changes[1].request_put.value))])
        return await commit(self, changes, conditions, *rest)

    monkeypatch.setattr(ExactlyOnceCommitter, "commit", insert_first)
    job_ids = world.submit(timed, *[(0.001,)] * 100)
    world.start_worker(32)
    world.wait_for(job_ids)
    world.wait_for(inserted)
    assert inserted and sorted(job_id for job_id, _ in world.starts) == sorted([*job_ids, *inserted])


def test_jobs_of_a_claim_with_an_unknown_outcome_are_recovered(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    commit, lost = ExactlyOnceCommitter.commit, list[object]()

    async def lose_response(self: ExactlyOnceCommitter, changes: Any = (), *rest: Any) -> Any:
        result = await commit(self, changes, *rest)
        if not lost and any(b"/taken/" in each.request_put.key for each in changes):
            lost.append(result)
            raise OutcomeUnknown("the response was lost; then the quota was full", EtcdError.NO_SPACE)
        return result

    monkeypatch.setattr(ExactlyOnceCommitter, "commit", lose_response)
    world.start_worker(4)
    world.wait_for(world.submit(timed, (0.001,)))
    assert lost and len(world.starts) == 1
