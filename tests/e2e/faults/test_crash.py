"""Tests that no acknowledged write is lost when random nodes, or all nodes, are killed with SIGKILL under load.

QUORATE_CRASH_SECONDS sets the duration (`make crash` uses two minutes). QUORATE_CRASH_SEED repeats the random choices
of an earlier run, but not its timing.

Written data survives SIGKILL in the page cache, so the syncs are verified separately in test_durability.
"""

from __future__ import annotations

import os
import random
import signal
import time

import pytest

from tests.support.deadlines import scaled
from tests.support.e2e.background_writer import Writer, check_nothing_is_lost, writing_in_background
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, pause
from tests.support.fixtures.process_cluster import MakeCluster

CRASH_SECONDS = float(os.environ.get("QUORATE_CRASH_SECONDS", "6"))
SEED = int(os.environ.get("QUORATE_CRASH_SEED", random.randrange(1 << 32)))
PHASE_SECONDS = 5.0
WRITERS = 4

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scaled(4 * CRASH_SECONDS + 240))]


def kill_random_nodes(cluster: Cluster, rng: random.Random, seconds: float) -> int:
    """Kill and restart nodes for `seconds`, and return the number of kills. All nodes are running afterwards."""
    kills = 0
    deadline_s = time.monotonic() + seconds
    while time.monotonic() < deadline_s:
        pause(rng.uniform(0.05, 0.8))
        kind = rng.choice(["one", "one", "leader", "two", "all"])
        if kind == "leader":
            victims = [cluster.leader()]
        else:
            victims = rng.sample(cluster.nodes, {"one": 1, "two": 2, "all": 3}[kind])
        for node in victims:
            node.send(signal.SIGKILL)
        for node in victims:
            node.kill()
        kills += len(victims)
        pause(rng.choice([0.0, 0.0, 0.2, 1.0]))
        for node in rng.sample(victims, len(victims)):
            cluster.start_node(node)
        if rng.random() < 0.7:
            cluster.leader()
    return kills


def test_acknowledged_writes_survive_kill_9(make_cluster: MakeCluster) -> None:
    print(f"QUORATE_CRASH_SEED={SEED}")
    rng = random.Random(SEED)
    cluster = make_cluster(settings={**SMALL_STORAGE, "replication": {"max_log_cache_bytes": 1 << 16}}).start()
    writers = [Writer(cluster, f"writer-{i}") for i in range(WRITERS)]
    phases = max(2, round(CRASH_SECONDS / PHASE_SECONDS))
    kills = 0
    for phase in range(phases):
        with writing_in_background(writers):
            kills += kill_random_nodes(cluster, rng, CRASH_SECONDS / phases)
            cluster.wait_ready()
        check_nothing_is_lost(cluster, writers)
        for writer in writers:
            writer.begin_phase(phase + 1)
    acknowledged = sum(writer.acknowledged() for writer in writers)
    unknown = sum(writer.unknown() for writer in writers)
    snapshots = [node.log_text().count("installed the snapshot") for node in cluster.nodes]
    torn = sum(node.log_text().count("truncated a torn tail") for node in cluster.nodes)
    print(
        f"{kills} kills in {phases} phases, {acknowledged} acknowledged writes all there, "
        f"{unknown} of unknown outcome, "
        f"{sum(snapshots)} snapshots sent, {torn} torn tails"
    )
    assert kills >= phases and acknowledged > 100 * phases and unknown > 0
