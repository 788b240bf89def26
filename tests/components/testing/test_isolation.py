"""Tests that a test with the fixtures or base classes never reaches the cluster that the environment names."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import quorate
from quorate.client.concurrency.redirection import redirect
from quorate.testing import Cluster
from tests.support.deadlines import scaled

APPLICATION = """
import quorate

class Stock(quorate.Object):
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count

client, objects = quorate.Client(), quorate.Objects()
async_client, async_objects = quorate.AsyncClient(), quorate.AsyncObjects()
jobs, config = client.queue("jobs"), client.config("shop", default={"mode": "default"})
lease = client.lease(ttl=60)
assert config["mode"] == "real"

@client.lock("report")
def build_report():
    return len(client.lock("report").holders())
"""

PYTEST_TESTS = """
import asyncio, os, pickle, subprocess, sys
import pytest, quorate
import shop

def command(*arguments):
    return subprocess.run([sys.executable, "-m", "quorate", *arguments], capture_output=True, text=True)

def assert_all_refused():
    for write in lambda: shop.client.put("key", "test"), lambda: shop.objects.call(shop.Stock.add, "a"):
        with pytest.raises(quorate.Refused, match="request quorate_server"):
            write()

@pytest.fixture(scope="session")
def session_client():
    with quorate.Client() as client:
        yield client

@pytest.fixture
def earlier_fixture():
    assert_all_refused()
    assert "request quorate_server" in command("put", "key", "test").stderr
    yield
    assert_all_refused()

@pytest.mark.parametrize("repetition", range(2))
@pytest.mark.quorate(objects=[shop.Stock])
def test_blocking_clients_follow(session_client, quorate_server, repetition):
    assert shop.client.get("key") is None and shop.config["mode"] == "default"
    shop.client.put("key", "test")
    shop.jobs.put("job")
    assert shop.build_report() == 1 and shop.objects.call(shop.Stock.add, "a") == 1
    assert session_client.get("key").text == "test" and session_client.queue("jobs").counts().waiting == 1
    with pickle.loads(pickle.dumps(shop.client)) as client, pickle.loads(pickle.dumps(shop.objects)) as objects:
        assert client.get("key").text == "test" and objects.call(shop.Stock.add, "a") == 2

def test_other_objects_refuse(earlier_fixture, quorate_server):
    async def watch():
        await anext(shop.async_client.watch("key"))

    for request in shop.async_client.put("key", "test"), shop.async_objects.call(shop.Stock.add, "a"), watch():
        with pytest.raises(quorate.Refused, match="create it in the test"):
            asyncio.run(request)
    with pytest.raises(quorate.Refused, match="create it in the test"), shop.lease:
        pass
    with pytest.raises(ValueError, match="no objects"):
        shop.objects.call(shop.Stock.add, "a")
    shop.objects.close()
    assert "no-cluster-with-an-admin-API" in command("status").stderr

def test_commands_use_the_cluster(quorate_cluster):
    assert quorate_cluster.console.split("/")[2] in command("member", "list").stdout
    assert os.environ["ETCDCTL_ENDPOINTS"] == quorate_cluster.address and "CONSUL_HTTP_TOKEN" not in os.environ

def test_simulation_is_isolated(simulate):
    assert_all_refused()

def test_explicit_address_is_used(quorate_server):
    with quorate.Client(os.environ["REAL_URL"]) as client:
        assert client.get("key").text == "real"

def test_without_fixtures():
    assert os.environ["QUORATE_URL"] == os.environ["REAL_URL"] and os.environ["CONSUL_HTTP_TOKEN"] == "secret"
    assert shop.client.get("key").text == "real" and shop.config["mode"] == "real"
"""

UNITTEST_TESTS = """
import quorate.testing
import shop

class Case(quorate.testing.ServerTestCase):
    @classmethod
    def tearDownClass(cls):
        with cls().assertRaisesRegex(quorate.Refused, "use self.server"):
            shop.client.put("key", "test")

    def test_client_follows(self):
        with self.assertRaisesRegex(quorate.Refused, "use self.server"):
            shop.client.put("key", "test")
        with quorate.Client(self.server.address) as explicit:
            shop.client.put("key", "test")
            self.assertEqual(explicit.get("key").text, "test")
"""


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    code = tmp_path_factory.mktemp("real") / "stock.py"
    code.write_text(APPLICATION.partition("client, objects")[0])
    with Cluster(objects=code) as cluster, quorate.Client(cluster.address) as client:
        client.put("key", "real")
        client.config("shop").update(mode="real")
        yield cluster


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize(
    ("runner", "tests"), [("pytest", PYTEST_TESTS), ("unittest", UNITTEST_TESTS)], ids=["pytest", "unittest"]
)
def test_real_cluster_is_unchanged(real: Cluster, tmp_path: Path, runner: str, tests: str) -> None:
    (tmp_path / "shop.py").write_text(APPLICATION)
    (tmp_path / "test_shop.py").write_text(tests)
    variables = {name: value for name, value in real._client_environment().items() if value is not None}
    variables |= {"REAL_URL": real.address, "ETCDCTL_ENDPOINTS": real.address, "CONSUL_HTTP_TOKEN": "secret"}
    with quorate.Client(real.address) as client:
        revision = client.put("marker", 1)
        run = subprocess.run(
            [sys.executable, "-m", runner],
            cwd=tmp_path,
            env={**os.environ, **variables},
            capture_output=True,
            text=True,
            timeout=scaled(120),
        )
        assert run.returncode == 0, run.stdout + run.stderr
        assert client.put("marker", 2) == revision + 1


def test_lock_and_watch_on_the_real_cluster_outlast_a_test(monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Server() as real, quorate.Server() as disposable, quorate.Client(real.address) as observer:
        monkeypatch.setenv("QUORATE_URL", real.address)
        with quorate.Client() as client, client.lock("held") as lock, client.watch("key") as changes:
            monkeypatch.setenv("QUORATE_URL", disposable.address)
            with redirect():
                counter = client.counter("created in the test")
                assert counter.add() == 1 and client.lock("held").holders() == []
                observer.put("key", "changed")
            assert lock.held and len(client.lock("held").holders()) == 1 and next(changes).key == "key"
            with pytest.raises(quorate.ClientClosed):
                counter.add()  # A thread that a test has left running must not move on to the real cluster.
