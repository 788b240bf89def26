"""Tests `quorate shard` together with the admin API's `/shards` routes, which a simulated cluster serves."""

from __future__ import annotations

import asyncio
import inspect
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
from quorate.cli.main import main
from quorate.cli.ops import shard as shard_module
from quorate.net.http1.messages import Response
from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.execution.quota import Quota
from quorate.simulation.workloads.objects.worker_process import current_process
from tests.support.cli.fake_admin_servers import fake_listener, http_response, make_node_status
from tests.support.objects_cluster import ObjectsCluster, SynchronizedCluster, sharded_cluster

Shard = Callable[..., Result]


@pytest.fixture
def cluster() -> ObjectsCluster:
    return sharded_cluster(4, 2)


@pytest.fixture
def shard(cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shard]:
    """Runs a subcommand against node 0. Each request to that node advances the simulation."""
    monkeypatch.setattr(shard_module, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(shard_module, "LOAD_SAMPLE_S", 0)
    node = cluster.nodes.nodes[0]
    routes = node._admin.shard_routes.routes()

    async def handle(method: str, path: str, body: Any) -> bytes:
        pending = routes[method, path](body)
        assert inspect.isawaitable(pending)
        response = await pending
        assert isinstance(response, Response)
        return http_response(response.body, f"{response.status.value} {response.status.phrase}")

    def respond(request: bytes) -> bytes:
        method, path, _ = request.decode().split(" ", 2)
        if path == "/status":
            return http_response(json.dumps(make_node_status(0, [address])).encode())
        cluster.sleep(0.3)
        return cluster.run(0, handle(method, path, json.loads(request.partition(b"\r\n\r\n")[2] or "null")))

    with fake_listener(respond) as port:
        address = f"127.0.0.1:{port}"
        yield lambda *arguments: CliRunner().invoke(main, ["shard", *arguments, "--endpoint", address])


@pytest.mark.integration
def test_changes_are_followed_until_they_finish(cluster: ObjectsCluster, shard: Shard) -> None:
    assert shard("reshard", "--shards", "3").stdout == "the cluster has 3 shards\n"
    listed = json.loads(shard("list", "--json").stdout)["shards"]
    assert sorted(entry["slot_count"] for entry in listed) == [5461, 5461, 5462]
    source, (target,) = listed[1]["replicas"][0], {0, 1, 2, 3} - set(listed[1]["replicas"])
    moved = shard("move", "1", "--from", str(source), "--to", str(target))
    assert moved.stdout.endswith(f"shard 1 has moved from node {source} to node {target}\n")
    assert shard("drain", "3").stdout.endswith("node 3 holds no replicas\n")
    assert "up, drained" in shard("list").stdout
    assert not cluster.frontend(3).shards


@pytest.mark.integration
def test_rejections_and_failures_are_explained(cluster: ObjectsCluster, shard: Shard) -> None:
    rejected = shard("move", "7", "--from", "0", "--to", "1")
    assert rejected.exit_code == 1 and "shard 7" in rejected.stderr and "Nothing was changed" in rejected.stderr
    assert shard("rebalance", "--dry-run").stdout == "the replicas are balanced\ndry run: nothing was changed\n"
    assert shard("leader-zone").exit_code == 2
    cluster.nodes.kill(3)
    assert "node 3 does not respond" in shard("list").stdout


@pytest.mark.integration
def test_commands_do_not_wait_for_a_full_node(
    cluster: ObjectsCluster, shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.nodes.nodes[3].disk_space, "has_rejected_snapshot", lambda: True)
    cluster.sleep(2)
    assert "node 3 is full" in shard("rebalance", "--timeout", "5").stdout
    result = shard("reshard", "--shards", "2", "--replicas", "4", "--timeout", "5")
    assert "will reach 4 replicas once enough nodes can take one\nnode 3 is full" in result.stdout


@pytest.mark.integration
def test_reshard_follows_the_same_one_that_started_after_its_listing(
    cluster: ObjectsCluster, shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations = cluster.nodes.nodes[0].shard_operations
    reshard = operations.reshard

    async def lose_race(shard_count: int, replica_count: int | None) -> None:
        await reshard(shard_count, replica_count)
        await reshard(shard_count, replica_count)

    monkeypatch.setattr(operations, "reshard", lose_race)
    assert shard("reshard", "--shards", "3").stdout.endswith("the cluster has 3 shards\n")


@pytest.mark.integration
@pytest.mark.parametrize("are_disks_full", [False, pytest.param(True, marks=pytest.mark.integration)])
def test_waiting_reshard_is_cancelled(
    are_disks_full: bool, cluster: ObjectsCluster, shard: Shard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Quota, "has_room_for", lambda *_, **__: False)
    assert shard("reshard", "--shards", "3", "--no-wait").exit_code == 0
    if are_disks_full:
        for node in cluster.nodes.nodes.values():
            monkeypatch.setattr(node.disk_space, "is_full", lambda: True)
        cluster.sleep(2)
    assert shard("reshard", "--cancel", "--shards", "3").exit_code == 2
    assert shard("reshard", "--cancel").stdout == "the reshard was cancelled; the cluster has 2 shards\n"
    assert "no reshard is in progress" in shard("reshard", "--cancel").stderr


def test_leader_zone_needs_no_listing_of_shards() -> None:
    def respond(request: bytes) -> bytes:
        if request.startswith(b"GET /status"):
            return http_response(json.dumps(make_node_status(0, [address])).encode())
        status = "200 OK" if request.startswith(b"POST /shards/leader-zone") else "409 Conflict"
        return http_response(b'{"done": true}', status)

    with fake_listener(respond) as port:
        address = f"127.0.0.1:{port}"
        result = CliRunner().invoke(main, ["shard", "leader-zone", "a", "--endpoint", address])
    assert result.output == "leaders are moving to the zone a\n"


@quorate.activity(timeout=60)
async def work() -> None:
    current_process().report("start")
    await asyncio.sleep(20)
    current_process().report("end")


class Job(quorate.Object):
    def start(self) -> None:
        self.later().run(work)


@pytest.mark.integration
class TestWithActivities:
    @pytest.fixture
    def cluster(self) -> ObjectsCluster:
        cluster = SynchronizedCluster(served=[Job, work])
        cluster.reshard(2, 1)
        return cluster

    def test_drain_waits_for_a_running_attempt(self, cluster: ObjectsCluster, shard: Shard) -> None:
        events: list[str] = []
        cluster.process_behavior.on_report = events.append
        cluster.run(0, cluster.frontend(0).call(ObjectName("job", "a"), "start", b"{}"))
        cluster.wait_until(lambda: events)
        [node] = [node for node in cluster.routers() if cluster.frontend(node).stats()["running_attempts"]]
        assert shard("drain", str(node)).exit_code == 0
        assert events == ["start", "end"]


@pytest.mark.integration
@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_reshard_warns_if_no_failure_would_be_tolerated(shard: Shard, replicas: int) -> None:
    result = shard("reshard", "--shards", "2", "--replicas", str(replicas))
    assert result.exit_code == 0, result.output
    assert ("warning: a shard with" in result.stderr) == (replicas < 3)
