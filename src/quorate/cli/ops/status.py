"""`quorate status`: shows every node's state, and fails on a missing leader, partition, divergence or weak security."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Collection, Iterator
from datetime import UTC, datetime, timedelta
from itertools import chain

import click
import msgspec

from quorate.cli.common.admin_client import Endpoints
from quorate.cli.common.cluster_status.diagnosis import (
    absence_warnings,
    backup_warnings,
    cluster_conditions,
    code_mismatch_warnings,
    critical_conditions,
    dead_letter_warnings,
    describe_rollout,
    lagging_nodes,
    link_warnings,
    membership_change_warnings,
    outbound_warnings,
    partition_warnings,
    partitioned_nodes,
    shard_recovery_advice,
    unreachable_leader_warnings,
)
from quorate.cli.common.cluster_status.formatting import (
    MAX_LISTED,
    format_expiry,
    format_nodes,
    format_shards,
    term_heading,
)
from quorate.cli.common.cluster_status.view import ClusterView, NodeQueryResult, shard_of
from quorate.cli.common.endpoints import endpoint_option, fetch_cluster_view
from quorate.cli.common.errors import EXIT_FAILURE
from quorate.cli.common.exposure_check import (
    crl_warnings,
    extra_ca_warnings,
    has_expired_certificate,
    outdated_crl_warnings,
    reload_warnings,
    weaker_listener_warnings,
)
from quorate.cli.common.tables import format_bytes, render_table
from quorate.cli.common.terminal import echo
from quorate.common.security.certificate_identity import EXPIRY_WARNING_S
from quorate.common.text import format_count, pluralize
from quorate.net.wire.admin import EventualStatus, GroupStatus, Severity
from quorate.node.config.protocols import CLUSTER_GROUP, format_protocols
from quorate.node.monitoring.conditions import DIVERGED, PEER_UNREACHABLE

EPILOG = """\b
Examples:
  quorate status
  quorate status --endpoint 10.0.0.2:4181
  quorate status --endpoint 127.0.0.1:2182       a client port also works
  quorate status --json | python3 -m json.tool

\b
Columns:
  role        leader, follower, candidate or learner (replicates but does not vote);
              forming or joining if the node is not a member yet
  term        the node's Raft term, ZAB epoch or Paxos ballot (as round.node);
              the same on all nodes of a healthy cluster
  committed   the highest log index that the node knows to be committed
  applied     the highest log index that the node has applied to its state
  lag         how far `applied` is behind the highest `committed` of all nodes

A sharded service has one row per node, which shows how many of the node's shards it leads and their largest lag.
With more than nine nodes, one line summarizes the healthy data nodes, and --all lists them.

Eventually consistent objects have their own table. Its lag is the age of the node's oldest write that some replica has
not confirmed. Divergent slots await repair, and slots in handoff await their new replicas.

