"""Tests of eventually consistent objects under unusual message orders and steady load."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from unittest.mock import Mock

import pytest

from quorate.crdt.entries import Tally
from quorate.objects.protocol.eventual import Changes, encode_entries
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.objects.eventual.records import LoadRows
from quorate.services.objects.eventual.requests import EventualOptions, Replicas
from quorate.services.objects.eventual.table import ObjectTable
from quorate.services.objects.eventual.writer import Writer
from quorate.services.objects.execution.result import await_result
from quorate.simulation.harness.cluster import node_host
from tests.support.eventual_cluster import EventualCluster


def connect_only(cluster: EventualCluster, isolated: int) -> None:
    cluster.heal()
    cluster.isolate(isolated)
    cluster.sleep(5)


@pytest.mark.integration
def test_removal_spreads_with_its_dot_although_the_rows_are_equal() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.ALL)
    cluster.isolate(2)
    # Node 1 learns of the jam only through read repair, so its range context lacks the dot that it removes.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.frontend(0).eventual.peers, "send_durable", lambda node, body: None)
        cluster.write(0, "ann", "add", item="jam")
        assert cluster.read(1, "ann", replicas=Replicas.QUORUM)["items"] == ["jam", "tea"]
        cluster.isolate(0)
    token = cluster.write(1, "ann", "remove", item="jam").observed
    copy = ObjectTable()
    for record in cluster.table(1).snapshot():
        copy.replay(record)
    assert copy.early_removals == cluster.table(1).early_removals != {}
    connect_only(cluster, isolated=0)
    connect_only(cluster, isolated=1)
    assert cluster.read(2, "ann", token=token)["items"] == ["tea"]
    cluster.heal()
    cluster.converge()
    assert not any(cluster.table(node).early_removals for node in range(3))


@pytest.mark.integration
def test_session_token_covers_a_write_that_arrived_by_read_repair() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.ALL)
    cluster.isolate(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.frontend(0).eventual.peers, "send_durable", lambda node, body: None)
        cluster.write(0, "ann", "add", item="jam")
        assert cluster.read(1, "ann", replicas=Replicas.QUORUM)["items"] == ["jam", "tea"]
        cluster.isolate(0)
    problem = cluster.call(2, "ann", token=cluster.call(1, "ann").observed).problem
    assert problem is not None, "node 2 lacks the jam, which the session has seen"
    assert problem.code == "unavailable"


def keep_writing(cluster: EventualCluster, node: int, interval_s: float) -> None:
    def write() -> None:
        eventual, target = cluster.frontend(node).eventual, ObjectName("cart", "busy")
        eventual.submit_call(target, Call("view", b"{}"), EventualOptions(), lambda result: None)
        asyncio.get_running_loop().call_later(interval_s, write)

    async def start() -> None:
        write()

    cluster.run(node, start())


@pytest.mark.integration
def test_update_of_a_dead_writer_spreads_under_steady_load() -> None:
    cluster = EventualCluster()
    for source, target in (1, 2), (2, 1):
        cluster.simulation.network.link(node_host(source), node_host(target)).delay_s = (0.1, 0.1)
    for node in 1, 2:
        keep_writing(cluster, node, 0.08)
    cluster.sleep(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.frontend(0).eventual.peers, "send_durable", lambda node, body: None)
        cluster.write(0, "ann", "add", item="jam")
        cluster.read(1, "ann", replicas=Replicas.QUORUM)
        cluster.nodes.kill(0)
    assert cluster.read(2, "ann")["items"] == []
    cluster.wait_until(lambda: cluster.table(2).exists(b"cart\0ann"), timeout_s=40)


@pytest.mark.integration
def test_tallies_of_a_dead_writer_are_not_examined_all_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = EventualCluster()
    cluster.nodes.kill(2)
    state = encode_entries({("dead", 1): Tally(("views",), 1, 0, 1, 0)})
    keys = [f"cart\0{number}".encode() for number in range(5_000)]
    cluster.isolate(0)
    cluster.table(0).apply(LoadRows([(key, state) for key in keys], {}, keys))
    cleanup = Mock(return_value=Changes({}, []))
    monkeypatch.setattr(Writer, "cleanup", cleanup)
    keep_writing(cluster, 0, 0.01)
    cluster.sleep(3)
    assert len(keys) <= cleanup.call_count <= 3 * len(keys)


def test_expired_calls_do_not_pile_up_while_the_worker_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = EventualCluster()
    monkeypatch.setattr(cluster.frontend(0)._worker._worker, "send", lambda message: None)
    eventual, target = cluster.frontend(0).eventual, ObjectName("cart", "ann")
    for _ in range(10):
        submit = partial(eventual.submit_call, target, Call("view", b"{}"), EventualOptions(timeout_s=0.01))
        assert cluster.run(0, await_result(submit)).problem is not None
    assert len(eventual._queues._queues[b"cart\0ann"].calls) <= 1


@pytest.mark.integration
@pytest.mark.parametrize(("method", "views"), [("view", 2), ("DELETE", 0)])
def test_write_that_times_out_in_fsync_has_an_unknown_outcome(method: str, views: int) -> None:
    """A client retries a write that is reported as not executed, which would apply this one twice."""
    cluster = EventualCluster(node_count=1)
    cluster.nodes.disks[0].sync_s = (0.1, 0.1)  # A slow disk is synced in a thread, so timeouts can fire meanwhile.
    cluster.write(0, "ann", "view")
    cluster.nodes.disks[0].hung_until_s = math.inf
    problem = cluster.call(0, "ann", method).problem
    assert problem is not None and problem.code == "unknown"
    cluster.nodes.disks[0].hung_until_s = 0.0
    assert cluster.read(0, "ann")["views"] == views
