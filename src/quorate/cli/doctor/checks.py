"""The checks of `quorate doctor`, as functions of a `Survey`.

A check yields findings, and its result is the worst of them. Each node that a check could not examine yields an
`UNKNOWN` finding, so a check is `OK` only if it covered the whole cluster.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from quorate.cli.common.cluster_status.diagnosis import (
    absence_warnings,
    backup_warnings,
    cluster_conditions,
    code_mismatch_warnings,
    dead_letter_warnings,
    explain_quota,
    lag_warnings,
    link_warnings,
    membership_change_warnings,
    outbound_warnings,
    partition_warnings,
    shard_recovery_advice,
    unreachable_leader_warnings,
)
from quorate.cli.common.cluster_status.formatting import format_expiry, format_groups, format_nodes
from quorate.cli.common.cluster_status.view import ClusterView, group_quorum, shard_of
from quorate.cli.common.exposure_check import (
    crl_warnings,
    extra_ca_warnings,
    outdated_crl_warnings,
    reload_warnings,
    weaker_listener_warnings,
)
from quorate.cli.common.tables import format_bytes
from quorate.cli.doctor.survey import Survey
from quorate.common.docs_links import docs_link
from quorate.common.security.certificate_identity import EXPIRY_WARNING_S
from quorate.net.wire.admin import Condition, Diagnostics, HealthCheck, NodeStatus, Severity
from quorate.node.config.shared_settings import declared_settings, is_listed, shared_settings, unknown_settings
from quorate.node.host.memory_limit import needed_memory_bytes
from quorate.node.monitoring.conditions import (
    BACKUP_FAILING,
    DISK_FULL,
    DISK_HUNG,
    DISK_LOW,
    NOT_MEMBER,
    OUT_OF_DESCRIPTORS,
)
from quorate.node.monitoring.loop_lag import RECENT_WINDOW_S

EXPIRY_FAILURE_S = 14 * 86_400
"""The alert `QuorateCertificateExpiring` has the same threshold."""
FSYNC_WARNING_MS = 10
FSYNC_FAILURE_MS = 100
FREE_SPACE_WARNING_BYTES = 1 << 30
MAX_CLOCK_SKEW_MS = 1_000
QUOTA_WARNING_RATIO = 0.8
"""The alert `QuorateQuotaNearlyReached` has the same threshold."""
TRIM_WARNING_STALLS = 10
TRIM_WARNING_BYTES = 64 << 20
"""With a smaller etcd store, `malloc_trim` is unlikely to be the cause of stalls."""
MACHINE_DEPENDENT = (
    "disable_protobuf_trim",
    "storage",
    "limits.memory_bytes",
    "limits.max_connections",
    "limits.quota_bytes",
)
"""Shared settings that differ for a good reason if the machines do. A difference is only a warning."""

UNRESPONSIVE = "accepts connections but does not respond"
PROBE_ADVICE = "read the node's log, and check its disk, CPU and open file limit"
PATH_ADVICE = "try from another host, and check the network path for dropped packets, as with a wrong MTU"


class Result(enum.IntEnum):
    """The result of a check, from best to worst."""

    SKIPPED = enum.auto()
    """There is nothing to check."""
    OK = enum.auto()
    WARN = enum.auto()
    UNKNOWN = enum.auto()
    """The check could not run, or not on every node."""
    FAIL = enum.auto()


@dataclass(frozen=True, slots=True)
class Finding:
    """One observation of a check. Unless all is well, the message or the advice says what to do next."""

    result: Result
    message: str
    advice: str = ""


@dataclass(frozen=True, slots=True)
class Check:
    """The outcome of one check: its problems with the worst first, or else a single finding that says what it saw."""

    name: str
    findings: tuple[Finding, ...]

    @property
    def result(self) -> Result:
        return self.findings[0].result


def run_checks(survey: Survey, own_expiries_s: Mapping[str, Sequence[float]], now_s: float) -> list[Check]:
    """Run every check. `own_expiries_s` has the expiry times in each of the caller's certificate files, by option."""
    checks: dict[str, Callable[[Survey], Iterator[Finding]]] = {
        "members": partial(_check_members, now_s=now_s),
        "configuration": _check_configuration,
        "version": _check_version,
        "certificates": partial(_check_certificates, own_expiries_s=own_expiries_s, now_s=now_s),
        "disk-latency": _check_disk_latency,
        "free-space": _check_free_space,
        "memory": _check_memory,
        "clock-skew": _check_clock_skew,
    }
    results = []
    for name, check in checks.items():
        findings = sorted(dict.fromkeys(check(survey)), key=lambda finding: -finding.result)
        problems = [finding for finding in findings if finding.result > Result.OK]
        results.append(Check(name, tuple(problems or findings[:1])))
    return results


