"""Tests for the output, exit codes and requests of `quorate member`, against fake admin servers."""

from __future__ import annotations

import json
import os
import re
import signal
import threading
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.node.config.config import make_config
from tests.support.cli.fake_admin_servers import (
    CLUSTER_ID,
    fake_cluster,
    fake_listener,
    http_response,
    make_member_status,
    make_node_status,
)
from tests.support.deadlines import scaled


def member(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["member", *arguments])


def change_response(status: str = "200 OK", **content: Any) -> bytes:
    body = {"done": False, "version": 1, "lines": [], "problem": None, "danger": None, **content}
    return http_response(json.dumps(body).encode(), status)


class ScriptedCluster:
    """Three fake nodes whose membership advances one scripted step per status request after a change is submitted."""

    def __init__(self) -> None:
        self.requests: list[tuple[int, str, Any]] = []
        """The node, path and body of every POST request."""
        self.response = change_response(done=True, version=2, lines=["voters 3 -> 3, majority 2"])
        self.steps: list[dict[str, Any]] = [{}]
        """Overrides for successive status responses. The last step repeats."""
        self.dead: set[int] = set()
        self._lock = threading.Lock()
        self._committed = False

    def status(self, node: int, admins: list[str]) -> Any:
        if node in self.dead:
            return None
        with self._lock:
            step = {}
            if self._committed:
                step = self.steps.pop(0) if len(self.steps) > 1 else self.steps[0]
        step = dict(step)
        members = step.pop("members", {})
        status = make_node_status(node, admins, **step)
        by_node = {m["node"]: m for m in status["members"]} | {
            number: make_member_status(number, "", **overrides)
            for number, overrides in members.items()
            if overrides is not None
        }
        status["members"] = [m for number, m in sorted(by_node.items()) if members.get(number, m) is not None]
        return status

    def post(self, node: int, path: str, body: Any) -> bytes:
        self.requests.append((node, path, body))
        self._committed = True
        return self.response

    @contextmanager
    def running(self) -> Iterator[list[str]]:
        with fake_cluster(self.status, post=self.post) as admins:
            yield admins


@pytest.fixture
def scripted() -> ScriptedCluster:
    return ScriptedCluster()


NOT_JOINED = {"peer": "10.0.0.4:3181", "voter": False, "connected": False, "incarnation": ""}
JOINED = {**NOT_JOINED, "connected": True, "incarnation": "c" * 32}


# --- list ------------------------------------------------------------------------------------


def test_list_shows_roles_and_pending_groups(scripted: ScriptedCluster) -> None:
    scripted._committed = True
    scripted.steps = [
        {
            "version": 4,
            "pending_groups": {"1": 3},
            "members": {
                1: {"resyncing": True, "voter": False},
                2: {"leaving": True, "connected": False},
                3: NOT_JOINED,
            },
            "voters": [0, 1],
        }
    ]
    with scripted.running() as admins:
        result = member("list", "--endpoint", admins[0])
        as_json = member("list", "--endpoint", admins[0], "--json")
    assert result.exit_code == 0, result.output
    lines = result.output.splitlines()
    assert lines[0] == f"cluster lab (id {CLUSTER_ID}, version 4, 1 voter)"
    assert lines[2].split() == ["node", "role", "address", "admin", "connected", "incarnation", "lag"]
    assert lines[3].split() == ["0", "voter", "127.0.0.1:3181", admins[0], "yes", "00000000", "0"]
    assert [line.split()[1] for line in lines[4:7]] == ["resyncing", "leaving", "learner"]
    assert lines[6].split() == ["3", "learner", "10.0.0.4:3181", "?", "no", "not", "joined", "yet", "-"]
    assert "in progress: group zookeeper is at version 3 of 4" in lines
    data = json.loads(as_json.output)
    assert (data["cluster_id"], data["version"], data["pending_groups"]) == (CLUSTER_ID, 4, {"1": 3})
    assert [m["role"] for m in data["members"]] == ["voter", "resyncing", "leaving", "learner"]
    assert data["members"][0]["lag"] == 0
    assert data["members"][3]["incarnation"] is None


def test_list_shows_lag_of_each_member() -> None:
    with fake_cluster(make_node_status) as admins:
        data = json.loads(member("list", "--endpoint", admins[2], "--json").output)
    assert [m["lag"] for m in data["members"]] == [0, 2, 4]


