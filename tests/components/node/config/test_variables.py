"""Tests for node settings that come from environment variables."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from quorate.node.config.address import Address
from quorate.node.config.config import SETTING_KEYS, ConfigError, NodeConfig
from quorate.node.config.reader import keys_of
from quorate.node.config.variables import (
    CLIENT_VARIABLES,
    KEYS_BY_VARIABLE,
    ignored_variables,
    resolve_config,
    variable_for,
)
from quorate.services.consul.config import ConsulConfig
from tests.support.paths import ROOT

MINIMAL = {
    "QUORATE_CLUSTER": "demo",
    "QUORATE_NODE": "1",
    "QUORATE_DATA": "/data",
    "QUORATE_MEMBERS": "0=127.0.0.1:3181, 1=[::1]:3182",
}


def resolve(**variables: str) -> NodeConfig:
    return resolve_config(None, MINIMAL | variables, {})


def test_node_needs_no_file() -> None:
    config = resolve(QUORATE_SERVICES="etcd,consul", QUORATE_JOIN="true", QUORATE_NAME="7")
    assert config.members == {0: Address("127.0.0.1", 3181), 1: Address("::1", 3182)}
    assert (config.node, config.services, config.join, config.name) == (1, ("etcd", "consul"), True, "7")


def test_node_id_is_derived_from_the_pod_name() -> None:
    assert resolve(QUORATE_NODE="team-3-quorate-1").node == 1


def test_each_setting_has_its_own_variable() -> None:
    assert len(KEYS_BY_VARIABLE) == len(SETTING_KEYS)
    assert CLIENT_VARIABLES.isdisjoint(KEYS_BY_VARIABLE)


def test_every_number_boolean_and_list_is_converted() -> None:
    config, variables = resolve(), {}
    sections = {key.name: getattr(config, key.name) for key in keys_of(config)} | dict(config.service_configs)
    for key in SETTING_KEYS:
        section, _, name = key.partition(".")
        value = getattr(sections.get(section), name, None)
        if isinstance(value, int):
            variables[variable_for(key)] = str(value).lower()
        elif type(value) is tuple:
            variables[variable_for(key)] = ",".join(value)
    assert len(variables) > 40
    assert resolve(**variables) == config


def test_option_overrides_variable_which_overrides_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('name = "file"\ncluster = "file"\n[placement]\nzone = "file"\n[members]\n5 = "127.0.0.1:5"\n')
    config = resolve_config(file, MINIMAL | {"QUORATE_NAME": "variable"}, {"name": "option"})
    assert (config.name, config.cluster, config.placement.zone) == ("option", "demo", "file")
    assert config.members.keys() == {0, 1}, "the variable replaces the whole section"


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("QUORATE_NODE", "quorate-2", "node = 2: is not in [members]"),
        ("QUORATE_NODE", "quorate", "must be an integer"),
        ("QUORATE_MEMBERS", "a:1,b:1", "ID=HOST:PORT"),
        ("QUORATE_MEMBERS", "1=a:1,1=b:1", "distinct IDs"),
        ("QUORATE_MEMBERS", "1=a", 'must be "host:port"'),
        ("QUORATE_JOIN", "yes", "must be true"),
        ("QUORATE_SECRET_FILE", "", "must be the path"),
        ("QUORATE_TIMING_ELECTION_TIMEOUT_MS", "100", "timing.heartbeat_interval_ms = 80"),
        ("QUORATE_LISTEN_ETCD", "0.0.0.0:2379", "not encrypted"),
        ("QUORATE_TLS_CLIENTCA", "ca.pem", "did you mean QUORATE_TLS_CLIENT_CA?"),
        ("QUORATE_JION", "true", "did you mean QUORATE_JOIN?"),
        ("QUORATE_DATA_DIR", "/data", "valid variables are QUORATE_DATA"),
        ("QUORATE_ETCD_PORT", "2379", "no such setting"),
    ],
)
def test_error_names_the_variable(name: str, value: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=f"{name}: .*{re.escape(expected)}"):
        resolve(**{name: value})


def test_missing_settings_are_reported_as_variables() -> None:
    with pytest.raises(ConfigError) as raised:
        resolve_config(None, {}, {})
    assert {problem.partition(":")[0] for problem in raised.value.problems} == MINIMAL.keys()


def test_variables_of_clients_and_kubernetes_are_ignored() -> None:
    links = {
        f"{service}_{name}": "tcp://10.96.0.7:2379" if name.endswith(("PORT", "TCP")) else "10.96.0.7"
        for service in ("QUORATE", "QUORATE_ETCD")
        for name in ("PORT", "SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_ETCD", "PORT_2379_TCP", "PORT_53_UDP_ADDR")
    }
    variables = links | dict.fromkeys(CLIENT_VARIABLES, "x") | {"QUORATE_VERSION": "1", "HOME": "/"}
    assert resolve(**variables) == resolve()
    assert ignored_variables(variables) == ["QUORATE_VERSION"]


def test_every_variable_in_the_source_is_known() -> None:
    text = "".join(path.read_text() for path in (ROOT / "src" / "quorate").rglob("*.py"))
    assert set(re.findall(r'"(QUORATE_[A-Z_]+)"', text)) <= CLIENT_VARIABLES | KEYS_BY_VARIABLE.keys()


@pytest.mark.parametrize(
    ("key", "hint"),
    [
        *[(f"etcd.{name}_bytes", f"limits.{name}_bytes") for name in ("quota", "max_request")],
        *[
            (f"limits.max_{name}_bytes", f"replication.max_{name}_bytes")
            for name in ("in_flight", "message", "uncommitted", "log_cache")
        ],
        *[(f"consul.{name}_token", f"consul.{name}_token_file") for name in ("acl_management", "dns")],
        ("outbound.allow", "outbound.exempt"),
    ],
)
def test_plausible_name_is_refused_with_the_right_one_and_without_its_value(key: str, hint: str) -> None:
    with pytest.raises(ConfigError, match=f"{key}: no such setting.*{hint}") as as_key:
        resolve_config(None, MINIMAL, {key: "hunter2"})
    with pytest.raises(ConfigError, match=f"no such setting.*{variable_for(hint)}") as as_variable:
        resolve(**{variable_for(key): "hunter2"})
    assert "hunter2" not in f"{as_key.value}{as_variable.value}"


def test_table_is_written_as_in_toml() -> None:
    config = resolve(QUORATE_CONSUL_DNS_SERVICE_TTL_S='{ web = 30, "*" = 5 }')
    assert config.service_configs["consul"] == ConsulConfig(dns_service_ttl_s={"web": 30, "*": 5})
    for text in ("web=30", '["web=30"]', '{ web = "30s" }', "{ web = true }", "{ web.v1 = 5 }"):
        with pytest.raises(ConfigError, match="must be a table of integers"):
            resolve(QUORATE_CONSUL_DNS_SERVICE_TTL_S=text)
