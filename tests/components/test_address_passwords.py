"""No error repeats a password from an address, however it is mistyped and wherever it is entered."""

from __future__ import annotations

import asyncio
import re
import socket
import traceback
from collections.abc import Callable
from itertools import cycle, product
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import pytest
from celery import Celery
from click.testing import CliRunner

import quorate
from quorate.celery import Scheduler
from quorate.cli.kv.connect import ConnectionConfig
from quorate.cli.kv.twophase import _create_engine
from quorate.cli.main import main
from quorate.client.consul import kv_adapter as consul
from quorate.client.objects.node_pool import NodePool
from quorate.client.shared.config import make_settings
from quorate.client.zookeeper import kv_adapter as zookeeper
from quorate.common.addresses import show_address, split_addresses
from quorate.net.wire.etcd.etcd_pb2 import MemberAddRequest
from quorate.node.admin.server import _audit_details
from quorate.node.config.config import ConfigError, make_config, redacted_settings
from quorate.objects.model.outbound import host_of
from quorate.objects.protocol.task_info import redact_url
from quorate.services.consul.agent.probes import HttpProbe, TcpProbe, run_probe
from quorate.services.consul.client_agent import servers
from quorate.services.consul.client_agent.settings import _check_address
from quorate.services.etcd.rpc.audit_interceptor import _describe_urls
from quorate.services.membership.addresses import normalize_address
from quorate.storage.s3 import S3Client, S3Error

PASSWORDS = [
    "hunter",
    *(f"hunter{separator}sesame" for separator in (*"@/:,#?% []='\"\\é", "://")),
    *(f"4711{separator}sesame" for separator in "/:,#?"),
    "hunter,sesame,hunter",
    "hunter@sesame/hunter",
    "[hunter]",
]
FORMS = [
    "{scheme}://ann:{password}@localhost:1",
    "{scheme}x://ann:{password}@localhost:1",
    "{scheme}:/ann:{password}@localhost:1",
    "{scheme}//ann:{password}@localhost:1",
    "{scheme}:///ann:{password}@localhost:1",
    "ann:{password}@localhost:1",
    "{scheme}://ann:{password}@localhost:port",
    "{scheme}://ann:{password}@[::1:1",
    "{scheme}://ann:{password}@localhost:1,localhost:x",
    "localhost:2,{scheme}://ann:{password}@localhost:1/path",
]
FORMS_WITHOUT_AT = [
    "{scheme}://ann:{password}",
    "{scheme}//ann:{password}",
    "{scheme}://ann:{password}:1",
    "{scheme}://[ann:{password}]:1",
]
"""Without a host, no parser can tell that a password such as `1/a` or `a@b` is not a valid address."""


def mistyped(scheme: str, *, every_pair: bool = True) -> list[str]:
    pairs = [*product(FORMS, PASSWORDS)] if every_pair else [*zip(cycle(FORMS), PASSWORDS)]
    pairs += [*product(FORMS_WITHOUT_AT, ["hunter", "hunter/sesame", "hunter,sesame"])]
    return [form.format(scheme=scheme, password=password) for form, password in pairs]


def leaks(output: str) -> bool:
    output = re.sub(r" at 0x[0-9a-f]+>", ">", output)  # A memory address can contain the digits by chance.
    return any(part in output for part in ("hunter", "sesame", "4711"))


def node_settings(key: str) -> Callable[[str], object]:
    base = {"cluster": "test", "node": 0, "data": "data", "members": {"0": "127.0.0.1:1"}}
    backup = {"backup.destination": "s3://bucket"} if key.startswith("backup") else {}
    return lambda address: redacted_settings(make_config(base, {**backup, key: address}))


def celery_scheduler(address: str) -> object:
    app = Celery("test", set_as_current=False)
    app.conf.quorate_url = address
    return Scheduler(app, lazy=True)


def zookeeper_servers(address: str) -> object:
    """Parse an address as the commands do, which take any other scheme for that of etcd."""
    return zookeeper.parse_address(address)[:2] if address.startswith(zookeeper.SCHEME) else None


def database_server(address: str) -> object:
    from quorate.client.twophase.sql import SqlParticipant  # Only the integration tests have its libraries.

    engine: Any = _create_engine(address)
    SqlParticipant(engine)
    return engine.url.host, engine.url.port, engine.url.database


def health_check(make_probe: Callable[[str], Any]) -> Callable[[str], object]:
    class NoResolver:
        async def resolve(self, host: str, port: int) -> NoReturn:
            raise OSError(f"cannot resolve {host}:{port}")

    unused: Any = None
    resolver: Any = NoResolver()
    return lambda address: asyncio.run(run_probe(make_probe(address), 10, resolver, unused))