def test_list_shows_what_forming_cluster_waits_for() -> None:
    def status(node: int, admins: list[str]) -> Any:
        if node:
            return None
        return make_node_status(
            node,
            admins,
            state="forming",
            waiting_for="node 2 (x:1) missing",
            groups=[],
            cluster_id=None,
            membership={"version": 0, "pending_groups": {}, "cluster_id": None},
        )

    with fake_cluster(status) as admins:
        result = member("list", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert result.output.startswith("cluster lab (not formed yet)")
    assert "node 0 is forming: node 2 (x:1) missing" in result.output


class ResyncingCluster:
    """Four fake nodes, of which node 0 has lost its data directory and only knows the members in its configuration."""

    def __init__(self, known_members: list[int], **overrides: Any) -> None:
        self.known_members = known_members
        self.overrides = {"membership": {"version": 0, "pending_groups": {}, "cluster_id": None}, **overrides}
        self.unresponsive: set[int] = set()

    def status(self, node: int, admins: list[str]) -> Any:
        if node in self.unresponsive:
            return None
        if node:
            return make_node_status(node, admins, version=7)
        status = make_node_status(node, admins, leader=None, groups=[], **self.overrides)
        status["members"] = [m for m in status["members"] if m["node"] in self.known_members]
        return status


JOINING = {"state": "joining", "waiting_for": "no member has admitted it", "cluster_id": None}


@pytest.mark.parametrize("overrides", [{}, JOINING, {**JOINING, "membership": {"version": 9}}])
@pytest.mark.parametrize(
    ("known_members", "endpoints"), [([0, 1], [0]), ([0], [0, 2]), ([], [0, 3, 2]), ([0, 1], [2, 0])]
)
def test_list_ignores_membership_reported_by_resyncing_node(
    known_members: list[int], endpoints: list[int], overrides: dict[str, Any]
) -> None:
    with fake_cluster(ResyncingCluster(known_members, **overrides).status, nodes=4) as admins:
        options = [text for endpoint in endpoints for text in ("--endpoint", admins[endpoint])]
        data = json.loads(member("list", "--json", *options).output)
    assert (data["version"], data["cluster_id"]) == (7, CLUSTER_ID)
    assert [(m["node"], m["lag"]) for m in data["members"]] == [(0, None), (1, 1), (2, 3), (3, 5)]


def test_list_uses_resyncing_node_if_no_other_responds() -> None:
    resyncing = ResyncingCluster([0, 1], **JOINING)
    resyncing.unresponsive = {1, 2, 3}
    with fake_cluster(resyncing.status, nodes=4) as admins:
        result = member("list", "--endpoint", admins[0], "--endpoint", admins[2])
    assert result.exit_code == 0, result.output
    assert "node 0 is joining: no member has admitted it" in result.output


def test_list_uses_newest_membership_version() -> None:
    """Node 0 has not yet learned that node 1 was removed and node 3 was added."""

    def status(node: int, admins: list[str]) -> Any:
        status = make_node_status(node, admins, version=1 if node == 0 else 3)
        status["members"] = [m for m in status["members"] if m["node"] != (3 if node == 0 else 1)]
        return None if node == 1 else status

    with fake_cluster(status, nodes=4) as admins:
        data = json.loads(member("list", "--json", "--endpoint", admins[0]).output)
        status_result = CliRunner().invoke(main, ["status", "--endpoint", admins[0]])
    assert data["version"] == 3
    assert [(m["node"], m["lag"] is None) for m in data["members"]] == [(0, False), (2, False), (3, False)]
    assert "node 1" not in status_result.output


@pytest.mark.parametrize("other", [{"cluster": "other"}, {"cluster_id": "cd" * 16}])
def test_list_ignores_node_of_another_cluster(other: dict[str, Any]) -> None:
    with (
        fake_cluster(lambda node, admins: make_node_status(node, admins, version=9, **other), nodes=4) as others,
        fake_cluster(make_node_status) as admins,
    ):
        data = json.loads(member("list", "--json", "--endpoint", admins[0], "--endpoint", others[3]).output)
    assert (data["version"], data["cluster"], len(data["members"])) == (1, "lab", 3)


def test_list_shows_which_node_a_learner_replaces(scripted: ScriptedCluster) -> None:
    scripted._committed = True
    scripted.steps = [
        {"version": 2, "members": {0: {"replaces": 2}, 3: {**JOINED, "replaces": 1}, 4: {**JOINED, "replaces": None}}}
    ]
    with scripted.running() as admins:
        lines = member("list", "--endpoint", admins[1]).output.splitlines()
        data = json.loads(member("list", "--endpoint", admins[1], "--json").output)
    assert re.match(r"\s*3\s+learner, replaces 1\s", lines[6]), lines
    assert re.match(r"\s*4\s+learner\s", lines[7]), lines
    assert re.match(r"\s*0\s+voter\s", lines[3]), "a voter has already completed its replacement"
    assert [(m["role"], m["replaces"]) for m in data["members"][2:]] == [
        ("voter", None),
        ("learner", 1),
        ("learner", None),
    ]


# --- changes ---------------------------------------------------------------------------------


def test_add_prints_configuration_for_new_node(scripted: ScriptedCluster) -> None:
    scripted.steps = [
        {"version": 2, "pending_groups": {"0": 1, "1": 1}, "members": {3: NOT_JOINED}},
        {"version": 2, "members": {3: NOT_JOINED}},
    ]
    with scripted.running() as admins:
        result = member("add", "3", "10.0.0.4:3181", "--endpoint", admins[1])
    assert result.exit_code == 0, result.output
    expected = {"change": "add", "node": 3, "address": "10.0.0.4:3181", "dry_run": False, "force": False, "expected": 0}
    assert scripted.requests == [(1, "/members", expected)]
    assert result.output.startswith("voters 3 -> 3, majority 2\n")
    assert "group zookeeper: applied version 2\ngroup cluster: applied version 2\n" in result.output
    assert f"quorate member promote 3 --endpoint {admins[1]}" in result.output
    settings = re.search(r"  cluster = .*?\n\n", result.output, re.DOTALL)
    assert settings is not None
    config = make_config(tomllib.loads(settings[0]))
    assert (config.cluster, config.node, config.join, sorted(config.members)) == ("lab", 3, True, [0, 1, 2, 3])
    assert str(config.members[3]) == "10.0.0.4:3181"
    assert (config.secret_file, config.tls) == (None, None)


@pytest.mark.parametrize(
    ("settings", "advice"), [(None, "a copy of node 0's configuration file"), ({"services": []}, "`Replicated`")]
)
def test_add_prints_no_configuration_if_it_cannot_print_a_complete_one(
    scripted: ScriptedCluster, settings: Any, advice: str
) -> None:
    scripted.steps = [{"settings": settings}, {"version": 2, "members": {3: NOT_JOINED}}]
    scripted._committed = True
    with scripted.running() as admins:
        result = member("add", "3", "10.0.0.4:3181", "--endpoint", admins[0])
    assert advice in result.output
    assert "cluster = " not in result.output


def test_add_of_running_node_suggests_promotion(scripted: ScriptedCluster) -> None:
    scripted.steps = [{"version": 3, "members": {3: JOINED}}]
    with scripted.running() as admins:
        result = member("add", "3", "10.0.0.4:3181", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert "group zookeeper: applied version 3" in result.output
    assert result.output.endswith(
        f"node 3 is a learner. When it has caught up, promote it:  quorate member promote 3 --endpoint {admins[0]}\n"
    )


@pytest.mark.parametrize("has_joined", [True, False])
def test_add_to_single_voter_recommends_join_setting(scripted: ScriptedCluster, has_joined: bool) -> None:
    others = {0: {"voter": False}, 2: None}
    scripted.steps = [{"version": 2, "voters": [1], "members": {**others, 3: JOINED if has_joined else NOT_JOINED}}]
    with scripted.running() as admins:
        single_voter = member("add", "3", "10.0.0.4:3181", "--endpoint", admins[1])
        scripted.steps[0]["members"][0] = {}
        several_voters = member("add", "3", "10.0.0.4:3181", "--endpoint", admins[1])
    assert single_voter.exit_code == several_voters.exit_code == 0, single_voter.output
    assert "\nNode 1 is the only voter. Set `join = true` in its configuration too" in single_voter.output
    assert "only voter" not in several_voters.output


def test_promote_waits_for_every_group(scripted: ScriptedCluster) -> None:
    scripted.steps = [
        {"version": 1},  # This node has not seen the change yet.
        {"version": 2, "pending_groups": {"1": 1}, "members": {3: {**JOINED, "voter": True}}},
        {"version": 2, "members": {3: {**JOINED, "voter": True}}},
    ]
    with scripted.running() as admins:
        result = member("promote", "3", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[1:] == [
        "group cluster: applied version 2",
        "group zookeeper: applied version 2",
        "node 3 is now a voter",
    ]


def test_remove_polls_other_nodes_after_contacted_node_exits(scripted: ScriptedCluster) -> None:
    scripted.steps = [{"version": 2, "members": {2: None}}]

    def post(node: int, path: str, body: Any) -> bytes:
        scripted.dead.add(2)
        return scripted.post(node, path, body)

    with fake_cluster(scripted.status, post=post) as admins:
        result = member("remove", "2", "--endpoint", admins[2])
    assert scripted.requests[0][0] == 2
    assert result.exit_code == 0, result.output
    assert result.output.endswith("node 2 was removed; its process exits automatically\n")


@pytest.mark.parametrize(
    ("response", "exit_code", "message"),
    [
        (change_response("403 Forbidden", problem="not an operator"), 1, "its drain continues"),
        (change_response("409 Conflict", problem="another change is pending"), 1, "its drain continues"),
        (change_response("503 Service Unavailable"), 3, "the outcome is unknown"),
    ],
)
def test_failure_during_a_drain_does_not_claim_that_nothing_was_changed(
    scripted: ScriptedCluster, response: bytes, exit_code: int, message: str
) -> None:
    responses = iter([change_response(replicas_to_drain=2), response])
    with fake_cluster(scripted.status, post=lambda node, path, body: next(responses)) as admins:
        result = member("remove", "2", "--endpoint", admins[0])
    assert result.exit_code == exit_code and message in result.output, result.output
    assert "Nothing was changed" not in result.output


def test_replace_waits_until_new_node_is_voter(scripted: ScriptedCluster) -> None:
    scripted.steps = [
        {"version": 2, "members": {3: NOT_JOINED}},
        {"version": 2, "members": {3: NOT_JOINED}},
        {"version": 3, "members": {3: JOINED}},
        {"version": 4, "pending_groups": {"1": 3}, "members": {1: None, 3: {**JOINED, "voter": True}}},
        {"version": 4, "members": {1: None, 3: {**JOINED, "voter": True}}},
    ]
    with scripted.running() as admins:
        result = member("replace", "1", "3", "10.0.0.4:3181", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    body = scripted.requests[0][2]
    assert (body["change"], body["node"], body["new_node"], body["address"]) == ("replace", 1, 3, "10.0.0.4:3181")
    assert 'services = ["zookeeper"]\n  join = true\n' in result.output
    assert result.output.endswith("node 3 is now a voter in place of node 1, whose process exits automatically\n")


@pytest.mark.parametrize(
    "command", [("add", "3", "h:1"), ("promote", "1"), ("remove", "1"), ("replace", "1", "3", "h:1")]
)
def test_a_dry_run_changes_nothing(scripted: ScriptedCluster, command: tuple[str, ...]) -> None:
    scripted.response = change_response(lines=["voters 3 -> 4, majority 2 -> 3"])
    with scripted.running() as admins:
        result = member(*command, "--dry-run", "--endpoint", admins[0])
    assert result.exit_code == 0, result.output
    assert result.output == "voters 3 -> 4, majority 2 -> 3\ndry run: nothing was changed\n"
    assert [body["dry_run"] for _, _, body in scripted.requests] == [True]


def test_rejected_change_prints_reason_and_hint(scripted: ScriptedCluster) -> None:
    scripted.response = change_response(problem="node 1 is already a member, at 127.0.0.1:3182")
    with scripted.running() as admins:
        result = member("add", "1", "127.0.0.1:9999", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert result.output == (
        "Error: node 1 is already a member, at 127.0.0.1:3182. Nothing was changed. See `quorate member list "
        f"--endpoint {admins[0]}` for the current state.\n"
    )


def test_dangerous_change_requires_force(scripted: ScriptedCluster) -> None:
    danger = "only 1 of the remaining 2 voters is connected: nothing could be committed"
    scripted.response = change_response(lines=["voters 3 -> 2"], danger=danger)
    with scripted.running() as admins:
        result = member("remove", "1", "--endpoint", admins[0])
        dry_run = member("remove", "1", "--dry-run", "--endpoint", admins[0])
        scripted.response = change_response(lines=["voters 3 -> 2"], danger=danger, done=True, version=2)
        forced = member("remove", "1", "--force", "--no-wait", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert f"Error: {danger}. Nothing was changed. To proceed anyway, use --force.\n" in result.output
    assert dry_run.exit_code == 1
    assert forced.exit_code == 0
    assert f"forced: {danger}\n" in forced.output
    assert [body["force"] for _, _, body in scripted.requests] == [False, False, True]


def test_no_wait_returns_after_commit(scripted: ScriptedCluster) -> None:
    scripted.steps = [{"version": 2, "pending_groups": {"1": 1}}]
    with scripted.running() as admins:
        result = member("promote", "2", "--no-wait", "--endpoint", admins[0])
    assert result.exit_code == 0
    assert "committed as version 2. The groups apply it in the background" in result.output


def test_timeout_reports_what_is_still_pending(scripted: ScriptedCluster) -> None:
    scripted.steps = [{"version": 2, "pending_groups": {"1": 1}, "members": {3: {**JOINED, "connected": False}}}]
    with scripted.running() as admins:
        result = member("promote", "3", "--timeout", "0", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert (
        "Error: the change was committed (version 2) but has not finished after 0 s: group zookeeper is at version 1 "
        "of 2; node 3 is not connected. The change continues in the background" in result.output
    )
    assert f"undo it with `quorate member remove 3 --endpoint {admins[0]}`" in result.output


@pytest.mark.parametrize(
    ("command", "undo_hint"),
    [
        (("promote", "2"), ", or undo it with `quorate member remove 2 --endpoint {}`."),
        (("replace", "1", "3", "h:1"), ", or undo it with `quorate member remove 3 --endpoint {}`."),
        (("remove", "1"), "."),
    ],
)
def test_ctrl_c_after_commit_reports_that_change_continues(
    scripted: ScriptedCluster, command: tuple[str, ...], undo_hint: str
) -> None:
    scripted.steps = [{"version": 2, "pending_groups": {"1": 1}}]
    status_requests = 0

    def status(node: int, admins: list[str]) -> Any:
        nonlocal status_requests
        status_requests += 1 if scripted.requests else 0
        if status_requests == 4:
            os.kill(os.getpid(), signal.SIGINT)
        return scripted.status(node, admins)

    with fake_cluster(status, post=scripted.post) as admins:
        result = member(*command, "--endpoint", admins[0])
    assert result.exit_code == 130, result.output
    assert result.output.endswith(
        "Error: interrupted after the change was committed (version 2) but before it finished: group zookeeper is at "
        "version 1 of 2. The change continues in the background: follow it with `quorate member list --endpoint "
        f"{admins[0]}`{undo_hint.format(admins[0])}\n"
    )


@pytest.mark.parametrize("dry_run", [False, True])
def test_ctrl_c_before_response_is_unknown_outcome(scripted: ScriptedCluster, dry_run: bool) -> None:
    command_exited = threading.Event()

    def post(node: int, path: str, body: Any) -> bytes:
        os.kill(os.getpid(), signal.SIGINT)
        command_exited.wait(scaled(10))
        return b""

    with fake_cluster(scripted.status, post=post) as admins:
        result = member("remove", "1", "--endpoint", admins[0], *(["--dry-run"] if dry_run else []))
        command_exited.set()
    message = f"Check `quorate member list --endpoint {admins[0]}` before you retry"
    assert (result.exit_code, message in result.output) == (130, not dry_run), result.output


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (change_response("503 Service Unavailable", problem="not committed within 10 s"), "not committed within 10 s"),
        (b"", "the server did not send a valid HTTP response"),
        (http_response(b"oops", "500 Internal Server Error"), "unexpected HTTP status 500"),
        (http_response(b"oops"), "not from a Quorate admin listener"),
    ],
)
def test_an_unknown_outcome_has_its_own_exit_code(scripted: ScriptedCluster, response: bytes, message: str) -> None:
    scripted.response = response
    with scripted.running() as admins:
        result = member("remove", "1", "--endpoint", admins[0])
        dry_run = member("remove", "1", "--dry-run", "--endpoint", admins[0])
    assert result.exit_code == 3
    assert "Error: the outcome is unknown: " in result.output
    assert message in result.output
    assert f"Check `quorate member list --endpoint {admins[0]}` before you retry" in result.output
    assert dry_run.exit_code == 1, "a dry run changes nothing, so its outcome is never unknown"
    assert "Nothing was changed" in dry_run.output


def test_http_404_is_not_an_unknown_outcome(scripted: ScriptedCluster) -> None:
    scripted.response = http_response(b"", "404 Not Found")
    with scripted.running() as admins:
        result = member("remove", "1", "--endpoint", admins[0])
    assert result.exit_code == 1
    assert "Nothing was changed" in result.output


def test_unreachable_cluster_exits_with_1() -> None:
    with fake_listener(lambda _: b"") as port:
        pass
    for command in (("list",), ("remove", "1")):
        result = member(*command, "--endpoint", f"127.0.0.1:{port}")
        assert result.exit_code == 1
        assert "Error: no node responded (127.0.0.1:" in result.output


@pytest.mark.parametrize("address", ["nowhere", "10.0.0.1:0", "0.0.0.0:3181", "node3..example:3181"])
def test_invalid_address_is_rejected_before_any_request(scripted: ScriptedCluster, address: str) -> None:
    with scripted.running() as admins:
        result = member("add", "3", address, "--endpoint", admins[0])
    assert result.exit_code == 2
    assert not scripted.requests
