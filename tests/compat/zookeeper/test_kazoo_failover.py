"""Tests that kazoo's unmodified recipes keep working while leaders are killed."""

from __future__ import annotations

import bisect
import itertools
import os
import re
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import BadVersionError, ConnectionLoss, OperationTimeoutError, SessionExpiredError

import quorate
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, eventually, pause, running
from tests.support.e2e.up_command import UpCommand

pytestmark = pytest.mark.processes

KILLS = 3
UNKNOWN_OUTCOME = (ConnectionLoss, OperationTimeoutError, SessionExpiredError)


class CountingClient(KazooClient):  # type: ignore[misc]
    """A kazoo client that counts `set` calls with an unknown outcome, which kazoo's recipes retry silently."""

    unknown_sets = 0

    def set(self, path: str, value: bytes, version: int = -1) -> Any:
        try:
            return super().set(path, value, version)
        except UNKNOWN_OUTCOME:
            self.unknown_sets += 1
            raise


class GuardedResource:
    """A resource protected by a lock. `use` raises AssertionError on concurrent use or a stale fencing token."""

    def __init__(self) -> None:
        self._busy = threading.Lock()
        self._last_token = 0
        self.uses = 0
        self.users: set[str] = set()

    def use(self, user: str, token: int) -> None:
        """Use the resource.

        `token` is the zxid that created the holder's lock znode, so it increases with each holder.
        """
        assert self._busy.acquire(blocking=False), f"{user} holds the lock at the same time as another client"
        try:
            assert token > self._last_token, f"{user} used token {token} after {self._last_token}"
            self._last_token = token
            pause(0.002)
            self.uses += 1
            self.users.add(user)
        finally:
            self._busy.release()