PARSERS: dict[str, tuple[str, Callable[[str], object]]] = {
    "show_address": ("https", show_address),
    "client settings": ("http", lambda address: make_settings(address, {}).endpoints),
    "Client": ("http", quorate.Client),
    "Objects": ("http", quorate.Objects),
    "objects nodes": ("http", lambda url: [node.name for node in NodePool([url], None, {}, Random()).failover.nodes]),
    "Celery": ("http", celery_scheduler),
    "ZooKeeper": ("zookeeper", zookeeper_servers),
    "Consul": ("consul", consul.parse_address),
    "Consul agent": ("http", servers.parse_address),
    "SQL": ("postgresql+psycopg", database_server),
    "S3 endpoint": ("https", S3Client),
    "Consul agent's bind_addr": ("http", lambda address: _check_address("bind_addr", address)),
    "member address": ("http", normalize_address),
    "admin audit record": ("http", lambda address: _audit_details("/members/add", {"address": address})),
    "etcd audit record": ("http", lambda url: _describe_urls(MemberAddRequest(peerURLs=[url]))),
    "outbound request": ("https", lambda url: (host_of(url), redact_url(url))),
    "HTTP check": ("http", health_check(HttpProbe)),
    "TCP check": ("tcp", health_check(TcpProbe)),
    **{
        key: ("https", node_settings(key))
        for key in ("members", "members.0", "listen.etcd", "advertise.etcd", "backup.destination", "backup.s3_endpoint")
    },
}
"""Each returns what later errors, logs and status documents may show of an address that it accepts."""
COMMANDS = [
    "{}",
    "--url={}",
    "get key {}",
    "get key --ur={}",
    "get key --url {}",
    "get key --ca {}",
    "get key --revision {}",
    "QUORATE_URL={} get key",
    "status --endpoint {}",
    "QUORATE_ADMIN_ENDPOINTS={} status",
    "export --url {}",
    "agent --check --join {}",
    "node --config {}",
    "snapshot inspect {}",
    "twophase list --participant {}",
]


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Keep the addresses that are accepted from being resolved or contacted."""

    def refuse(*args: object, **kwargs: object) -> NoReturn:
        raise ConnectionRefusedError

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    monkeypatch.setattr(socket.socket, "connect", refuse)


@pytest.mark.integration
@pytest.mark.parametrize(
    # The SQL drivers are installed only for the integration tests.
    "name",
    [pytest.param(name, marks=[pytest.mark.integration] if name == "SQL" else []) for name in PARSERS],
)
def test_no_parser_repeats_a_password(name: str) -> None:
    scheme, parse = PARSERS[name]

    def output(address: str) -> str:
        try:
            return repr(parse(address))
        except (ValueError, quorate.QuorateError, ConfigError, S3Error) as error:
            return "".join(traceback.format_exception(error, limit=0))

    assert {address: text for address in mistyped(scheme) if leaks(text := output(address))} == {}


@pytest.mark.parametrize("command", COMMANDS)
def test_no_command_repeats_a_password(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_connect(cluster: ConnectionConfig, *args: object, **kwargs: object) -> NoReturn:
        cluster.open(recipes=False)
        raise cluster.unreachable_error()

    def fail_to_export(sender: Any, *args: object) -> NoReturn:
        raise quorate.Unavailable("no node")

    monkeypatch.setattr("quorate.cli.kv.get.run_with_store", fail_to_connect)
    monkeypatch.setattr("quorate.cli.objects.export._write_lines", fail_to_export)

    def output(address: str) -> str:
        words = [word.format(address) for word in command.split()]
        variables = dict([words.pop(0).split("=", 1)]) if command.startswith("QUORATE_") else {}
        result = CliRunner().invoke(main, words, env=variables)
        assert isinstance(result.exception, SystemExit), (address, result.exception)
        assert command == "{}" or "No such command" not in result.output
        return result.output

    addresses = mistyped("http", every_pair=False)
    assert {address: text for address in addresses if leaks(text := output(address))} == {}


def test_password_that_the_shell_has_split_is_not_repeated() -> None:
    result = CliRunner().invoke(main, ["get", "key", "--url", "https://ann:hunter", "sesame", "4711@localhost:1"])
    assert "unexpected extra arguments" in result.output and not leaks(result.output)


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("https://ann:hunter@a:1,b:2", "https://***@a:1,b:2"),
        ("https://ann:hunter", "https://ann:***"),
        ("postgresql://db/shop?password=hunter", "postgresql://db/***"),
        *((each, each) for each in ("a:70000", "[::1]:1 , b", "::1:2379", "htp://a:1/health?full=1", "0=a:1,1=b:2")),
    ],
)
def test_harmless_parts_are_shown(address: str, shown: str) -> None:
    assert show_address(address) == shown


def test_full_width_punctuation_hides_a_password_too() -> None:
    assert "hunter" not in show_address("http://ann\uff1ahunter\uff20localhost")


def test_unusual_valid_addresses_are_accepted() -> None:
    assert show_address("[fe80::1%eth0.100]:2379") == "[fe80::1%eth0.100]:2379"
    assert split_addresses("http://ann:pw@a:1,ann:pw@b:2") == ["http://ann:pw@a:1", "ann:pw@b:2"]
