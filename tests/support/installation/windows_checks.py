"""Tests of everything that must work on Windows. They need only Quorate and pytest.

tests/project/installation/test_windows.py runs this file under Wine, and on Linux without the POSIX features.
"""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any
from urllib.parse import urlsplit

import click
import dns.message
import dns.query
import pytest
from click.testing import CliRunner

import quorate
from quorate import crdt, simulation, testing
from quorate.cli.main import COMMANDS, WINDOWS_COMMANDS, main
from quorate.lab.demos.api import DEMO_NAMES
from quorate.simulation.user.runner import Simulate
from quorate.testing.cluster import Cluster

pytestmark = pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")

QUORATE = (sys.executable, "-m", "quorate")


class Seat(quorate.Object):
    customer: str = ""

    def hold(self, customer: str) -> None:
        self.customer = customer
        self.later(900).call(Seat.release, self.key)

    def release(self) -> None:
        self.customer = ""
        self.later().post("https://example.com/released", {"seat": self.key})


def invoke(*arguments: str, exit_code: int = 0) -> str:
    # In Western locales, Python on Windows uses this encoding for output that is redirected.
    result = CliRunner(charset="cp1252").invoke(main, arguments, catch_exceptions=False)
    assert result.exit_code == exit_code, result.output
    return result.output


@contextmanager
def spawn(*arguments: str) -> Iterator[IO[bytes]]:
    with subprocess.Popen([*QUORATE, *arguments], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield process.stdout
        finally:
            process.kill()


def fetch(url: str, body: object = None, method: str = "GET") -> bytes:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)
    with urllib.request.urlopen(request) as response:
        return bytes(response.read())


def test_every_public_name_can_be_imported() -> None:
    for module in quorate, crdt, simulation, testing:
        assert all(getattr(module, name) for name in module.__all__)


def test_every_command_shows_its_help() -> None:
    def check(command: click.Command | None, *path: str) -> None:
        assert invoke(*path, "--help").startswith("Usage:")
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                check(command.get_command(context, name), *path, name)

    check(main)


def test_other_commands_advise_wsl_in_one_line() -> None:
    for command in [*sorted({*COMMANDS} - {*WINDOWS_COMMANDS}), "member list", "lock a -- du -h"]:
        (line,) = invoke(*command.split(), exit_code=1).splitlines()
        assert "use WSL" in line


def test_servers_with_a_data_directory_advise_wsl(tmp_path: Path) -> None:
    with pytest.raises(quorate.CannotStart, match="use WSL"):
        quorate.Server(tmp_path).start()
    with pytest.raises(quorate.CannotStart, match="use WSL"), Cluster():
        pass


def test_blocking_client(quorate_server: quorate.Server) -> None:
    with quorate.Client() as client:
        client.queue("jobs").put("job")
        quorate_server.stop()
        quorate_server.start()
        assert client.get("missing") is None
        with client.queue("jobs").get() as job:
            assert job.value == "job"
        with pytest.raises(quorate.LockLost), client.lock("printer"):
            quorate_server.expire_sessions()
        with client.cron("report", "* * * * * *", timezone="Europe/Berlin") as run:
            assert run.scheduled_at.utcoffset()


@pytest.mark.quorate(objects=[Seat])
def test_async_clients(quorate_server: quorate.Server) -> None:
    async def use_clients() -> None:
        async with quorate.AsyncClient() as client, client.lock("printer"), client.watch("key") as changes:
            await client.put("key", bytes(1 << 20))
            entry = (await anext(changes)).entry
            assert entry is not None and entry.value == bytes(1 << 20)
        async with quorate.AsyncObjects() as objects:
            await objects.call(Seat.hold, "12A", "ann")
            assert (await objects.get(Seat, "12A")).customer == "ann"

    asyncio.run(use_clients())


@pytest.mark.quorate(objects=[Seat])
def test_objects_fixture(quorate_server: quorate.Server, quorate_objects: quorate.Objects) -> None:
    quorate_objects.call(Seat.hold, "12A", "ann")
    assert next(iter(quorate_objects.watch(Seat, "12A"))).customer == "ann"
    quorate_server.advance_time(901)
    assert [request.body for request in quorate_server.outbound.requests] == [{"seat": "12A"}]


def test_key_commands_with_every_protocol(quorate_server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    with quorate.Client() as client, pytest.raises(quorate.LockLost), client.lock("printer"):
        invoke("unlock", "printer")
    for url in (f"zookeeper://{quorate_server.zookeeper}", f"consul://{quorate_server.consul}", quorate_server.address):
        monkeypatch.setenv("QUORATE_URL", url)
        invoke("put", "greeting", "hello")
        assert invoke("get", "greeting") == "hello"
        assert "greeting" in invoke("ls")
        invoke("delete", "greeting")
    with spawn("watch", "greeting", "--revision", "1") as output:
        assert output.readline() == b"put greeting hello\n"


@pytest.mark.quorate(settings={"zookeeper.four_letter_commands": ["mntr", "envi"]})
def test_server_answers_dns_and_four_letter_words(quorate_server: quorate.Server) -> None:
    service = {"Node": "host", "Address": "10.0.0.9", "Service": {"Service": "web"}}
    fetch(f"http://{quorate_server.consul}/v1/catalog/register", service, "PUT")
    query, port = dns.message.make_query("web.service.consul", "A"), int(quorate_server.dns.split(":")[1])
    assert "10.0.0.9" in str(dns.query.udp(query, "127.0.0.1", port=port))
    assert "10.0.0.9" in str(dns.query.tcp(query, "127.0.0.1", port=port))
    for word, expected in ((b"mntr", b"zk_version"), (b"envi", b"os.name")):
        with socket.create_connection(("127.0.0.1", int(quorate_server.zookeeper.split(":")[1]))) as connection:
            connection.sendall(word)
            with connection.makefile("rb") as response:
                assert expected in response.read()


def test_simulate_fixture(simulate: Simulate) -> None:
    async def write(world: Any) -> None:
        async with quorate.AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock) as client:
            with world.history.operation("put") as operation:
                operation.ok(await client.put("key", "value"))

    simulate(write, check=lambda _: (), service="etcd", faults="none", seeds=1, duration_s=1)


def test_laboratory() -> None:
    with spawn("lab", "--no-browser", "--port", "0") as output, ThreadPoolExecutor(6) as browser:
        url = output.readline().split()[-1].decode()
        assert all(b"<html" in page for page in browser.map(fetch, [url] * 30))
        view = json.loads(fetch(f"{url}-/view", {"link": "seed=7&actions=step:60,write", "action": "step"}, "POST"))
        assert invoke("lab", "--replay", view["link"]).split()[-1] == view["digest"]
        assert "it is in use" in invoke("lab", "--port", str(urlsplit(url).port), exit_code=1)


@pytest.mark.skipif(sys.platform != "win32", reason="is slow, and other tests run the scenarios on Linux")
def test_laboratory_replays_every_scenario() -> None:
    for name in DEMO_NAMES:
        result = CliRunner(charset="cp1252").invoke(main, ["lab", "--replay", name], catch_exceptions=False)
        assert "Digest: " in result.output