def _findings(result: Result, messages: Iterable[str], advice: str = "") -> Iterator[Finding]:
    return (Finding(result, message, advice) for message in messages)


def _to_finding(condition: Condition) -> Finding:
    is_failure = condition.severity is Severity.CRITICAL or HealthCheck.QUORUM in condition.fails
    return Finding(Result.FAIL if is_failure else Result.WARN, condition.message, condition.advice)


def _missing_statuses(survey: Survey) -> Iterator[Finding]:
    advice = "fix the members check first"
    if not survey.view.statuses():
        yield Finding(Result.UNKNOWN, "no node responded", advice)
    elif silent := [node.node for node in survey.view.nodes if node.response is None]:
        yield Finding(Result.UNKNOWN, f"{format_nodes(silent)} did not respond", advice)


def _missing_diagnostics(survey: Survey) -> Iterator[Finding]:
    yield from _missing_statuses(survey)
    for node, report in survey.reports.items():
        if report.diagnostics is None:
            advice = "read the node's log, and try again"
            yield Finding(Result.UNKNOWN, f"node {node} was not checked: {report.error}", advice)


def _diagnostics(survey: Survey) -> dict[int, Diagnostics]:
    return {node: report.diagnostics for node, report in survey.reports.items() if report.diagnostics is not None}


def _describe_difference(values: Mapping[int, str]) -> str | None:
    """Return which nodes have which value, as in "300 on nodes 0, 1 but 500 on node 2", or None if all agree."""
    nodes: dict[str, list[int]] = {}
    for node, value in values.items():
        nodes.setdefault(value, []).append(node)
    parts = [f"{value} on {format_nodes(nodes[value])}" for value in nodes]
    return f"{parts[0]} but {' and '.join(parts[1:])}" if len(parts) > 1 else None


def _check_members(survey: Survey, now_s: float) -> Iterator[Finding]:
    view = survey.view
    if not view.statuses():
        yield from (_report_unresponsive(str(address), is_heard=False) for address in survey.unresponsive)
        is_stopped = "connection refused" in survey.error  # The other errors include their own advice.
        yield Finding(Result.FAIL, survey.error, "start the nodes, or read their logs" if is_stopped else "")
        return
    # Causes precede their symptoms, because the summary has room for only a few findings.
    yield from _check_availability(survey)
    yield from (_to_finding(condition) for condition in cluster_conditions(view) if condition.code != NOT_MEMBER.code)
    yield from _findings(Result.WARN, link_warnings(view), "check the network between their peer ports, both ways")
    yield from _check_recovered_voters(view)
    yield from _findings(Result.FAIL, lag_warnings(view), "wait, or check the node's disk, CPU and network")
    yield from _findings(
        Result.WARN, [*membership_change_warnings(view), *outbound_warnings(view), *dead_letter_warnings(view)]
    )
    backup_problems = backup_warnings(view)
    if (backup := view.newest_backup()) is not None and backup.is_overdue(now_s):
        age = timedelta(seconds=int(now_s) - backup.last_success_s)
        found = f"the newest is {age} old" if backup.last_success_s else "none was found"
        backup_problems.append(f"a backup to {backup.destination} is OVERDUE: {found}")
    yield from _findings(Result.WARN, backup_problems, BACKUP_FAILING.advice)
    yield Finding(Result.OK, f"all members ({len(view.nodes)}) respond and have caught up")


