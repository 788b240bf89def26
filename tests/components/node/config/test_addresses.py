"""Tests of listeners with several addresses, and of advertised addresses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.outbound_policy import DestinationRefused, OutboundPolicy
from quorate.node.config.access import check_exposed_listeners, listener_protections
from quorate.node.config.config import ConfigError, NodeConfig, config_to_dict, make_config
from quorate.node.security.cluster_listeners import _advertised_listener
from quorate.node.security.tls_reloader import load_tls_files


def config(overrides: dict[str, Any]) -> NodeConfig:
    return make_config({"cluster": "c", "node": 0, "data": "data", "members": {"0": "127.0.0.9:3181"}}, overrides)


@pytest.mark.parametrize("value", [["[::]:1", "0.0.0.0:1"], "[::]:1, 0.0.0.0:1", '["[::]:1", "0.0.0.0:1"]'])
def test_addresses_are_read_and_written(value: object) -> None:
    node = config({"listen.etcd": value, "listen.dns": "127.0.0.1:8600,[::1]:53", "advertise.etcd": "https://[::1]/"})
    assert node.listen.to_text()["etcd"] == "[::]:1,0.0.0.0:1"
    assert node.advertised_addresses(["etcd"]) == (("etcd", "https://[::1]:443"),)
    assert make_config(config_to_dict(node)) == node


def test_a_reachable_address_is_advertised_by_default() -> None:
    node = config({"listen.etcd": "127.0.0.1:1,10.0.0.1:2,10.0.0.2:3"})
    assert node.advertised_addresses(["etcd"]) == (("etcd", "10.0.0.1:2"),)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(("listen.etcd", value) for value in ((), [1], "h:1,h", "h:1,h:1", "0.0.0.0:1,10.0.0.1:1")),
        *(("listen.etcd", value) for value in ("localhost:1,127.0.0.1:1", "h:1,127.0.0.1:4181")),
        *(("advertise.etcd", value) for value in ("h", "0.0.0.0:1", "http://h/path", "http://a@h", ["h:1"])),
        ("advertise.zookeeper", "http://h:1"),
        ("advertise.peer", "h:1"),
        *(("objects.allowed_hosts", value) for value in ("h:1", "*", "https://h")),
    ],
)
def test_invalid_values_are_reported(key: str, value: object) -> None:
    with pytest.raises(ConfigError, match=key):
        config({key: value})


@pytest.mark.parametrize("addresses", ["127.0.0.1:1,10.0.0.1:1", "10.0.0.1:1,127.0.0.1:1"])
def test_one_public_address_exposes_a_listener(addresses: str, tmp_path: Path) -> None:
    node = config({"listen.admin": addresses})
    assert listener_protections(node)["admin"] == []
    with pytest.raises(ConfigError, match="other machines can connect"):
        check_exposed_listeners(node, "")
    cert = CertificateAuthority.create(tmp_path, "c", 1).issue("node", "0", ["10.0.0.1"], 1)
    node = config({"listen.admin": addresses, "tls.cert": str(cert), "tls.key": str(cert.with_suffix(".key"))})
    files = load_tls_files(node, "admin")
    assert files is not None and not files.credentials.allows_plaintext


def test_advertising_port_443_blocks_no_other_site_behind_an_outbound_proxy() -> None:
    policy = OutboundPolicy((_advertised_listener("https://Shop.example"),))
    policy.check_proxied("payments.example", 443)
    with pytest.raises(DestinationRefused):
        policy.check_proxied("shop.example", 443)
