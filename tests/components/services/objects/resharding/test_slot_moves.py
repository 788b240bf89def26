"""Tests the store's commands for slot moves, and the index that builds them, against a model of one store."""

from __future__ import annotations

import random
from collections.abc import Iterator

import msgspec
import pytest
from msgspec.structs import replace

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.common.shard_map import SlotMove
from quorate.services.common.table import Table
from quorate.services.objects.resharding import slot_index
from quorate.services.objects.resharding.slot_index import SlotIndex
from quorate.services.objects.store import state as state_module
from quorate.services.objects.store import store as store_module
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    Adopt,
    Attempt,
    CachedResult,
    Command,
    Commit,
    Decide,
    Drain,
    Prepare,
    Purge,
    Release,
    Resolve,
    Sweep,
    Task,
    make_result_key,
    object_key,
    object_slot,
)
from quorate.services.objects.store.result_cache import cached_result_slot
from quorate.services.objects.store.slot_moves import decision_row_slot, task_row_slot
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from tests.support.marks import soak

START_MS = 1_800_000_000_000
OPAQUE_RETENTION_MS = 200_000
KEYS = [object_key(ObjectName("cell", key)) for key in [*"abcdef", "{a}1", "{a}2", "{b}1"]]
EVERYTHING = SlotMove(1, 0, 1, 0, SLOT_COUNT)


def apply(store: ObjectsStore, command: Command, time_ms: int = START_MS) -> ApplyResult:
    return store.apply([msgspec.msgpack.encode(command)], max(time_ms, store.log_time_ms))[0]


def reason_of(result: ApplyResult) -> AbortReason | None:
    return result.reason if isinstance(result, Aborted) else None


def rows_of(table: Table) -> dict[bytes, bytes]:
    return {key: row[1] for key in table.keys(b"", None, len(table)) if (row := table.get(key))}


def request(request_id: str, slot: int, value: bytes = b"") -> Commit:
    result = msgspec.msgpack.encode(CachedResult(value, slot=slot))
    return Commit((), results=((make_result_key(request_id), result),), slot=slot)


def built_index(store: ObjectsStore) -> SlotIndex:
    index = SlotIndex(store, [EVERYTHING])
    list(index.build())
    return index


def move_slots(source: ObjectsStore, target: ObjectsStore, move: SlotMove) -> None:
    index = built_index(source)
    assert reason_of(apply(source, Release(move))) is None
    for part in index.parts(move):
        assert reason_of(apply(target, part)) is None
    while source.ownership.released:
        apply(source, index.next_purge(move))
    index.close()