def _check_availability(survey: Survey) -> Iterator[Finding]:
    """Yield the reasons why nodes are missing from their groups, and then the groups that have no leader."""
    view = survey.view
    unresponsive = [node.node for node in view.nodes if node.admin in survey.unresponsive]
    hung = [condition for condition in cluster_conditions(view) if condition.code == DISK_HUNG.code]
    # A voter returns to the state "joining" only if it starts with an empty data directory.
    empty = [status.node for status in view.statuses() if status.state == "joining"]
    if len(empty) == len(view.nodes):
        yield Finding(
            Result.FAIL,
            f"no node has any data: {format_nodes(empty)} started with an empty data directory",
            "mount the original volumes, or restore a backup with `quorate snapshot restore` "
            f"(see {docs_link('operations/troubleshoot.md#volumes-are-lost')}); "
            "to form a new cluster, remove `join = true` or run `install.sh --bootstrap`",
        )
        return
    wiped = [node for node in empty if node in view.voters()]
    leaderless = {group: name for group, name in view.group_names.items() if view.leadership(group) is None}
    if any(not _can_elect_without(view, group, wiped) for group in leaderless):
        survivors = [node for node in view.voters() if node not in wiped]
        yield Finding(
            Result.FAIL,
            f"the quorum is lost: {format_nodes(wiped)} lost the data directory, and a resync needs a quorum",
            "mount the original volumes if they still exist; otherwise stop all nodes, run `quorate recover` on "
            f"{'' if len(survivors) == 1 else 'one of '}{format_nodes(survivors)}, and add the others again "
            f"(see {docs_link('operations/disaster-recovery.md')})",
        )
        return
    yield from map(_to_finding, hung)
    yield from (
        _to_finding(condition) for condition in cluster_conditions(view) if condition.code == OUT_OF_DESCRIPTORS.code
    )
    yield from (
        _report_unresponsive(f"node {node}", is_heard=node in view.running_unqueried_nodes) for node in unresponsive
    )
    yield from _findings(Result.FAIL, unreachable_leader_warnings(view), "run this command near the other nodes")
    yield from _findings(
        Result.FAIL, absence_warnings(view, unresponsive), "check the node's process, log and admin address"
    )
    yield from (_to_finding(condition) for condition in cluster_conditions(view) if condition.code == NOT_MEMBER.code)
    if leaderless := {group: name for group, name in leaderless.items() if not view.may_have_leader(group)}:
        if silent := [node for node in view.unqueried_nodes() if node not in unresponsive]:
            advice = f"start or reconnect {format_nodes(silent)}"
        elif unresponsive or hung:
            advice = ""
        elif any(not member.connected for status in view.statuses() for member in status.members):
            advice = "all nodes are running, so check the network between their peer ports, and their logs"
        else:
            advice = "if this persists, read the logs: a majority of the replicas may have lost its data"
        if recovery := shard_recovery_advice(view):
            advice = "; ".join([advice, *recovery] if silent else recovery)
        yield Finding(
            Result.FAIL, f"no leader with a confirmed quorum for {format_groups(leaderless.values())}", advice
        )
    yield from _findings(Result.FAIL, partition_warnings(view, unresponsive))


def _report_unresponsive(name: str, *, is_heard: bool) -> Finding:
    """Describe a node that timed out after connecting. If a peer hears from it, its process is not blocked."""
    if is_heard:
        message = (
            f"{name} {UNRESPONSIVE} from here, although a peer reaches it: the network may drop large packets, or the "
            "node may lack CPU time or file descriptors"
        )
        return Finding(Result.FAIL, message, f"{PATH_ADVICE}; read the node's log")
    return Finding(
        Result.FAIL,
        f"{name} {UNRESPONSIVE}: its process may be suspended, blocked on a hung disk, or short of CPU time or file "
        "descriptors, or the network may drop large packets",
        "read its log, and run `ps -o stat PID` on its machine: in state D, check the disk; in state T, send SIGCONT; "
        f"otherwise {PATH_ADVICE}",
    )


