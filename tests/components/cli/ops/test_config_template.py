"""Tests that generated and documented configurations are complete.

They also check that `quorate status` flags less protected nodes.
"""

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

from quorate.cli.common.cluster_status.queries import query_members
from quorate.cli.common.cluster_status.view import ClusterView
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.exposure_check import weaker_listener_warnings
from quorate.cli.main import main
from quorate.cli.ops.config_template import (
    NodeSpec,
    default_template,
    listening_addresses,
    read_template,
    render_node_config,
    start_command,
)
from quorate.cli.run.node import EPILOG
from quorate.common.security.ip_addresses import is_loopback
from quorate.node.config.access import check_exposed_listeners, listener_protections
from quorate.node.config.address import Address, parse_address
from quorate.node.config.config import NodeConfig, config_to_dict, make_config
from tests.support.cli.fake_admin_servers import fake_cluster, make_node_status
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
    "limits": {"quota_bytes": 1 << 33},
    "consul": {"dns_service_ttl_s": {"web.v1": 30, "*": 5}},
    "timing": {"election_timeout_ms": 1000},
    "log": {"format": "json"},
}


def production_config(overrides: dict[str, Any] | None = None) -> NodeConfig:
    return make_config(PRODUCTION, overrides, directory=Path("/etc/q"))


def config_for_new_node(old: NodeConfig, address: str) -> NodeConfig:
    spec = NodeSpec("prod", 3, "/data", "raft", old.services, {**old.members, 3: parse_address(address)})
    template = config_to_dict(old)
    new = make_config(tomllib.loads(render_node_config(spec, template, listening_addresses(template))))
    check_exposed_listeners(new, "printed")
    return new


def test_a_new_node_copies_every_setting_that_is_not_specific_to_a_node() -> None:
    old = production_config()
    new = config_for_new_node(old, "10.0.0.4:3181")
    assert (new.node, new.name, new.join) == (3, "", True)
    assert new.listen == replace(old.listen, clients={**old.listen.clients, "etcd": parse_address("10.0.0.4:2379")})
    assert old.tls is not None
    assert new.tls == replace(old.tls, cert=Path("/etc/q/node-3.pem"), key=Path("/etc/q/node-3.key"))
    specific = ("node", "name", "join", "data", "members", "listen", "tls")
    assert replace(new, **{name: getattr(old, name) for name in specific}) == old
    assert listener_protections(new) == listener_protections(old)


def test_a_new_node_on_the_same_machine_gets_its_own_ports_and_files() -> None:
    new = config_for_new_node(production_config({"tls.cert": "node.pem", "tls.key": "node.key"}), "10.0.0.1:3184")
    assert [*map(str, (new.listen.peer, new.listen.admin, *new.client_listeners().values()))] == [
        "0.0.0.0:3184",
        "0.0.0.0:4184",
        "127.0.0.1:2184",
        "10.0.0.1:2382",
        "0.0.0.0:8003",
    ]
    assert new.tls is not None and (new.tls.cert.name, new.tls.key.name) == ("node-3.pem", "node-3.key")
    assert new.audit.file == Path("/etc/q/audit-node-3.log")
    assert config_for_new_node(production_config(), "10.0.0.1:65535").listen.admin.port == 4182


def test_a_new_node_keeps_several_addresses_but_not_the_advertised_one() -> None:
    old = production_config({"listen.etcd": "10.0.0.1:2379,127.0.0.1:2379", "advertise.etcd": "db1.example:2379"})
    new = config_for_new_node(old, "10.0.0.4:3181")
    assert new.listen.to_text()["etcd"] == "10.0.0.4:2379,127.0.0.1:2379" and not new.advertise
    assert config_for_new_node(old, "10.0.0.1:3184").listen.to_text()["etcd"] == "10.0.0.1:2382,127.0.0.1:2382"


def test_without_a_template_a_node_on_the_network_requires_certificates() -> None:
    spec = NodeSpec("prod", 0, '/a "b"', "raft", ["zookeeper", "etcd"], {0: parse_address("10.0.0.1:3181")})
    restored = make_config(tomllib.loads(render_node_config(spec, default_template(spec))))
    assert_complete(restored)