class WriteGapMonitor:
    """Writes to the cluster as fast as possible and records when each write is acknowledged."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.acknowledged_s: list[float] = []

    def write(self, stopping: threading.Event) -> None:
        client = self._cluster.client()
        client.ensure_path("/gaps")
        while not stopping.is_set():
            try:
                client.set("/gaps", b"x")
            except UNKNOWN_OUTCOME:
                pause(0.005)
            else:
                self.acknowledged_s.append(time.monotonic())

    def longest_gap_since(self, moment_s: float) -> float:
        """Return the longest gap between acknowledgements in seconds, starting from the last one before `moment_s`."""
        acknowledged_s = list(self.acknowledged_s)
        first = bisect.bisect(acknowledged_s, moment_s) - 1
        return max(after - before for before, after in itertools.pairwise(acknowledged_s[first:]))


def kill_leaders(cluster: Cluster, monitor: WriteGapMonitor) -> list[float]:
    """Kill the leader repeatedly, restarting it each time, and return the resulting write gaps in seconds."""
    gaps = []
    for _ in range(KILLS):
        leader = cluster.wait_ready()
        count = len(monitor.acknowledged_s)
        eventually(lambda count=count: len(monitor.acknowledged_s) > count + 10, "writes are acknowledged")  # type: ignore[misc]
        killed_s = time.monotonic()
        leader.kill()
        count = len(monitor.acknowledged_s)
        eventually(lambda count=count: len(monitor.acknowledged_s) > count + 20, "writes resume")  # type: ignore[misc]
        gaps.append(monitor.longest_gap_since(killed_s))
        cluster.start_node(leader)
    return gaps


def test_recipes_keep_working_when_leaders_are_killed(cluster: Cluster) -> None:
    guarded, elected = GuardedResource(), GuardedResource()
    counters: list[CountingClient] = []
    increments: list[int] = []

    def lock_and_use(stopping: threading.Event) -> None:
        client = cluster.client()
        name = f"contender-{client.client_id[0]:x}"
        lock = client.Lock("/printer", name)
        while not stopping.is_set():
            with lock:
                token = client.retry(client.exists, f"/printer/{lock.node}").czxid
                guarded.use(name, token)

    def campaign(stopping: threading.Event) -> None:
        client = cluster.client()
        name = f"candidate-{client.client_id[0]:x}"
        election = client.Election("/president", name)

        def lead() -> None:
            token = client.retry(client.exists, f"/president/{election.lock.node}").czxid
            elected.use(name, token)

        while not stopping.is_set():
            election.run(lead)

    def count(stopping: threading.Event) -> None:
        client = cluster.client(client_class=CountingClient)
        counters.append(client)
        counter = client.Counter("/count")
        while not stopping.is_set():
            counter += 1
            increments.append(1)

    monitor = WriteGapMonitor(cluster)
    with (
        running(lock_and_use, count=4),
        running(campaign, count=2),
        running(count, count=2),
        running(monitor.write),
    ):
        eventually(lambda: guarded.uses > 10 and elected.uses > 5 and len(increments) > 10, "all recipes work")
        gaps = kill_leaders(cluster, monitor)
        uses = guarded.uses, elected.uses, len(increments)
        eventually(
            lambda: guarded.uses > uses[0] + 8 and elected.uses > uses[1] + 4 and len(increments) > uses[2] + 4,
            "all recipes work after the kills",
        )

    cluster.wait_ready()
    unknown = sum(client.unknown_sets for client in counters)
    values = [int(client.get("/count")[0]) for client in synced_clients(cluster, "/count")]
    print(
        f"gaps {', '.join(f'{gap:.3f}' for gap in gaps)} s; {guarded.uses} uses of the lock by {len(guarded.users)}, "
        f"{elected.uses} terms, {len(increments)} increments, {unknown} sets of unknown outcome, counter {values}"
    )
    assert statistics.median(gaps) < 1.0, f"writes stalled for {gaps} s"
    assert len(guarded.users) == 4 and len(elected.users) == 2, (
        "every contender must have held the lock or the leadership"
    )
    assert len(set(values)) == 1, "the nodes disagree"
    assert len(increments) <= values[0] <= len(increments) + unknown


def synced_clients(cluster: Cluster, path: str) -> Iterator[Any]:
    """Yield one client per node, after syncing that node."""
    for node in cluster.nodes:
        client = cluster.client([node])
        client.sync(path)
        yield client


def test_lock_waiters_keep_fifo_order_across_failover(cluster: Cluster) -> None:
    first = cluster.client()
    held_lock = first.Lock("/queue", "first")
    held_lock.acquire()
    served: list[str] = []
    threads = []
    for i in range(4):
        name = f"waiter-{i}"
        lock = cluster.client().Lock("/queue", name)

        def acquire_and_release(lock: Any = lock, name: str = name) -> None:
            with lock:
                served.append(name)

        thread = threading.Thread(target=acquire_and_release, daemon=True)
        thread.start()
        threads.append(thread)
        eventually(lambda i=i: len(first.Lock("/queue").contenders()) == i + 2, f"{name} waits")  # type: ignore[misc]
    leader = cluster.leader()
    leader.kill()
    assert served == [], "no waiter may acquire the lock while it is held"
    held_lock.release()
    for thread in threads:
        thread.join(READY_TIMEOUT_S)
    assert served == [f"waiter-{i}" for i in range(4)]


def test_lock_of_killed_client_passes_to_next_contender(cluster: Cluster) -> None:
    program = (
        "import sys, threading; from kazoo.client import KazooClient; c = KazooClient(sys.argv[1], timeout=2); "
        "c.start(); c.Lock('/shared', 'dies').acquire(); print('held', flush=True); threading.Event().wait()"
    )
    hosts = ",".join(node.address for node in cluster.nodes)
    with subprocess.Popen([sys.executable, "-c", program, hosts], stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None and holder.stdout.readline() == "held\n"
        client = cluster.client()
        assert not client.Lock("/shared", "polite").acquire(blocking=False)
        holder.kill()
    lock = client.Lock("/shared", "heir")
    assert lock.acquire(timeout=READY_TIMEOUT_S)
    assert lock.contenders() == ["heir"]


def test_conditional_write_is_never_applied_twice(cluster: Cluster) -> None:
    """In a typical compare-and-set loop, every acknowledged write counts exactly once, even across a failover."""
    cluster.client().create("/balance", b"0")
    acknowledged: list[int] = []
    unknown: list[int] = []

    def deposit(stopping: threading.Event) -> None:
        client = cluster.client()
        while not stopping.is_set():
            try:
                data, stat = client.get("/balance")
                client.set("/balance", str(int(data) + 1).encode(), stat.version)
                acknowledged.append(1)
            except BadVersionError:
                continue
            except UNKNOWN_OUTCOME:
                unknown.append(1)
                pause(0.01)

    with running(deposit, count=3):
        eventually(lambda: len(acknowledged) > 30, "deposits are made")
        cluster.leader().kill()
        count = len(acknowledged)
        eventually(lambda: len(acknowledged) > count + 30, "deposits resume")
    data, stat = cluster.client().get("/balance")
    assert stat.version == int(data), "each deposit must increment the version once"
    assert len(acknowledged) <= int(data) <= len(acknowledged) + len(unknown)


# --- the README example, run with `quorate up` ------------------------------------------------


@pytest.fixture
def up(tmp_path: Path) -> Iterator[UpCommand]:
    command = UpCommand(tmp_path)
    command.start()
    yield command
    command.stop()


def test_lock_survives_the_kill_command_printed_by_up(up: UpCommand) -> None:
    text = up.wait_until_ready()
    [address] = re.findall(r"get greeting --url (\S+)", text)
    [victim] = re.findall(r"kill -9 (\d+)", text)
    with quorate.Client(address) as client, client.lock("printer") as lock:
        os.kill(int(victim), signal.SIGKILL)
        assert [holder.token for holder in lock.holders()] == [lock.token], "the lock must survive the failover"
        eventually(lambda: "was restarted" in up.log_text(), "`quorate up` restarts the node")
    assert up.stop(signal.SIGINT) == 0, up.log_text()
    assert "All nodes are stopped." in up.log_text()
