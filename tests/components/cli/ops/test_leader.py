"""Tests for `quorate leader` against fake admin servers that transfer leadership on request."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from tests.support.cli.fake_admin_servers import fake_cluster, http_response, make_group_status, make_node_status


def leader(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["leader", *arguments])


class FakeGroups:
    """The state of three fake nodes. Initially, node 0 leads the zookeeper group and node 1 leads the cluster group."""

    def __init__(self) -> None:
        self.leaders: dict[str, int | None] = {"zookeeper": 0, "cluster": 1}
        self.terms = {"zookeeper": 3, "cluster": 5}
        self.requests: list[tuple[int, Any]] = []
        self.completes_transfer = True
        self.admins: list[str] = []
        self.leaderless_responses: dict[str, int] = {}
        """For each service, the number of remaining responses that report no leader."""
        self.leaderless_after_transfer: dict[str, int] = {}
        """Counts that are copied to `leaderless_responses` when a transfer completes."""
        self.redirects: dict[int, int] = {}
        """Maps each node that denies being the leader to the node that it names as leader."""

    def status(self, node: int, admins: list[str]) -> Any:
        self.admins = admins
        voters = list(range(len(admins)))
        leaders = {
            name: None if self._consume_leaderless_response(name) else leader for name, leader in self.leaders.items()
        }
        groups = [
            make_group_status(number, name, node, voters, leaders[name], self.terms[name])
            for number, name in ((1, "zookeeper"), (0, "cluster"))
        ]
        return make_node_status(node, admins, groups=groups)

    def _consume_leaderless_response(self, service: str) -> bool:
        remaining = self.leaderless_responses.get(service, 0)
        self.leaderless_responses[service] = remaining - 1
        return remaining > 0

    def post(self, node: int, path: str, body: Any) -> bytes:
        assert path == "/transfer"
        self.requests.append((node, body))
        if self._consume_leaderless_response(body["service"]):
            content: dict[str, object] = {"problem": "this node is not the leader", "leader": None, "leader_admin": ""}
            return http_response(json.dumps(content).encode(), "409 Conflict")
        if node in self.redirects:
            target = self.redirects[node]
            content = {
                "problem": f"node {node} is not the leader",
                "leader": target,
                "leader_admin": self.admins[target],
            }
            return http_response(json.dumps(content).encode(), "409 Conflict")
        if not body["dry_run"] and self.completes_transfer:
            self.leaders[body["service"]] = 2 if body["node"] is None else body["node"]
            self.terms[body["service"]] += 1
            self.leaderless_responses |= self.leaderless_after_transfer
        response = {"done": not body["dry_run"], "version": 1, "lines": ["node 2 is up to date"]}
        return http_response(json.dumps({**response, "problem": None, "danger": None}).encode())


@pytest.fixture
def groups() -> FakeGroups:
    return FakeGroups()


def test_list_shows_leader_of_every_group(groups: FakeGroups) -> None:
    with fake_cluster(groups.status) as admins:
        result = leader("list", "--endpoint", admins[2])
    assert result.exit_code == 0, result.output
    assert [line.split() for line in result.output.splitlines()] == [
        ["service", "leader", "term", "ready", "followed", "by", "admin"],
        ["zookeeper", "node", "0", "3", "yes", "3", "of", "3", "voters", admins[0]],
        ["cluster", "node", "1", "5", "yes", "3", "of", "3", "voters", admins[1]],
    ]


def test_list_fails_if_group_has_no_leader(groups: FakeGroups) -> None:
    groups.leaders["cluster"] = None
    with fake_cluster(groups.status) as admins:
        result = leader("list", "--endpoint", admins[2])
    assert result.exit_code == 1
    assert re.search(r"^cluster +none ", result.output, re.MULTILINE)


def test_list_as_json_has_the_same_keys_with_and_without_a_leader(groups: FakeGroups) -> None:
    groups.leaders["cluster"] = None
    with fake_cluster(groups.status) as admins:
        result = leader("list", "--json", "--endpoint", admins[2])
    assert result.exit_code == 1
    led, leaderless = json.loads(result.output)["groups"]
    assert led == {
        "group": 1,
        "service": "zookeeper",
        "leader": 0,
        "term": 3,
        "ready": True,
        "followed_by": [0, 1, 2],
        "voters": [0, 1, 2],
        "admin": admins[0],
    }
    assert leaderless == {**dict.fromkeys(led), "group": 0, "service": "cluster", "ready": False}


def test_transfer_defaults_to_every_group(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--endpoint", admins[2])
    assert result.exit_code == 0, result.output
    assert groups.requests == [
        (0, {"service": "zookeeper", "node": None, "dry_run": False}),
        (1, {"service": "cluster", "node": None, "dry_run": False}),
    ]
    lines = re.sub(r"[0-9]\.[0-9]{2} s", "T s", result.output).splitlines()
    assert lines == [
        "node 2 is up to date",
        "zookeeper: transferred leadership from node 0 to node 2 (term 4) in T s",
        "node 2 is up to date",
        "cluster: transferred leadership from node 1 to node 2 (term 6) in T s",
    ]


def test_transfer_of_one_service_to_one_node(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--to", "1", "--service", "zookeeper", "--endpoint", admins[2])
    assert result.exit_code == 0, result.output
    assert groups.requests == [(0, {"service": "zookeeper", "node": 1, "dry_run": False})]


@pytest.mark.parametrize("leaderless_count", range(1, 12))
def test_transfer_waits_for_election_in_progress(groups: FakeGroups, leaderless_count: int) -> None:
    """The command may notice the missing leader in a status response, or only when its request is rejected."""
    groups.leaderless_responses["zookeeper"] = leaderless_count
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert "zookeeper: transferred leadership from node 0 to node 2" in result.output


def test_transfer_waits_for_leader_lost_during_previous_transfer(groups: FakeGroups) -> None:
    groups.leaderless_after_transfer["cluster"] = 7
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert "cluster: transferred leadership from node 1 to node 2" in result.output


def test_transfer_times_out_without_leader(groups: FakeGroups) -> None:
    groups.leaders["zookeeper"] = None
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--timeout", "0.1", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert "zookeeper still has no leader after 0.1 s" in result.output
    assert groups.requests == []


def test_transfer_to_current_leader_is_noop(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--to", "0", "--service", "zookeeper", "--endpoint", admins[2])
    assert result.exit_code == 0
    assert result.output == "zookeeper: node 0 is already the leader\n"
    assert not groups.requests


def test_transfer_follows_redirect_to_new_leader(groups: FakeGroups) -> None:
    groups.redirects = {0: 1}
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert [node for node, _ in groups.requests] == [0, 1]


def test_transfer_fails_on_redirect_loop(groups: FakeGroups) -> None:
    groups.redirects = {0: 1, 1: 0}
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert "disagree about the leader of zookeeper" in result.output


def test_dry_run_does_not_transfer(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--dry-run", "--endpoint", admins[0])
    assert result.exit_code == 0
    assert result.output == ("node 2 is up to date\ndry run: nothing was changed\nzookeeper: node 0 is the leader\n")
    assert groups.leaders["zookeeper"] == 0


def test_transfer_fails_if_leader_does_not_change(groups: FakeGroups) -> None:
    groups.completes_transfer = False
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "zookeeper", "--timeout", "0", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert "Error: zookeeper: node 0 is the leader after 0 s. No data was lost" in result.output


def test_rejected_transfer_prints_reason(groups: FakeGroups) -> None:
    def post(node: int, path: str, body: Any) -> bytes:
        return http_response(
            b'{"done": false, "version": 1, "lines": [], "problem": "node 7 is not another voter of the group"}'
        )

    with fake_cluster(groups.status, post=post) as admins:
        result = leader("transfer", "--to", "7", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert "Error: node 7 is not another voter of the group. Nothing was changed." in result.output


def test_unknown_service_is_usage_error(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=groups.post) as admins:
        result = leader("transfer", "--service", "etcd", "--endpoint", admins[0])
    assert result.exit_code == 2
    assert "expected one of: zookeeper, cluster" in result.output


def test_unknown_outcome_exits_with_3(groups: FakeGroups) -> None:
    with fake_cluster(groups.status, post=lambda node, path, body: b"") as admins:
        result = leader("transfer", "--endpoint", admins[0])
    assert result.exit_code == 3
    assert "Check `quorate leader list" in result.output