After the code of objects has changed, a line shows which nodes run which schema. See also `quorate schema list`.
"""


@click.command(epilog=EPILOG)
@endpoint_option
@click.option("--json", "as_json", is_flag=True, help="Print the full status of every node as JSON.")
@click.option("--all", "show_all", is_flag=True, help="List every node and warning, even in a large cluster.")
def status(endpoints: Endpoints, as_json: bool, show_all: bool) -> None:
    """Show the nodes and health of a running cluster.

    Exits with code 1 if a service has no leader with a confirmed quorum, or if a node is partitioned from the leader,
    rejects writes, has a hung disk, cannot serve a service, has diverged, has an expired certificate, or is less
    protected than its peers. Otherwise exits with code 0, even if a minority of the nodes is stopped.
    """
    view = fetch_cluster_view(endpoints)
    echo(json.dumps(status_to_dict(view), indent=2) if as_json else format_status(view, show_all=show_all))
    if (
        not view.all_services_have_leader()
        or critical_conditions(view)
        or partition_warnings(view)
        or weaker_listener_warnings(view)
        or any(has_expired_certificate(each, time.time()) for each in view.statuses())
    ):
        sys.exit(EXIT_FAILURE)


def status_to_dict(view: ClusterView) -> dict[str, object]:
    """Return the output of `quorate status --json`."""
    return {
        "quorum": None if view.is_quorum_unknown() else view.all_services_have_leader(),
        "write_rejections": [each.message for each in critical_conditions(view) if each.code != DIVERGED.code],
        "divergences": [each.message for each in cluster_conditions(view) if each.code == DIVERGED.code],
        "unreachable_leaders": unreachable_leader_warnings(view),
        "broken_links": link_warnings(view),
        "outbound_paused": view.paused_outbound_requests() is not None,
        "dead_letters": view.dead_letter_count(),
        "schemas": msgspec.to_builtins(view.registered_schemas()),
        "rollout_in_progress": sum(bool(each.nodes) for each in view.registered_schemas()) > 1,
        "refused_nodes": {str(node): reason for node, reason in view.refusals().items()},
        "partitions": partition_warnings(view),
        "less_protected": weaker_listener_warnings(view),
        "services": {
            service: {
                "leader": leadership.leader,
                "term": leadership.term,
                "term_label": " ".join(leadership.term_label),
                "ready": leadership.ready,
            }
            if leadership
            else None
            for service, leadership in view.leaders().items()
        },
        "nodes": [
            {
                "node": node.node,
                "admin": str(node.admin) if node.admin else None,
                "problem": node.error or None,
                "status": node.response.raw if node.response else None,
            }
            for node in view.nodes
        ],
    }


def format_status(view: ClusterView, *, show_all: bool = False) -> str:
    """Format a headline, a table with one row per node and service, and any warnings."""
    statuses = view.statuses()
    if not statuses:
        return "the nodes stopped responding"
    first = statuses[0]
    # `first.protocol` describes only the groups with which the cluster was formed.
    current = {group.service: group.protocol for group in first.groups}
    routed = {router.service for router in first.routers} - current.keys()
    current |= {group.service: group.protocol for s in statuses for group in s.groups if group.service in routed}
    protocol = format_protocols(current) if first.directory.groups else first.protocol
    services = view.services()
    groups = [group for status in statuses for group in status.groups if group.group != CLUSTER_GROUP]
    term_header = term_heading(group.term_name_and_value()[0] for group in groups)
    headers = [
        "node",
        "service",
        "role",
        term_header,
        "committed",
        "applied",
        "lag",
        "log",
        "snapshot",
        "clients",
        "admin",
    ]
    highest_commits, sharded = view.highest_commit_indexes(), [*view.shard_leaders()]
    is_summary = not show_all and len(view.nodes) > MAX_LISTED
    healthy = _healthy_data_nodes(view) if is_summary else []
    listed = [node for node in view.nodes if node.node not in healthy]
    rows = [row for node in listed for row in _node_rows(node, highest_commits, sharded)]
    if len(services) < 2:
        headers.remove("service")
        headers[headers.index("clients")] = services[0] if services else "clients"
        rows = [row[:1] + row[2:] for row in rows]
    numeric_columns = frozenset({term_header, "committed", "applied", "lag", "log", "snapshot"})
    lines = [
        _format_headline(view, first.cluster, protocol),
        "",
        render_table(headers, rows, right_aligned=numeric_columns),
    ]
    if healthy:
        lines += ["", _summarize_data_nodes(view, healthy)]
    if eventual_table := _format_eventual_table(view, healthy):
        lines += ["", eventual_table]
    if rollout := describe_rollout(view):
        lines += ["", rollout]
    if backup := _describe_backup(view):
        lines += ["", backup]
    warnings: list[str] = []
    for similar in _collect_warnings(view):
        is_folded = is_summary and len(similar) > MAX_LISTED
        warnings += [similar[0], f"  and {len(similar) - 1} similar warnings (see --all)"] if is_folded else similar
    if warnings:
        lines += ["", *warnings]
    return "\n".join(lines)


def _healthy_data_nodes(view: ClusterView) -> list[int]:
    """Return the data nodes that respond, serve, have caught up and have room."""
    data_nodes = {m.node for m in view.newest_status().members if m.data_node and not (m.resyncing or m.leaving)}
    divergent = (node for status in view.statuses() for group in status.groups for node in group.divergent_voters)
    candidates = data_nodes - {*lagging_nodes(view), *partitioned_nodes(view), *divergent}
    return [
        status.node
        for status in view.statuses()
        if status.node in candidates
        # If one node is down, all others report it as unreachable.
        and all(each.severity is Severity.INFO or each.code == PEER_UNREACHABLE.code for each in status.conditions)
        and not has_expired_certificate(status, time.time())
        and not (status.eventual() or EventualStatus()).divergent_slots
        and all(view.leadership(group.group) for group in status.groups if group.group != CLUSTER_GROUP)
    ]


def _summarize_data_nodes(view: ClusterView, nodes: Collection[int]) -> str:
    shards = [[g for g in s.groups if g.group != CLUSTER_GROUP] for s in view.statuses() if s.node in nodes]
    held, led = [*map(len, shards)], [sum(group.role == "leader" for group in groups) for groups in shards]
    held_text, led_text = (" to ".join(map(str, sorted({min(counts), max(counts)}))) for counts in (held, led))
    return (
        f"{len(nodes)} healthy data {pluralize(len(nodes), 'node is', 'nodes are')} not listed (see --all); "
        f"shards per node: {held_text}, of which it leads {led_text}"
    )


def _describe_backup(view: ClusterView) -> str | None:
    """Return the age of the last scheduled backup, or None if no backups are scheduled."""
    if (newest := view.newest_backup()) is None:
        return None
    if not newest.last_success_s:
        return f"last backup: NONE found in {newest.destination}"
    saved = datetime.fromtimestamp(newest.last_success_s, UTC)
    age = timedelta(seconds=max(0, int(time.time()) - newest.last_success_s))
    overdue = "; the next one is OVERDUE" if newest.is_overdue(time.time()) else ""
    return f"last backup: {saved:%Y-%m-%d %H:%M:%S} UTC ({age} ago) in {newest.destination}{overdue}"


def _format_eventual_table(view: ClusterView, omitted: Collection[int]) -> str:
    """Format one row for each node with eventually consistent objects. The result is empty if there is none."""
    headers = ["node", "eventual objects", "size", "lag", "divergent slots", "slots in handoff", "repairs"]
    rows = [
        [
            str(status.node),
            f"{stats.objects:,}",
            format_bytes(stats.size_bytes),
            f"{stats.lag_ms / 1000:,.1f} s",
            f"{stats.divergent_slots:,}",
            f"{stats.handoff_slots:,}",
            f"{stats.repairs:,}",
        ]
        for status in view.statuses()
        if status.node not in omitted and (stats := status.eventual()) is not None
    ]
    return render_table(headers, rows, right_aligned=frozenset(headers[1:])) if rows else ""


def _format_headline(view: ClusterView, cluster: str, protocol: str) -> str:
    count = len(view.nodes)
    voters = len(view.voters())
    nodes = format_count(count, "node")
    if voters and voters != count:
        nodes += f", {voters} of them voting"
    leaders = {name: leadership for name, leadership in view.leaders().items() if shard_of(name) is None}
    without_quorum = view.groups_without_quorum()
    leaderless = [service for service in leaders if service in without_quorum]
    has_many = len(view.services()) > 1
    if not voters:
        is_waiting = all(status.state == "joining" for status in view.statuses())
        summary = f"NO QUORUM: {'no responding node has any data' if is_waiting else 'the cluster is not formed yet'}"
    elif view.is_quorum_unknown():
        summary = f"quorum unknown: this command could not reach {format_nodes(view.unqueried_nodes())}"
    elif leaderless:
        affected = f" for {' and '.join(leaderless)}" if has_many else ""
        required = "a quorum" if ":" in protocol else f"{voters // 2 + 1} of {format_count(voters, 'voter')}"
        summary = f"NO QUORUM{affected}: no leader is followed by {required}"
    else:
        summary = ", ".join(
            f"node {leadership.leader} leads{f' {service}' if has_many else ''} in "
            f"{' '.join(leadership.term_label)}"
            f"{'' if leadership.ready else ', not ready for requests yet'}"
            for service, leadership in leaders.items()
            if leadership is not None
        )
    parts = [summary] if summary else []
    if not view.is_quorum_unknown():
        for service, shards in view.shard_leaders().items():
            if down := [shard for shard in shards if f"{service}/{shard}" in without_quorum]:
                parts.insert(0, f"NO QUORUM for {format_shards(down)} of {service} ({len(down)} of {len(shards)})")
            elif None not in shards.values():
                parts.append(f"every shard of {service} has a leader ({len(shards)} of {len(shards)})")
    return f"cluster {cluster} ({nodes}, {protocol}): {'; '.join(parts)}"


def _collect_warnings(view: ClusterView) -> Iterator[list[str]]:
    """Yield the warnings to print below the table, in one list for each kind."""
    statuses, now_s = view.statuses(), time.time()
    yield absence_warnings(view)
    yield unreachable_leader_warnings(view)
    conditions = cluster_conditions(view)
    for code in dict.fromkeys(condition.code for condition in conditions):
        yield [condition.message for condition in conditions if condition.code == code]
    certificates, cas = [], []
    for status in statuses:
        expiry_s = min(status.certificate_expiry_s.values(), default=math.inf)
        if expiry_s < now_s + EXPIRY_WARNING_S:
            certificates.append(f"the certificate of node {status.node} {format_expiry(expiry_s, now_s)}: renew it")
        ca_s = min(chain(*status.issuer_expiries_s.values(), *status.ca_expiries_s.values()), default=math.inf)
        if ca_s < now_s + EXPIRY_WARNING_S:
            cas.append(f"a CA of node {status.node} {format_expiry(ca_s, now_s)}: rotate it, or stop trusting it")
    yield from (certificates, cas)
    yield reload_warnings(statuses)
    yield weaker_listener_warnings(view)
    yield extra_ca_warnings(statuses)
    yield crl_warnings(statuses)
    yield outdated_crl_warnings(statuses, now_s)
    yield partition_warnings(view)
    yield link_warnings(view)
    yield code_mismatch_warnings(view)
    yield backup_warnings(view)
    yield dead_letter_warnings(view)
    yield outbound_warnings(view)
    if view.all_services_have_leader() and not view.may_have_leader(CLUSTER_GROUP):
        yield ["the cluster group has no leader with a quorum, so the membership cannot be changed now"]
    yield shard_recovery_advice(view)
    yield membership_change_warnings(view)


def _node_rows(view: NodeQueryResult, highest_commits: dict[int, int], sharded: list[str]) -> list[list[str]]:
    admin = str(view.admin or "?")
    if view.response is None:
        return [[str(view.node), "", "unreachable", *["-"] * 7, admin]]
    status = view.response.status
    wal_size = format_bytes(status.wal_bytes)
    groups = [group for group in status.groups if group.group != CLUSTER_GROUP and group.service not in sharded]
    if status.state != "member" or not (groups or sharded):
        return [[str(status.node), "", status.state, *["-"] * 4, wal_size, "-", "-", admin]]
    rows = [
        [
            str(status.node),
            group.service,
            group.role,
            group.term_name_and_value()[1],
            f"{group.commit_index:,}",
            f"{group.applied_index:,}",
            f"{highest_commits[group.group] - group.applied_index:,}",
            wal_size,
            format_bytes(group.snapshot_bytes) if group.snapshot_bytes else "-",
            status.endpoints.get(group.service, "?"),
            admin,
        ]
        for group in groups
    ]
    for service in sharded:
        shards = [group for group in status.groups if group.service == service]
        role, lag, snapshots = _summarize_shards(shards, highest_commits)
        address = status.endpoints.get(service, "?")
        rows.append([str(status.node), service, role, "-", "-", "-", lag, wal_size, snapshots, address, admin])
    return rows


def _summarize_shards(shards: list[GroupStatus], highest_commits: dict[int, int]) -> tuple[str, str, str]:
    """Return the role, the largest lag and the total snapshot size of a node's shards."""
    if not shards:
        return "holds no shard", "-", "-"
    led = sum(group.role == "leader" for group in shards)
    lag = max(highest_commits[group.group] - group.applied_index for group in shards)
    snapshot_bytes = sum(group.snapshot_bytes for group in shards)
    role = f"leads {led} of {format_count(len(shards), 'shard')}"
    return role, f"{lag:,}", format_bytes(snapshot_bytes) if snapshot_bytes else "-"