class Model:
    """Three stores with different clocks, the state that one store would have, and a mover that fails at any step."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.stores = [ObjectsStore(shard) for shard in range(3)]
        self.skews_ms = [self.random.randrange(-20_000, 20_000) for _ in self.stores]
        self.now_ms = START_MS
        self.objects: dict[bytes, bytes] = {}
        self.revisions = dict.fromkeys(KEYS, 0)
        self.timers: dict[bytes, bytes] = {}
        """Maps the body of each pending task to its owner."""
        self.requests: list[tuple[Commit, int]] = []
        """The requests that took effect, and the time until which they must not do so again."""
        self.attempts: list[tuple[Attempt, bool]] = []
        self.sent: list[tuple[int, Command]] = []
        self.move: SlotMove | None = None
        self.version = 0
        self.movers = [self.run_mover(shard) for shard in range(3)]
        self.count = 0
        for _ in range(5):
            self.write(has_slot=False)

    def apply(self, shard: int, command: Command) -> ApplyResult:
        return apply(self.stores[shard], command, self.now_ms + self.skews_ms[shard])

    def owner(self, slot: int) -> int | None:
        owners = [store.shard for store in self.stores if store.ownership.owns(slot)]
        assert len(owners) <= 1
        return owners[0] if owners else None

    def broadcast(self, slot: int, command: Command) -> ApplyResult:
        """Apply a command on every shard, and return the owner's result."""
        owner, results = self.owner(slot), [self.apply(shard, command) for shard in range(3)]
        assert all(isinstance(result, Aborted) for shard, result in enumerate(results) if shard != owner)
        return results[owner or 0]

    def write(self, has_slot: bool = True) -> None:
        self.count += 1
        key, state = self.random.choice(KEYS), self.random.choice([None, *3 * [b"%d" % self.count]])
        slot, is_opaque = object_slot(key), self.random.random() < 0.4
        request_id = f"opaque-{self.count}" if is_opaque else f"{self.now_ms}-request{self.count}"
        result = msgspec.msgpack.encode(CachedResult(slot=slot if has_slot else None))
        bodies = [b"%d.%d" % (self.count, n) for n in range(3 if state else 0)]
        tasks = tuple(Task(TaskSpec(0, "/ring", body, is_timer=True), key) for body in bodies)
        results = ((make_result_key(request_id), result),)
        commit = Commit((), ((key, state),), results, tasks, deleted=() if state else (key,), slot=slot)
        if isinstance(revision := self.broadcast(slot, commit), int):
            assert revision > self.revisions[key]
            self.revisions[key] = revision
            self.requests.append((commit, self.now_ms + OPAQUE_RETENTION_MS - 40_000 if is_opaque else 1 << 60))
            self.timers |= dict.fromkeys(bodies, key)
            self.objects[key] = state or b""
            if state is None:
                del self.objects[key]
                self.timers = {body: owner for body, owner in self.timers.items() if owner != key}

    def retry(self) -> None:
        commit, until_ms = self.random.choice(self.requests)
        if self.now_ms < until_ms:
            assert commit.slot is not None
            assert isinstance(self.broadcast(commit.slot, commit), Aborted)

    def decide(self) -> None:
        """Commit or abort a new attempt, and try to reverse the outcome of an earlier one."""
        self.count += 1
        slot, commits = object_slot(self.random.choice(KEYS)), self.random.random() < 0.5
        attempt = Attempt(b"%d" % self.count, slot, self.now_ms + 30_000)
        result = self.broadcast(slot, Commit((), slot=slot, attempt=attempt) if commits else Decide(attempt))
        if self.owner(slot) is not None:
            self.attempts.append((attempt, isinstance(result, int)))
        for attempt, was_committed in self.random.sample(self.attempts[-8:], min(len(self.attempts), 2)):
            slot = attempt.primary_slot
            result = self.broadcast(slot, Decide(attempt) if was_committed else Commit((), slot=slot, attempt=attempt))
            assert self.owner(slot) is None or isinstance(result, int) == was_committed

    def lock_or_unlock(self) -> None:
        for store in self.stores:
            for attempt in store.prepared:
                assert store.ownership.owns(attempt.primary_slot)
                self.apply(store.shard, Resolve(attempt.id, False))
                return
        key = self.random.choice(KEYS)
        self.broadcast(object_slot(key), Prepare(Attempt(b"lock", object_slot(key), 0), Commit((), ((key, b""),))))

    def pass_time(self) -> None:
        self.now_ms += self.random.choice([10, 1_000, 15_000])
        shard = self.random.randrange(3)
        self.apply(shard, Sweep(self.now_ms + self.skews_ms[shard] - OPAQUE_RETENTION_MS))

    def repeat_command(self) -> None:
        if self.sent:
            self.apply(*self.random.choice(self.sent[-self.random.choice([5, 500]) :]))

    def change_leader(self) -> None:
        """Replace a store with one that is restored from its snapshot, and restart its mover."""
        shard = self.random.randrange(3)
        old, new = self.stores[shard], ObjectsStore(shard)
        loader = new.restore()
        for chunk in old.snapshot():
            loader.feed(chunk)
        loader.finish()
        assert all(old.checksum(part) == new.checksum(part) for part in old.checksum_parts())
        self.stores[shard], self.movers[shard] = new, self.run_mover(shard)

    def plan_move(self) -> None:
        slot = object_slot(self.random.choice(KEYS))
        if self.move is None and (source := self.owner(slot)) is not None:
            start, end = next((a, b) for a, b, _ in self.stores[source].ownership.ranges() if a <= slot < b)
            target = (source + self.random.choice([1, 2])) % 3
            self.move = SlotMove(self.version + 1, source, target, self.random.choice([start, slot]), end)

    def step_mover(self) -> None:
        next(self.random.choice(self.movers))

    def send(self, shard: int, command: Command) -> bool:
        self.sent.append((shard, command))
        return isinstance(self.apply(shard, command), int)

    def send_parts(self, parts: Iterator[Adopt]) -> Iterator[None]:
        for part in parts:
            yield
            while not self.send(part.move.target, part):
                yield

    def run_mover(self, shard: int) -> Iterator[None]:
        store = self.stores[shard]
        index = SlotIndex(store, [EVERYTHING])
        for step, _ in enumerate(index.build()):
            if step % 8 == 0:
                yield
        while True:
            yield
            if (batch := store.ownership.released) is not None:
                yield from self.send_parts(index.parts(batch))
                yield
                if self.version < batch.version:
                    self.version, self.move = batch.version, None
                while store.ownership.released == batch:
                    yield
                    self.send(shard, index.next_purge(batch))
            elif self.move is not None and self.move.source == shard:
                batch = index.first_batch(self.move)
                yield from self.send_parts(index.shared_parts(batch))
                if not self.send(shard, Release(batch)):
                    self.send(shard, Drain(batch))

    def check(self) -> None:
        objects: dict[bytes, bytes] = {}
        timers: dict[bytes, bytes] = {}
        for store in self.stores:
            owns = store.ownership.owns
            objects |= {key: state for key, state in rows_of(store.objects).items() if owns(object_slot(key))}
            tasks = [task for key in rows_of(store.tasks.rows) if (task := store.tasks.get_pending(key))]
            timers |= {task.spec.body: task.origin for task in tasks if owns(object_slot(task.origin))}
            opaque = [data for key, data in rows_of(store.results.rows).items() if key >= OPAQUE_PREFIX]
            assert (len(store.results.opaque_index), store.results.opaque_bytes) == (len(opaque), sum(map(len, opaque)))
            if self.move is None and store.ownership.released is None:
                assert all(map(owns, slots_with_rows(store)))
        served = [key for key in KEYS if self.owner(object_slot(key)) is not None]
        assert objects == {key: state for key, state in self.objects.items() if key in served}
        assert timers == {body: owner for body, owner in self.timers.items() if owner in served}


