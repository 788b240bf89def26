"""Printed and documented configurations are complete, and `quorate status` finds nodes that are too open."""

from __future__ import annotations

import asyncio
import re
import socket
import ssl
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from quorate.cli.common.cluster_status import ClusterView, view_members
from quorate.cli.common.credentials import Access
from quorate.cli.main import main
from quorate.cli.ops.config_template import (
    NodeSpec,
    default_template,
    listening_addresses,
    read_template,
    render_node_config,
    start_command,
)
from quorate.cli.ops.exposure_check import more_open
from quorate.cli.run.node import EPILOG
from quorate.node.config.address import parse_address
from quorate.node.config.config import NodeConfig, make_config, protections, refuse_exposed, settings_of
from quorate.node.config.security import is_loopback
from tests.support.cli.fake_admin_servers import cluster, status_of
from tests.support.paths import ROOT

TLS = {"cert": "node-0.pem", "key": "node-0.key", "ca": "ca.pem", "client_ca": "ca.pem"}
PRODUCTION: dict[str, Any] = {
    "cluster": "prod",
    "node": 0,
    "name": "first",
    "data": "data",
    "protocol": "raft",
    "services": ["zookeeper", "etcd", "objects"],
    "secret_file": "secret",
    "insecure": ["zookeeper"],
    "members": {"0": "10.0.0.1:3181"},
    "listen": {"peer": "0.0.0.0:3181", "admin": "0.0.0.0:4181", "etcd": "10.0.0.1:2379", "objects": "0.0.0.0:8000"},
    "tls": {**TLS, "etcd": {"cert": "public.pem", "key": "public.key", "client_ca": "clients.pem"}},
    "admin": {
        "operator_token_file": "operators",
        "observer_token_file": "observers",
        "allowed_hosts": ["quorate.example"],
    },
    "audit": {"file": "audit.log", "requests": ["writes"]},
    "objects": {"code": "shop.py", "token_file": "tokens"},
    "etcd": {"quota_bytes": 1 << 33},
    "timing": {"election_timeout_ms": 1000},
    "log": {"format": "json"},
}


def config(overrides: dict[str, Any] | None = None) -> NodeConfig:
    return make_config(PRODUCTION, overrides, folder=Path("/etc/q"))


def added(old: NodeConfig, address: str) -> NodeConfig:
    spec = NodeSpec("prod", 3, "/data", "raft", old.services, {**old.members, 3: parse_address(address)})
    template = settings_of(old)
    new = make_config(tomllib.loads(render_node_config(spec, template, listening_addresses(template))))
    refuse_exposed(new, "printed")
    return new


def test_a_new_node_copies_every_setting_that_is_not_specific_to_a_node() -> None:
    old = config()
    new = added(old, "10.0.0.4:3181")
    assert (new.node, new.name, new.join) == (3, "", True)
    assert new.listen == replace(old.listen, etcd=parse_address("10.0.0.4:2379"))
    assert old.tls is not None
    assert new.tls == replace(old.tls, cert=Path("/etc/q/node-3.pem"), key=Path("/etc/q/node-3.key"))
    specific = ("node", "name", "join", "data", "members", "listen", "tls")
    assert replace(new, **{name: getattr(old, name) for name in specific}) == old
    assert protections(new) == protections(old)


def test_a_new_node_on_the_same_machine_gets_its_own_ports_and_files() -> None:
    new = added(config({"tls.cert": "node.pem", "tls.key": "node.key"}), "10.0.0.1:3184")
    assert [*map(str, (new.listen.peer, new.listen.admin, *new.clients().values()))] == [
        *("0.0.0.0:3184", "0.0.0.0:4184", "127.0.0.1:2184", "10.0.0.1:2382", "0.0.0.0:8003")
    ]
    assert new.tls is not None and (new.tls.cert.name, new.tls.key.name) == ("node-3.pem", "node-3.key")
    assert new.audit.file == Path("/etc/q/audit-node-3.log")
    assert added(config(), "10.0.0.1:65535").listen.admin.port == 4182


def test_without_a_template_a_node_on_the_network_requires_certificates() -> None:
    spec = NodeSpec("prod", 0, '/a "b"', "raft", ["zookeeper", "etcd"], {0: parse_address("10.0.0.1:3181")})
    restored = make_config(tomllib.loads(render_node_config(spec, default_template(spec))))
    assert_complete(restored)


