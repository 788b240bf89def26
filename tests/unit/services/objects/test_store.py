"""The store of objects against a model of it, and what a snapshot holds while all goes on."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from quorate.objects.protocol.messages import Later, ObjectName
from quorate.runtime.format_version import NEWEST
from quorate.services.objects.store import store as store_module
from quorate.services.objects.store.commands import Command, Commit, Postpone, Task, answer_key, object_key
from quorate.services.objects.store.store import DAY_MS, KEPT_MS, NotTaken, Result, Store, Why
from quorate.services.objects.store.task_index import TaskIndex

NOW_MS = 1_800_000_000_000
APPLES = object_key(ObjectName("stock", "apples"))
PEARS = object_key(ObjectName("stock", "pears"))


def new_store() -> Store:
    store = Store()
    store.common_format = NEWEST
    return store


def apply(store: Store, *commands: Command, at_ms: int = NOW_MS) -> list[Result]:
    return store.apply([msgspec.msgpack.encode(command) for command in commands], at_ms)


def request(born_ms: int = NOW_MS, number: int = 0) -> bytes:
    return answer_key(f"{born_ms}-request{number:05}")


def state_of(store: Store) -> list[object]:
    """All of it, in one order."""
    tables = (store.objects, store.answers, store.tasks)
    rows = [[(key, table.get(key)) for key in table.keys(b"", None, len(table))] for table in tables]
    return [store.revision, store.time_ms, store.horizon_ms, rows, store.due(NOW_MS * 2, 10_000)]


def restored(slices: list[bytes]) -> Store:
    twin = new_store()
    loader = twin.restore()
    for slice_ in slices:
        loader.feed(slice_)
    loader.finish()
    return twin


def test_a_commit_holds_only_where_all_it_read_is_unchanged() -> None:
    store = new_store()
    assert apply(store, Commit(((APPLES, 0), (PEARS, 0)), ((APPLES, b"10"),))) == [1]
    both = Commit(((APPLES, 1), (PEARS, 0)), ((APPLES, b"9"), (PEARS, b"1")))
    assert apply(store, both, both) == [2, NotTaken(Why.CHANGED, APPLES)]
    assert apply(store, Commit(((PEARS, 0),), ((APPLES, None),))) == [NotTaken(Why.CHANGED, PEARS)]
    assert (store.objects.get(APPLES), store.objects.get(PEARS)) == ((2, b"9"), (2, b"1"))
    assert apply(store, Commit(((PEARS, 2),), ((PEARS, None),)), Commit(((PEARS, 0),))) == [3, 4]
    assert store.objects.get(PEARS) is None


def test_a_request_takes_effect_once_and_an_old_one_never() -> None:
    store = new_store()
    first = Commit((), ((APPLES, b"1"),), ((request(), b"told"),))
    assert apply(store, first) == [1]
    assert apply(store, first) == [NotTaken(Why.ANSWERED, request())]
    later_ms = NOW_MS + KEPT_MS + 1
    # The answer is forgotten now, and the id refused.
    assert apply(store, Commit(()), at_ms=later_ms) == [2]
    assert len(store.answers) == 0
    assert apply(store, first, at_ms=later_ms) == [NotTaken(Why.TOO_OLD, request())]
    future = request(later_ms + DAY_MS)
    assert apply(store, Commit((), (), ((future, b""),)), at_ms=later_ms) == [NotTaken(Why.TOO_OLD, future)]


def test_too_many_answers_make_ids_older_sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MAX_ANSWERS", 3)
    store = new_store()
    for number in range(6):
        apply(store, Commit((), (), ((request(NOW_MS + number, number), b""),)), at_ms=NOW_MS + 10)
    assert len(store.answers) == 3
    assert apply(store, Commit((), (), ((request(NOW_MS, 0), b""),)), at_ms=NOW_MS + 10)[0] == NotTaken(
        Why.TOO_OLD, request(NOW_MS, 0)
    )


def test_a_client_whose_clock_is_fast_takes_no_room_from_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MAX_ANSWERS", 20)
    store = new_store()
    for number in range(50):
        for born_ms in (NOW_MS + 3_600_000, NOW_MS + number):
            result = apply(store, Commit((), (), ((request(born_ms, number), b""),)), at_ms=NOW_MS + number)
            assert born_ms > NOW_MS + number or isinstance(result[0], int), "an id of this moment is taken"


def test_a_task_is_done_once_and_gives_way_to_another_of_its_name() -> None:
    store = new_store()
    unnamed = Task(Later(NOW_MS + 5, "/stock/apples/rot", b"{}"))
    old, new = (Task(Later(NOW_MS + at, "/stock/apples/rot", b"{}", name="rot"), APPLES) for at in (9, 1))
    apply(store, Commit((), tasks=(unnamed, old)), Commit((), tasks=(new,)))
    assert store.due(NOW_MS, 9) == []
    due = [key.decode() for key in store.due(NOW_MS + 100, 9)]
    assert [store.tasks.get(key.encode()) is not None for key in due] == [True, True]
    assert [task and task.later.at_ms - NOW_MS for key in due for task in [store.task(key.encode())]] == [1, 5]
    done = Commit((), ((APPLES, b"rotten"),), done=(due[0],))
    assert apply(store, done, done) == [3, NotTaken(Why.GONE, due[0].encode())]
    assert apply(store, Postpone(due[1], NOW_MS + 50), Postpone(due[0], NOW_MS)) == [
        4,
        NotTaken(Why.GONE, due[0].encode()),
    ]
    assert len(store.tasks) == 1
    again = Task(Later(NOW_MS, "/stock/apples/rot", b"{}", name="rot"), APPLES)
    taken_back = Task(Later(0, "", b"", name="rot"), APPLES)
    apply(store, Commit((), tasks=(again,)), Commit((), tasks=(taken_back, taken_back)))
    assert len(store.tasks) == 1
    task = store.task(due[1].encode())
    assert task is not None and (task.attempts, store.due(NOW_MS + 49, 9)) == (1, [])


def test_what_is_no_command_is_told_so() -> None:
    assert new_store().apply([b"", b"\xc1", msgspec.msgpack.encode((3, 1))], NOW_MS) == [NotTaken(Why.UNREADABLE)] * 3


def drawn(random: Random, store: Store) -> Commit:
    keys = random.sample([object_key(ObjectName("stock", str(number))) for number in range(40)], 2)
    reads = tuple((key, (store.objects.get(key) or (0, b""))[0]) for key in keys)
    states = tuple((key, random.choice([None, b"%d" % random.getrandbits(30)])) for key in keys)
    answer = request(store.time_ms - random.randrange(KEPT_MS), random.randrange(100_000))
    tasks = tuple(
        Task(Later(NOW_MS + random.randrange(99), "/", b"", name=random.choice(["", "a", "b"])), keys[0])
        for _ in range(random.randrange(3))
    )
    due = store.due(NOW_MS + random.randrange(99), 1)
    return Commit(reads, states, ((answer, b"told"),), tasks, tuple(key.decode() for key in due))


@pytest.mark.parametrize("seed", range(20))
def test_a_snapshot_is_of_the_moment_at_which_it_was_begun(seed: int) -> None:
    random = Random(seed)
    store = new_store()
    for table in (store.objects, store.answers, store.tasks):
        table.rows_at_once = 5
    apply(store, Commit(()))
    for step in range(200):
        apply(store, drawn(random, store), at_ms=NOW_MS + 400 * step)
    before = state_of(store)
    slices = []
    for slice_ in store.snapshot():
        slices.append(slice_)
        for _ in range(random.randrange(3)):
            apply(store, drawn(random, store), at_ms=store.time_ms + 400)
    assert len(slices) > 20
    twin = restored(slices)
    assert state_of(twin) == before != state_of(store)
    # And it goes on as the first one did.
    assert [*map(twin.checksum, store.parts())] != [*map(store.checksum, store.parts())]
    command = drawn(random, twin)
    again = restored([*twin.snapshot()])
    assert apply(twin, command) == apply(again, command)
    assert state_of(twin) == state_of(again)
    assert [*map(twin.checksum, twin.parts())] == [*map(again.checksum, twin.parts())]


def test_tasks_of_a_snapshot_are_known_when_its_last_slice_has_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """There may be millions, and `finish` is one step."""
    store, other = new_store(), new_store()
    apply(store, Commit((), tasks=tuple(Task(Later(NOW_MS, "/C/k/m", b"", name=str(n)), b"o") for n in range(9))))
    loader = other.restore()
    for slice_ in store.snapshot():
        loader.feed(slice_)
    with monkeypatch.context() as patched:
        patched.setattr(TaskIndex, "add", None)
        loader.finish()
    assert len(other.due(NOW_MS, 100)) == 9
    apply(other, Commit((), tasks=(Task(Later(0, "", b"", name="3"), b"o"),)))
    assert len(other.due(NOW_MS, 100)) == 8


def test_a_snapshot_with_a_slice_missing_is_refused() -> None:
    store = new_store()
    apply(store, Commit((), ((APPLES, b"1"),)))
    slices = [*store.snapshot()]
    for left_out in (0, 1):
        with pytest.raises(ValueError, match="snapshot"):
            restored(slices[:left_out] + slices[left_out + 1 :])
