"""Tests dead letters against races, and against failures that users have reported for other task queues."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from quorate.objects.protocol.messages import OutboundRequest, TaskSpec
from quorate.objects.worker.outbound import OutboundResponse
from quorate.services.objects.routing.messages import SubmitCommand
from quorate.services.objects.routing.shard_client import RequestLost
from quorate.services.objects.store.commands import Commit, Task
from quorate.services.objects.tasks import task_scheduler
from tests.support.objects.tasks import ORIGIN, change, list_tasks
from tests.support.objects_cluster import APPLES, ObjectsCluster

pytestmark = pytest.mark.integration


WEBHOOK = TaskSpec(0, "https://example.com/hook", b"{}")


class SlowReceiver(ObjectsCluster):
    """A new cluster with tasks, whose outbound requests get the given responses. Each is a delay and a status."""

    def __init__(self, *specs: TaskSpec, responses: tuple[tuple[float, int], ...] = ()) -> None:
        super().__init__()
        self.responses = [*responses]
        self.schedule(*[Task(spec, ORIGIN) for spec in specs])

    def schedule(self, *tasks: Task) -> None:
        self.run(self.leader, self.shard(self.leader).submit(msgspec.msgpack.encode(Commit((), tasks=tasks))))
        self.sleep(0.3)

    async def _post(self, request: OutboundRequest) -> OutboundResponse:
        self.requests.append(request)
        delay_s, status = self.responses.pop(0)
        await asyncio.sleep(delay_s)
        return OutboundResponse(status)

    def call_in(self, delay_ms: int, n: int) -> TaskSpec:
        due_ms = self.shard(self.leader).group.wall_ms() + delay_ms
        return TaskSpec(due_ms, "/cell/apples/add", b'{"n": %d}' % n)

    def count(self) -> int:
        return int(self.add(0, APPLES, 0).value)


def test_new_cluster_keeps_dead_letters_from_its_first_moment() -> None:
    assert [task.state for task in list_tasks(SlowReceiver(WEBHOOK, responses=((0, 401),)))] == ["failed"]


def test_named_call_that_runs_during_a_reshard_takes_effect_once() -> None:
    cluster = SlowReceiver()
    cluster.sleep(1.5)
    cluster.schedule(*[Task(TaskSpec(0, "/cell/apples/add", b'{"n": 1, "takes_s": 0.8}', name=name)) for name in "abc"])
    cluster.start_reshard(2)
    cluster.wait_until(lambda: cluster.is_resharded(2) and not list_tasks(cluster))
    assert cluster.count() == 3


def test_former_leader_reports_the_failure_of_its_request() -> None:
    cluster = SlowReceiver(WEBHOOK, responses=((3, 401), (4, 200)))
    leader = cluster.leader
    node = cluster.nodes.nodes[leader]
    cluster.run(leader, node.leader_transfer.transfer(node.groups()[0], "request", "a test"))
    cluster.wait_until(lambda: list_tasks(cluster, state="failed"))
    assert change(cluster, "retry", list_tasks(cluster)[0]) is None
    cluster.sleep(5)
    assert (len(cluster.requests), list_tasks(cluster)) == (2, [])


def test_late_failure_does_not_revive_a_cancelled_task() -> None:
    cluster = SlowReceiver(WEBHOOK, responses=((1, 401),))
    assert change(cluster, "cancel", list_tasks(cluster)[0]) is None
    cluster.sleep(2)
    assert list_tasks(cluster) == []


def test_call_that_is_cancelled_while_it_runs_has_no_effect() -> None:
    cluster = SlowReceiver(TaskSpec(0, "/cell/apples/add", b'{"n": 1, "takes_s": 0.8}'))
    assert change(cluster, "cancel", list_tasks(cluster)[0]) is None
    cluster.sleep(2)
    assert cluster.count() == 0


def test_cancel_whose_response_is_lost_does_not_claim_that_the_task_ran(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SlowReceiver(WEBHOOK, responses=((0, 401),))
    send = cluster.frontend(0).client.request

    async def lose_response(shard: int, request: Any, resend: bool = True) -> Any:
        response = await send(shard, request, resend)
        if isinstance(request, SubmitCommand):
            raise RequestLost
        return response

    monkeypatch.setattr(cluster.frontend(0).client, "request", lose_response)
    problem = change(cluster, "cancel", list_tasks(cluster)[0])
    assert problem is not None and problem.code == "unknown"


def test_cancelled_timer_stays_cancelled_after_a_restart() -> None:
    """https://github.com/celery/celery/issues/4300 and https://github.com/dapr/dapr/issues/2705"""
    cluster = SlowReceiver()
    cluster.schedule(*[Task(cluster.call_in(2_000, n=n), ORIGIN) for n in (1, 10)])
    assert change(cluster, "cancel", list_tasks(cluster)[0]) is None
    wall_ms = cluster.nodes.machine(cluster.leader).wall_ms()
    for node in range(3):
        cluster.nodes.kill(node, power_loss=True)
    for node in range(3):
        cluster.boot(node)
        machine = cluster.nodes.machine(node)
        machine.wall_offset_ms += wall_ms - machine.wall_ms()  # A new machine's clock can be many minutes behind.
    cluster.sleep(3)
    store = cluster.shard(cluster.leader).store
    cluster.wait_until(lambda: not len(store.tasks))
    assert cluster.count() == 10


def test_retrying_all_dead_letters_ends_although_they_fail_again() -> None:
    """https://github.com/sidekiq/sidekiq/issues/6481"""
    cluster, after, retried = SlowReceiver(*[WEBHOOK] * 5, responses=((0, 401),) * 10), "", []
    while rest := list_tasks(cluster, state="failed", after=after, limit="2"):
        assert change(cluster, "retry", rest[0]) is None
        cluster.sleep(0.2)
        retried.append(after := rest[0].id)
    assert [task.id for task in list_tasks(cluster, state="failed")] == retried
    assert len(cluster.requests) == 10


def test_repeated_retries_send_one_request() -> None:
    """https://github.com/sidekiq/sidekiq/issues/3436"""
    cluster = SlowReceiver(WEBHOOK, responses=((0, 401), (2, 200)))
    [task] = list_tasks(cluster)
    for _ in range(3):
        assert change(cluster, "retry", task) is None
        cluster.sleep(0.2)
    cluster.sleep(2)
    assert (len(cluster.requests), list_tasks(cluster)) == (2, [])


def test_retried_dead_letter_gets_all_its_attempts_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """https://github.com/taskforcesh/bullmq/issues/2152"""
    monkeypatch.setattr(task_scheduler, "MAX_MISMATCH_ATTEMPTS", 2)
    cluster = SlowReceiver(TaskSpec(0, "/cell/apples/renamed", b"{}"))
    cluster.wait_until(lambda: list_tasks(cluster, state="failed"))
    assert change(cluster, "retry", list_tasks(cluster)[0]) is None
    cluster.sleep(0.3)
    assert [(task.state, task.attempts) for task in list_tasks(cluster)] == [("pending", 1)]


def test_task_that_ends_its_worker_is_kept_with_its_error() -> None:
    """https://github.com/dapr/dapr/issues/8194"""
    cluster = SlowReceiver(TaskSpec(0, "/cell/apples/hang", b"{}"))
    cluster.wait_until(lambda: list_tasks(cluster)[0].error)
