"""Tests how a client agent reads Consul's configuration files."""

from __future__ import annotations

import json
import socket
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from quorate.services.consul.client_agent.config import AgentConfig, AgentConfigError, load_config
from quorate.services.consul.client_agent.settings import AclSettings, AgentSettings, DnsConfig, TokenSettings
from tests.support.paths import ROOT

HCL = """
service {
  name = "web"
  port = 80
  tags = ["a"]
  meta { version = 4 }
  token = "secret"
  tagged_addresses "wan" { address = "192.0.2.7" port = 8 }
  check { id = "alive" http = "http://localhost" interval = "5s" header { Accept = ["text/plain"] } }
  check { ttl = "9s" }
}
services = [{ name = "db" }]
check = { id = "disk" ttl = "1m" service_id = "db" }
"""
JSON = {
    "services": [
        {
            "Name": "web",
            "port": "80",
            "tags": ["a"],
            "meta": {"version": "4"},
            "token": "secret",
            "address": None,
            "taggedAddresses": {"wan": {"address": "192.0.2.7", "port": 8}},
            "checks": [
                {"id": "alive", "http": "http://localhost", "interval": "5s", "header": {"Accept": ["text/plain"]}},
                {"ttl": "9s"},
            ],
        },
        {"name": "db", "check": {}},
    ],
    "checks": [{"id": "disk", "ttl": "1m", "ServiceID": "db"}],
}


def load(directory: Path, files: dict[str, str], join: tuple[str, ...] = ("q0",)) -> AgentConfig:
    directory.mkdir(exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)
    return load_config([directory], join, (("node_name", "host"),), ())


def test_hcl_and_json_define_the_same_services(tmp_path: Path) -> None:
    from_hcl, from_json = (
        [(each.row, each.token) for each in load(tmp_path / name, {name: text}).registrations]
        for name, text in {"a.hcl": HCL, "a.json": json.dumps(JSON)}.items()
    )
    assert from_hcl == from_json
    expected = {"web": "secret", "db": "", "alive": "secret", "service:web:2": "secret", "disk": ""}
    assert [(row.id, token) for row, token in from_hcl] == list(expected.items())


def test_files_are_merged_in_alphabetical_order(tmp_path: Path) -> None:
    files = {
        "b.json": '{"ports": {"http": 2}, "retry_join": ["q1:9"], "node_meta": {"rack": "7"}}',
        "a.hcl": 'ports { http = 1 dns = -1 } retry_join = ["q0:8301"] node_meta { zone = "x" }',
        "c.hcl.bak": "not read",
    }
    config = load(tmp_path, files, join=())
    assert config.settings.listeners() == {"http": ("127.0.0.1", 2)}
    assert (config.servers, config.settings.node_meta) == (["q0", "q1:9"], {"zone": "x", "rack": "7"})


