"""Tests the files beside a data directory that earlier releases accepted or wrote: settings, agents' state and exports.

The name of each sample has its commit. That commit loaded the `node.toml`, and its agent wrote the state.
"""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from quorate.cli.common.errors import InvalidConfigError
from quorate.cli.ops.config_template import read_template
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.conversion.settings import REPLACEMENTS
from quorate.node.config.config import SETTING_KEYS, ConfigError, config_to_dict, load_config
from quorate.objects.protocol.repair_messages import ObjectRecord
from quorate.services.consul.client_agent.state_file import STATE_FILE, SavedState, load_state
from quorate.storage.datadir.atomic_rename import encode_with_checksum
from quorate.storage.disk.posix import PosixDisk

SAMPLES = Path(__file__).with_name("side_files")
MINIMAL = 'cluster = "shop"\nnode = 0\ndata = "data"\nmembers = { 0 = "127.0.0.1:3181" }\n'


def test_every_replacement_is_a_setting_and_no_former_key_is() -> None:
    assert {*REPLACEMENTS.values()} <= {*SETTING_KEYS} and REPLACEMENTS.keys().isdisjoint(SETTING_KEYS)


def test_settings_of_format_22_need_no_translation() -> None:
    config = load_config(SAMPLES / "node-fc94db04.toml")
    assert (config.limits.max_request_bytes, config.secret_file) == (1_300_000, SAMPLES / "secret")


def test_renamed_settings_keep_their_values(capsys: pytest.CaptureFixture[str]) -> None:
    settings = config_to_dict(read_template(SAMPLES / "node-a9374b5.toml", None))
    expected = {
        "admin.allowed_hosts": ["q.example.com"],
        "admin.observer_token_file": str(SAMPLES / "observers"),
        "admin.operator_token_file": str(SAMPLES / "operators"),
        "etcd.auto_compaction_retention_s": 7,
        "limits.leader_wait_timeout_ms": 11,
        "limits.max_output_buffer_bytes": 17_000_000,
        "limits.max_request_bytes": 2_000_000,  # etcd's value was the larger one.
        "limits.quota_bytes": 10_000_000,  # etcd's value was the smaller one.
        "objects.call_timeout_ms": 1800,
        "objects.max_memory_bytes": 190_000_000,
        "objects.token_file": str(SAMPLES / "tokens"),
        "replication.max_in_flight_bytes": 12_000_000,
        "replication.max_log_cache_bytes": 14_000_000,
        "replication.max_message_bytes": 1_500_000,
        "replication.max_uncommitted_bytes": 16_000_000,
        "storage.snapshot_threshold_bytes": 40_000_000,
    }
    assert {key: settings[key.split(".")[0]][key.split(".")[1]] for key in expected} == expected
    assert settings["secret_file"] == str(SAMPLES / "secret")
    assert "node-a9374b5.toml: limits.hold_ms is replaced by limits.leader_wait_timeout_ms\n" in capsys.readouterr().err


def test_consul_secrets_move_to_files_and_are_not_shown(capsys: pytest.CaptureFixture[str]) -> None:
    settings = config_to_dict(read_template(SAMPLES / "node-6a764fd7.toml", None))
    assert settings["consul"]["acl_management_token_file"] == str(SAMPLES / "consul-acl-management-token")
    assert settings["consul"]["dns_service_ttl_s"] == {"web": 30, "*": 5}
    assert settings["outbound"] == {"exempt": ["10.0.0.0/8"]}
    warnings = capsys.readouterr().err
    assert "write the secret to the file consul-dns-token" in warnings
    assert "dns-secret" not in warnings + str(settings)


@pytest.mark.parametrize(
    ("lines", "problem"),
    [
        ("limits = { hold_ms = 1, leader_wait_timeout_ms = 2 }", "limits.hold_ms: no such setting"),
        ('etcd = { quota_bytes = "many" }', 'limits.quota_bytes = "many": must be an integer'),
        ("replication = 1\nlimits = { max_tail_bytes = 100000 }", "must be a section"),
        ('consul = { dns_service_ttl_s = ["web"] }', "must be a table"),
        ('objects = { tokens = "" }', "objects.token_file"),
    ],
)
def test_invalid_former_settings_are_refused(tmp_path: Path, lines: str, problem: str) -> None:
    (tmp_path / "node.toml").write_text(MINIMAL + lines)
    with pytest.raises(InvalidConfigError, match=problem):
        read_template(tmp_path / "node.toml", None)


def test_node_has_no_aliases_for_former_keys() -> None:
    with pytest.raises(ConfigError, match="hold_ms: no such setting"):
        load_config(SAMPLES / "node-a9374b5.toml")


@pytest.mark.parametrize("commit", ["6a764fd7", "fc94db04"])
def test_agent_keeps_its_registrations(tmp_path: Path, commit: str) -> None:
    shutil.copy(SAMPLES / f"agent-state-{commit}.json", tmp_path / STATE_FILE)
    with closing(PosixDisk(tmp_path)) as disk:
        state = load_state(disk)
    [(service, _)] = state.services
    assert (service.id, service.port, service.tags, service.meta) == ("web-a", 8080, ("blue",), {"team": "shop"})
    beat, alias, page = (check.definition for check, _ in state.checks)
    assert (beat.ttl_ns, alias.alias_service, page.http) == (87_600 * 3600 * 10**9, "db", "http://127.0.0.1:8080/")
    assert state.ttl_statuses["beat"].output == "slow"


def test_agent_state_of_an_unreleased_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / STATE_FILE).write_bytes(encode_with_checksum(SavedState(format=21), "state"))
    with closing(PosixDisk(tmp_path)) as disk, pytest.raises(UnknownFormatError):
        load_state(disk)


def test_export_without_a_version_can_be_imported() -> None:
    """6a764fd7 wrote this line."""
    record = ObjectRecord.from_line(b'{"class":"Stock","key":"apples","revision":1,"state":{"items":3}}')
    assert record == ObjectRecord(class_name="Stock", key="apples", revision=1, version=1, state={"items": 3})
