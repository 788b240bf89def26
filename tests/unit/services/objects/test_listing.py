"""Lists of many objects are made in pieces, a few at a time."""

from __future__ import annotations

import asyncio
import json

from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import DoorConfig
from quorate.services.objects.http import LISTS_AT_ONCE, LOOKED_AT_ONCE, HttpFront
from quorate.simulation.harness.cluster import host_of
from tests.support.objects_cluster import Cluster


def test_many_lists_at_once_look_at_few_objects_at_a_time() -> None:
    cluster = Cluster()
    for number in range(120):
        cluster.add(0, ObjectName("cell", f"{number:03}"), 1)
    cluster.pace.longest_s = 0.0001
    door = cluster.door(0)
    most = 0

    async def work() -> None:
        nonlocal most
        front = HttpFront(door, DoorConfig(host_of(0), 8000))
        await front.start()
        await front.open()
        client = HttpClient(host_of(0), 8000)
        lists = [asyncio.ensure_future(client.request("GET", "/cell?limit=100", {})) for _ in range(10)]
        while not all(one.done() for one in lists):
            most = max(most, door.summary()["running_requests"])
            await asyncio.sleep(0.0001)
        assert [len(json.loads(one.result().body)["objects"]) for one in lists] == [100] * 10
        await client.close()
        await front.stop()

    cluster.run(0, work())
    assert 0 < most <= LISTS_AT_ONCE * LOOKED_AT_ONCE
