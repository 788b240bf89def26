"""Tests that a burst of tasks or slow calls does not starve other requests."""

from __future__ import annotations

import json

import pytest

from quorate.objects.protocol.messages import CallBatch, ToWorker
from quorate.objects.worker.executor import UserCodeExecutor
from quorate.services.objects.execution.call_queues import INITIAL_BATCH_SIZE
from tests.support.objects_cluster import APPLES, PEARS, ObjectsCluster

pytestmark = pytest.mark.integration


def test_backlog_of_due_tasks_does_not_starve_calls() -> None:
    cluster = ObjectsCluster()
    cluster.add(0, PEARS, 1)
    later = [{"at_ms": 0, "url": f"/cell/{number}/add", "body": {"n": 1}} for number in range(160)]
    arguments = json.dumps({"n": 1, "later": later}).encode()
    cluster.run(0, cluster.frontend(0).call(APPLES, "add", arguments))
    cluster.process_behavior.max_step_s = 0.01
    cluster.simulation.run_until(cluster.simulation.now_s + 0.1)
    start_s = cluster.simulation.now_s
    assert cluster.add(cluster.leader, PEARS, 1).value == b"2"
    assert cluster.simulation.now_s - start_s < 1.0


def test_slow_calls_run_in_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    original_handle = UserCodeExecutor.handle

    def record_size(executor: UserCodeExecutor, message: ToWorker) -> None:
        if isinstance(message, CallBatch):
            sizes.append(len(message.calls))
        original_handle(executor, message)

    monkeypatch.setattr(UserCodeExecutor, "handle", record_size)
    cluster = ObjectsCluster()
    frontend = cluster.frontend(cluster.leader)
    machine = cluster.nodes.machine(cluster.leader)
    arguments = b'{"n": 1, "takes_s": 0.004}'
    calls = [cluster.simulation.start(machine, frontend.call(APPLES, "add", arguments)) for _ in range(100)]
    cluster.simulation.step_while(lambda: not all(task.done() for task in calls))
    assert sorted(int(task.result().value) for task in calls) == [*range(1, 101)]
    assert sizes[0] <= INITIAL_BATCH_SIZE and max(sizes[1:]) <= 2