def _can_elect_without(view: ClusterView, group_id: int, absent: Sequence[int]) -> bool:
    """Return whether a group that runs on all members keeps an election quorum. This is true for any shard."""
    replicas = [replica for replica in view.replicas(group_id).values() if replica.voters]
    if not replicas or shard_of(view.group_names[group_id]) is not None:
        return True
    newest = max(replicas, key=lambda replica: (replica.term, replica.last_index))
    return group_quorum(newest).phase_1.is_quorum({*newest.voters, *newest.old_voters} - {*absent})


def _check_recovered_voters(view: ClusterView) -> Iterator[Finding]:
    """Warn until a recovered cluster has been grown again. A cluster that was created small is so on purpose."""
    count = len(view.voters())
    if 0 < count < 3 and any(status.recovered for status in view.statuses()):
        yield Finding(
            Result.WARN,
            f"the cluster was restored or recovered, and has only {'one voter' if count == 1 else 'two voters'}: "
            "it tolerates no failure",
            "add nodes with `quorate member add` and `quorate member promote` until three vote",
        )


def _check_configuration(survey: Survey) -> Iterator[Finding]:
    yield from _missing_statuses(survey)
    settings = {}
    for status in survey.view.statuses():
        if status.settings is None:
            yield Finding(Result.UNKNOWN, f"node {status.node} does not report its settings", "read the node's log")
            continue
        settings[status.node] = shared_settings(status.settings)
        if unknown := unknown_settings(status.settings):
            message = f"this command does not know {', '.join(unknown)}"
            yield Finding(Result.UNKNOWN, message, "use the command of the nodes' release")
    for key in declared_settings():
        if difference := _describe_difference({node: each[key] for node, each in settings.items() if key in each}):
            result = Result.WARN if is_listed(key, MACHINE_DEPENDENT) else Result.FAIL
            yield Finding(result, f"{key} is {difference}", "use one value, and restart the changed nodes in turn")
    yield from _findings(Result.FAIL, weaker_listener_warnings(survey.view))
    yield from _findings(Result.WARN, extra_ca_warnings(survey.view.statuses()))
    yield Finding(Result.OK, "the shared settings are equal (secrets and files: only whether they are set)")


def _check_version(survey: Survey) -> Iterator[Finding]:
    yield from _missing_statuses(survey)
    view = survey.view
    statuses = view.statuses()
    # Builds between two releases have the same version, but may know different formats.
    releases = {s.node: f"{s.version} (formats up to {max(s.readable_formats, default='?')})" for s in statuses}
    if difference := _describe_difference(releases):
        yield Finding(Result.WARN, f"the release is {difference}", "finish the upgrade")
    yield from _findings(Result.FAIL, code_mismatch_warnings(view))
    hashes = {status.code_hash() for status in statuses} - {None}
    if not code_mismatch_warnings(view) and (len(hashes) > 1 or 0 in hashes):
        # Without a leader, or without any loaded code, no node's code is the reference.
        yield Finding(Result.FAIL, "the object code differs or is not loaded", "read the nodes' logs")
    if statuses:
        code = " and the same object code" if hashes else ""
        yield Finding(Result.OK, f"every node runs Quorate {statuses[0].version}{code}")