def slots_with_rows(store: ObjectsStore) -> set[int]:
    return {
        *map(object_slot, rows_of(store.objects)),
        *map(task_row_slot, rows_of(store.tasks.rows).values()),
        *map(decision_row_slot, rows_of(store.decisions.table).values()),
        *(slot for data in rows_of(store.results.rows).values() if (slot := cached_result_slot(data)) is not None),
    }


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 12))])
def test_interrupted_moves_match_one_store(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_index, "PART_BYTES", 3_000)
    monkeypatch.setattr(slot_index, "BATCH_BYTES", 15_000)
    monkeypatch.setattr(slot_index, "PAGE_ROWS", 5)
    monkeypatch.setattr(state_module, "SWEEP_BATCH_SIZE", 2)
    model = Model(seed)
    weights = {
        model.write: 8,
        model.retry: 10,
        model.decide: 3,
        model.lock_or_unlock: 3,
        model.pass_time: 4,
        model.repeat_command: 6,
        model.change_leader: 1,
        model.plan_move: 10,
        model.step_mover: 90,
        model.check: 3,
    }
    for action in model.random.choices([*weights], [*weights.values()], k=2_500):
        action()
    assert model.version >= 5


def test_result_that_is_evicted_between_two_parts_stays_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_index, "PART_BYTES", 1)
    source, target = ObjectsStore(0), ObjectsStore(1)
    requests = [request(f"{START_MS + n}-request{n}", n) for n in range(3)]
    commands: list[Command] = [Sweep(0), *requests, Release(EVERYTHING)]
    for command in commands:
        apply(source, command)
    for part in built_index(source).parts(EVERYTHING):
        apply(target, part)
        apply(source, Sweep(0), START_MS + 100_000)
    assert len(source.results) == 0
    assert [reason_of(apply(target, commit)) for commit in requests[1:]] == 2 * [AbortReason.TOO_OLD]


def test_abort_that_expired_on_the_source_still_rejects_its_commit() -> None:
    source, target, attempt = ObjectsStore(0), ObjectsStore(1), Attempt(b"1", 5, START_MS + 10)
    apply(source, Decide(attempt))
    apply(source, Sweep(0), START_MS + 11)
    move_slots(source, target, EVERYTHING)
    assert reason_of(apply(target, Commit((), slot=5, attempt=attempt))) is AbortReason.ATTEMPT_ABORTED


def test_id_that_two_shards_accepted_stays_used_in_both_slots_until_the_later_expiry() -> None:
    first, second, third = (ObjectsStore(shard) for shard in range(3))
    move_slots(first, second, SlotMove(1, 0, 1, 0, 10))
    early, late = request("reused", 5, b"early"), request("reused", 15, b"late")
    apply(second, early)
    apply(first, late, START_MS + 1_000)
    move_slots(first, second, SlotMove(2, 0, 1, 10, 20))
    move_slots(second, third, SlotMove(3, 1, 2, 0, 10))
    for store, commit in ((second, late), (third, early)):
        apply(store, Sweep(START_MS + 1_000))
        assert reason_of(apply(store, commit)) is AbortReason.DUPLICATE
        apply(store, Sweep(START_MS + 1_001))
        assert (len(store.results), len(store.results.renewals), store.results.opaque_bytes) == (0, 0, 0)


