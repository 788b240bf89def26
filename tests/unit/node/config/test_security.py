"""Settings that say who may come in."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Any

import pytest

from quorate.node.config.config import ConfigError, NodeConfig, make_config, refuse_exposed, render_config
from quorate.node.config.security import AdminConfig, TlsConfig

TLS = {"cert": "a.pem", "key": "a.key"}
MUTUAL = {**TLS, "ca": "ca.pem"}
OPEN = {"admin": "0.0.0.0:4181", "etcd": "0.0.0.0:2379", "zookeeper": "0.0.0.0:2181"}


def config(host: str = "10.0.0.1", **settings: Any) -> NodeConfig:
    return make_config(
        {"cluster": "paris", "node": 0, "data": "d", "members": {"0": f"{host}:3181"}, **settings}, folder=Path("/etc")
    )


def exposed(made: NodeConfig) -> list[str]:
    """The listeners that are refused."""
    try:
        refuse_exposed(made, "node.toml")
    except ConfigError as error:
        return [problem.partition(" ")[0].removeprefix("listen.") for problem in error.problems]
    return []


@pytest.mark.parametrize(
    ("settings", "listeners"),
    [
        ({}, ["peer"]),
        ({"listen": OPEN}, ["peer", "admin", "zookeeper", "etcd"]),
        ({"listen": OPEN, "insecure": True}, []),
        ({"listen": OPEN, "insecure": ["etcd", "peer"]}, ["admin", "zookeeper"]),
        ({"listen": OPEN, "tls": MUTUAL}, []),
        ({"listen": OPEN, "tls": TLS}, ["peer", "admin"]),
        ({"listen": OPEN, "tls": TLS, "admin": {"operator_token_file": "tokens"}}, ["peer"]),
        ({"listen": OPEN, "tls": {"etcd": TLS}}, ["peer", "admin", "zookeeper"]),
        ({"listen": OPEN, "services": ["etcd"], "tls": {"etcd": TLS}}, ["peer", "admin"]),
    ],
)
def test_a_listener_that_others_can_reach_needs_tls_or_a_decision(
    settings: dict[str, Any], listeners: list[str]
) -> None:
    assert exposed(config(**settings)) == listeners


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost"])
def test_this_machine_needs_no_tls(host: str) -> None:
    assert exposed(config(host)) == []


def test_a_listener_takes_from_its_own_section_what_differs() -> None:
    made = config(tls={**MUTUAL, "etcd": {"client_ca": "clients.pem", "cert": "b.pem"}})
    common = TlsConfig(Path("/etc/a.pem"), Path("/etc/a.key"), ca=Path("/etc/ca.pem"))
    assert made.tls == made.tls_at("peer") == made.tls_at("zookeeper") == common
    assert made.tls_at("etcd") == TlsConfig(
        Path("/etc/b.pem"), Path("/etc/a.key"), Path("/etc/clients.pem"), Path("/etc/ca.pem")
    )
    assert config(tls=TLS).tls_at("peer") is None, "they could not tell whom to trust"


def test_what_is_written_reads_back() -> None:
    made = config(
        secret_file="secret",
        insecure=["etcd"],
        tls={**MUTUAL, "etcd": {"client_ca": "clients.pem"}},
        admin={"operator_token_file": "o", "observer_token_file": "p", "allowed_hosts": ["db1.example"]},
        audit={"file": "audit.log", "requests": ["writes"]},
    )
    assert made.admin == AdminConfig(Path("/etc/o"), Path("/etc/p"), ("db1.example",))
    assert make_config(tomllib.loads(render_config(made))) == made


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"insecure": ["etdc"]}, 'insecure = ["etdc"]: must be true, false, or a list of peer, admin, zookeeper, etcd'),
        ({"tls": {"etcd": {"ca": "a"}}}, "tls.etcd.cert is not set"),
        ({"tls": {"etcd": {**TLS, "crt": "a"}}}, "tls.etcd.crt: no such setting; did you mean tls.etcd.cert?"),
        ({"tls": {"etcd": True}}, "tls.etcd = true: must be a section, [tls.etcd]"),
        ({"admin": {"allowed_hosts": "a"}}, 'admin.allowed_hosts = "a": must be a list of names'),
        ({"audit": {"requests": ["all"]}}, 'audit.requests = ["all"]: must be a list of reads, writes'),
        ({"secret_file": 7}, "secret_file = 7: must be the path of a file"),
    ],
)
def test_a_wrong_setting_is_explained(settings: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(**settings)
    assert said in str(caught.value)
