"""Tests for parsing, validating and rendering a node's configuration, including the error messages."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.node.config.access import check_exposed_listeners, enable_problem
from quorate.node.config.address import Address, parse_address
from quorate.node.config.config import (
    ConfigError,
    LimitsConfig,
    ListenConfig,
    NodeConfig,
    ReplicationConfig,
    StorageConfig,
    TimingConfig,
    TlsConfig,
    load_config,
    make_config,
    render_config,
)
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.objects.config import ObjectsConfig
from quorate.services.registry import CLIENT_LISTENERS, SERVICES
from quorate.services.zookeeper.config import ZooKeeperConfig

MINIMAL = """
cluster = "lab"
node = 1
data = "data"
[members]
0 = "10.0.0.1:3181"
1 = "10.0.0.2:3181"
2 = "10.0.0.3:3181"
"""


def minimal(**changes: Any) -> dict[str, Any]:
    return {**tomllib.loads(MINIMAL), **changes}


def config_problems(settings: Mapping[str, Any]) -> tuple[str, ...]:
    with pytest.raises(ConfigError) as caught:
        make_config(settings)
    return caught.value.problems


def test_minimal_file_gets_the_defaults(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL)
    config = load_config(file)
    assert config.cluster == "lab"
    assert config.node == 1
    assert config.data == tmp_path / "data"
    assert config.protocol is None
    assert config.members == {node: Address(f"10.0.0.{node + 1}", 3181) for node in range(3)}
    assert config.listen.peer == Address("10.0.0.2", 3181)
    assert config.listen["zookeeper"] == Address("127.0.0.1", 2181)
    assert config.listen["etcd"] == Address("127.0.0.1", 2379)
    assert config.listen.admin == Address("127.0.0.1", 4181)
    assert config.services == ("zookeeper", "etcd")
    assert config.service_configs["etcd"] == EtcdConfig(128, 600_000)
    assert config.tls is None
    assert (config.timing, config.limits, config.storage) == (TimingConfig(), LimitsConfig(), StorageConfig())
    assert config.limits.request_limit_bytes() == 1 << 20
    assert config.storage.snapshot_threshold_bytes == 64 << 20


def test_overrides_take_precedence_over_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL)
    config = load_config(file, {"node": 2, "listen.zookeeper": "[::1]:99", "timing.election_timeout_ms": 1000})
    assert config.node == 2
    assert config.listen.peer == Address("10.0.0.3", 3181)
    assert config.listen["zookeeper"] == Address("::1", 99)
    assert config.timing.election_timeout_ms == 1000


def test_all_problems_are_reported_together() -> None:
    reported = config_problems(
        {
            "node": 7,
            "data": "x",
            "members": {"0": "localhost", "1": "a:1"},
            "timing": {"election_timeout_ms": 1},
            "storrage": {},
        }
    )
    assert [problem.split()[0].rstrip(":") for problem in reported] == [
        "storrage",
        "cluster",
        "members.0",
        "node",
        "timing.election_timeout_ms",
    ]


def test_error_names_the_file_and_lists_the_problems(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL + '[listen]\nadmin = "x"\n[timing]\nheartbeat_interval_ms = 0\n')
    with pytest.raises(ConfigError) as caught:
        load_config(file)
    first, *rest = str(caught.value).splitlines()
    assert first == f"{file}: 2 problems"
    assert len(rest) == 2


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"cluster": "two words"}, 'cluster = "two words": must be 1 to 64 letters'),
        ({"node": 5}, "node = 5: is not in [members], which lists 0, 1, 2"),
        ({"node": True}, "node = true: must be an integer"),
        ({"data": ""}, 'data = "": must be the path of a directory'),
        ({"protocol": "paxso"}, "protocol = \"paxso\": unknown protocol 'paxso': expected raft, paxos, zab"),
        (
            {"protocol": "paxos:2+1"},
            'protocol = "paxos:2+1": quorums of 2 nodes for phase 1 and 1 for phase 2 may not intersect',
        ),
        ({"protocol": 7}, "protocol = 7: must be one of raft, paxos, zab, or a list"),
        ({"members": {}}, "members has 0 nodes"),
        ({"members": {"one": "a:1"}, "node": 0}, 'members.one = "a:1": a node ID must be an integer'),
        ({"members": {"1": "0.0.0.0:3181"}}, "must be an address that the other nodes can connect to"),
        ({"members": {"1": "node1..example:3181"}}, 'members.1 = "node1..example:3181": invalid host name'),
        ({"members": {"0": "a:1", "1": "a:1"}}, "is already the address of members.0"),
        ({"listen": {"zookeeper": "2181"}}, 'listen.zookeeper = "2181": must be "host:port"'),
        ({"listen": {"zookeeper": 2181}}, 'listen.zookeeper = 2181: must be "host:port"'),
        ({"listen": {"zookeeper": "h:70000"}}, "with a port from 1 to 65535"),
        ({"listen": {"zookeeper": "127.0.0.1:4181"}}, "conflicts with listen.admin (127.0.0.1:4181)"),
        ({"listen": {"zookeeper": "0.0.0.0:3181"}}, "conflicts with listen.peer (10.0.0.2:3181)"),
        ({"listen": 3}, "listen = 3: must be a section, [listen]"),
        ({"listen": {"zookeper": "h:1"}}, "listen.zookeper: no such setting; did you mean listen.zookeeper?"),
        ({"election_timeout": 400}, "no such setting; did you mean timing.election_timeout_ms?"),
        ({"timing": {"max_connections": 4}}, "no such setting; did you mean limits.max_connections?"),
        ({"tls.client_ca": "ca.pem"}, '"tls.client_ca": no such setting; remove the quotes'),
        ({"tls": {"etcd.client_ca": "ca.pem"}}, 'tls."etcd.client_ca": no such setting; remove the quotes'),
        ({"outbound": {"exempt": ["10.1.2.3/8"]}}, "a network must be written with its first address"),
        ({"services": ["consul"], "consul": {"check_allow_list": ["10.1.2.3/8"]}}, "with its first address"),
        ({"timing": {"qqq": 4}}, "valid settings are timing.election_timeout_ms, timing.max_election_timeout_ms"),
        ({"timing": {"heartbeat_interval_ms": 101}}, "must be at most a third of timing.election_timeout_ms (300)"),
        ({"timing": {"election_timeout_ms": 400.5}}, "timing.election_timeout_ms = 400.5: must be an integer"),
        ({"limits": {"max_connections": 0}}, "limits.max_connections = 0: must be an integer from 1 to 1000000"),
        ({"limits": {"max_connections": "9"}}, 'limits.max_connections = "9": must be an integer'),
        ({"limits": {"max_request_bytes": 8 << 20}}, "limits.max_output_buffer_bytes = 4194304: must be at least"),
        ({"services": []}, "services = []: must be a list of at least one of: zookeeper, etcd"),
        ({"services": 3}, "services = 3: must be a list of at least one of: zookeeper, etcd"),
        ({"services": ["etcd", "redis"]}, 'unknown service "redis": expected one of zookeeper, etcd'),
        ({"services": ["consul"], "listen": {"dns": "127.0.0.1:8500"}}, "conflicts with listen.consul"),
        ({"tls": {"dns": {"cert": "a", "key": "b"}}}, "tls.dns: no such setting"),
        ({"services": [["etcd"]]}, "unknown service"),
        ({"service": ["etcd"]}, "service: no such setting; did you mean services?"),
        ({"listen": {"etcd": "127.0.0.1:2181"}}, "conflicts with listen.zookeeper (127.0.0.1:2181)"),
        ({"services": ["objects"]}, "objects.code is not set: specify the Python file"),
        (
            {"listen": {"objects": "127.0.0.1:8000"}},
            "is set, but the objects service is not enabled: run `quorate serve FILE`",
        ),
        (
            {"objects": {"code": "a.py", "call_timeout_ms": 9}},
            "objects.call_timeout_ms = 9: must be an integer from 100",
        ),
        ({"limits": {"quota_bytes": 5}}, "limits.quota_bytes = 5: must be an integer from 1048576"),
        ({"limits": {"quota-bytes": 5}}, "limits.quota-bytes: no such setting; did you mean limits.quota_bytes?"),
        (
            {"replication": {"max_uncommitted_bytes": 1 << 20}},
            "must be at least limits.max_request_bytes (1572864)",
        ),
        ({"limits": {"memory_bytes": 1 << 20}}, "limits.memory_bytes = 1048576: must be an integer from 268435456"),
        (
            {"limits": {"max_request_bytes": 64 << 20, "max_output_buffer_bytes": 64 << 20, "memory_bytes": 1 << 30}},
            "must be at least 32 times limits.max_request_bytes",
        ),
        ({"tls": {"cert": "a"}}, "tls.key is not set: TLS requires the node's private key"),
        ({"tls": {"client_ca": "a"}}, "tls.cert is not set"),
        ({"tls": {"cert": 3, "key": "b"}}, "tls.cert = 3: must be the path of a PEM file"),
        ({"tls": {"certificate": "a"}}, "tls.certificate: no such setting; valid settings are tls.cert, tls.key"),
        ({"storage": {"segment_bytes": 64 << 20}}, "must be at least twice storage.segment_bytes"),
        ({"log": {"level": "debug"}}, 'log.level = "debug": must be one of info, warning, error'),
        ({"log": {"format": ["json"]}}, 'log.format = ["json"]: must be one of text, json'),
    ],
)
def test_error_names_the_invalid_setting_and_its_allowed_values(changes: dict[str, Any], expected: str) -> None:
    reported = config_problems(minimal(**changes))
    assert any(expected in problem for problem in reported), reported


def test_override_below_a_value_is_not_ignored() -> None:
    with pytest.raises(ConfigError, match=r"data\.dir: no such setting; data is not a section"):
        make_config(minimal(), {"data.dir": "/mnt/data"})


def test_session_timeout_range_is_configurable_and_validated() -> None:
    config = make_config(minimal(), {"zookeeper.max_session_timeout_ms": 90_000})
    assert config.service_configs["zookeeper"] == ZooKeeperConfig(4_000, 90_000)
    assert config_problems(minimal(zookeeper={"max_session_timeout_ms": 3_000})) == (
        "zookeeper.max_session_timeout_ms = 3000: must be at least zookeeper.min_session_timeout_ms (4000)",
    )


def test_services_are_normalized_to_a_fixed_order() -> None:
    assert make_config(minimal(services=["etcd", "zookeeper"])).services == ("zookeeper", "etcd")
    assert make_config(minimal(), {"services": "etcd"}).services == ("etcd",)


def test_only_listeners_of_enabled_services_can_conflict() -> None:
    listen = {"zookeeper": "127.0.0.1:2000", "etcd": "127.0.0.1:2000"}
    assert make_config(minimal(services=["etcd"], listen=listen)).client_listeners() == {
        "etcd": Address("127.0.0.1", 2000)
    }
    assert any("conflicts with" in problem for problem in config_problems(minimal(listen=listen)))


def test_each_service_has_its_own_group_and_listener() -> None:
    assert len({0, *(spec.group_id for spec in SERVICES.values())}) == len(SERVICES) + 1
    assert ListenConfig(Address("h", 1)).clients.keys() == CLIENT_LISTENERS.keys()


def test_tls_paths_are_relative_to_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL + '[tls]\ncert = "a.pem"\nkey = "/etc/b.pem"\n')
    assert load_config(file).tls == TlsConfig(tmp_path / "a.pem", Path("/etc/b.pem"))
    file.write_text(MINIMAL + '[tls]\ncert = "a.pem"\nkey = "b.pem"\nclient_ca = "c.pem"\n')
    assert load_config(file).tls == TlsConfig(tmp_path / "a.pem", tmp_path / "b.pem", tmp_path / "c.pem")


def test_jwt_key_paths_are_relative_to_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text(MINIMAL + '[etcd]\nauth_token = "jwt,sign-method=RS256,priv-key=jwt.key,pub-key=/etc/jwt.pem"\n')
    expected = f"jwt,sign-method=RS256,priv-key={tmp_path}/jwt.key,pub-key=/etc/jwt.pem"
    assert load_config(file).service_configs["etcd"] == EtcdConfig(auth_token=expected)


@pytest.mark.parametrize("missing", ["cluster", "node", "data"])
def test_error_names_the_missing_setting(missing: str) -> None:
    settings = minimal()
    del settings[missing]
    (problem,) = config_problems(settings)
    assert problem.startswith(f"{missing} is not set: ")


def test_two_hosts_may_use_the_same_port() -> None:
    config = make_config(minimal(listen={"zookeeper": "10.0.0.2:2181", "admin": "127.0.0.1:2181"}))
    assert config.listen.admin.port == config.listen["zookeeper"].port


@pytest.mark.parametrize(
    ("content", "expected"),
    [(None, "file not found"), (b"node = ", "is not valid TOML"), (b"\xff\xfe", "is not valid UTF-8")],
)
def test_missing_or_malformed_file_is_rejected(tmp_path: Path, content: bytes | None, expected: str) -> None:
    file = tmp_path / "node.toml"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(ConfigError, match=expected):
        load_config(file)


@pytest.mark.parametrize("text", ["", ":1", "h:", "h:0", "h:65536", "h h:1", "::1:5", "[::1]", "h:１", "h:1\n", "*:1"])
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be"):
        parse_address(text)


@pytest.mark.parametrize("text", ["localhost:1", "127.0.0.1:65535", "[fe80::1]:2181", "node-1.example.org:80"])
def test_address_round_trips(text: str) -> None:
    assert str(parse_address(text)) == text


@st.composite
def configs(draw: st.DrawFn) -> NodeConfig:
    ids = draw(st.lists(st.integers(0, 99), min_size=1, max_size=9, unique=True))

    def section(config_type: type[Any], *names: str) -> dict[str, int]:
        defaults = config_type()
        highest: dict[str, int] = {s.name: s.metadata["high"] for s in fields(config_type) if s.name in names}
        return {name: draw(st.integers(getattr(defaults, name) or 1 << 20, highest[name])) for name in names}

    return make_config(
        {
            "cluster": draw(st.from_regex(r"[A-Za-z0-9._-]{1,64}", fullmatch=True)),
            "node": draw(st.sampled_from(ids)),
            "data": "/" + draw(st.text(st.characters(exclude_characters="\0", codec="utf-8"), max_size=20)),
            "members": {str(node): f"10.0.0.{node}:{draw(st.integers(1, 1000))}" for node in ids},
            "listen": {"zookeeper": "[::1]:2000", "admin": "0.0.0.0:2001", "etcd": "10.1.1.1:2379"},
            "services": draw(st.lists(st.sampled_from([*SERVICES]), min_size=1)),
            "etcd": section(EtcdConfig, "max_txn_ops"),
            "objects": {"code": "shop.py", **section(ObjectsConfig, "call_timeout_ms", "max_memory_bytes")},
            **draw(
                st.sampled_from(
                    [{}, {"tls": {"cert": "c", "key": "k"}}, {"tls": {"cert": "c", "key": "k", "client_ca": '"'}}]
                )
            ),
            "disable_protobuf_trim": draw(st.booleans()),
            "timing": section(TimingConfig, "election_timeout_ms"),
            "limits": section(LimitsConfig, "max_connections", "quota_bytes", "leader_wait_timeout_ms"),
            "replication": section(ReplicationConfig, "max_log_cache_bytes"),
            "consul": draw(st.sampled_from([{}, {"dns_service_ttl_s": {"web.v1": 30, "*": 5}}])),
            "storage": section(StorageConfig, "snapshot_threshold_bytes"),
            "log": draw(st.sampled_from([{}, {"format": "json", "level": "error"}])),
        }
    )


@pytest.mark.integration
@given(configs())
def test_rendered_config_round_trips(config: NodeConfig) -> None:
    assert make_config(tomllib.loads(render_config(config))) == config


@pytest.mark.integration
@given(st.recursive(st.none() | st.booleans() | st.integers() | st.floats() | st.text(), st.lists, max_leaves=3))
def test_arbitrary_values_raise_only_config_errors(value: Any) -> None:
    for name in ("cluster", "node", "data", "protocol", "services", "members", "listen", "timing", "etcd", "tls"):
        try:
            make_config(minimal(**{name: value}))
        except ConfigError as error:
            assert error.problems


def test_problems_of_all_declared_settings_are_reported_together() -> None:
    invalid: dict[str, Any] = {
        "cluster": "a b",
        "name": 1,
        "data": "",
        "join": "yes",
        "secret_file": 1,
        "disable_protobuf_trim": "yes",
        "placement": {"host": "a b", "zone": "a/b", "rebuild_delay_s": -1},
        "admin": {"operator_token_file": 1, "allowed_hosts": [1]},
        "audit": {"file": "", "requests": ["all"]},
        "log": {"level": "loud", "format": {}},
    }
    expected = [name for name, value in invalid.items() if not isinstance(value, dict)]
    expected += [f"{name}.{key}" for name, value in invalid.items() if isinstance(value, dict) for key in value]
    assert sorted(problem.split()[0] for problem in config_problems(minimal(**invalid))) == sorted(expected)


def test_dns_listener_belongs_to_consul_and_never_uses_tls() -> None:
    settings = {"cluster": "lab", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}}
    settings |= {"listen": {"consul": "0.0.0.0:8500", "dns": "0.0.0.0:53"}, "tls": {"cert": "a", "key": "b"}}
    settings |= {"consul": {"acl_enabled": True}}
    config = make_config(settings)
    assert [*config.client_listeners()] == ["zookeeper", "etcd"]
    assert 'listen.dns = "0.0.0.0:53": other machines can connect' in (enable_problem(config, "consul") or "")
    assert enable_problem(make_config(settings, {"insecure": "dns"}), "consul") is None
    enabled = make_config(settings, {"services": "consul"})
    assert [*enabled.client_listeners()] == ["consul", "dns"] and enabled.tls_for("dns") is None
    with pytest.raises(ConfigError, match="cannot use TLS"):
        check_exposed_listeners(enabled, "test")
