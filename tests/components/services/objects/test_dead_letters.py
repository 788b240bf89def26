"""Tests for dead letters, and for listing, retrying and cancelling tasks, in simulated clusters."""

from __future__ import annotations

import msgspec
import pytest

from quorate.objects.protocol.messages import Catalogue, TaskSpec
from quorate.objects.protocol.task_info import redact_url
from quorate.services.common.quota import StorageQuota
from quorate.services.objects.execution.quota import NodeQuota, Quota
from quorate.services.objects.store.commands import (
    AttemptFailure,
    CancelTask,
    Command,
    Commit,
    Postpone,
    RetryTask,
    Task,
)
from quorate.services.objects.store.state import Aborted, ApplyResult
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import place_tasks
from quorate.services.objects.tasks import task_manager, task_scheduler
from quorate.services.objects.tasks.task_manager import TaskAccess
from tests.support.objects.tasks import ORIGIN, ThreeShards, change, list_tasks
from tests.support.objects_cluster import APPLES, ObjectsCluster, SynchronizedCluster

TASK_ID = "5-00000001.0"
TIMER = Task(TaskSpec(9, "/cell/apples/add", b"{}", name="timer", is_timer=True), ORIGIN)


def apply(store: ObjectsStore, command: Command) -> ApplyResult:
    return store.apply([msgspec.msgpack.encode(command)], 5)[0]


def store_with_dead_letter() -> ObjectsStore:
    store = ObjectsStore()
    apply(store, Commit((), tasks=(TIMER,)))
    apply(store, Postpone(TASK_ID, 5, failure=AttemptFailure("boom", 5, is_permanent=True)))
    return store


def test_dead_letter_survives_a_snapshot_and_uses_the_quota_but_cannot_run() -> None:
    original, store = store_with_dead_letter(), ObjectsStore()
    loader = store.restore()
    for chunk in original.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert store.tasks.find(TASK_ID.encode()) == original.tasks.find(TASK_ID.encode()) is not None
    assert (store.stats()["dead_letters"], store.tasks.has_active(), store.tasks.due(100, 10)) == (1, False, [])
    assert Quota(store, NodeQuota(StorageQuota(1), lambda shard: ()), lambda: 0).is_exhausted()
    assert isinstance(apply(store, Commit((), completed_tasks=(TASK_ID,))), Aborted)


@pytest.mark.parametrize(
    "command",
    [Commit((), tasks=(TIMER,)), Commit((), deleted=(ORIGIN,)), CancelTask(TASK_ID)],
    ids=["name reused", "object deleted", "cancelled"],
)
def test_obsolete_dead_letter_cannot_be_retried(command: Command) -> None:
    store = store_with_dead_letter()
    apply(store, command)
    assert isinstance(apply(store, RetryTask(TASK_ID)), Aborted)
    assert store.stats()["dead_letters"] == 0


def test_retry_does_not_start_a_timer_early() -> None:
    store = store_with_dead_letter()
    apply(store, Commit((), tasks=(TIMER,)))
    [key] = store.tasks.due(9, 10)
    assert isinstance(apply(store, RetryTask(key.decode())), int)
    assert store.tasks.due(8, 10) == []


@pytest.mark.parametrize(
    ("origin", "url", "may_see", "may_change"),
    [
        ("open", "https://example.com/hook", True, True),
        ("open", "/secret/a/pay", False, True),
        ("secret", "/open/a/pay", False, True),
        ("open", "/durable/a/pay", True, False),
        ("durable", "/transaction", True, False),
        ("renamed", "/open/a/pay", False, False),
        ("", "https://example.com/hook", False, False),
    ],
)
def test_access_follows_the_classes_of_both_ends(origin: str, url: str, may_see: bool, may_change: bool) -> None:
    disabled = (("secret", "read"), ("durable", "delete"))
    access = TaskAccess(Catalogue("", ("open", "secret", "durable"), (), b"", disabled))
    task = Task(TaskSpec(0, url, b""), f"{origin}\0a".encode() if origin else b"")
    assert (access.may_see(task), access.may_change(task)) == (may_see, may_change)


def cluster_with(*specs: TaskSpec) -> ObjectsCluster:
    cluster = ObjectsCluster()
    cluster.statuses = [401, 200]
    commit = Commit((), tasks=tuple(Task(spec, ORIGIN) for spec in specs))
    cluster.run(0, cluster.shard(0).submit(msgspec.msgpack.encode(commit)))
    cluster.sleep(0.5)
    return cluster