def test_results_without_a_slot_are_sent_once_to_each_target() -> None:
    source = ObjectsStore(0)
    apply(source, Commit((), results=((make_result_key("old"), msgspec.msgpack.encode(CachedResult())),)))
    index = built_index(source)
    moves = [SlotMove(n + 1, 0, target, n, n + 1) for n, target in enumerate((1, 1, 2))]
    assert [sum(len(part.results) for part in index.parts(move)) for move in moves] == [1, 0, 1]


def test_delayed_commands_are_ignored_after_the_slots_have_returned() -> None:
    first, second = ObjectsStore(0), ObjectsStore(1)
    apply(first, Commit((), ((KEYS[0], b"state"),)))
    [delayed] = built_index(first).parts(EVERYTHING)
    move_slots(first, second, EVERYTHING)
    move_slots(second, first, SlotMove(2, 1, 0, 0, SLOT_COUNT))
    apply(second, delayed)
    for command in (Drain(EVERYTHING), Release(EVERYTHING), Purge(EVERYTHING, KEYS)):
        apply(first, command)
    assert [(store.ownership.slot_count, len(store.objects)) for store in (first, second)] == [(SLOT_COUNT, 1), (0, 0)]
    assert not first.ownership.has_draining


def test_target_inherits_the_outbound_pause() -> None:
    source, target = ObjectsStore(0), ObjectsStore(1)
    source.prepare_restore(0)
    move_slots(source, target, EVERYTHING)
    assert target.outbound_paused


SLOT = key_slot("a")
ONE_SLOT = SlotMove(1, 0, 1, SLOT, SLOT + 1)


@pytest.mark.parametrize(
    "command",
    [
        Release(ONE_SLOT),
        Purge(ONE_SLOT),
        Adopt(replace(ONE_SLOT, end=SLOT_COUNT + 1)),
        Adopt(replace(ONE_SLOT, target=2)),
        Adopt(ONE_SLOT, objects=[(b"cell\0b", 1, b"")]),
        Adopt(ONE_SLOT, results=[(make_result_key("no time"), 1, b"")]),
        Adopt(ONE_SLOT, tasks=[(b"no id", 1, msgspec.msgpack.encode(Task(TaskSpec(0, "/a", b""), b"cell\0a")))]),
    ],
)
def test_invalid_command_changes_nothing(command: Command) -> None:
    store = ObjectsStore(1)
    assert reason_of(apply(store, command)) is AbortReason.INVALID_COMMAND
    assert store.revision == 0


def test_undecodable_row_is_not_skipped() -> None:
    with pytest.raises(UndecodableCommandError):
        apply(ObjectsStore(1), Adopt(ONE_SLOT, decisions=[(b"1", 1, b"\xc1")]))


def test_source_with_a_fast_clock_does_not_expire_the_requests_of_the_target() -> None:
    source, target = ObjectsStore(0), ObjectsStore(1)
    apply(source, Sweep(0))
    move_slots(source, target, SlotMove(1, 0, 1, 0, 10))
    earlier, later = (request(f"{START_MS}-request{n}", 5) for n in range(2))
    apply(target, earlier)
    apply(source, Sweep(0), START_MS + 80_000)
    move_slots(source, target, SlotMove(2, 0, 1, 10, 20))
    assert [reason_of(apply(target, commit)) for commit in (earlier, later)] == [AbortReason.DUPLICATE, None]


def test_abort_records_are_bounded_while_an_adopted_clock_is_far_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MAX_ABORT_RECORDS", 10)
    source, target = ObjectsStore(0), ObjectsStore(1)
    apply(source, Sweep(0), 2 * START_MS)
    move_slots(source, target, EVERYTHING)
    attempts = []
    for number in range(100):
        attempts.append(Attempt(b"%d" % number, 5, target.clock_ms + 10_000))
        apply(target, Decide(attempts[-1]), START_MS + number * 60_000)
    assert len(target.decisions) <= 10
    attempts.append(Attempt(b"new", 5, target.clock_ms + 10_000))
    reasons = [reason_of(apply(target, Commit((), slot=5, attempt=attempt))) for attempt in reversed(attempts)]
    assert reasons == [None, *100 * [AbortReason.ATTEMPT_ABORTED]]


def test_index_is_not_used_after_a_snapshot_was_installed() -> None:
    store = ObjectsStore(0)
    index, loader = built_index(store), store.restore()
    for chunk in store.snapshot():
        loader.feed(chunk)
    assert index.covers(EVERYTHING)
    loader.finish()
    assert not index.covers(EVERYTHING)