def test_a_file_for_quorate_serve_can_be_a_template(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'cluster="c"\ndata="d"\nmembers={1="127.0.0.1:1"}\nlisten={objects="127.0.0.1:2"}\nobjects={token_file="t"}'
    )
    old = read_template(file, 1)
    template = settings_of(old)
    printed = render_node_config(NodeSpec("c", 1, "d", "raft", old.services, old.members), template)
    assert tomllib.loads(printed)["objects"] == {"token_file": str(tmp_path / "t")}
    assert start_command(old.services, template) == "quorate serve CLASSES.py --config FILE"


def assert_complete(node: NodeConfig) -> None:
    refuse_exposed(node, "documented")
    assert not any(is_loopback(address.host) for address in (node.listen.admin, *node.clients().values()))
    assert all({"certificate", "login"} & set(found) for found in protections(node).values())


def test_every_documented_configuration_is_reachable_and_closed() -> None:
    pages = [path.read_text(encoding="utf-8") for path in (*ROOT.glob("README*.md"), *ROOT.glob("docs/**/*.md"))]
    blocks = [block for page in pages for block in re.findall(r"```toml\n(.*?)```", page, re.DOTALL)]
    blocks += re.findall(r"  cluster = .*?\n\n", EPILOG, re.DOTALL)
    files = [tomllib.loads(block) for block in blocks if "[members]" in block]
    assert len(files) >= 4
    for settings in files:
        serve = {"services": "objects", "objects.code": "shop.py"} if "objects" in settings.get("listen", {}) else {}
        assert_complete(make_config(settings, serve))


def without(section: str, name: str = "") -> dict[str, Any]:
    if name:
        return {**PRODUCTION, section: {key: value for key, value in PRODUCTION[section].items() if key != name}}
    return {key: value for key, value in PRODUCTION.items() if key != section}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (without("tls", "client_ca"), "objects port accepts connections without a certificate"),
        (without("secret_file"), "peer port accepts peers without the cluster secret"),
        (without("objects", "token_file"), "objects port accepts callers without a token"),
        ({**without("admin"), "tls": {"cert": "a", "key": "b"}}, "admin port accepts requests without credentials"),
        ({**PRODUCTION, "insecure": ["admin", "zookeeper"]}, "admin port accepts unencrypted connections"),
        ({**PRODUCTION, "listen": {"zookeeper": "0.0.0.0:1"}}, "zookeeper port accepts unauthenticated connections"),
        (without("listen"), None),
    ],
)
def test_status_flags_a_node_that_is_more_open(settings: dict[str, Any], message: str | None) -> None:
    def status(node: int, admins: list[str]) -> Any:
        return status_of(node, admins, protections=protections(make_config(settings if node == 2 else PRODUCTION)))

    with cluster(status) as admins:
        result = CliRunner().invoke(main, ["status", "--endpoint", admins[0]])
    assert result.exit_code == (message is not None), result.output
    assert message is None or f"node 2 is more open than nodes 0, 1: its {message}" in result.output


@pytest.mark.parametrize(("insecure", "is_flagged"), [([], True), (["admin"], False)], ids=["TLS", "moving to TLS"])
def test_status_flags_a_node_without_tls_that_it_cannot_query(insecure: list[str], is_flagged: bool) -> None:
    found = protections(make_config({**PRODUCTION, "insecure": insecure}))
    with cluster(lambda node, admins: status_of(node, admins, protections=found)) as admins:
        addresses = dict(enumerate(map(parse_address, admins)))
        name = status_of(0, admins)["cluster"]
        peers = asyncio.run(view_members(addresses, Access(), name)).nodes[:2]
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        address = parse_address(f"127.0.0.1:{server.getsockname()[1]}")
        viewing = pool.submit(asyncio.run, view_members({2: address}, Access(ssl.create_default_context()), name))
        with server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            messages = more_open(ClusterView((*peers, *viewing.result().nodes)))
    assert len(messages) == is_flagged
    assert all("node 2 is more open than nodes 0, 1: its admin port accepts unencrypted" in text for text in messages)


def test_status_warns_of_a_node_that_still_trusts_an_old_ca() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return status_of(node, admins, trusted_cas={"etcd": ["new", "old"] if node == 1 else ["new"]})

    with cluster(status) as admins:
        result = CliRunner().invoke(main, ["status", "--endpoint", admins[0]])
    assert result.exit_code == 0
    assert re.findall(r"node (\d) is more open than nodes 0, 2: it trusts another", result.output) == ["1"]
