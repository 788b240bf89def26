"""Tests the production client, HTTP listener and watches together, on simulated nodes that fail."""

from __future__ import annotations

import asyncio
from types import new_class
from typing import Any

import pytest

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.objects.execution.result import await_result
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.routing import watches
from quorate.services.objects.shard import ShardFrontend
from quorate.services.objects.store.commands import Commit, object_key
from quorate.services.objects.store.locks import locks_of
from quorate.services.objects.store.recent_writes import MAX_RECENT_WRITES, RecentWrites
from quorate.services.settings import ClientLimits
from quorate.simulation.harness.cluster import client_host, node_host
from tests.support.objects_cluster import APPLES, PEARS, Cell, ObjectsCluster, roll

pytestmark = pytest.mark.integration


class WatchedCluster(ObjectsCluster):
    """Simulated nodes with HTTP listeners that have room for 15 watches each, and two client machines."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.sleep(1.5)
        for node in self.routers():
            self.run(node, self._listen(node))
        self._clients = [self.simulation.boot(client_host(number), f"client-{number}") for number in range(2)]
        self._tasks: list[asyncio.Task[None]] = []

    async def _listen(self, node: int) -> None:
        config = FrontendConfig(node_host(node), 8000, limits=ClientLimits(max_connections=20))
        listener = HttpListener(self.frontend(node), config)
        await listener.start()
        await listener.open()

    def watch(self, *nodes: int, target: ObjectName = APPLES, client: int = 0) -> list[int | str]:
        """Start a watch, and return the list that receives its counts and its error."""
        seen: list[int | str] = []

        async def follow() -> None:
            # The garbage collector ends most of these coroutines, and it cannot run the exit of an `async with` block.
            objects = quorate.AsyncObjects([f"{node_host(node)}:8000" for node in nodes], timeout=2)
            try:
                async for cell in objects.watch(Cell, target.key):
                    seen.append(cell.count())  # noqa: PERF401
            except (quorate.Unavailable, quorate.InvalidCommand) as error:
                seen.append(str(error))
            await objects.close()

        self._tasks.append(self.simulation.start(self._clients[client], follow(), "watch"))
        self.wait_until(lambda: seen)
        return seen

    def set_isolated(self, node: int, is_isolated: bool) -> None:
        change = self.simulation.network.cut if is_isolated else self.simulation.network.heal
        for other in self.routers().keys() - {node}:
            change(node_host(node), node_host(other))
            change(node_host(other), node_host(node))


@pytest.mark.parametrize("fault", ["partition", "freeze"])
def test_watch_leaves_a_failed_node_or_reports_the_outage(fault: str) -> None:
    cluster = WatchedCluster()
    failed, healthy = cluster.leader, cluster.follower
    seen, stranded = cluster.watch(failed, healthy), cluster.watch(failed)
    if fault == "partition":
        cluster.set_isolated(failed, True)
    else:
        cluster.nodes.machine(failed).pause()
    cluster.add(healthy, APPLES, 1)
    cluster.wait_until(lambda: seen == [0, 1], 8)
    cluster.wait_until(lambda: "no node could serve the watch" in str(stranded[-1]))


def test_watch_on_a_lagging_node_starts_with_the_latest_state() -> None:
    cluster = WatchedCluster()
    leader, follower = cluster.leader, cluster.follower
    cluster.add(follower, APPLES, 1)
    cluster.set_isolated(follower, True)
    cluster.add(leader, APPLES, 1)
    cluster.simulation.after(0.1, lambda: cluster.set_isolated(follower, False))
    assert cluster.watch(follower) == [2]


def test_watch_follows_its_object_to_shards_on_other_nodes() -> None:
    cluster = WatchedCluster(node_count=4)
    target = next(ObjectName("cell", key) for key in "abcdefgh" if key_slot(key) > 8_192)
    seen = [cluster.watch(node, target=target) for node in range(4)]
    cluster.reshard(2, 3)
    assert len(cluster.replicas(cluster.frontend(0).locator.owner(key_slot(target.key)))) == 3
    cluster.add(0, target, 1)
    cluster.wait_until(lambda: seen == 4 * [[0, 1]], 1)
    cluster.reshard(1)
    cluster.add(0, target, 1)
    cluster.wait_until(lambda: seen == 4 * [[0, 1, 2]], 1)


def test_watch_sees_a_write_that_arrives_in_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    restored: list[ShardFrontend] = []
    monkeypatch.setattr(watches, "POLL_TIMEOUT_S", 600)  # A timeout would cause a read too.
    monkeypatch.setattr(ShardFrontend, "on_restored", lambda shard: restored.append(shard))
    cluster = WatchedCluster()
    leader, follower = cluster.leader, cluster.follower
    seen = cluster.watch(follower)
    cluster.sleep(0.2)
    cluster.set_isolated(follower, True)
    cluster.sleep(3)
    cluster.simulation.network.reset(node_host(leader), node_host(follower))
    cluster.add(leader, APPLES, 1)
    for size in range(30_000, 30_020):
        cluster.run(leader, cluster.frontend(leader).call(PEARS, "grow", b'{"bytes":%d}' % size))
        cluster.sleep(0.1)
    cluster.set_isolated(follower, False)
    cluster.wait_until(lambda: seen == [0, 1])
    assert restored


def test_slow_read_neither_hides_a_write_nor_reaches_a_later_watcher(monkeypatch: pytest.MonkeyPatch) -> None:
    async def delayed_result(start: Any) -> Any:
        return await asyncio.sleep(0.5, await await_result(start))

    monkeypatch.setattr(watches, "await_result", delayed_result)
    cluster = WatchedCluster(node_count=1)
    seen = cluster.watch(0)

    def write_during_a_read() -> None:
        cluster.sleep(2)
        cluster.add(0, APPLES, 1)
        cluster.sleep(0.1)
        cluster.add(0, APPLES, 1)

    write_during_a_read()
    cluster.wait_until(lambda: seen == [0, 1, 2], 5)
    write_during_a_read()
    assert cluster.watch(0) == [4]


def test_watch_fails_while_its_object_stays_locked() -> None:
    cluster = WatchedCluster(node_count=1)
    seen = cluster.watch(0)
    cluster.sleep(1)
    cluster.shard(0).store.locks.acquire(locks_of(Commit((), ((object_key(APPLES), None),))))
    cluster.wait_until(lambda: "stayed locked" in str(seen[-1]))


def test_one_client_cannot_take_all_watches() -> None:
    cluster = WatchedCluster(node_count=1)
    greedy = [cluster.watch(0) for _ in range(16)]
    assert "too many watches" in str(greedy.pop())
    seen = cluster.watch(0, client=1)
    cluster.add(0, APPLES, 1)
    cluster.wait_until(lambda: "too many watches" in str(greedy[-1]))
    assert [*greedy[:-1], seen] == 15 * [[0, 1]]


def test_watches_see_a_transaction_across_idle_shards() -> None:
    cluster = WatchedCluster(node_count=4)
    cluster.reshard(2, 3)
    source, target = min("abcdefgh", key=key_slot), max("abcdefgh", key=key_slot)
    cluster.add(0, ObjectName("cell", source), 5)
    cluster.sleep(10)
    seen = [cluster.watch(node, target=ObjectName("cell", key)) for node in range(4) for key in (source, target)]
    cluster.sleep(5)
    cluster.move(0, source, target, 2)
    cluster.wait_until(lambda: seen == 4 * [[5, 3], [0, 2]], 1)


def test_watch_ends_when_new_code_forbids_reads() -> None:
    cluster = WatchedCluster(served=[roll])  # Node 0 keeps this code, so it uses node 1's rules for cells.

    def roll_out(cell: type) -> None:
        cluster.code = UserCode([roll, cell])
        cluster.nodes.kill(1)
        cluster.boot(1)
        cluster.sleep(4)

    roll_out(Cell)
    seen = cluster.watch(0)
    cluster.add(1, APPLES, 1)
    cluster.wait_until(lambda: seen == [0, 1])
    cluster.sleep(1)
    roll_out(new_class("Cell", (Cell,), {"allow_read": False}))
    assert "does not allow" in str(cluster.watch(0))
    cluster.add(1, APPLES, 1)
    cluster.wait_until(lambda: len(seen) > 2)
    assert "does not allow" in str(seen[2])


def test_new_watchers_do_not_pause_an_idle_object(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "PAUSE_PER_WATCHER_S", 0.02)
    cluster = WatchedCluster(node_count=1)
    seen = [cluster.watch(0) for _ in range(15)]
    cluster.add(0, APPLES, 1)
    cluster.wait_until(lambda: seen == 15 * [[0, 1]], 0.15)


def test_recording_stops_when_nothing_reads_it() -> None:
    writes = RecentWrites()
    assert writes.keys_after(None, 5) is None
    writes.add(6, [b"a"])
    assert [writes.keys_after(revision, 6) for revision in (4, 5, 6, 7)] == [None, [b"a"], [], None]
    writes.add(7, [b"b"] * (MAX_RECENT_WRITES + 1))
    assert not writes.is_recording
    assert writes.keys_after(6, 7) is None


def test_one_late_poll_causes_no_read_and_hides_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    def count_read(start: Any) -> Any:
        reads.append(start)
        return await_result(start)

    async def time_out_once(*_: object) -> None:
        monkeypatch.setattr(client, "request_any", request_any)
        await asyncio.sleep(60)

    reads: list[object] = []
    cluster = WatchedCluster(node_count=1)
    seen, _ = cluster.watch(0), cluster.watch(0, target=PEARS)
    cluster.sleep(1)
    client = cluster.frontend(0).watches._client
    request_any = client.request_any
    monkeypatch.setattr(watches, "await_result", count_read)
    monkeypatch.setattr(client, "request_any", time_out_once)
    cluster.wait_until(lambda: client.request_any is request_any)
    cluster.add(0, APPLES, 1)
    cluster.sleep(2 * watches.POLL_TIMEOUT_S)
    assert (seen, len(reads)) == ([0, 1], 1)


def test_costly_object_is_sent_rarely_but_at_once_to_a_new_watcher(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "HOLD_PER_WATCHER_S", 10)  # As for a thousand watchers of a large state.
    cluster = WatchedCluster(node_count=1)
    seen = cluster.watch(0)
    for _ in range(3):
        cluster.add(0, APPLES, 1)
        cluster.sleep(1.5)
    assert (cluster.watch(0), seen) == ([3], [0])
    cluster.wait_until(lambda: seen == [0, 3], 10)
