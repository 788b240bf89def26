"""Tests for Flexible Paxos on simulated nodes: separate commit and election quorum sizes, and a fixed membership."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ServerError, ZooKeeperError
from quorate.net.http1.messages import Response, StreamingResponse
from quorate.node.rejoin import can_resync
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of, retry

pytestmark = pytest.mark.integration


def write(cluster: ZooKeeperCluster, path: str, limit_s: float = 10.0) -> None:
    """Create a znode, retrying after errors. Raises `TimeoutError` if that takes longer than `limit_s`."""

    async def work() -> None:
        client = ZooKeeperClient(cluster.client_addresses(), cluster.random, 4_000)
        try:
            async with asyncio.timeout(limit_s):
                await retry(client.start, ZooKeeperError)
                await retry(lambda: client.create(path, b""), ZooKeeperError)
        finally:
            client.abandon()

    cluster.run(work())


def test_two_of_five_nodes_commit_and_four_elect() -> None:
    cluster = ZooKeeperCluster(5, protocol="paxos:4+2")
    leader = cluster.start_all()
    write(cluster, "/all")
    followers = [node for node in cluster.initial_members if node != leader]
    for node in followers[1:]:
        cluster.kill(node)
    write(cluster, "/two")
    cluster.kill(leader)
    cluster.start(followers[1])
    cluster.start(followers[2])
    with pytest.raises(TimeoutError):
        write(cluster, "/three")
    cluster.start(followers[3])
    assert cluster.wait_for_leader() in followers
    write(cluster, "/four")
    cluster.start(leader)
    cluster.wait_for(lambda: len({cluster.applied_index(node) for node in cluster.initial_members}) == 1 or None)
    assert all(cluster.stores[node].tree.get(b"/two") is not None for node in cluster.initial_members)
    assert len(cluster.store_digests()) == 1
    assert {group.protocol for node in cluster.nodes.values() for group in node.status().groups} == {"paxos:4+2"}
    cluster.close()


def test_writes_are_rejected_if_no_commit_quorum_has_disk_space() -> None:
    cluster = ZooKeeperCluster(5, protocol="paxos:2+4")
    leader = cluster.start_all()
    full = [node for node in cluster.initial_members if node != leader][:2]
    for node in full:
        cluster.disks[node].capacity_bytes = cluster.disks[node].used_bytes()
    outcomes: list[str] = []

    async def fill() -> None:
        client = ZooKeeperClient([endpoint_of(leader)], cluster.random, 20_000)
        await client.start()
        for number in range(400):
            try:
                async with asyncio.timeout(10):
                    await client.create(f"/{number}", bytes(500))
            except ServerError:
                outcomes.append("rejected")
                break
        client.abandon()

    cluster.run(fill())
    assert outcomes == ["rejected"], "only three of five nodes have disk space, but a commit needs four"
    for node in full:
        cluster.disks[node].capacity_bytes = None
    cluster.pass_time(5.0)
    write(cluster, "/on")
    cluster.close()


def test_membership_cannot_change_with_fixed_quorum_sizes() -> None:
    cluster = ZooKeeperCluster(3, protocol="zookeeper=paxos:3+1", spares=1)
    leader = cluster.start_all()
    responses: list[Response | StreamingResponse] = []

    async def request_change() -> None:
        change = cluster.nodes[leader].operations.routes()["POST", "/members"]
        pending = change({"change": "add", "node": 3, "address": cluster.peer_address(3)})
        assert isinstance(pending, Awaitable)
        responses.append(await pending)

    cluster.simulation.start(cluster.machine(leader), request_change())
    cluster.pass_time(0.1)
    assert isinstance(responses[0], Response)
    problem = json.loads(responses[0].body)["problem"]
    assert "fixed quorum sizes (3 nodes to elect, 1 to commit)" in problem
    assert "its membership cannot be changed" in problem

    # A node that has lost its data directory is not readmitted either, because it would count as a different voter.
    follower = next(node for node in cluster.initial_members if node != leader)
    cluster.kill(follower)
    assert not can_resync(cluster.config(follower), cluster.disks[follower])
    cluster.wipe(follower)
    cluster.start_and_wait(follower)
    cluster.pass_time(5.0)
    status = cluster.nodes[follower].status()
    assert status.state == "joining"
    assert "has a different data directory: this cluster has fixed quorum sizes" in str(status.waiting_for)
    write(cluster, "/on")
    assert not cluster.nodes[leader].members.pending_groups()
    cluster.close()
