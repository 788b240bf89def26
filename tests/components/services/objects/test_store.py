"""Tests for the objects store: commits, deduplication, tasks, and snapshots taken during writes."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from quorate.common.runtime.format_version import UndecodableCommandError, UnknownFormatError
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.services.objects.store import result_cache
from quorate.services.objects.store.commands import Commit, Postpone, Task, object_key
from quorate.services.objects.store.snapshot import FORMAT_VERSION
from quorate.services.objects.store.state import MAX_CLOCK_SKEW_MS, RESULT_RETENTION_MS, Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import TaskIndex
from tests.support.objects.store_helpers import APPLES, NOW_MS, PEARS, apply, restore_store, result_key


def state_of(store: ObjectsStore) -> list[object]:
    """Return the store's whole state in a canonical order."""
    tables = (store.objects, store.results.rows, store.tasks.rows)
    rows = [[(key, table.get(key)) for key in table.keys(b"", None, len(table))] for table in tables]
    return [store.revision, store.time_ms, store.results.horizon_ms, rows, store.tasks.due(NOW_MS * 2, 10_000)]


def test_commit_applies_only_if_its_read_set_is_unchanged() -> None:
    store = ObjectsStore()
    assert apply(store, Commit(((APPLES, 0), (PEARS, 0)), ((APPLES, b"10"),))) == [1]
    both = Commit(((APPLES, 1), (PEARS, 0)), ((APPLES, b"9"), (PEARS, b"1")))
    assert apply(store, both, both) == [2, Aborted(AbortReason.CONFLICT, APPLES)]
    assert apply(store, Commit(((PEARS, 0),), ((APPLES, None),))) == [Aborted(AbortReason.CONFLICT, PEARS)]
    assert (store.objects.get(APPLES), store.objects.get(PEARS)) == ((2, b"9"), (2, b"1"))
    assert apply(store, Commit(((PEARS, 2),), ((PEARS, None),)), Commit(((PEARS, 0),))) == [3, 4]
    assert store.objects.get(PEARS) is None


def test_duplicate_and_expired_requests_are_aborted() -> None:
    store = ObjectsStore()
    first = Commit((), ((APPLES, b"1"),), ((result_key(), b"told"),))
    assert apply(store, first) == [1]
    assert apply(store, first) == [Aborted(AbortReason.DUPLICATE, result_key())]
    later_ms = NOW_MS + RESULT_RETENTION_MS + 1
    # The result has expired by now, so its request ID is rejected.
    assert apply(store, Commit(()), at_ms=later_ms) == [2]
    assert len(store.results) == 0
    assert apply(store, first, at_ms=later_ms) == [Aborted(AbortReason.TOO_OLD, result_key())]
    future = result_key(later_ms + MAX_CLOCK_SKEW_MS)
    assert apply(store, Commit((), (), ((future, b""),)), at_ms=later_ms) == [Aborted(AbortReason.TOO_OLD, future)]


def test_result_limit_expires_request_ids_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_cache, "MAX_RESULTS", 3)
    store = ObjectsStore()
    for number in range(6):
        apply(store, Commit((), (), ((result_key(NOW_MS + number, number), b""),)), at_ms=NOW_MS + 10)
    assert len(store.results) == 3
    assert apply(store, Commit((), (), ((result_key(NOW_MS, 0), b""),)), at_ms=NOW_MS + 10)[0] == Aborted(
        AbortReason.TOO_OLD, result_key(NOW_MS, 0)
    )


def test_client_with_a_fast_clock_does_not_lock_out_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_cache, "MAX_RESULTS", 20)
    store = ObjectsStore()
    for number in range(50):
        for issued_ms in (NOW_MS + 3_600_000, NOW_MS + number):
            result = apply(store, Commit((), (), ((result_key(issued_ms, number), b""),)), at_ms=NOW_MS + number)
            assert issued_ms > NOW_MS + number or isinstance(result[0], int), (
                "a request ID with the current time is accepted"
            )


def test_large_results_do_not_lock_out_other_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(result_cache, "MAX_RESULTS_BYTES", 10_000)
    store = ObjectsStore()
    apply(store, Commit((), (), ((result_key(NOW_MS + 3_600_000), bytes(1_000)),)))
    for second in range(60):
        now_ms = NOW_MS + 1_000 * second
        large = Commit((), (), ((result_key(now_ms, 1), bytes(2_000)),))
        small = Commit((), (), ((result_key(now_ms - 2_500, 2), b""),))
        assert [type(result) for result in apply(store, large, small, at_ms=now_ms)] == [int, int]
        assert store.results.rows.size_bytes <= 13_000
    retry = Commit((), (), ((result_key(NOW_MS + 30_000, 1), b""),))
    assert apply(store, retry, at_ms=now_ms) == [Aborted(AbortReason.TOO_OLD, result_key(NOW_MS + 30_000, 1))]


