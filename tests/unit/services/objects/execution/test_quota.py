"""Objects and their tasks take no more memory than `limits.quota_bytes`."""

from __future__ import annotations

import json

import msgspec
import pytest

from quorate.objects.protocol.messages import Later, ObjectName
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.task_scheduler import MAX_CALLS
from quorate.services.objects.store.commands import Commit, Task
from quorate.services.objects.store.store import Store
from tests.support.objects_cluster import APPLES, PEARS, Cluster

LARGE = ObjectName("cell", "large")


def fill(cluster: Cluster) -> None:
    assert cluster.run(0, cluster.door(0).call(LARGE, "grow", b'{"bytes": 100000}')).problem is None


def later(*calls: tuple[int, str, dict[str, int]]) -> bytes:
    """Arguments of `add`.  Each call is (time, path, arguments)."""
    return json.dumps({"n": 0, "later": [{"at_ms": at, "url": url, "body": body} for at, url, body in calls]}).encode()


@pytest.mark.parametrize("asked", ["leader", "follower"])
def test_nothing_grows_while_the_quota_is_used_up(asked: str) -> None:
    cluster = Cluster(quota_bytes=100_000)
    node = getattr(cluster, asked)
    cluster.add(node, APPLES, 5)
    fill(cluster)
    cluster.add(node, APPLES, 0)
    assert cluster.door(node).summary()["alarm"] == 1
    for refused in (
        cluster.add(node, PEARS, 1),
        cluster.move(node, "apples", "pears", 1),
        cluster.run(node, cluster.door(node).call(APPLES, "add", later((0, "/cell/apples/add", {"n": 1})))),
    ):
        assert refused.problem is not None and refused.problem.code == "unavailable"
        assert "limits.quota_bytes" in refused.problem.message
    assert cluster.add(node, APPLES, 1).answer == b"6", "it is no larger for that"
    assert cluster.run(node, cluster.door(node).delete(LARGE)).answer == b"true"
    assert cluster.move(node, "apples", "pears", 1).answer == b"[5,1]"
    assert cluster.door(node).summary()["alarm"] == 0


def test_calls_do_not_fail_with_one_that_needs_room() -> None:
    cluster = Cluster(quota_bytes=100_000)
    cluster.add(0, APPLES, 5)
    fill(cluster)
    machine, door = cluster.nodes.machine(cluster.leader), cluster.door(cluster.leader)
    calls = [
        cluster.simulation.start(machine, door.call(APPLES, method, arguments))
        for method, arguments in (("add", b'{"n": 1}'), ("grow", b'{"bytes": 10}'), ("count", b"{}"))
    ]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert [call.result().answer for call in calls] == [b"6", b"", b"6"]


def test_tasks_that_need_room_wait_behind_one_that_makes_it() -> None:
    cluster = Cluster(quota_bytes=100_000)
    cluster.add(0, APPLES, 5)
    due_ms = cluster.time_ms() + 2_000
    growing = [(due_ms, f"/cell/new{number}/grow", {"bytes": 200}) for number in range(MAX_CALLS)]
    cluster.run(0, cluster.door(0).call(APPLES, "add", later(*growing, (due_ms + 1, "/cell/large/grow", {"bytes": 0}))))
    fill(cluster)
    assert len(cluster.door(cluster.leader).keys(b"", 100)) == 2
    until_s = cluster.simulation.now_s + 15
    cluster.simulation.step_while(lambda: cluster.simulation.now_s < until_s)
    assert len(cluster.door(cluster.leader).keys(b"", 100)) == MAX_CALLS + 2


def test_a_task_may_replace_one_of_its_name() -> None:
    store = Store()
    timer, other = (Commit((), tasks=(Task(Later(1, "/cell/a/add", b"{}", name=name)),)) for name in "ab")
    store.apply([msgspec.msgpack.encode(timer)], 0)
    assert not Quota(store, 1).refuses(timer) and Quota(store, 1).refuses(other)
