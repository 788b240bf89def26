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
from quorate.services.consul.client_agent.settings import (
    FIXED_SETTINGS,
    AclSettings,
    AgentSettings,
    DnsConfig,
    TokenSettings,
)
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
    assert config.settings.listeners() == {"http": [("127.0.0.1", 2)]}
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


def test_check_reports_every_problem_once(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text("{")
    (tmp_path / "b.hcl").write_text("""
      node_id = "x" log_level = "loud" recursors = ["one", "10.0.0.1", "two"] primary_datacenter = "other"
      ports { http = "x" dns = 70000 htps = 1 } dns_config { node_ttl = "x" a_record_limit = -1 }
      connect { enabled = true ca_provider = "vault" } disable_update_check = false
      ca_file = "missing-ca" cert_file = "missing-cert" encrypt = "KEY" server = false
      service { name = "web" port = "x" weights { passing = 0 } check { ttl = 1 status = "x" } check { tcp = "a:1" } }
    """)
    (tmp_path / "c.hcl").write_text("""
      services = [{ name = "web" }, { port = 1 }] log_level = "loud"
      check { id = "x" args = ["true"] interval = "1s" service_id = "absent" }
    """)
    expected = [
        "a.json: ",
        "b.hcl: node_id",
        "b.hcl: log_level",
        "recursors[0]",
        "recursors[2]",
        "primary_datacenter",
        "ports.http",
        "ports.dns",
        "ports.htps",
        "dns_config.node_ttl",
        "dns_config.a_record_limit",
        "connect.enabled",
        "connect.ca_provider",
        "disable_update_check",
        "missing-ca",
        "missing-cert",
        "services[0].port",
        "weights.passing",
        "checks[0].ttl",
        "checks[0].status",
        "checks[1]: Invalid check",
        "also used in",
        "Missing service name",
        "c.hcl: log_level",
        "runs a script",
        "'absent'",
        "node_name",
        "--join",
    ]
    result = CliRunner().invoke(main, ["agent", "--check", "--config-dir", str(tmp_path), "--node", "a/b"])
    assert result.exit_code == 78 and f"has {len(expected)} problems" in result.output, result.output
    assert [text for text in (*expected, "encrypt has no", "server = false") if text not in result.output] == []


def test_syntax_error_causes_no_errors_in_other_files(tmp_path: Path) -> None:
    files = {
        "a.hcl": 'retry_join = ["q0"] enable_local_script_checks = true service { name = "web"',
        "b.hcl": 'check { id = "x" args = ["true"] interval = "1s" service_id = "web" }',
    }
    with pytest.raises(AgentConfigError, match=r"^\S+a\.hcl: .*$"):
        load(tmp_path, files, join=())


def test_check_lists_the_settings_that_ask_for_what_the_agent_does(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_text("""
      translate_wan_addrs = false log_rotate_bytes = "0" watches = [] auto_encrypt = [{ tls = false }]
      advertise_addr_wan = "10.0.0.5" tls { defaults { tls_min_version = "TLSv1_2" } }
    """)
    options = ["--join", "q0", "--advertise", "10.0.0.5", "--config-dir", str(tmp_path)]
    result = CliRunner().invoke(main, ["agent", "--check", *options])
    assert result.exit_code == 0 and result.output.count("does anyway") == 6, result.output


def test_every_fixed_setting_is_documented() -> None:
    page = (ROOT / "docs/reference/consul-agent.md").read_text()
    assert [name for name in FIXED_SETTINGS if f"`{name}`" not in page and not name.startswith("tls.")] == []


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


def test_address_can_come_from_an_interface(tmp_path: Path) -> None:
    text = r'bind_addr = "{{ GetInterfaceIP \"NAME\" }}"'.replace("NAME", "lo" if sys.platform == "linux" else "lo0")
    assert load(tmp_path, {"a.hcl": text}).find_address() == "127.0.0.1"
    with pytest.raises(OSError, match="address of missing0"):
        load(tmp_path, {"a.hcl": 'bind_addr = "{{ GetInterfaceIP `missing0` }}"'}).find_address()
