"""A worker, its child and three nodes keep their size while jobs flow at full speed.

QUORATE_JOB_SECONDS overrides the duration of 15 minutes.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable

import pytest
import yaml

import quorate
from quorate.node.host.memory_limit import quota_bytes
from tests.support.e2e import job_app as app
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, pause, running
from tests.support.e2e.job_app import Journal
from tests.support.e2e.job_workers import READY, Worker, wait_until_drained
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.paths import ROOT
from tests.support.process_state import resident_bytes

pytestmark = [pytest.mark.processes, pytest.mark.soak, pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")]

DURATION_S = float(os.environ.get("QUORATE_JOB_SECONDS", "900"))
SAMPLES = 30
PRODUCERS = 256
JOBS_PER_ROUND = 8
"""For each producer. At most two rounds are unfinished, which bounds the backlog."""
PAYLOAD = "x" * 1024


def chart_quota_bytes(cluster: Cluster) -> int:
    """Return the quota that a node with default settings has under the Helm chart's memory limit."""
    limit = yaml.safe_load((ROOT / "deploy/helm/quorate/values.yaml").read_text())["core"]["resources"]["limits"]
    return quota_bytes(cluster.nodes[0].config, int(limit["memory"].removesuffix("Gi")) << 30)


class Load:
    """Keeps a few thousand blocking and async jobs in a queue."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.submitted = 0

    def run(self, stopping: threading.Event) -> None:
        asyncio.run(self._produce(stopping))

    async def _produce(self, stopping: threading.Event) -> None:
        async def produce(queue: quorate.AsyncQueue) -> None:
            for _ in range(JOBS_PER_ROUND // 2):
                await queue.submit(app.discard, PAYLOAD)
                await queue.submit(app.discard_async, PAYLOAD)

        async with quorate.AsyncClient(self._address, timeout=READY_TIMEOUT_S) as client:
            queue = client.queue("default")
            previous = await queue.submit(app.discard, "")
            while not stopping.is_set():
                await asyncio.gather(*[produce(queue) for _ in range(PRODUCERS)])
                await previous.wait(READY_TIMEOUT_S)
                previous = await queue.submit(app.discard, "")
                self.submitted += PRODUCERS * JOBS_PER_ROUND


@pytest.mark.timeout(DURATION_S + 600)
@pytest.mark.usefixtures("new_interpreters")
def test_memory_is_flat_at_full_speed(
    make_cluster: MakeCluster, start_worker: Callable[..., Worker], journal: Journal
) -> None:
    quota = chart_quota_bytes(make_cluster(1))
    cluster = make_cluster(3, {"limits": {"quota_bytes": quota}}, services=["etcd"]).start()
    address = ",".join(str(node.config.listen["etcd"]) for node in cluster.nodes)
    worker, load = start_worker(address), Load(address)
    with quorate.Client(address, timeout=READY_TIMEOUT_S) as client:
        client.queue("default").submit(app.work, journal.path, "").wait(READY_TIMEOUT_S)
        pids = {"worker": worker.pid, "child": journal.events("start")[0].pid}
        pids |= {f"node {node.node}": node.pid for node in cluster.nodes}
        sizes_mib: dict[str, list[float]] = {name: [] for name in pids}
        submitted, start_s = [0], time.monotonic()
        with running(load.run):
            for _ in range(SAMPLES):
                pause(DURATION_S / SAMPLES)
                submitted.append(load.submitted)
                for name, pid in pids.items():
                    sizes_mib[name].append(resident_bytes(pid) / (1 << 20))
                report = ", ".join(f"{name} {sizes[-1]:.0f}" for name, sizes in sizes_mib.items())
                print(f"{time.monotonic() - start_s:4.0f} s: {load.submitted} jobs; MiB: {report}", flush=True)
        wait_until_drained(client, "default")
    print(f"{submitted[-1] / DURATION_S:.0f} jobs/s with a quota of {quota >> 20} MiB")
    assert worker.log_text().count(READY) == 1
    middle, last = slice(SAMPLES // 3, 2 * SAMPLES // 3), slice(2 * SAMPLES // 3, None)
    grown = {name for name, sizes in sizes_mib.items() if max(sizes[last]) > 1.1 * max(sizes[middle]) + 2}
    assert not grown & {"worker", "child"}
    # A node grows until compaction begins, at three quarters of the quota. Each job is stored when it is added and
    # when it is taken, and a key has an overhead of 256 bytes.
    history_bytes = 2 * (len(PAYLOAD) + 256) * submitted[middle.stop]
    assert history_bytes > quota * 3 // 4, "the run was too short to fill the nodes' history"
    assert not grown