def test_gossip_settings_produce_warnings_without_their_values(tmp_path: Path) -> None:
    text = 'encrypt = "KEY" ports { serf_lan = 1 grpc = -1 } server = false connect { enabled = false }'
    warnings = load(tmp_path, {"a.hcl": text}).warnings
    assert [warning.split()[1] for warning in warnings] == ["encrypt", "ports.serf_lan"] and "KEY" not in str(warnings)


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("b.json", '{"service": {"name": "x"}', "line 1"),
        pytest.param(
            "b.json",
            json.dumps({"dns_config": {"service_ttl": {f"{n:0200}": "1s" for n in range(400)}}}),
            "exceeds",
            id="many-ttls",
        ),
        ("b.json", "[]", "expected an object"),
        ("b.json", r'{"service": {"name": "\ud800"}}', "surrogates"),
        ("b.hcl", "\nservice {", "line 2"),
        ("b.hcl", 'service { name = "x" chekcs = [] }', "did you mean checks?"),
        ("b.hcl", 'service { name = "x" port = "many" }', "services[0].port"),
        ("b.hcl", 'service = "x"', "must be a block"),
        ("b.hcl", "service { port = 1 }", "Missing service name"),
        ("b.hcl", 'service { name = "WEB" }', "a.hcl; give each its own id"),
        ("b.hcl", 'service { name = "consul" }', "reserved"),
        ("b.hcl", 'service { name = "x" connect { sidecar_service {} } }', "service mesh"),
        ("b.hcl", 'check { id = "x" ttl = "1s" service_id = "y" }', "which no file defines"),
        ("b.hcl", 'check { id = "x" args = ["true"] interval = "1s" }', "enable_local_script_checks"),
        ("b.hcl", "enable_script_checks = true", "use enable_local_script_checks"),
        ("b.hcl", 'check { id = "x" ttl = 30 }', "ttl needs a unit"),
        ("b.hcl", 'service { name = "x" meta { version = 1.10 } }', "Expected `str`"),
        ("b.hcl", 'service { name = "x" namespace = "team" }', "not supported"),
        ("b.hcl", "server = true", "quorate node"),
        ("b.hcl", "telemetry {}", "telemetry is unknown or not supported"),
        ("b.hcl", 'acl { down_policy = "allow" }', "acl.down_policy"),
        ("b.hcl", 'recursors = ["dns.example.com"]', "IP address"),
        ("b.hcl", 'bind_addr = "{{ GetPublicIP }}"', "without a template"),
    ],
)
def test_error_names_the_invalid_file(tmp_path: Path, name: str, text: str, reason: str) -> None:
    with pytest.raises(AgentConfigError) as error:
        load(tmp_path, {"a.hcl": 'service { name = "web" }', name: text})
    assert str(error.value).startswith(f"{tmp_path / name}: ") and reason in str(error.value)


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("--join q0,[::1]:9", 0, "is valid"),
        ("", 78, "pass --join"),
        ("--join fd00::1", 78, "HOST:PORT"),
        ("--join http://q0", 78, "HOST:PORT"),
        ("--join q0 --config-dir missing", 78, "missing: No such file"),
        ("--join q0 --dns-port 8500", 78, "their own port"),
        ("--join q0 --node a/b", 78, "node_name"),
    ],
)
def test_command_checks_its_options(arguments: str, code: int, text: str) -> None:
    result = CliRunner().invoke(main, ["agent", "--check", *arguments.split()])
    assert result.exit_code == code and text in result.output


@pytest.mark.parametrize("block", [AgentSettings, AclSettings, TokenSettings, DnsConfig])
def test_every_setting_is_documented(block: type[msgspec.Struct]) -> None:
    page = (ROOT / "docs/reference/consul-agent.md").read_text()
    assert [name for name in block.__struct_fields__ if f"{name}`" not in page and f"{name}." not in page] == []


def test_service_files_have_the_defaults_of_consul(tmp_path: Path) -> None:
    text = """service {
      name = "web" namespace = "default" partition = "" weights { passing = 5 }
      check { ttl = "1s" notes = "single" }
      checks = [{ ttl = "1s" notes = "listed" }]
    }"""
    spelled_out = """service {
      name = "web" weights { passing = 5 warning = 1 }
      checks = [{ ttl = "1s" notes = "listed" }, { ttl = "1s" notes = "single" }]
    }"""
    expected = load(tmp_path, {"a.hcl": spelled_out}).registrations
    assert load(tmp_path, {"a.hcl": text}).registrations == expected


def test_types_are_not_inspected_again_for_each_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That made a reload of 500 services block the heartbeats for seconds."""
    load(tmp_path, {"a.hcl": HCL})
    monkeypatch.delattr(msgspec.structs, "fields")
    load(tmp_path, {})


@pytest.mark.parametrize(
    ("text", "join", "address"),
    [
        ("", ("127.0.1.1", "10.0.0.2"), "10.0.0.1"),
        ('bind_addr = "{{ GetPrivateIP }}"', ("127.0.0.1",), "10.0.0.1"),
        ("", ("127.0.0.1",), "127.0.0.1"),
    ],
)
def test_agent_on_the_host_of_a_server_avoids_a_loopback_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, join: tuple[str, ...], address: str
) -> None:
    class RoutedSocket(socket.socket):
        def connect(self, target: Any) -> None:
            self.source = "127.0.0.1" if target[0].startswith("127.") else "10.0.0.1"

        def getsockname(self) -> tuple[str, int]:
            return self.source, 0

    monkeypatch.setattr(socket, "socket", RoutedSocket)
    assert load(tmp_path, {"a.hcl": text}, join).find_address() == address


@pytest.mark.skipif(sys.platform != "linux", reason="GetInterfaceIP is supported only on Linux")
def test_address_can_come_from_an_interface(tmp_path: Path) -> None:
    assert load(tmp_path, {"a.hcl": r'bind_addr = "{{ GetInterfaceIP \"lo\" }}"'}).find_address() == "127.0.0.1"
    with pytest.raises(OSError, match="address of missing0"):
        load(tmp_path, {"a.hcl": 'bind_addr = "{{ GetInterfaceIP `missing0` }}"'}).find_address()
