"""Tests that object listings are read in batches, with limited concurrency."""

from __future__ import annotations

import asyncio
import json

import pytest

from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import FrontendConfig
from quorate.services.objects.http.common import LIST_READ_BATCH_SIZE, MAX_CONCURRENT_LISTS
from quorate.services.objects.http.listener import HttpListener
from quorate.simulation.harness.cluster import node_host
from tests.support.objects_cluster import ObjectsCluster


@pytest.mark.integration
def test_concurrent_listings_read_a_bounded_number_of_objects() -> None:
    cluster = ObjectsCluster()
    for number in range(120):
        cluster.add(0, ObjectName("cell", f"{number:03}"), 1)
    cluster.process_behavior.max_step_s = 0.0001
    frontend = cluster.frontend(0)
    max_running = 0

    async def scenario() -> None:
        nonlocal max_running
        listener = HttpListener(frontend, FrontendConfig(node_host(0), 8000))
        await listener.start()
        await listener.open()
        client = HttpClient(node_host(0), 8000)
        list_tasks = [asyncio.ensure_future(client.request("GET", "/cell?limit=100", {})) for _ in range(10)]
        while not all(task.done() for task in list_tasks):
            max_running = max(max_running, frontend.stats()["running_requests"])
            await asyncio.sleep(0.0001)
        assert [len(json.loads(task.result().body)["objects"]) for task in list_tasks] == [100] * 10
        await client.close()
        await listener.stop()

    cluster.run(0, scenario())
    assert 0 < max_running <= MAX_CONCURRENT_LISTS * LIST_READ_BATCH_SIZE
