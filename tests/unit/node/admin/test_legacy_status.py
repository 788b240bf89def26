"""Tests that status documents keep their legacy field names when they are sent between nodes."""

from __future__ import annotations

from quorate.node.admin.legacy_status import from_legacy, to_legacy

CURRENT = {
    "term": 7,
    "protocol_state": {"term": 7},
    "disk_full": False,
    "membership": {"pending_groups": {"1": 3}},
    "members": [{"node": 0, "resyncing": True}],
    "groups": [{"applied_index": 9, "frontend": {"in_flight": 2}, "store": {"cached_results": 1}}],
}
LEGACY = {
    "generation": 7,
    "words": {"term": 7},
    "log_full": False,
    "membership": {"under_way": {"1": 3}},
    "members": [{"node": 0, "refilling": True}],
    "groups": [{"applied_position": 9, "door": {"outstanding": 2}, "store": {"answers": 1}}],
}


def test_to_legacy_renames_fields_in_every_section() -> None:
    assert to_legacy(CURRENT) == LEGACY


def test_from_legacy_accepts_both_sets_of_names() -> None:
    assert from_legacy(LEGACY) == CURRENT
    assert from_legacy(CURRENT) == CURRENT


def test_from_legacy_renames_configuration_keys() -> None:
    """`quorate member add` prints these settings for the new node, which rejects the former keys."""
    legacy = {
        "secret": "/etc/secret",
        "members": {"0": "10.0.0.1:3181"},
        "admin": {"operators": "/etc/operators", "hosts": ["db1"]},
        "storage": {"segment_bytes": 65536, "snapshot_log_bytes": 131072},
    }
    current = {
        "secret_file": "/etc/secret",
        "members": {"0": "10.0.0.1:3181"},
        "admin": {"operator_token_file": "/etc/operators", "allowed_hosts": ["db1"]},
        "storage": {"segment_bytes": 65536, "snapshot_threshold_bytes": 131072},
    }
    assert from_legacy({"settings": legacy}) == {"settings": current}
    assert from_legacy({"settings": current}) == {"settings": current}
