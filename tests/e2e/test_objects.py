"""Tests for replicated objects on real nodes while the leader is killed repeatedly.

Set BANK_SECONDS=120 for a longer run.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from pathlib import Path
from random import Random

import pytest

import quorate
from tests.support.e2e import bank
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

ACCOUNTS = 1_000
CLIENTS = 16
SECONDS = float(os.environ.get("BANK_SECONDS", "6"))
KILL_EVERY_S = 3.0


class Ledger:
    """The balances and statistics of all acknowledged transfers."""

    def __init__(self) -> None:
        self.money = Counter[str]()
        self.transfers = 0
        self.longest_s = 0.0


async def transfer(urls: list[str], ledger: Ledger, random: Random, deadline_s: float) -> None:
    async with quorate.AsyncObjects(random.sample(urls, len(urls)), timeout=READY_TIMEOUT_S) as objects:
        while (started_s := time.monotonic()) < deadline_s:
            source, target = (f"a{number}" for number in random.sample(range(ACCOUNTS), 2))
            amount = random.randrange(100)
            # However often the client retries, the outcome must be known and the transfer must be applied only once.
            await objects.run(bank.transfer, source, target, amount)
            ledger.longest_s = max(ledger.longest_s, time.monotonic() - started_s)
            ledger.money[source] -= amount
            ledger.money[target] += amount
            ledger.transfers += 1


async def kill_leaders(cluster: Cluster, deadline_s: float, killed: list[int]) -> None:
    while time.monotonic() < deadline_s - KILL_EVERY_S / 2:
        await asyncio.sleep(KILL_EVERY_S)
        leader = await asyncio.to_thread(cluster.leader)
        leader.kill()
        cluster.start_node(leader)
        # A quorum needs two of the three nodes, so wait for this one to recover before killing the next.
        await asyncio.to_thread(cluster.wait_ready)
        killed.append(leader.node)


def test_transfers_apply_exactly_once_while_leaders_are_killed(make_cluster: MakeCluster) -> None:
    code = {"objects": {"code": str(Path(bank.__file__))}}
    cluster = make_cluster(3, code, services=["objects"]).start()
    cluster.wait_ready()
    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
    ledger = Ledger()

    killed: list[int] = []

    async def work() -> dict[str, int]:
        deadline_s = time.monotonic() + SECONDS
        clients = [transfer(urls, ledger, Random(number), deadline_s) for number in range(CLIENTS)]
        await asyncio.gather(kill_leaders(cluster, deadline_s, killed), *clients)
        async with quorate.AsyncObjects(urls, timeout=READY_TIMEOUT_S) as objects:
            return {account.key: account.money async for account in objects.list(bank.Account)}

    balances = asyncio.run(work())
    print(f"{ledger.transfers} transfers, {len(killed)} leaders killed, longest wait {ledger.longest_s:.2f} s")
    assert killed and ledger.transfers > 100
    # A transfer of zero does not create an account.
    assert {key: money for key, money in balances.items() if money} == {
        k: money for k, money in ledger.money.items() if money
    }
    assert sum(balances.values()) == 0


def test_client_fails_over_from_node_without_leader(make_cluster: MakeCluster) -> None:
    code = {"objects": {"code": str(Path(bank.__file__))}}
    healthy = make_cluster(1, code, services=["objects"]).start()
    broken = make_cluster(2, code, services=["objects"]).start()
    healthy.wait_ready()
    isolated = broken.wait_ready()
    urls = [f"http://{node.config.listen['objects']}" for node in (isolated, healthy.nodes[0])]
    # A second cluster stands in for the majority, because only the client's choice of node is under test.
    follower = next(node for node in broken.nodes if node is not isolated)
    follower.suspend()
    # The node accepts the first call while it is still the leader, and rejects the second one immediately.
    for _ in range(2):
        with quorate.Objects(urls, timeout=READY_TIMEOUT_S) as objects:
            objects.run(bank.transfer, "a", "b", 1)
    follower.kill()
    with quorate.Objects(urls[0], timeout=1) as objects, pytest.raises(quorate.Unavailable):
        objects.run(bank.transfer, "a", "b", 1)