@pytest.mark.integration
def test_rejected_webhook_is_retried_with_its_idempotency_key_and_reveals_no_secret(
    caplog: pytest.LogCaptureFixture,
) -> None:
    url = "https://ann:hunter2@example.com/hook/hunter2?key=hunter2"
    cluster = cluster_with(TaskSpec(0, url, b"[1]", (("authorization", "hunter2"),)))
    [task] = list_tasks(cluster, state="failed")
    assert (task.target, task.body, task.attempts) == ("https://example.com", [1], 1)
    assert "401" in str(task.error) and "hunter2" not in repr(task)
    assert "(https://example.com) of " in caplog.text and "hunter2" not in caplog.text
    assert all(cluster.shard(node).is_idle() for node in range(3))
    assert change(cluster, "retry", task) is None
    cluster.sleep(0.5)
    assert [dict(request.headers)["Idempotency-Key"] for request in cluster.requests] == [task.id] * 2
    assert list_tasks(cluster) == []
    assert (problem := change(cluster, "retry", task)) is not None and problem.code == "not_found"


@pytest.mark.integration
@pytest.mark.parametrize("url", ["https://example.com#token=hunter2", "https://example.com#ann@other.example"])
def test_target_omits_the_fragment(url: str) -> None:
    assert [task.target for task in list_tasks(cluster_with(TaskSpec(0, url, b"")))] == ["https://example.com"]


@pytest.mark.parametrize("rest", ["", "/token", "?token", "#token", "/a@token", "?next=https://token"])
def test_only_the_host_of_a_url_is_shown(rest: str) -> None:
    assert redact_url(f"https://[::1]:8443{rest}") == "https://[::1]:8443"


@pytest.mark.integration
def test_pending_tasks_show_their_error_until_they_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_scheduler, "MAX_MISMATCH_ATTEMPTS", 2)
    urls = "/cell/apples/renamed", "/renamed/apples/add", "/cell/apples/add", "/renamed", "/move"
    rejected = TaskSpec(0, "/move", b'{"source": "a", "to": "b", "n": 1}')
    cluster = cluster_with(*[TaskSpec(0, url, b"{}") for url in urls], rejected)
    assert [(task.attempts, bool(task.error)) for task in list_tasks(cluster, state="pending")] == [(1, True)] * 5
    assert [task.error for task in list_tasks(cluster, state="failed")] == ["TooFew: 0"]
    cluster.sleep(1.5)
    assert [task.state for task in list_tasks(cluster)] == ["failed"] * 6


@pytest.mark.integration
def test_dead_letters_move_with_their_slots_and_take_effect_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_manager, "MAX_SCAN_ROWS", 2)
    cluster = SynchronizedCluster()  # A task that moves is due by the clock of its new leader.
    cluster.sleep(0.5)
    specs = [TaskSpec(0, "/cell/apples/add", b'{"n": -1}', name=name) for name in "abcdef"]
    commit = Commit((), tasks=(*map(Task, specs), *[Task(spec, b"cell\0" + spec.name.encode()) for spec in specs]))
    cluster.run(0, cluster.shard(0).submit(msgspec.msgpack.encode(commit)))
    cluster.sleep(0.5)
    before = list_tasks(cluster)
    cluster.reshard(3, 1)
    tasks = list_tasks(cluster, state="failed", limit="5")
    assert tasks == before
    assert len({task.id for task in tasks}) == len(tasks) == 12
    cluster.add(0, APPLES, 100)
    assert change(cluster, "cancel", tasks[0]) is None
    for task in tasks * 2:
        change(cluster, "retry", task)
    cluster.wait_until(lambda: not list_tasks(cluster))
    assert cluster.add(0, APPLES, 0).value == b"89"


@pytest.mark.integration
def test_marker_of_a_dead_letter_lets_its_shard_sleep_and_still_guards_the_retry() -> None:
    cluster = ThreeShards()
    marked, marker = place_tasks([Task(cluster.call_to(1, n=-1, name=cluster.keys[0]))], None)
    cluster.submit(1, Commit((), tasks=(marker,)))
    cluster.submit(0, Commit((), tasks=(marked,)))
    cluster.wait_until_settled()
    [task] = list_tasks(cluster)
    assert (task.state, len(cluster.replica(1).store.tasks)) == ("failed", 1)
    cluster.submit(1, Commit((), deleted=(cluster.row_key(1),)))
    assert change(cluster, "retry", task) is None
    cluster.wait_until(lambda: not list_tasks(cluster))