def _check_certificates(
    survey: Survey, own_expiries_s: Mapping[str, Sequence[float]], now_s: float
) -> Iterator[Finding]:
    yield from _missing_statuses(survey)
    yield from _findings(Result.FAIL, reload_warnings(survey.view.statuses()))
    yield from _findings(Result.FAIL, crl_warnings(survey.view.statuses()))
    yield from _findings(Result.WARN, outdated_crl_warnings(survey.view.statuses(), now_s))
    renew, rotate = "renew it with `quorate certs`", "rotate the CA, or stop trusting it"
    # Each entry has a name, the advice, and the expiry times of certificates of which one may be enough.
    entries: list[tuple[str, str, Sequence[float]]] = []
    for option, expiries_s in own_expiries_s.items():
        if not expiries_s:
            yield Finding(Result.UNKNOWN, f"the file of {option} cannot be parsed", "check it with `openssl x509`")
        elif option == "--ca":
            entries.append(("a CA in your --ca file", rotate, expiries_s))
        else:
            entries.append(("your own certificate (--cert)", renew, [min(expiries_s)]))
    with_tls = [status for status in survey.view.statuses() if status.certificate_expiry_s]
    entries += [(f"the certificate of node {s.node}", renew, [min(s.certificate_expiry_s.values())]) for s in with_tls]
    for status in with_tls:
        trusted = dict.fromkeys(times for times in status.ca_expiries_s.values() if times)
        entries += [(f"a CA of node {status.node}", rotate, times) for times in trusted]
        issuers_s = [*itertools.chain(*status.issuer_expiries_s.values())]
        if issuers_s and (min(issuers_s),) not in trusted:
            name = f"an intermediate or root CA of the certificate of node {status.node}"
            entries.append((name, "install a certificate whose CAs are valid for longer", [min(issuers_s)]))
    for name, advice, expiries_s in entries:
        if min(expiries_s) < now_s + EXPIRY_WARNING_S:
            result = Result.FAIL if max(expiries_s) < now_s + EXPIRY_FAILURE_S else Result.WARN
            yield Finding(result, f"{name} {format_expiry(min(expiries_s), now_s)}", advice)
    if entries:
        first_s = min(min(expiries_s) for _, _, expiries_s in entries)
        yield Finding(Result.OK, f"the next certificate {format_expiry(first_s, now_s)}")
    yield Finding(Result.SKIPPED, "the cluster does not use TLS")


def _check_disk_latency(survey: Survey) -> Iterator[Finding]:
    yield from _missing_diagnostics(survey)
    latencies_ms = {}
    for node, found in _diagnostics(survey).items():
        if found.fsync_ms is None:
            yield Finding(Result.FAIL, f"a test write on node {node} failed: {found.disk_error}", PROBE_ADVICE)
            continue
        latencies_ms[node] = found.fsync_ms
        if found.fsync_ms > FSYNC_WARNING_MS:
            yield Finding(
                Result.FAIL if found.fsync_ms > FSYNC_FAILURE_MS else Result.WARN,
                f"an fsync takes {found.fsync_ms:,.0f} ms on node {node}",
                "this includes any wait for a CPU, so check the node's CPU limit and load; if they are fine, give it "
                "its own SSD, and check the I/O credits of cloud volumes",
            )
    if latencies_ms:
        yield Finding(Result.OK, f"an fsync takes {max(latencies_ms.values()):.1f} ms on the slowest node")


def _check_free_space(survey: Survey) -> Iterator[Finding]:
    yield from _missing_diagnostics(survey)
    diagnostics, all_free_bytes = _diagnostics(survey), []
    for status in survey.view.statuses():
        node, found = status.node, diagnostics.get(status.node)
        if status.has_condition(DISK_FULL.code):
            yield Finding(Result.FAIL, f"the disk of node {node} is full", DISK_FULL.advice)
        elif found is not None and found.free_bytes is None:
            yield Finding(Result.UNKNOWN, f"node {node} was not checked: {found.disk_error}", PROBE_ADVICE)
        elif found is not None and found.free_bytes is not None:
            all_free_bytes.append(found.free_bytes)
            if status.has_condition(DISK_LOW.code) or found.free_bytes < FREE_SPACE_WARNING_BYTES:
                yield Finding(
                    Result.WARN,
                    f"node {node} has {format_bytes(found.free_bytes)} free, and may need "
                    f"{format_bytes(status.disk_needed_bytes)} for its next snapshot",
                    DISK_FULL.advice,
                )
    if all_free_bytes:
        yield Finding(Result.OK, f"every node has at least {format_bytes(min(all_free_bytes))} free")


