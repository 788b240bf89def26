"""Tests for ownership, locks and two-phase commit in the objects store, with the test as the coordinator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from random import Random

import msgspec
import pytest

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.objects.store.commands import (
    Attempt,
    Command,
    Commit,
    Decide,
    EnableOutbound,
    Forget,
    Postpone,
    Prepare,
    Resolve,
    Sweep,
    Task,
    TaskRole,
    object_key,
    object_slot,
)
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import marker_of, place_tasks, task_slot
from tests.support.objects.store_helpers import NOW_MS, apply, restore_store, result_key

SHARDS = 3


def shard_of(slot: int) -> int:
    return slot * SHARDS // SLOT_COUNT


def slot_range(shard: int) -> tuple[int, int]:
    return -(-shard * SLOT_COUNT // SHARDS), -(-(shard + 1) * SLOT_COUNT // SHARDS)


def name_on(shard: int, number: int = 0) -> str:
    return [name for name in map(str, range(50)) if shard_of(key_slot(name)) == shard][number]


def key_on(shard: int, number: int = 0) -> bytes:
    return object_key(ObjectName("stock", name_on(shard, number)))


A, B = key_on(0), key_on(1)


def sharded_stores() -> list[ObjectsStore]:
    stores = [ObjectsStore(shard) for shard in range(SHARDS)]
    for store in stores:
        store.ownership.set_state(0, SLOT_COUNT, SlotState.NOT_OWNED)
        store.ownership.set_state(*slot_range(store.shard), SlotState.OWNED)
    return stores


def attempt_at(key: bytes, attempt_id: bytes = b"1") -> Attempt:
    return Attempt(attempt_id, object_slot(key), NOW_MS + 100)


def primary(attempt: Attempt, commit: Commit) -> Commit:
    return msgspec.structs.replace(commit, slot=attempt.primary_slot, attempt=attempt, participants=(1,))


def write(key: bytes) -> Commit:
    return Commit((), ((key, b"new"),))


def reasons(store: ObjectsStore, *commands: Command, at_ms: int = NOW_MS) -> list[AbortReason | None]:
    return [r.reason if isinstance(r, Aborted) else None for r in apply(store, *commands, at_ms=at_ms)]


def checksums(store: ObjectsStore) -> list[int]:
    return [*map(store.checksum, store.checksum_parts())]


def named_call(name: str, target: bytes, body: bytes = b"{}") -> Task:
    return Task(TaskSpec(NOW_MS, "/" + target.decode().replace("\0", "/") + "/add", body, name=name))


def test_delayed_commit_fails_after_its_abort_and_after_the_record_has_expired() -> None:
    store, attempt = sharded_stores()[0], attempt_at(A)
    delayed = primary(attempt, write(A))
    assert reasons(store, Decide(attempt), Forget((attempt.id,)), delayed) == [
        AbortReason.ATTEMPT_ABORTED,
        None,
        AbortReason.ATTEMPT_ABORTED,
    ]
    apply(store, Commit(()), at_ms=attempt.deadline_ms)
    assert reasons(store, delayed, at_ms=attempt.deadline_ms) == [AbortReason.ATTEMPT_ABORTED]
    apply(store, Sweep(0, NOW_MS - 50_000), at_ms=attempt.deadline_ms + 1)
    assert not store.decisions and store.time_ms < NOW_MS
    assert reasons(restore_store([*store.snapshot()]), delayed) == [AbortReason.ATTEMPT_ABORTED]


def test_transactions_with_opposite_primaries_cannot_produce_write_skew() -> None:
    first, second, _ = sharded_stores()
    one, two = attempt_at(A, b"1"), attempt_at(B, b"2")
    assert reasons(second, Prepare(one, Commit(((B, 0),)))) == reasons(first, Prepare(two, Commit(((A, 0),)))) == [None]
    assert reasons(first, primary(one, write(A))) == [AbortReason.LOCKED]
    apply(second, Resolve(one.id, False))
    assert reasons(second, primary(two, write(B))) == [None]
    apply(first, Resolve(two.id, True))
    assert reasons(first, primary(one, write(A))) == [AbortReason.ATTEMPT_ABORTED]


def test_repeated_commit_succeeds_and_a_finished_request_wins_over_other_refusals() -> None:
    store, one, two = sharded_stores()[0], attempt_at(A, b"1"), attempt_at(A, b"2")
    commit = Commit(((A, 0),), ((A, b"new"),), ((result_key(), b""),))
    assert apply(store, primary(one, commit), primary(one, commit), Decide(one)) == [1, 1, 1]
    apply(store, Decide(two), Prepare(attempt_at(B, b"3"), write(A)), Forget((one.id,)))
    assert reasons(store, primary(two, commit), primary(one, commit)) == [AbortReason.DUPLICATE] * 2


def test_commands_for_slots_of_other_shards_are_refused() -> None:
    store, foreign = sharded_stores()[0], attempt_at(B)
    commands: list[Command] = [
        write(B),
        Commit(((B, 0),)),
        Commit((), tasks=(named_call(name_on(0), B),)),
        Commit((), results=((result_key(), b""),)),
        Commit((), completed_tasks=("moved",), slot=foreign.primary_slot),
        Prepare(attempt_at(A), write(B)),
        primary(foreign, write(A)),
        Decide(foreign),
    ]
    assert reasons(store, *commands) == [AbortReason.WRONG_SHARD] * len(commands)
    with pytest.raises(UndecodableCommandError):
        reasons(store, Commit((), slot=SLOT_COUNT))
    assert not store.revision and not store.decisions


def test_draining_slot_grants_no_locks_but_accepts_commits_and_decisions() -> None:
    store, held = sharded_stores()[0], attempt_at(B)
    apply(store, Prepare(held, Commit(((A, 0),))))
    store.ownership.set_state(*slot_range(0), SlotState.DRAINING)
    assert reasons(store, Prepare(attempt_at(B, b"2"), Commit(((A, 0),)))) == [AbortReason.LOCKED]
    assert store.prepared.touches(*slot_range(0))
    assert reasons(store, Resolve(held.id, True), write(A), primary(attempt_at(A), write(A))) == [None] * 3
    assert not store.prepared.touches(*slot_range(0))


def test_restored_shard_keeps_its_locks_and_resolves_them() -> None:
    store, attempt = sharded_stores()[1], attempt_at(A)
    apply(store, write(B), Prepare(attempt, Commit(((B, 1),), ((B, b"newer"),))))
    store.prepare_restore(1000)
    store = restore_store([*store.snapshot()])
    released: list[None] = []
    store.locks.watch(B, lambda: released.append(None))
    assert reasons(store, write(B), Resolve(attempt.id, True)) == [AbortReason.LOCKED, None]
    assert store.objects.get(B) == (1002, b"newer") and released and store.shard == 1


def test_new_shard_inherits_the_outbound_pause_unless_it_was_resumed() -> None:
    _, fresh, resumed = sharded_stores()
    apply(resumed, EnableOutbound())
    for store in (fresh, resumed):
        store.inherit_outbound_pause(True)
    assert fresh.outbound_paused and not resumed.outbound_paused


def test_task_cannot_complete_while_its_name_or_its_owners_deletion_is_locked() -> None:
    store = sharded_stores()[0]
    timer = Task(TaskSpec(NOW_MS, "https://example.com/", b"", name="remind", is_timer=True), A)
    apply(store, Commit((), tasks=(timer,)))
    completion = Commit((), completed_tasks=(store.tasks.rows.keys(b"", None, 1)[0].decode(),))
    for number, part in enumerate([Commit((), tasks=(timer,)), Commit((), deleted=(A,))]):
        attempt = attempt_at(B, b"%d" % number)
        assert reasons(store, Prepare(attempt, part), completion) == [None, AbortReason.LOCKED]
        assert store.locks.is_task_locked(timer)
        apply(store, Resolve(attempt.id, False))
    assert reasons(store, completion) == [None]


def test_task_on_the_only_shard_has_a_marker_that_moves_separately() -> None:
    source, target = ObjectsStore(), sharded_stores()[1]
    apply(source, Commit((), tasks=(named_call(name_on(0), B),)))
    assert len(source.tasks) == 2
    source.ownership.set_state(*slot_range(1), SlotState.NOT_OWNED)
    keys = source.tasks.rows.keys(b"", None, 9)
    rows = source.tasks.export_slots(keys, *slot_range(1))
    assert reasons(source, Postpone(rows[0][0].decode(), 0)) == [AbortReason.WRONG_SHARD]
    target.tasks.adopt(rows + rows)
    target.revision = source.revision
    source.tasks.purge(keys, *slot_range(1))
    assert len(source.tasks) == len(target.tasks) == 1
    claim = Prepare(attempt_at(A), Commit((), tasks=(marker_of(named_call(name_on(0), B), TaskRole.CLAIM),)))
    assert reasons(restore_store([*target.snapshot()]), claim) == [None]
    assert reasons(target, Commit((), deleted=(B,)), claim) == [None, AbortReason.TASK_NOT_PENDING]


class Model:
    """Runs interleaved coordinators against real stores, and compares them with one unsharded dictionary.

    The dictionary changes when a primary commits. Coordinators crash, and commands other than `Prepare` are duplicated.
    """

    KEYS = tuple(key_on(shard, number) for shard in range(SHARDS) for number in range(2))
    NAMES = tuple(name_on(shard, 2) for shard in range(SHARDS))

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.stores = sharded_stores()
        self.now_ms = NOW_MS
        self.objects: dict[bytes, bytes | None] = {}
        self.tasks: dict[str, tuple[bytes, bytes]] = {}
        """The target and the body of each pending named call."""
        self.committed: set[bytes] = set()
        self.counts: Counter[object] = Counter()

    def submit(self, shard: int, command: Command) -> ApplyResult:
        [result] = apply(self.stores[shard], command, at_ms=self.now_ms)
        self.counts[result.reason if isinstance(result, Aborted) else type(command)] += 1
        return result

    def transact(self, attempt_id: bytes) -> Iterator[None]:
        """Read, write and delete random objects, and schedule a named call."""
        random, seen, reads = self.random, dict[bytes, bytes | None](), []
        for key in random.sample(self.KEYS, random.randrange(3)):
            revision, seen[key] = self.stores[shard_of(object_slot(key))].objects.get(key) or (0, None)
            reads.append((key, revision))
            yield
        writes = [(key, random.choice([attempt_id, None])) for key in random.sample(self.KEYS, random.randrange(3))]
        calls = [(random.choice(self.NAMES), random.choice(self.KEYS)) for _ in range(random.randrange(2))]
        tasks = tuple(named_call(name, target, attempt_id) for name, target in calls)
        deleted = tuple(key for key, state in writes if state is None)
        commit = Commit(tuple(reads), tuple(writes), ((result_key(number=int(attempt_id)), b""),), tasks, (), deleted)
        for has_committed in self.commit(attempt_id, random.randrange(SLOT_COUNT), commit):
            if has_committed:
                assert seen == {key: self.objects.get(key) for key in seen}
                self.objects.update(writes)
                self.tasks = {name: call for name, call in self.tasks.items() if call[0] not in deleted}
                self.tasks.update({name: (target, attempt_id) for name, target in calls})
            yield

    def deliver(self, attempt_id: bytes) -> Iterator[None]:
        """Complete a named call, which must be pending in the model."""
        name = self.random.choice(self.NAMES)
        store = self.stores[shard_of(key_slot(name))]
        key = store.tasks.find_replaced(named_call(name, A))
        if key is None or (task := store.tasks.get_pending(key)) is None:
            return
        yield
        commit = Commit((), tasks=(marker_of(task, TaskRole.CLAIM),), completed_tasks=(key.decode(),))
        for has_committed in self.commit(attempt_id, key_slot(name), commit):
            if has_committed:
                assert self.tasks.pop(name)[1] == task.spec.body
                self.counts["delivered"] += 1
            yield

    def commit(self, attempt_id: bytes, slot: int, commit: Commit) -> Iterator[bool]:
        """Run two-phase commit in steps. Yield True after the step in which the primary commits."""
        attempt, parts = Attempt(attempt_id, slot, self.now_ms + 30), {}
        for shard in range(SHARDS):
            parts[shard] = Commit(
                tuple(read for read in commit.reads if shard_of(object_slot(read[0])) == shard),
                tuple(write for write in commit.writes if shard_of(object_slot(write[0])) == shard),
                tasks=tuple(task for task in place_tasks(commit.tasks, slot) if shard_of(task_slot(task)) == shard),
                deleted=tuple(key for key in commit.deleted if shard_of(object_slot(key)) == shard),
            )
        own = msgspec.structs.replace(
            parts.pop(shard_of(slot)), results=commit.results, completed_tasks=commit.completed_tasks, slot=slot
        )
        participants = tuple(shard for shard, part in parts.items() if part != Commit(()))
        if participants:
            own = msgspec.structs.replace(own, attempt=attempt, participants=participants)
        is_prepared = True
        for shard in participants:
            is_prepared = is_prepared and isinstance(self.submit(shard, Prepare(attempt, parts[shard])), int)
            yield False
        is_committed = is_prepared and isinstance(self.submit(shard_of(slot), own), int)
        if is_committed:
            self.committed.add(attempt_id)
        yield is_committed
        for shard in participants:
            self.submit(shard, Resolve(attempt_id, is_committed))
            yield False
            if is_prepared:
                assert isinstance(self.submit(shard_of(slot), own), int) == is_committed
        self.submit(shard_of(slot), Forget((attempt_id,)))

    def recover(self, shard: int, attempt: Attempt) -> Iterator[None]:
        is_committed = isinstance(self.submit(shard_of(attempt.primary_slot), Decide(attempt)), int)
        yield
        # A forgotten commit looks aborted, but then this participant has already resolved it.
        assert is_committed == (attempt.id in self.committed) or attempt.id not in self.stores[shard].prepared
        self.submit(shard, Resolve(attempt.id, is_committed))

    def run(self, steps: int) -> None:
        random, running = self.random, list[Iterator[None]]()
        for step in range(steps):
            self.now_ms += 1
            shard, choice = random.randrange(SHARDS), random.random()
            store = self.stores[shard]
            if len(running) < 3:
                running.append(random.choice([self.transact, self.deliver])(b"%d" % step))
            elif choice < 0.02:
                running.pop(0)
            elif choice < 0.025:
                self.stores[shard] = restore_store([*store.snapshot()])
                assert checksums(self.stores[shard]) == checksums(store)
            elif choice < 0.1 and store.prepared:
                running.append(self.recover(shard, random.choice([*store.prepared])))
            elif next(actor := random.choice(running), "done") == "done":
                running.remove(actor)
            self.check_objects()
        for store in self.stores:
            for attempt in store.prepared:
                [*self.recover(store.shard, attempt)]
            assert not store.locks
        self.check_objects()
        for name in self.NAMES:
            assert self.pending_call(name) == self.tasks.get(name)

    def check_objects(self) -> None:
        for key in self.KEYS:
            store = self.stores[shard_of(object_slot(key))]
            assert store.locks.is_write_locked(key) or (store.objects.get(key) or (0, None))[1] == self.objects.get(key)

    def pending_call(self, name: str) -> tuple[bytes, bytes] | None:
        store = self.stores[shard_of(key_slot(name))]
        task = store.tasks.get_pending(store.tasks.find_replaced(named_call(name, A)) or b"")
        if task is None:
            return None
        marker = marker_of(task)
        has_marker = self.stores[shard_of(task_slot(marker))].tasks.find_replaced(marker) is not None
        return (marker.origin, task.spec.body) if has_marker else None


@pytest.mark.integration
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 200), marks=pytest.mark.soak)])
def test_two_phase_commit_is_equivalent_to_one_store(seeds: range) -> None:
    counts: Counter[object] = Counter()
    for seed in seeds:
        model = Model(seed)
        model.run(1500)
        counts += model.counts
    expected = (AbortReason.LOCKED, AbortReason.CONFLICT, AbortReason.ATTEMPT_ABORTED, AbortReason.TASK_NOT_PENDING)
    assert all(counts[event] for event in (*expected, Decide, "delivered")), counts
