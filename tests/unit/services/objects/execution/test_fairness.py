"""Much that is asked for at once leaves room for what others ask for."""

from __future__ import annotations

import json

import pytest

from quorate.objects.protocol.messages import Calls, ToWorker
from quorate.objects.worker.executor import Runner
from quorate.services.objects.execution.call_queues import FIRST_CALLS
from tests.support.objects_cluster import APPLES, PEARS, Cluster


def test_calls_wait_for_few_of_the_tasks_that_are_due() -> None:
    cluster = Cluster()
    cluster.add(0, PEARS, 1)
    later = [{"at_ms": 0, "url": f"/cell/{number}/add", "body": {"n": 1}} for number in range(160)]
    arguments = json.dumps({"n": 1, "later": later}).encode()
    cluster.run(0, cluster.door(0).call(APPLES, "add", arguments))
    cluster.pace.longest_s = 0.01
    cluster.simulation.pass_until(cluster.simulation.now_s + 0.1)
    began_s = cluster.simulation.now_s
    assert cluster.add(cluster.leader, PEARS, 1).answer == b"2"
    assert cluster.simulation.now_s - began_s < 1.0


def test_slow_calls_of_an_object_run_together_only_as_long_as_others_can_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    take = Runner.take

    def record_size(runner: Runner, message: ToWorker) -> None:
        if isinstance(message, Calls):
            sizes.append(len(message.calls))
        take(runner, message)

    monkeypatch.setattr(Runner, "take", record_size)
    cluster = Cluster()
    door = cluster.door(cluster.leader)
    machine = cluster.nodes.machine(cluster.leader)
    arguments = b'{"n": 1, "takes_s": 0.004}'
    asked = [cluster.simulation.start(machine, door.call(APPLES, "add", arguments)) for _ in range(100)]
    cluster.simulation.step_while(lambda: not all(task.done() for task in asked))
    assert sorted(int(task.result().answer) for task in asked) == [*range(1, 101)]
    assert sizes[0] <= FIRST_CALLS and max(sizes[1:]) <= 2