def _check_memory(survey: Survey) -> Iterator[Finding]:
    """Check that the quotas have room, and fit into memory. One that is reached fails the members check."""
    yield from _missing_statuses(survey)
    view = survey.view
    for service, quota in view.fullest_quotas().items():
        if quota.used_bytes >= QUOTA_WARNING_RATIO * quota.limit_bytes:
            state = "full" if quota.is_reached else "nearly full"
            yield Finding(Result.WARN, f"{service} is {state}: {explain_quota(view, service, quota)}")
    for status in view.statuses():
        quotas_bytes = [quota.own_limit_bytes for quota in status.quotas.values()]
        needed_bytes = needed_memory_bytes(quotas_bytes, status.client_memory_bytes)
        if status.memory_limit_bytes is not None and needed_bytes > status.memory_limit_bytes:
            yield Finding(
                Result.WARN,
                f"node {status.node} may need {format_bytes(needed_bytes)} when its quotas are full, but its memory "
                f"limit is {format_bytes(status.memory_limit_bytes)}",
                "give it more memory, or lower limits.quota_bytes or limits.memory_bytes",
            )
        yield from _check_protobuf_trim(status)
    yield Finding(Result.OK, "the quotas have room, and fit into the memory of every node")


def _check_protobuf_trim(status: NodeStatus) -> Iterator[Finding]:
    """Recommend `disable_protobuf_trim` for a node that has a large etcd store and stalls often."""
    quota = status.quotas.get("etcd")
    if quota is None or quota.used_bytes < TRIM_WARNING_BYTES or (status.settings or {}).get("disable_protobuf_trim"):
        return
    if status.event_loop_recent_stalls >= TRIM_WARNING_STALLS:
        yield Finding(
            Result.WARN,
            f"node {status.node} stalled {status.event_loop_recent_stalls} times in {RECENT_WINDOW_S // 60} minutes, "
            "possibly because protobuf trims the heap of its large etcd store",
            "on Linux with glibc, set `disable_protobuf_trim = true` "
            f"({docs_link('operations/tuning.md#large-etcd-stores')})",
        )


def _check_clock_skew(survey: Survey) -> Iterator[Finding]:
    """Compare the nodes' clocks with each other. The caller's own clock cancels out, so it may be wrong."""
    if len(survey.view.nodes) == 1 and survey.view.statuses():
        yield Finding(Result.SKIPPED, "the cluster has only one node")
        return
    yield from _missing_diagnostics(survey)
    offsets_ms = {node: survey.reports[node].clock_offset_ms for node in _diagnostics(survey)}
    if len(offsets_ms) < 2:
        return
    advice = "synchronize the clocks with NTP"
    pairs = [*itertools.permutations(offsets_ms, 2)]
    at_least_ms, ahead, behind = max((offsets_ms[a][0] - offsets_ms[b][1], a, b) for a, b in pairs)
    at_most_ms = max(offsets_ms[a][1] - offsets_ms[b][0] for a, b in pairs)
    if at_least_ms > MAX_CLOCK_SKEW_MS:
        message = f"the clock of node {ahead} is at least {at_least_ms / 1000:,.1f} s ahead of node {behind}"
        yield Finding(Result.FAIL, message, advice)
    elif at_most_ms > MAX_CLOCK_SKEW_MS:
        message = f"the round trips were too slow to rule out a skew of {at_most_ms / 1000:,.1f} s"
        yield Finding(Result.UNKNOWN, message, f"try again closer to the nodes, and {advice}")
    else:
        yield Finding(Result.OK, f"the clocks differ by at most {at_most_ms:.0f} ms")
