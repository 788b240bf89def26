"""Tests that deleting an object cancels its scheduled calls."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import quorate
from quorate.objects.protocol.messages import TaskSpec
from quorate.services.objects.store import state as state_module
from quorate.services.objects.store.commands import Commit, Sweep, Task
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore
from tests.support.objects.store_helpers import APPLES, NOW_MS, PEARS, apply, restore_store

DELETE_APPLES = Commit((), ((APPLES, None),), deleted=(APPLES,))
TIMER = Task(TaskSpec(NOW_MS, "/stock/apples/rot", b"{}", is_timer=True), APPLES)


def pending_tasks(store: ObjectsStore) -> list[bytes]:
    return [key for key in store.tasks.rows.keys(b"", None, len(store.tasks)) if store.tasks.is_pending(key)]


@pytest.mark.parametrize(
    ("origin", "url", "is_timer", "is_cancelled"),
    [
        (APPLES, "/stock/apples/rot", True, True),
        (APPLES, "/stock/apples/rot", False, True),
        (APPLES, "/stock/pears/rot", True, True),
        (APPLES, "/restock", True, True),
        (APPLES, "https://example.org/stock/apples", True, True),
        (b"", "/stock/%61pples/rot", True, True),
        (APPLES, "/stock/pears/rot", False, False),
        (APPLES, "https://example.org/refund", False, False),
        (PEARS, "/stock/apples/rot", True, False),
        (APPLES + b"\0", "/stock/pears/rot", True, False),
        (b"", "/restock", True, False),
    ],
)
def test_deletion_cancels_the_tasks_of_the_object(origin: bytes, url: str, is_timer: bool, is_cancelled: bool) -> None:
    store = ObjectsStore()
    apply(store, Commit((), tasks=(Task(TaskSpec(NOW_MS, url, b"{}", is_timer=is_timer), origin),)))
    store = restore_store([*store.snapshot()])
    apply(store, DELETE_APPLES)
    assert len(store.tasks) == (0 if is_cancelled else 1)


def test_many_tasks_are_cancelled_immediately_and_removed_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_module, "SWEEP_BATCH_SIZE", 4)
    store = ObjectsStore()
    apply(store, Sweep(0), Commit((), tasks=(TIMER,) * 11), DELETE_APPLES)
    store = restore_store([*store.snapshot()])
    assert (len(store.tasks), pending_tasks(store)) == (7, [])
    [key] = store.tasks.due(NOW_MS, 1)
    assert apply(store, Commit((), ((APPLES, b"blank"),), completed_tasks=(key.decode(),))) == [
        Aborted(AbortReason.TASK_NOT_PENDING, key)
    ]
    apply(store, Commit((), ((APPLES, b"new"),), tasks=(TIMER,)))
    while store.needs_sweep(0):
        apply(store, Sweep(0))
    assert (len(store.tasks), len(pending_tasks(store)), len(store.tasks.deletions)) == (1, 1, 0)


class Alarm(quorate.Object, allow_delete=True):
    """An object that schedules a call to itself."""

    rings: int = 0

    def set(self, name: str = "") -> None:
        self.later(3600, name).call(Alarm.ring, self.key)

    def ring(self) -> None:
        self.rings += 1


@quorate.transaction
async def remove(t: quorate.Transaction, key: str, recreate: bool) -> None:
    alarm = await t.get(Alarm, key)
    alarm.set()
    alarm.set("named")
    t.later(3600).call(Alarm.ring, key)
    t.delete(alarm)
    if recreate:
        (await t.create(Alarm, key)).set()


@pytest.fixture
def client_and_store(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[quorate.Objects, ObjectsStore]]:
    stores: list[ObjectsStore] = []
    original_init = ObjectsStore.__init__

    def record(store: ObjectsStore, shard: int) -> None:
        original_init(store, shard)
        stores.append(store)

    monkeypatch.setattr(ObjectsStore, "__init__", record)
    with quorate.Server(objects=[Alarm, remove]) as server, quorate.Objects(server.objects) as client:
        yield client, stores[-1]


def test_direct_and_transactional_deletes_both_cancel_tasks(
    client_and_store: tuple[quorate.Objects, ObjectsStore],
) -> None:
    client, store = client_and_store
    client.call(Alarm.set, "a")  # changes no field, so the object has a task but no stored state
    assert len(store.tasks) == 1
    client.delete(Alarm, "a")
    assert len(store.tasks) == 0
    for recreate in (False, True):
        client.call(Alarm.set, "a")
        client.run(remove, "a", recreate)
        assert len(store.tasks) == int(recreate)
