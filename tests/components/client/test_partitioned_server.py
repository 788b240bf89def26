"""Tests that clients fail over when their node is reachable but partitioned from the rest of the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from random import Random

import pytest

import quorate
from quorate.testing.cluster import Cluster
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.e2e.cluster import eventually

pytestmark = pytest.mark.processes


def rejects_writes(address: str) -> bool | None:
    """Return True once the node knows that it has no leader."""
    with quorate.Client(address, timeout=0.5) as client:
        try:
            client.put("probe", "")
        except quorate.Unavailable as error:
            return "no leader" in str(error) or None
        except quorate.OutcomeUnknown:
            return None
    return None


@pytest.fixture(scope="module")
def addresses() -> Iterator[list[str]]:
    """Yield the addresses of a cluster whose first node has no leader."""
    with Cluster() as cluster, cluster.partition() as partition:
        cluster.wait_ready()
        others = [*cluster.addresses]
        isolated = others.pop(partition.node)
        eventually(lambda: rejects_writes(isolated), "the isolated node to reject writes")
        yield [isolated, *others]


def random_selecting_first_member() -> Random:
    return Random(next(seed for seed in range(100) if Random(seed).randrange(0, 3) == 0))


@pytest.mark.integration
def test_concurrent_writes_are_retried_on_another_node_exactly_once(addresses: list[str]) -> None:
    async def write(client: quorate.AsyncClient, number: int) -> None:
        await asyncio.sleep(number * 0.001)  # stagger the writes so that one is in flight at failover
        await client.put(f"keys/{number}", "value")

    async def main() -> None:
        random = random_selecting_first_member()
        async with quorate.AsyncClient(addresses, random=random, name="writer", timeout=TIMEOUT_S) as client:
            await asyncio.gather(*(write(client, number) for number in range(100)))
            assert [entry.version async for entry in client.scan("keys/")] == [1] * 100
            assert client._context.etcd.connections > 1

    asyncio.run(main())
