"""Translates the settings that were renamed before format 22. A restore prints them as a new configuration."""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final

REPLACEMENTS: Final = MappingProxyType(
    {
        "secret": "secret_file",
        "admin.hosts": "admin.allowed_hosts",
        "admin.observers": "admin.observer_token_file",
        "admin.operators": "admin.operator_token_file",
        "consul.acl_management_token": "consul.acl_management_token_file",
        "consul.dns_token": "consul.dns_token_file",
        "etcd.history_s": "etcd.auto_compaction_retention_s",
        "etcd.max_request_bytes": "limits.max_request_bytes",
        "etcd.quota_bytes": "limits.quota_bytes",
        "limits.hold_ms": "limits.leader_wait_timeout_ms",
        "limits.max_bytes_in_flight": "replication.max_in_flight_bytes",
        "limits.max_frame_bytes": "limits.max_request_bytes",
        "limits.max_in_flight_bytes": "replication.max_in_flight_bytes",
        "limits.max_log_cache_bytes": "replication.max_log_cache_bytes",
        "limits.max_message_bytes": "replication.max_message_bytes",
        "limits.max_tail_bytes": "replication.max_log_cache_bytes",
        "limits.max_uncommitted_bytes": "replication.max_uncommitted_bytes",
        "limits.max_unread_bytes": "limits.max_output_buffer_bytes",
        "objects.call_limit_ms": "objects.call_timeout_ms",
        "objects.memory_bytes": "objects.max_memory_bytes",
        "objects.tokens": "objects.token_file",
        "outbound.allow": "outbound.exempt",
        "storage.snapshot_log_bytes": "storage.snapshot_threshold_bytes",
    }
)
_MERGED: Final = ("limits.max_request_bytes", "limits.quota_bytes")
"""etcd had its own value of these. The larger one applies to every service, so that stored data and requests fit."""


def convert_settings(settings: dict[str, Any], report: Callable[[str], None]) -> dict[str, Any]:
    """Return parsed TOML with the current keys, and report each change. What stays invalid is left for the reader."""
    tree = copy.deepcopy(settings)
    for old_key, new_key in REPLACEMENTS.items():
        (old_section, _, old_name), (new_section, _, new_name) = old_key.rpartition("."), new_key.rpartition(".")
        source, target = (tree.get(name, {}) if name else tree for name in (old_section, new_section))
        if not (isinstance(source, dict) and isinstance(target, dict) and old_name in source):
            continue
        value, advice = source[old_name], ""
        if new_key in _MERGED and type(value) is type(target.get(new_name, 0)) is int:
            value = max(value, target.get(new_name, 0))
            advice = f", and its value {value} applies to every service"
        elif new_name in target:
            continue
        elif old_section == "consul":  # The value was the secret itself, or empty for none.
            if value == "":
                del source[old_name]
                continue
            value = f"consul-{old_name.replace('_', '-')}"
            advice = f": write the secret to the file {value} beside this one, with mode 600"
        del source[old_name]
        (tree.setdefault(new_section, target) if new_section else tree)[new_name] = value
        report(f"{old_key} is replaced by {new_key}{advice}")
    with suppress(KeyError, TypeError, ValueError, AttributeError):
        if isinstance(items := tree["consul"]["dns_service_ttl_s"], list):
            pairs = [item.rpartition("=") for item in items]
            tree["consul"]["dns_service_ttl_s"] = {pattern: int(seconds) for pattern, _, seconds in pairs}
            report("the list consul.dns_service_ttl_s is replaced by a table, such as { web = 30 }")
    return tree
