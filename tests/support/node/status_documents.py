"""Builders for the status documents that `GET /status` returns, for tests of the code that consumes them."""

from __future__ import annotations

from typing import Any

import msgspec

from quorate.net.wire.admin import GroupStatus, NodeStatus
from quorate.node.monitoring.conditions import find_conditions


def group(service: str = "zookeeper", **changes: Any) -> dict[str, Any]:
    return {
        "group": 0 if service == "cluster" else 1,
        "service": service,
        "name": service,
        "role": "leader",
        "leader": 0,
        "term": 7,
        "ready": True,
        "serving": True,
        "protocol_state": {"term": 7, "voted_for": 0},
        "voters": [0, 1, 2],
        "learners": [3],
        "old_voters": [],
        "membership_version": 4,
        "commit_index": 12345678901,
        "applied_index": 12345678900,
        "last_index": 12345678911,
        "match_indexes": {"1": 12345678911, "2": 12345678901, "3": 0},
        "snapshot_index": 12345670000,
        "snapshot_bytes": 4096,
        "queued_write_cost": 0,
        "in_flight_write_cost": 0,
        "corruption_checks": 21,
        "divergent_voters": [],
        "store": {"version": 4, "voters": 3} if service == "cluster" else {"znodes": 7, "sessions": 3},
        "frontend": {} if service == "cluster" else {"connections": 2, "requests": 900, "watches": 5, "events": 11},
    } | changes


def router_status(**changes: Any) -> dict[str, Any]:
    return {"service": "objects", "group": 1, "serving": True, "map_version": 0, "shards": {}, "frontend": {}} | changes


def member(node: int, **changes: Any) -> dict[str, Any]:
    return {
        "node": node,
        "peer": f"10.0.0.{node}:3181",
        "admin": f"10.0.0.{node}:4181",
        "connected": True,
        "voter": True,
        "resyncing": False,
        "leaving": False,
        "incarnation": f"{node:032x}",
    } | changes


def group_status(**changes: Any) -> GroupStatus:
    return msgspec.convert(group(**changes), GroupStatus)


def status(**changes: Any) -> NodeStatus:
    document = {
        "version": "0.1.0",
        "cluster": "orders",
        "cluster_id": "c" * 32,
        "state": "member",
        "waiting_for": None,
        "failure": None,
        "stopping": False,
        "node": 0,
        "incarnation": "0" * 32,
        "uptime_s": 12.5,
        "protocol": "raft",
        "role": "leader",
        "leader": 0,
        "term": 7,
        "ready": True,
        "members": [member(0), member(1), member(2), member(3, voter=False, connected=False)],
        "membership": {"version": 4, "pending_groups": {"1": 3}, "cluster_id": "c" * 32},
        "groups": [group(), group("cluster")],
        "certificate_expiry_s": {"peer": 1829347200.0},
        "backup": {"destination": "/b", "interval_s": 60, "last_success_s": 0, "failures": 0, "problem": None},
        "wal_bytes": 99,
        "wal_segments": 2,
        "disk_full": False,
        "wal_fsync_ms": 0.25,
        "wal_fsync_in_thread": False,
        "event_loop_max_stall_ms": 31.25,
    }
    return msgspec.convert(with_conditions(document | changes), NodeStatus)


def with_conditions(document: dict[str, Any]) -> dict[str, Any]:
    """Return the document with the conditions that a node would derive from it, if there are any."""
    conditions = find_conditions(msgspec.convert(document, NodeStatus))
    return document | {"conditions": msgspec.to_builtins(conditions)} if conditions else document


FORMING = {
    "state": "forming",
    "waiting_for": "node 2 (127.0.0.1:3183) has not been met yet",
    "groups": [],
    "cluster_id": "",
}
"""The status fields that differ on a node that does not belong to a cluster yet."""
