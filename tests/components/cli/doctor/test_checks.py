"""Tests the results and exit codes of `quorate doctor`. `tests/e2e/operations/test_doctor.py` uses real nodes."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

import pytest
from click.testing import CliRunner

from quorate.cli.doctor.checks import Result, run_checks
from quorate.cli.doctor.survey import NodeReport
from quorate.cli.main import main
from quorate.node.config.address import Address
from quorate.node.config.config import SETTING_KEYS
from quorate.node.config.shared_settings import PER_NODE, is_listed, shared_settings
from tests.support.cli.surveys import FakeCluster

DAY_S = 86_400


def set_tls(cluster: FakeCluster, **fields: object) -> None:
    cluster.statuses[2].update(certificate_expiry_s={"peer": 999 * DAY_S}, **fields)


def problems(cluster: FakeCluster, own_expiries_s: dict[str, list[float]] | None = None) -> dict[str, Result]:
    checks = run_checks(cluster.survey(), own_expiries_s or {}, now_s=0)
    return {check.name: check.result for check in checks if check.result > Result.OK}


def set_clock(cluster: FakeCluster, low_ms: float, high_ms: float) -> None:
    cluster.reports[2] = replace(cluster.reports[2], clock_offset_ms=(low_ms, high_ms))


def set_quota(cluster: FakeCluster, used_mib: int, limit_mib: int) -> None:
    quota = {"used_bytes": used_mib << 20, "limit_bytes": limit_mib << 20, "own_limit_bytes": limit_mib << 20}
    cluster.statuses[2].update(quotas={"consul": quota}, memory_limit_bytes=1088 << 20, client_memory_bytes=256 << 20)


def configure(cluster: FakeCluster, **settings: object) -> None:
    cluster.statuses[2]["settings"].update(settings)


@pytest.mark.parametrize(
    ("name", "result", "damage"),
    [
        ("members", Result.FAIL, lambda c: c.group(0).update(caught_up=[1])),
        ("members", Result.FAIL, lambda c: c.group(0, group=0).update(role="candidate")),
        ("members", Result.FAIL, lambda c: c.statuses[2]["members"][0].update(connected=False)),
        ("members", Result.FAIL, lambda c: c.set_member(2, resyncing=True)),
        ("members", Result.FAIL, lambda c: c.statuses[2].update(disk_hung=True)),
        ("members", Result.FAIL, lambda c: c.group(2).update(has_applied_read_index=False)),
        ("members", Result.WARN, lambda c: c.statuses[0]["membership"].update(pending_groups={"1": 0})),
        ("configuration", Result.FAIL, lambda c: configure(c, etcd={"max_txn_ops": 1})),
        ("configuration", Result.WARN, lambda c: configure(c, limits={"quota_bytes": 1 << 20})),
        ("configuration", Result.FAIL, lambda c: configure(c, secret_file="/etc/secret")),
        ("configuration", Result.WARN, lambda c: configure(c, limits={"memory_bytes": 1 << 33})),
        ("configuration", Result.UNKNOWN, lambda c: configure(c, timing={"from_the_future": 1})),
        ("configuration", Result.UNKNOWN, lambda c: c.statuses[2].update(settings=None)),
        ("version", Result.WARN, lambda c: c.statuses[2].update(version="0.2.0")),
        ("version", Result.FAIL, lambda c: [c.group(n).update(frontend={"code_hash": 1 + n // 2}) for n in c.nodes]),
        ("certificates", Result.FAIL, lambda c: c.statuses[2].update(certificate_expiry_s={"peer": DAY_S})),
        ("certificates", Result.FAIL, lambda c: set_tls(c, ca_expiries_s={"peer": (DAY_S,)})),
        ("certificates", Result.FAIL, lambda c: set_tls(c, tls_errors={"peer": "tls.cert: node.pem expired"})),
        ("certificates", Result.WARN, lambda c: set_tls(c, ca_expiries_s={"peer": (DAY_S, 99 * DAY_S)})),
        ("certificates", Result.FAIL, lambda c: set_tls(c, issuer_expiries_s={"peer": (DAY_S,)})),
        ("disk-latency", Result.WARN, lambda c: c.set_diagnostics(2, fsync_ms=20)),
        ("disk-latency", Result.FAIL, lambda c: c.set_diagnostics(2, fsync_ms=200)),
        ("free-space", Result.WARN, lambda c: c.set_diagnostics(2, free_bytes=500 << 20)),
        ("memory", Result.WARN, lambda c: set_quota(c, used_mib=80, limit_mib=100)),
        ("memory", Result.WARN, lambda c: set_quota(c, used_mib=0, limit_mib=257)),
        ("clock-skew", Result.FAIL, lambda c: set_clock(c, -1_200, -1_100)),
        ("clock-skew", Result.UNKNOWN, lambda c: set_clock(c, 0, 3_000)),
    ],
)
def test_problem_affects_only_its_check(name: str, result: Result, damage: Callable[[FakeCluster], object]) -> None:
    cluster = FakeCluster()
    assert problems(cluster) == {}
    damage(cluster)
    assert problems(cluster) == {name: result}


@pytest.mark.parametrize(
    ("saved_s", "is_overdue"), [((0, 0, 0), True), ((-201,) * 3, True), ((-900, -199, -900), False)]
)
def test_backup_is_overdue_after_two_intervals(saved_s: tuple[int, ...], is_overdue: bool) -> None:
    cluster = FakeCluster()
    for node, time_s in enumerate(saved_s):
        cluster.statuses[node]["backup"] = {"destination": "/backups", "interval_s": 100, "last_success_s": time_s}
    assert problems(cluster) == ({"members": Result.WARN} if is_overdue else {})


@pytest.mark.parametrize(("reporter", "peer"), [(1, 2), (2, 1)])
def test_broken_link_between_followers_is_a_warning(reporter: int, peer: int) -> None:
    cluster = FakeCluster()
    cluster.statuses[reporter]["members"][peer]["connected"] = False
    [finding] = run_checks(cluster.survey(), {}, now_s=0)[0].findings
    assert (finding.result, finding.message) == (Result.WARN, "the link between node 1 and node 2 is broken")


@pytest.mark.parametrize(
    ("stalls", "used_mib", "is_set", "expected"),
    [(10, 64, False, {"memory": Result.WARN}), (9, 64, False, {}), (10, 63, False, {}), (10, 64, True, {})],
)
def test_disable_protobuf_trim_is_recommended_for_a_large_store_that_stalls(
    stalls: int, used_mib: int, is_set: bool, expected: dict[str, Result]
) -> None:
    cluster = FakeCluster()
    quota = {"used_bytes": used_mib << 20, "limit_bytes": 1 << 30, "own_limit_bytes": 1 << 30}
    for node in cluster.nodes:
        cluster.statuses[node].update(quotas={"etcd": quota}, event_loop_recent_stalls=stalls)
        cluster.statuses[node]["settings"].update(disable_protobuf_trim=is_set)
    assert problems(cluster) == expected


def test_own_certificate_is_checked() -> None:
    assert problems(FakeCluster(), {"--cert": [-1]}) == {"certificates": Result.FAIL}
    assert problems(FakeCluster(), {"--ca": []}) == {"certificates": Result.UNKNOWN}


def test_free_space_follows_the_nodes_own_estimate() -> None:
    cluster = FakeCluster()
    cluster.statuses[2].update(disk_low=True, disk_needed_bytes=1 << 40)
    assert problems(cluster) == {"members": Result.WARN, "free-space": Result.WARN}


def test_checks_that_need_diagnostics_are_unknown_without_them() -> None:
    cluster = FakeCluster()
    cluster.reports[2] = NodeReport(None, "timed out")
    names = ("disk-latency", "free-space", "clock-skew")
    assert problems(cluster) == dict.fromkeys(names, Result.UNKNOWN)


def test_paths_and_secrets_are_compared_only_by_presence() -> None:
    def settings(text: str) -> dict[str, str]:
        etcd = {"auth_token": f"jwt,pub-key=/{text}/a.pub,sign-method=RS256"}
        return shared_settings(
            {"tls": {"etcd": {"cert": f"/{text}"}}, "zookeeper": {"super_digest": text}, "etcd": etcd}
        )

    assert settings("one") == settings("two") != shared_settings({})


def test_every_setting_is_either_shared_or_per_node() -> None:
    assert {key for key in SETTING_KEYS if not is_listed(key, PER_NODE)} == shared_settings({}).keys()
    assert [name for name in PER_NODE if not any(is_listed(key, [name]) for key in SETTING_KEYS)] == []


def test_nothing_passes_if_no_node_responds() -> None:
    result = CliRunner().invoke(main, ["doctor", "--endpoint", "127.0.0.1:1", "--json"])
    assert result.exit_code == 1
    assert [check["result"] for check in json.loads(result.output)["checks"]] == ["fail", *["unknown"] * 7]
    result = CliRunner().invoke(main, ["doctor", "--endpoint", "127.0.0.1:1", "--can-stop", "0", "--json"])
    assert (result.exit_code, json.loads(result.output)["can_stop"]) == (1, False)


def test_quota_fails_the_members_check_only_once_it_is_reached() -> None:
    cluster = FakeCluster()
    set_quota(cluster, used_mib=200, limit_mib=256)
    assert problems(cluster) == {}
    set_quota(cluster, used_mib=256, limit_mib=256)
    assert problems(cluster) == {"members": Result.FAIL, "memory": Result.WARN}


def members_advice(cluster: FakeCluster) -> str:
    [members, *_] = run_checks(cluster.survey(), {}, now_s=0)
    return "\n".join(finding.advice for finding in members.findings)


@pytest.mark.parametrize(
    ("size", "wiped", "stopped", "advice"),
    [
        (3, [1, 2], [], "run `quorate recover` on node 0"),
        (5, [2, 3, 4], [1], "run `quorate recover` on one of nodes 0, 1"),
        (3, [2], [1], "start or reconnect node 1"),
        (5, [3, 4], [2], "start or reconnect node 2"),
        (3, [0, 1, 2], [], "quorate snapshot restore"),
        (3, [0, 1], [2], "check the node's process"),
    ],
)
def test_recovery_is_advised_only_if_no_quorum_can_have_its_data(
    size: int, wiped: list[int], stopped: list[int], advice: str
) -> None:
    cluster = FakeCluster(size)
    for status in cluster.statuses.values():
        for group in status["groups"]:
            group.update(role="candidate", leader=None)
    for node in wiped:
        cluster.statuses[node].update(state="joining", groups=[])
    for node in stopped:
        del cluster.statuses[node]
    found = members_advice(cluster)
    assert advice in found
    assert all((command in found) == (command in advice) for command in ("quorate recover", "snapshot restore"))


@pytest.mark.parametrize(
    ("size", "is_recovered", "warns"), [(1, True, True), (2, True, True), (3, True, False), (1, False, False)]
)
def test_recovered_cluster_needs_three_voters(size: int, is_recovered: bool, warns: bool) -> None:
    cluster = FakeCluster(size)
    cluster.statuses[0].update(recovered=is_recovered)
    assert problems(cluster) == ({"members": Result.WARN} if warns else {})


@pytest.mark.parametrize("is_heard", [True, False])
def test_disk_is_a_possible_cause_of_a_timeout_only_if_no_peer_hears_the_node(is_heard: bool) -> None:
    cluster, address = FakeCluster(), Address("node-2", 4181)
    cluster.set_member(2, connected=is_heard)
    survey = cluster.survey()
    *others, last = survey.view.nodes
    view = replace(survey.view, nodes=(*others, replace(last, admin=address, response=None)))
    message = run_checks(replace(survey, view=view, unresponsive=[address]), {}, now_s=0)[0].findings[0].message
    assert "the network may drop large packets" in message
    assert ("hung disk" in message) is not is_heard
