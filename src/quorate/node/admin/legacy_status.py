"""Converts status documents between the current field names and those of earlier releases.

Nodes send each other their status as JSON for the console (the `StatusResponse` message). That message keeps the
earlier names, so that the console works on every node during a rolling upgrade. The CLI also uses `from_legacy` to read
the status of nodes that have not been upgraded yet.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final

from quorate.node.config.reader import RENAMED_KEYS

_LEGACY_NAMES: Final[Mapping[str, Mapping[str, str]]] = MappingProxyType(
    {
        "": {
            "term": "generation",
            "protocol_state": "words",
            "readable_formats": "reads_formats",
            "wal_bytes": "log_bytes",
            "wal_segments": "log_segments",
            "disk_full": "log_full",
            "wal_fsync_ms": "log_sync_ms",
            "wal_fsync_in_thread": "log_sync_aside",
            "certificate_expiry_s": "certificates_end",
            "event_loop_max_stall_ms": "loop_longest_stop_ms",
            "pending_groups": "under_way",
        },
        "membership": {"pending_groups": "under_way"},
        "members": {"resyncing": "refilling"},
        "groups": {
            "term": "generation",
            "term_label": "leadership",
            "serving": "open",
            "protocol_state": "words",
            "membership_version": "settled_version",
            "commit_index": "commit_position",
            "applied_index": "applied_position",
            "last_index": "last_position",
            "match_indexes": "peer_positions",
            "snapshot_index": "snapshot_position",
            "corruption_checks": "compared",
            "divergent_voters": "differing",
            "frontend": "door",
        },
        "frontend": {
            "in_flight": "outstanding",
            "tracked_leases": "leases_kept",
            "running_requests": "works",
            "reexecutions": "repeated",
            "code_hash": "code",
        },
        "store": {"pending_groups": "groups_behind", "cached_results": "answers"},
    }
)
"""For each section of the document ("" is the top level), maps current names to legacy names."""

_CURRENT_NAMES: Final[Mapping[str, Mapping[str, str]]] = MappingProxyType(
    {section: {legacy: current for current, legacy in names.items()} for section, names in _LEGACY_NAMES.items()}
    | {"door": {legacy: current for current, legacy in _LEGACY_NAMES["frontend"].items()}}
)


def to_legacy(document: Any) -> Any:
    """Return a copy of a status document with the field names of earlier releases."""
    return _rename(document, "", _LEGACY_NAMES)


def from_legacy(document: Any) -> Any:
    """Return a copy of a `/status` or `/members` document with the current field names, whichever names it had."""
    document = _rename(document, "", _CURRENT_NAMES)
    if isinstance(document, dict) and "settings" in document:
        # `quorate member add` copies these settings for the new node, which would reject the former keys.
        document["settings"] = _rename_settings(document["settings"], "")
    return document


def _rename_settings(value: Any, prefix: str) -> Any:
    if not isinstance(value, dict):
        return value
    return {
        RENAMED_KEYS.get(prefix + key, key).removeprefix(prefix): _rename_settings(item, f"{prefix}{key}.")
        for key, item in value.items()
    }


def _rename(value: Any, section: str, names: Mapping[str, Mapping[str, str]]) -> Any:
    if isinstance(value, list):
        return [_rename(item, section, names) for item in value]
    if not isinstance(value, dict):
        return value
    return {
        names[section].get(key, key): _rename(item, key, names) if key in names else item for key, item in value.items()
    }