def test_task_completes_once_and_is_replaced_by_a_task_of_the_same_name() -> None:
    store = ObjectsStore()
    unnamed = Task(TaskSpec(NOW_MS + 5, "/stock/apples/rot", b"{}"))
    old, new = (Task(TaskSpec(NOW_MS + at, "/stock/apples/rot", b"{}", name="rot"), APPLES) for at in (9, 1))
    apply(store, Commit((), tasks=(unnamed, old)), Commit((), tasks=(new,)))
    assert store.tasks.due(NOW_MS, 9) == []
    due = [key.decode() for key in store.tasks.due(NOW_MS + 100, 9)]
    assert [store.tasks.rows.get(key.encode()) is not None for key in due] == [True, True]
    assert [task and task.spec.due_ms - NOW_MS for key in due for task in [store.tasks.get_pending(key.encode())]] == [
        1,
        5,
    ]
    completion = Commit((), ((APPLES, b"rotten"),), completed_tasks=(due[0],))
    assert apply(store, completion, completion) == [3, Aborted(AbortReason.TASK_NOT_PENDING, due[0].encode())]
    assert apply(store, Postpone(due[1], NOW_MS + 50), Postpone(due[0], NOW_MS)) == [
        4,
        Aborted(AbortReason.TASK_NOT_PENDING, due[0].encode()),
    ]
    assert len(store.tasks) == 1
    rescheduled = Task(TaskSpec(NOW_MS, "/stock/apples/rot", b"{}", name="rot"), APPLES)
    cancellation = Task(TaskSpec(0, "", b"", name="rot"), APPLES)
    apply(store, Commit((), tasks=(rescheduled,)), Commit((), tasks=(cancellation, cancellation)))
    assert len(store.tasks) == 1
    task = store.tasks.get_pending(due[1].encode())
    assert task is not None and (task.attempts, store.tasks.due(NOW_MS + 49, 9)) == (1, [])


@pytest.mark.parametrize("command", [b"", b"\xc1", msgspec.msgpack.encode((3, 1))])
def test_undecodable_command_is_not_skipped(command: bytes) -> None:
    with pytest.raises(UndecodableCommandError):
        ObjectsStore().apply([command], NOW_MS)


def random_commit(random: Random, store: ObjectsStore) -> Commit:
    keys = random.sample([object_key(ObjectName("stock", str(number))) for number in range(40)], 2)
    reads = tuple((key, (store.objects.get(key) or (0, b""))[0]) for key in keys)
    states = tuple((key, random.choice([None, b"%d" % random.getrandbits(30)])) for key in keys)
    request_key = result_key(store.time_ms - random.randrange(RESULT_RETENTION_MS), random.randrange(100_000))
    tasks = tuple(
        Task(TaskSpec(NOW_MS + random.randrange(99), "/", b"", name=random.choice(["", "a", "b"])), keys[0])
        for _ in range(random.randrange(3))
    )
    due = store.tasks.due(NOW_MS + random.randrange(99), 1)
    return Commit(reads, states, ((request_key, b"told"),), tasks, tuple(key.decode() for key in due))


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(20))
def test_snapshot_captures_the_state_at_its_start(seed: int) -> None:
    random = Random(seed)
    store = ObjectsStore()
    for table in (store.objects, store.results.rows, store.tasks.rows):
        table.chunk_rows = 5
    apply(store, Commit(()))
    for step in range(200):
        apply(store, random_commit(random, store), at_ms=NOW_MS + 400 * step)
    before = state_of(store)
    chunks = []
    for chunk in store.snapshot():
        chunks.append(chunk)
        for _ in range(random.randrange(3)):
            apply(store, random_commit(random, store), at_ms=store.time_ms + 400)
    assert len(chunks) > 20
    replica = restore_store(chunks)
    assert state_of(replica) == before != state_of(store)
    # A restored store behaves the same as the store that it was restored from.
    assert [*map(replica.checksum, store.checksum_parts())] != [*map(store.checksum, store.checksum_parts())]
    command = random_commit(random, replica)
    second_replica = restore_store([*replica.snapshot()])
    assert apply(replica, command) == apply(second_replica, command)
    assert state_of(replica) == state_of(second_replica)
    assert [*map(replica.checksum, replica.checksum_parts())] == [
        *map(second_replica.checksum, replica.checksum_parts())
    ]


def test_tasks_are_indexed_while_snapshot_chunks_are_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    """`finish` runs in a single step, so it must not index tasks, of which there may be millions."""
    store, other = ObjectsStore(), ObjectsStore()
    apply(store, Commit((), tasks=tuple(Task(TaskSpec(NOW_MS, "/C/k/m", b"", name=str(n)), b"o") for n in range(9))))
    loader = other.restore()
    for chunk in store.snapshot():
        loader.feed(chunk)
    with monkeypatch.context() as patched:
        patched.setattr(TaskIndex, "add", None)
        loader.finish()
    assert len(other.tasks.due(NOW_MS, 100)) == 9
    apply(other, Commit((), tasks=(Task(TaskSpec(0, "", b"", name="3"), b"o"),)))
    assert len(other.tasks.due(NOW_MS, 100)) == 8


def test_snapshot_with_a_missing_chunk_is_rejected() -> None:
    store = ObjectsStore()
    apply(store, Commit((), ((APPLES, b"1"),)))
    chunks = [*store.snapshot()]
    for omitted in (0, 1):
        with pytest.raises(ValueError, match="snapshot"):
            restore_store(chunks[:omitted] + chunks[omitted + 1 :])


@pytest.mark.parametrize("version", [1, 2, 3, FORMAT_VERSION + 1])
def test_snapshot_of_another_version_is_refused(version: int) -> None:
    header, *chunks = ObjectsStore().snapshot()
    tag, _, *fields = msgspec.msgpack.decode(header)
    with pytest.raises(UnknownFormatError, match=f"has format {version}"):
        restore_store([msgspec.msgpack.encode((tag, version, *fields)), *chunks])
