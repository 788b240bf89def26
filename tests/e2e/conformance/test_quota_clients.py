"""Checks with real clients that locks and admitted work continue at a full quota, and that errors name the quota."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
from kazoo.exceptions import QuotaExceededError

import quorate
from quorate import crdt
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from tests.support.conformance.drivers import quota_settings
from tests.support.consul.cli import Cli
from tests.support.consul.servers import agent_of
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, succeed
from tests.support.zookeeper.curator import JARS, JAVA

pytestmark = pytest.mark.processes

QUOTA_BYTES = 1 << 20
ADVICE = "(?=.*delete some).*limits.quota_bytes"


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A node whose ZooKeeper and Consul services have reached their quotas."""
    directory = tmp_path_factory.mktemp("full")
    with closing(Cluster(directory, 1, quota_settings(QUOTA_BYTES), services=["zookeeper", "consul"])) as cluster:
        client, agent = cluster.start().client(), agent_of(cluster.nodes[0])
        agent.wait_until_registered()
        for number in range(4):
            client.create(f"/large-{number}", bytes(QUOTA_BYTES // 4))
            agent.put(f"kv/large-{number}", bytes(QUOTA_BYTES // 4))
        yield cluster


def test_kazoo_locks_work(full: Cluster) -> None:
    client = full.client()
    for recipe in ("Lock", "ReadLock", "WriteLock", "Semaphore"):
        lock, other = (getattr(client, recipe)(f"/kazoo/{recipe}/a", "owner") for _ in range(2))
        with lock:
            assert other.acquire(blocking=False) == (recipe == "ReadLock")
    client.Election("/kazoo/election").run(lambda: None)


def test_ephemeral_znodes_stop_at_the_hard_limit(full: Cluster) -> None:
    client = full.client()
    with client.Lock("/held"), pytest.raises(QuotaExceededError):
        for _ in range(QUOTA_BYTES // 8 // 3_000):
            client.create("/ephemeral", bytes(3_000), ephemeral=True, sequence=True)
    client.stop()
    assert full.client().Lock("/held").acquire(blocking=False)


@pytest.mark.needs("javac", *JARS)
def test_curator_semaphore_and_its_mutex_work(full: Cluster, tmp_path: Path) -> None:
    program = Path(__file__).parents[2] / "compat" / "zookeeper" / "CuratorSemaphore.java"
    command = [*JAVA, str(program), full.nodes[0].address, "/curator/a", "2", "owner", str(tmp_path / "connected")]
    succeed(subprocess.run(command, input="", capture_output=True, text=True, timeout=READY_TIMEOUT_S, check=False))


@pytest.mark.needs("consul")
@pytest.mark.parametrize("holders", [1, 2])
def test_consul_lock_works(full: Cluster, holders: int) -> None:
    assert Cli(agent_of(full.nodes[0]))(f"lock -n={holders} a/{holders} echo held") == "held"


def test_consul_locks_are_small_and_stop_at_the_hard_limit(full: Cluster) -> None:
    agent = agent_of(full.nodes[0])
    session = agent.put("session/create", {"Behavior": "delete", "LockDelay": "1ms"})["ID"]
    agent.put("txn", [{"KV": {"Verb": "lock", "Key": "held", "Session": session}}])
    assert agent.put(f"kv/held?release={session}", b"released")
    assert agent.call("PUT", f"kv/large?acquire={session}", bytes(5_000)).status == 507
    statuses = [agent.call("PUT", f"kv/{key}?acquire={session}", bytes(3_000)).status for key in range(50)]
    assert (statuses[0], statuses[-1]) == (200, 507)
    assert agent.put(f"kv/0?release={session}") and agent.put(f"session/destroy/{session}")


def test_python_clients_take_locks_and_name_the_quota(full: Cluster) -> None:
    async def work() -> None:
        async with (
            ZooKeeperKVClient(f"zookeeper://{full.nodes[0].address}", "owner") as zookeeper,
            ConsulKVClient(f"consul://{agent_of(full.nodes[0]).address}") as consul,
        ):
            lock = zookeeper.lock("/python/a", ttl=scaled(10))
            await lock.acquire()
            await lock.release()
            for client in (zookeeper, consul):
                with pytest.raises(quorate.Refused, match=ADVICE) as raised:
                    await client.put("/new", "1")
                assert not isinstance(raised.value, quorate.Unavailable)
                assert await client.get("/new") is None

    asyncio.run(work())


class Page(quorate.Object):
    text: str = ""

    def append(self, size_bytes: int) -> str:
        self.text += "x" * size_bytes
        return self.text


class Visits(quorate.EventualObject):
    total: crdt.Counter

    def add(self) -> None:
        self.total.increment()


@quorate.transaction
async def create_page(t: quorate.Transaction) -> None:
    await t.create(Page)


def test_objects_client_names_the_quota() -> None:
    with (
        quorate.Server(objects=[Page, Visits, create_page], settings={"limits.quota_bytes": QUOTA_BYTES}) as server,
        quorate.Objects(server.objects, timeout=scaled(30)) as client,
        ThreadPoolExecutor(4) as pool,
    ):
        for number in range(16):
            client.call(Page.append, str(number), QUOTA_BYTES // 16)
        with pytest.raises(quorate.OutcomeUnknown, match=f"not executed now{ADVICE}"):
            client.with_options(idempotency_key="own-key").call(Page.append, "new", 1)
        for refused in (
            pool.submit(client.call, Page.append, "new", 1),
            pool.submit(client.call, Visits.add, "new"),
            pool.submit(client.run, create_page),
        ):
            with pytest.raises(quorate.Refused, match=ADVICE) as raised:
                refused.result()
            assert not isinstance(raised.value, quorate.Unavailable)
        client.call(Page.append, "0", 100)
