"""Tests that calls, reads and listings reach their shards from any node, while leaders fail and slots move."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from typing import Any, TypeVar

import msgspec
import pytest

from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.session_token import parse_token
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel, FrontendConfig
from quorate.services.common.shard_map import SlotMove
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.result import STRONG_READ, ObjectReadOptions, RequestResult
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.resharding.mover import SlotMover
from quorate.services.objects.routing.messages import SubmitCommand
from quorate.services.objects.routing.shard_client import RequestLost
from quorate.services.objects.store.commands import (
    Attempt,
    CachedResult,
    Command,
    Commit,
    Prepare,
    Resolve,
    object_key,
    object_slot,
)
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.transactions.resolution import Resolver
from quorate.simulation.harness.cluster import node_host
from tests.support.objects_cluster import ObjectsCluster

pytestmark = pytest.mark.integration


T = TypeVar("T")
NODES = range(5)
CELLS = [ObjectName("cell", f"{number:02}") for number in range(40)]
EVENTUAL = ObjectReadOptions(ConsistencyLevel.EVENTUAL)


@pytest.fixture(autouse=True)
def disable_mover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlotMover, "wake", lambda _: None)


class TwoShards(ObjectsCluster):
    """Five nodes and two shards with three replicas each. The test itself moves half of the slots to shard 1.

    It changes the stores directly, so that it can stop a move at any point.
    """

    def __init__(self, settings: ObjectsConfig | None = None) -> None:
        super().__init__(settings=settings, node_count=len(NODES))
        self.sleep(1.5)
        self.run(0, self.nodes.nodes[0].shard_operations.reshard(2, 3))
        self.wait_until(lambda: [len(self.replicas(shard)) for shard in (0, 1)] == [3, 3])
        self.sleep(1)
        move = self.frontend(0).locator.map.next_move()
        assert move is not None
        self.slot_move: SlotMove = move
        self.moving = [cell for cell in CELLS if move.start <= key_slot(cell.key) < move.end]
        self.staying = [cell for cell in CELLS if cell not in self.moving]

    def synchronize_clocks(self) -> None:
        machines = [self.nodes.machine(node) for node in NODES]
        latest_ms = max(machine.wall_ms() for machine in machines)
        for machine in machines:
            machine.wall_offset_ms += latest_ms - machine.wall_ms()

    def outsider(self, shard: int) -> int:
        return next(node for node in NODES if self.nodes.is_up(node) and node not in self.replicas(shard))

    def release(self) -> None:
        """Freeze the moving slots. Their rows stay in the source's store."""
        for replica in self.replicas(0).values():
            replica.store.ownership.set_state(self.slot_move.start, self.slot_move.end, SlotState.NOT_OWNED)
            replica.store.ownership.version = self.slot_move.version

    def adopt(self) -> None:
        source, move = self.shard(self.leader_of(0)).store, self.slot_move
        slots = range(move.start, move.end)
        for replica in self.replicas(1).values():
            store = replica.store
            for key in source.objects.keys(b"", None, 1_000):
                if object_slot(key) in slots and (row := source.objects.get(key)):
                    store.objects.put(key, *row)
            for key in source.results.rows.keys(b"", None, 1_000):
                if (row := source.results.rows.get(key)) and msgspec.msgpack.decode(
                    row[1], type=CachedResult
                ).slot in slots:
                    store.results.rows.put(key, *row)
            store.revision = source.revision
            store.ownership.set_state(move.start, move.end, SlotState.OWNED)
            store.ownership.version = move.version

    def finish(self) -> None:
        node = self.leader_of(0)
        assert self.run(node, self.shard(node).context.host.finish_slot_move(self.slot_move))
        self.sleep(0.2)

    def split(self) -> None:
        self.release()
        self.adopt()
        self.finish()

    def start(self, node: int, coroutine: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        return self.simulation.start(self.nodes.machine(node), coroutine)

    def result_of(self, task: asyncio.Future[T]) -> T:
        self.wait_until(task.done)
        return task.result()

    def start_add(self, node: int, cell: ObjectName, **options: Any) -> asyncio.Future[RequestResult]:
        return self.start(node, self.frontend(node).call(cell, "add", b'{"n": 1}', **options))

    def start_count(
        self, node: int, cell: ObjectName, options: ObjectReadOptions = STRONG_READ, timeout_s: float = 10
    ) -> asyncio.Future[RequestResult]:
        return self.start(
            node, self.frontend(node).call(cell, "count", b"{}", read_options=options, timeout_s=timeout_s)
        )

    def submit(self, shard: int, command: Command) -> None:
        node = self.outsider(shard)
        outcome = self.run(
            node, self.frontend(node).client.request(shard, SubmitCommand(msgspec.msgpack.encode(command)))
        )
        assert isinstance(outcome.result, int) and outcome.index


@pytest.fixture
def cluster() -> TwoShards:
    return TwoShards()


def failure_of(result: RequestResult) -> tuple[str, int, str]:
    assert result.problem is not None
    return result.problem.code, json.loads(result.problem.details)["shard"], result.problem.message


def test_every_node_serves_every_shard_and_fails_over_with_the_leader(cluster: TwoShards) -> None:
    # Simulated clocks are minutes apart. A new leader that is so far ahead no longer has the results of recent calls.
    cluster.synchronize_clocks()
    cluster.split()
    for cell in (cluster.staying[0], cluster.moving[0]):
        for node in NODES:
            written = cluster.add(node, cell, 1)
            assert written.value == b"%d" % (node + 1)
            for level in (ConsistencyLevel.STRONG, ConsistencyLevel.SESSION, ConsistencyLevel.BOUNDED):
                options = ObjectReadOptions(level, 0, written.token)
                assert cluster.result_of(cluster.start_count((node + 1) % 5, cell, options)).value == written.value
    node, cell = cluster.outsider(1), cluster.moving[0]
    assert cluster.shard(cluster.leader_of(1), 1).stats()["calls"] == 5
    calls = [cluster.start_add(node, cell) for _ in range(3)]
    cluster.simulation.step_while(lambda: not cluster.shard(cluster.leader_of(1), 1).stats()["waiting"])
    cluster.nodes.kill(cluster.leader_of(1))
    assert sorted(cluster.result_of(call).value for call in calls) == [b"6", b"7", b"8"]
    assert [cluster.run(node, cluster.frontend(node).delete(cell)).value for _ in range(2)] == [b"true", b"false"]


def test_requests_wait_at_a_frozen_slot_and_a_retry_finds_its_result_on_the_new_shard(cluster: TwoShards) -> None:
    cluster.synchronize_clocks()  # A target whose clock is a minute ahead would evict the result.
    node, cell = cluster.outsider(0), cluster.moving[0]
    request_id = f"{cluster.time_ms()}-0123456789"
    assert cluster.add(node, cell, 1, request_id).value == b"1"
    cluster.release()
    for failed in (cluster.start_add(node, cell, timeout_s=0.33), cluster.start_count(node, cell, timeout_s=0.33)):
        code, _, message = failure_of(cluster.result_of(failed))
        assert code == "unavailable" and "slot map (version 1) is stale" in message
    retry = cluster.start_add(node, cell, request_id=request_id, is_retry=True)
    read = cluster.start_count(cluster.leader_of(0), cell, EVENTUAL)
    cluster.sleep(0.3)
    assert not retry.done() and not read.done()
    cluster.adopt()  # The map still names the source.
    assert cluster.result_of(retry).value == cluster.result_of(read).value == b"1"
    assert cluster.add(node, cell, 1).value == b"2"


def test_deletion_that_started_before_the_reshard_follows_its_slot(cluster: TwoShards) -> None:
    node, cell = cluster.leader_of(0), cluster.moving[0]
    cluster.add(node, cell, 1)
    cluster.release()
    cluster.adopt()
    router = cluster.frontend(node)
    router.locator.is_all_local = True
    deletion = cluster.start(node, router.delete(cell))
    cluster.sleep(0.1)
    router.on_topology_change()
    assert cluster.result_of(deletion).value == b"true"


def test_session_read_needs_a_read_index_after_a_move_that_the_replica_may_have_missed(cluster: TwoShards) -> None:
    cluster.split()
    options = ObjectReadOptions(ConsistencyLevel.SESSION, token=cluster.add(0, cluster.moving[0], 1).token)
    node = cluster.leader_of(0)
    levels = [cluster.result_of(cluster.start_count(node, cluster.staying[0], options)).level for _ in range(2)]
    assert levels == [ConsistencyLevel.STRONG, ConsistencyLevel.SESSION]


def test_shard_without_a_quorum_is_named_and_does_not_block_the_other(cluster: TwoShards) -> None:
    cluster.split()
    cluster.add(0, cluster.moving[0], 1)
    cluster.sleep(0.2)
    for node in [node for node in cluster.replicas(1) if node not in cluster.replicas(0)]:
        cluster.nodes.kill(node)
    cluster.sleep(2)
    node, cell = cluster.outsider(1), cluster.moving[0]
    large = json.dumps({"n": 1, "more": "x" * 600_000}).encode()
    stuck = [
        cluster.start(node, cluster.frontend(node).call(cell, "add", large, timeout_s=1)),
        cluster.start(node, cluster.frontend(node).delete(cell, timeout_s=1)),
        cluster.start_count(node, cell, timeout_s=1),
    ]
    listing = cluster.start(node, cluster.frontend(node).list("cell", timeout_s=1))
    assert cluster.run(node, cluster.frontend(node).call(cluster.staying[0], "add", large)).value == b"1"
    assert cluster.result_of(cluster.start_count(node, cell, EVENTUAL)).value == b"1"
    for result in [*map(cluster.result_of, stuck), cluster.result_of(listing).result]:
        code, shard, message = failure_of(result)
        assert (code, shard) == ("unavailable", 1) and "shard 1 has no leader" in message


def test_request_that_must_not_be_resent_is_lost_with_its_leader(cluster: TwoShards) -> None:
    node, request = cluster.outsider(1), SubmitCommand(msgspec.msgpack.encode(Resolve(b"none", False)))
    client = cluster.frontend(node).client
    assert cluster.run(node, client.request(1, request, resend=False)).result is not None
    cluster.simulation.network.cut(node_host(cluster.leader_of(1)), node_host(node))
    with pytest.raises(RequestLost):
        cluster.run(node, client.request(1, request, resend=False))


def test_calls_reads_and_listings_wait_for_a_prepared_transaction(
    cluster: TwoShards, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Resolver, "tick", lambda *_: None)  # Recovery would release the locks.
    cluster.split()
    node, (existing, created, read_locked) = cluster.outsider(1), cluster.moving[:3]
    cluster.add(node, existing, 7)
    row = cluster.shard(cluster.leader_of(1), 1).store.objects.get(object_key(existing))
    assert row is not None
    attempt = Attempt(b"attempt", key_slot(cluster.staying[0].key), cluster.time_ms() + 60_000)
    commit = Commit(((object_key(read_locked), 0),), ((object_key(created), row[1]),))
    cluster.submit(1, Prepare(attempt, commit))
    cluster.submit(0, Commit((), attempt=attempt, participants=(1,)))
    calls = [
        cluster.start_count(node, created),
        cluster.start(node, cluster.frontend(node).call(created, "count", b"{}")),
    ]
    write, listing = cluster.start_add(node, read_locked), cluster.start(node, cluster.frontend(node).list("cell"))
    stale = cluster.result_of(cluster.start_count(node, created, EVENTUAL))
    assert (stale.value, stale.age_ms) == (b"0", None), "a read past a write lock cannot know its staleness"
    stale_page = cluster.result_of(cluster.start(node, cluster.frontend(node).list("cell", read_options=EVENTUAL)))
    assert stale_page.result.age_ms is None
    cluster.sleep(0.05)
    index = cluster.shard(cluster.leader_of(1), 1).group.session_token()
    code, shard, message = failure_of(cluster.result_of(cluster.start_add(node, created, timeout_s=0.3)))
    assert (code, shard) == ("unavailable", 1) and "locked" in message
    assert cluster.shard(cluster.leader_of(1), 1).group.session_token() == index, "the blocked write was retried"
    assert not any(task.done() for task in (*calls, write)) and not listing.done()
    cluster.submit(1, Resolve(attempt.id, True))
    assert [cluster.result_of(call).value for call in (*calls, write)] == [b"7", b"7", b"1"]
    assert created.key in cluster.result_of(listing).keys


def test_listing_has_each_key_once_while_slots_move(cluster: TwoShards) -> None:
    node = cluster.outsider(0)
    for call in [cluster.start_add(node, cell) for cell in CELLS]:
        cluster.result_of(call)

    async def list_all() -> list[str]:
        keys: list[str] = []
        while True:
            page = await cluster.frontend(node).list("cell", keys[-1] if keys else "", 7)
            keys += page.keys
            if not page.has_more:
                return keys
            assert len(page.keys) == 7

    cluster.release()
    listing = cluster.start(node, list_all())
    cluster.sleep(0.3)
    assert not listing.done()
    cluster.adopt()
    assert cluster.result_of(listing) == [cell.key for cell in CELLS]
    cluster.finish()
    deleted = cluster.moving[0]  # The source still has its row.
    cluster.run(node, cluster.frontend(node).delete(deleted))
    assert cluster.run(node, list_all()) == [cell.key for cell in CELLS if cell != deleted]
    browser = cluster.frontend(node).data_browser()
    assert len(cluster.run(node, browser.entries(b"", b"", b"cell/")).entries) == len(CELLS) - 1
    details = cluster.run(node, browser.item(f"cell/{cluster.moving[1].key}".encode()))
    assert details is not None and details.value is not None
    assert details.size_bytes == len(details.value)


def test_full_idempotency_cache_affects_only_its_shard() -> None:
    cluster = TwoShards(ObjectsConfig(idempotency_cache_bytes=2_000))
    cluster.split()
    node = cluster.outsider(1)
    results = [cluster.add(node, cluster.moving[0], 1, f"opaque-{number}") for number in range(5)]
    assert results[-1].problem is not None and results[-1].problem.name == "IdempotencyCacheFull"
    assert cluster.add(node, cluster.moving[0], 1, "opaque-0").value == b"1"
    assert cluster.add(node, cluster.staying[0], 1, "opaque-9").value == b"1"


def test_http_responses_name_the_leader_and_extend_the_token(cluster: TwoShards) -> None:
    cluster.split()
    node, leader = cluster.outsider(1), cluster.leader_of(1)

    async def scenario() -> None:
        listener = HttpListener(cluster.frontend(node), FrontendConfig(node_host(node), 8000))
        await listener.start()
        await listener.open()
        client = HttpClient(node_host(node), 8000)
        headers = {"content-type": "application/json", "quorate-require-leader": "true"}
        for cell in (cluster.staying[0], cluster.moving[0]):
            response = await client.request("POST", f"/cell/{cell.key}/add", headers, b'{"n":1}')
            headers["quorate-token"] = response.headers["quorate-token"]
        assert response.headers["quorate-shard"] == f"1; leader={leader}; map=2"
        token = parse_token(headers["quorate-token"])
        assert token.version == 2 and token.index_of(0) and token.index_of(1)
        assert len(json.loads((await client.request("GET", "/cell", headers)).body)["objects"]) == 2
        shards = json.loads((await client.request("GET", "/-/shards", {})).body)
        assert (shards["version"], shards["slots"]) == (2, [[0, 8192, 0], [8192, 16384, 1]])
        assert shards["leaders"]["1"] == leader
        await client.close()
        await listener.stop()

    cluster.run(node, scenario())
