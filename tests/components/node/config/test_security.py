"""Tests for the TLS, authentication and audit settings."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from quorate.node.config.access import check_exposed_listeners
from quorate.node.config.config import ConfigError, NodeConfig, make_config, render_config
from quorate.node.config.security import AdminConfig, TlsConfig

TLS = {"cert": "a.pem", "key": "a.key"}
MUTUAL_TLS = {**TLS, "ca": "ca.pem"}
ALL_INTERFACES = {"admin": "0.0.0.0:4181", "etcd": "0.0.0.0:2379", "zookeeper": "0.0.0.0:2181"}


def config(host: str = "10.0.0.1", **settings: Any) -> NodeConfig:
    return make_config(
        {"cluster": "paris", "node": 0, "data": "d", "members": {"0": f"{host}:3181"}, **settings},
        directory=Path("/etc"),
    )


def rejected_listeners(node_config: NodeConfig) -> list[str]:
    """Return the listeners that are rejected because they are exposed without protection."""
    try:
        check_exposed_listeners(node_config, "node.toml")
    except ConfigError as error:
        return [problem.partition(" ")[0].removeprefix("listen.") for problem in error.problems]
    return []


@pytest.mark.parametrize(
    ("settings", "listeners"),
    [
        ({}, ["peer"]),
        ({"listen": ALL_INTERFACES}, ["peer", "admin", "zookeeper", "etcd"]),
        ({"listen": ALL_INTERFACES, "insecure": True}, []),
        ({"listen": ALL_INTERFACES, "insecure": ["etcd", "peer"]}, ["admin", "zookeeper"]),
        ({"listen": ALL_INTERFACES, "tls": MUTUAL_TLS}, ["zookeeper", "etcd"]),
        ({"listen": ALL_INTERFACES, "tls": MUTUAL_TLS | {"client_ca": "ca.pem"}}, []),
        ({"listen": ALL_INTERFACES, "tls": MUTUAL_TLS, "optional_credentials": ["etcd"]}, ["zookeeper"]),
        ({"listen": ALL_INTERFACES, "tls": MUTUAL_TLS, "etcd": {"require_users": True}}, ["zookeeper"]),
        (
            {"listen": ALL_INTERFACES, "tls": MUTUAL_TLS, "zookeeper": {"require_authentication": ["digest"]}},
            ["zookeeper", "etcd"],
        ),
        ({"listen": ALL_INTERFACES, "optional_credentials": ["etcd"]}, ["peer", "admin", "zookeeper", "etcd"]),
        ({"listen": ALL_INTERFACES, "tls": TLS}, ["peer", "admin", "zookeeper", "etcd"]),
        (
            {"listen": ALL_INTERFACES, "tls": TLS, "admin": {"operator_token_file": "tokens"}},
            ["peer", "zookeeper", "etcd"],
        ),
        (
            {"listen": ALL_INTERFACES, "services": ["etcd"], "tls": {"etcd": TLS | {"client_ca": "ca.pem"}}},
            ["peer", "admin"],
        ),
    ],
)
def test_exposed_listener_needs_tls_and_credentials_or_a_setting(
    settings: dict[str, Any], listeners: list[str]
) -> None:
    assert rejected_listeners(config(**settings)) == listeners


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost"])
def test_loopback_listener_needs_no_tls(host: str) -> None:
    assert rejected_listeners(config(host)) == []


def test_listener_section_overrides_the_common_tls_settings() -> None:
    node_config = config(tls={**MUTUAL_TLS, "etcd": {"client_ca": "clients.pem", "cert": "b.pem"}})
    common = TlsConfig(Path("/etc/a.pem"), Path("/etc/a.key"), ca=Path("/etc/ca.pem"))
    assert node_config.tls == node_config.tls_for("peer") == node_config.tls_for("zookeeper") == common
    assert node_config.tls_for("etcd") == TlsConfig(
        Path("/etc/b.pem"), Path("/etc/a.key"), Path("/etc/clients.pem"), Path("/etc/ca.pem")
    )
    assert config(tls=TLS).tls_for("peer") is None, "peers cannot verify each other without a CA"


def test_rendered_security_settings_round_trip() -> None:
    node_config = config(
        secret_file="secret",
        insecure=["etcd"],
        tls={**MUTUAL_TLS, "etcd": {"client_ca": "clients.pem"}},
        admin={"operator_token_file": "o", "observer_token_file": "p", "allowed_hosts": ["db1.example"]},
        audit={"file": "audit.log", "requests": ["writes"]},
    )
    assert node_config.admin == AdminConfig(Path("/etc/o"), Path("/etc/p"), ("db1.example",))
    assert make_config(tomllib.loads(render_config(node_config))) == node_config


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"insecure": ["etdc"]}, 'insecure = ["etdc"]: must be true, false, or a list of peer, admin, zookeeper, etcd'),
        ({"tls": {"etcd": {"ca": "a"}}}, "tls.etcd.cert is not set"),
        ({"tls": {"etcd": {**TLS, "crt": "a"}}}, "tls.etcd.crt: no such setting; did you mean tls.etcd.cert?"),
        ({"tls": {"etcd": True}}, "tls.etcd = true: must be a section, [tls.etcd]"),
        ({"admin": {"allowed_hosts": "a"}}, 'admin.allowed_hosts = "a": must be a list of host names'),
        ({"audit": {"requests": ["all"]}}, 'audit.requests = ["all"]: must be a list of reads, writes'),
        ({"secret_file": 7}, "secret_file = 7: must be the path of a file"),
    ],
)
def test_invalid_setting_is_rejected_with_an_explanation(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(**settings)
    assert message in str(caught.value)