def test_quorate_serve_config_can_be_used_as_template(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(
        'cluster="c"\ndata="d"\nmembers={1="127.0.0.1:1"}\nlisten={objects="127.0.0.1:2"}\nobjects={token_file="t"}'
    )
    old = read_template(file, 1)
    template = config_to_dict(old)
    printed = render_node_config(NodeSpec("c", 1, "d", "raft", old.services, old.members), template)
    assert tomllib.loads(printed)["objects"] == {"token_file": str(tmp_path / "t")}
    assert start_command(old.services, template) == "quorate serve CLASSES.py --config FILE"


def assert_complete(node: NodeConfig) -> None:
    check_exposed_listeners(node, "documented")
    assert not any(is_loopback(address.host) for address in (node.listen.admin, *node.client_listeners().values()))
    assert all({"certificate", "login"} & set(protections) for protections in listener_protections(node).values())


def test_every_documented_configuration_is_reachable_and_authenticated() -> None:
    pages = [path.read_text(encoding="utf-8") for path in (*ROOT.glob("README*.md"), *ROOT.glob("docs/**/*.md"))]
    blocks = [block for page in pages for block in re.findall(r"```toml\n(.*?)```", page, re.DOTALL)]
    blocks += re.findall(r"  cluster = .*?\n\n", EPILOG, re.DOTALL)
    files = [tomllib.loads(block) for block in blocks if "[members]" in block and 'cluster = "demo"' not in block]
    assert len(files) >= 2
    for settings in files:
        serve = {"services": "objects", "objects.code": "shop.py"} if "objects" in settings.get("listen", {}) else {}
        assert_complete(make_config(settings, serve))


def production_without(section: str, name: str = "") -> dict[str, Any]:
    if name:
        return {**PRODUCTION, section: {key: value for key, value in PRODUCTION[section].items() if key != name}}
    return {key: value for key, value in PRODUCTION.items() if key != section}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (production_without("tls", "client_ca"), "objects port accepts connections without a certificate"),
        (production_without("secret_file"), "peer port accepts peers without the cluster secret"),
        (production_without("objects", "token_file"), "objects port accepts callers without a token"),
        (
            {**production_without("admin"), "tls": {"cert": "a", "key": "b"}},
            "admin port accepts requests without credentials",
        ),
        ({**PRODUCTION, "insecure": ["admin", "zookeeper"]}, "admin port accepts unencrypted connections"),
        ({**PRODUCTION, "listen": {"zookeeper": "0.0.0.0:1"}}, "zookeeper port accepts unauthenticated connections"),
        (production_without("listen"), None),
    ],
)
def test_status_flags_node_with_weaker_protection(settings: dict[str, Any], message: str | None) -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(
            node, admins, protections=listener_protections(make_config(settings if node == 2 else PRODUCTION))
        )

    with fake_cluster(status) as admins:
        result = CliRunner().invoke(main, ["status", "--endpoint", admins[0]])
    assert result.exit_code == (message is not None), result.output
    assert message is None or f"node 2 is more open than nodes 0, 1: its {message}" in result.output


@pytest.mark.parametrize(("insecure", "is_flagged"), [([], True), (["admin"], False)], ids=["TLS", "moving to TLS"])
def test_status_flags_a_node_without_tls_that_it_cannot_query(insecure: list[str], is_flagged: bool) -> None:
    protections = listener_protections(make_config({**PRODUCTION, "insecure": insecure}))
    with fake_cluster(lambda node, admins: make_node_status(node, admins, protections=protections)) as admins:
        addresses = dict(enumerate(map(parse_address, admins)))
        name = make_node_status(0, admins)["cluster"]
        peers = asyncio.run(query_members(addresses, Credentials(), name)).nodes[:2]
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        address = parse_address(f"127.0.0.1:{server.getsockname()[1]}")
        view_future = pool.submit(
            asyncio.run, query_members({2: address}, Credentials(ssl.create_default_context()), name)
        )
        with server.accept()[0] as connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            messages = weaker_listener_warnings(ClusterView((*peers, *view_future.result().nodes)))
    assert len(messages) == is_flagged
    assert all("node 2 is more open than nodes 0, 1: its admin port accepts unencrypted" in text for text in messages)


def test_status_warns_of_a_node_that_still_trusts_an_old_ca() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(node, admins, trusted_cas={"etcd": ["new", "old"] if node == 1 else ["new"]})

    with fake_cluster(status) as admins:
        result = CliRunner().invoke(main, ["status", "--endpoint", admins[0]])
    assert result.exit_code == 0
    assert re.findall(r"node (\d) is more open than nodes 0, 2: it trusts another", result.output) == ["1"]


@pytest.mark.parametrize(("host", "expected"), [("10.0.0.1", ("db-1", "eu-1")), ("10.0.0.2", ("", ""))])
def test_placement_labels_are_copied_only_to_the_same_machine(host: str, expected: tuple[str, str]) -> None:
    members = {0: Address("10.0.0.1", 3181), 1: Address(host, 3182)}
    template = {"node": 0, "members": {"0": str(members[0])}, "listen": {}}
    template["placement"] = {"host": "db-1", "zone": "eu-1"}
    printed = render_node_config(NodeSpec("c", 1, "d", "raft", ["etcd"], members), template)
    placement = tomllib.loads(printed)["placement"]
    assert (placement["host"], placement["zone"]) == expected
