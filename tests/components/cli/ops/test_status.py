"""Tests for the output and exit codes of `quorate status`, mostly against fake admin servers."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from click.testing import CliRunner, Result

from quorate.cli.common.admin_client import (
    AccessDeniedError,
    Endpoints,
    NoTlsError,
    StatusResponse,
    UnreachableError,
    fetch_status,
)
from quorate.cli.common.cluster_dir import locked_directory, open_cluster, write_node_config
from quorate.cli.common.credentials import Credentials
from quorate.cli.common.discovery import DEFAULT_DATA_DIR, local_endpoints
from quorate.cli.common.endpoints import DEFAULT_ENDPOINTS, default_endpoints, format_command
from quorate.cli.common.ports import BasePorts
from quorate.cli.main import main
from quorate.cli.run.local_cluster import build_node_config
from quorate.node.config.address import Address, parse_address
from quorate.testing.cluster import Cluster
from tests.support.cli.fake_admin_servers import fake_cluster, fake_listener, http_response, make_node_status, with_etcd
from tests.support.e2e.cluster import eventually
from tests.support.node.status_documents import router_status


def run_status(*endpoints: str, as_json: bool = False) -> Result:
    arguments = [argument for endpoint in endpoints for argument in ("--endpoint", endpoint)]
    return CliRunner().invoke(main, ["status", *arguments, *(["--json"] if as_json else [])])


def rows(result: Result) -> dict[str, list[str]]:
    """Return the cells of each table row, keyed by node ID."""
    return {line.split()[0]: line.split() for line in result.output.splitlines() if line[:1].isdigit()}


def test_healthy_cluster_prints_one_row_per_node() -> None:
    with fake_cluster(make_node_status) as admins:
        result = run_status(admins[1])
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[0] == "cluster lab (3 nodes, raft): node 0 leads in term 3"
    assert rows(result) == {
        "0": ["0", "leader", "3", "1,200", "1,200", "0", "16.0", "MiB", "-", "127.0.0.1:2181", admins[0]],
        "1": ["1", "follower", "3", "1,199", "1,198", "2", "16.0", "MiB", "2.0", "KiB", "127.0.0.1:2182", admins[1]],
        "2": ["2", "follower", "3", "1,198", "1,196", "4", "16.0", "MiB", "4.0", "KiB", "127.0.0.1:2183", admins[2]],
    }


def test_each_service_is_shown_separately() -> None:
    with fake_cluster(lambda node, admins: with_etcd(make_node_status(node, admins), leader=2)) as admins:
        result = run_status(admins[1])
        as_json = run_status(admins[1], as_json=True)
    assert result.exit_code == 0, result.output
    lines = result.output.splitlines()
    assert lines[0] == "cluster lab (3 nodes, raft): node 0 leads zookeeper in term 3, node 2 leads etcd in term 7"
    assert lines[2].split()[:3] == ["node", "service", "role"]
    assert [(line.split()[1:4], line.split()[-2]) for line in lines[3:] if line.startswith("2")] == [
        (["zookeeper", "follower", "3"], "127.0.0.1:2183"),
        (["etcd", "leader", "7"], "127.0.0.1:2381"),
    ]
    assert {name: leadership["leader"] for name, leadership in json.loads(as_json.output)["services"].items()} == {
        "zookeeper": 0,
        "etcd": 2,
    }


def test_each_service_uses_term_label_of_its_protocol() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = with_etcd(make_node_status(node, admins), leader=2)
        for group, leadership in zip(body["groups"], ("epoch 3", "ballot 7.2", "term 3"), strict=True):
            group["term_label"] = leadership
        return {**body, "protocol": "cluster=raft,etcd=paxos,zookeeper=zab"}

    with fake_cluster(status) as admins:
        lines = run_status(admins[1]).output.splitlines()
    assert lines[0] == (
        "cluster lab (3 nodes, cluster=raft,etcd=paxos,zookeeper=zab): "
        "node 0 leads zookeeper in epoch 3, node 2 leads etcd in ballot 7.2"
    )
    assert lines[2].split()[3] == "epoch/ballot"
    assert [line.split()[1:4] for line in lines[3:] if line.startswith("2")] == [
        ["zookeeper", "follower", "3"],
        ["etcd", "leader", "7.2"],
    ]


def test_expiring_certificate_is_reported() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(
            node, admins, certificate_expiry_s=({"etcd": 4e9}, {"etcd": 4e9, "peer": 1_799_999_999}, {})[node]
        )

    with fake_cluster(status) as admins, patch("time.time", lambda: 1_799_000_000):
        lines = run_status(admins[0]).output.splitlines()
    assert [line for line in lines if "certificate" in line] == [
        "the certificate of node 1 expires on 2027-01-15 at 07:59 UTC: renew it"
    ]


def test_one_of_two_services_without_a_leader_is_no_quorum() -> None:
    with fake_cluster(lambda node, admins: with_etcd(make_node_status(node, admins), leader=None)) as admins:
        result = run_status(admins[1])
        as_json = run_status(admins[1], as_json=True)
    assert result.exit_code == 1
    assert "NO QUORUM for etcd: no leader is followed by 2 of 3 voters" in result.output
    assert as_json.exit_code == 1
    body = json.loads(as_json.output)
    assert body["quorum"] is False
    assert body["services"]["zookeeper"]["leader"] == 0
    assert body["services"]["etcd"] is None


def test_json_includes_full_status_of_every_node() -> None:
    with fake_cluster(make_node_status) as admins:
        result = run_status(admins[0], as_json=True)
    assert result.exit_code == 0
    body = json.loads(result.output)
    assert body["quorum"] is True
    assert body["services"] == {"zookeeper": {"leader": 0, "term": 3, "term_label": "term 3", "ready": True}}
    assert [node["status"] for node in body["nodes"]] == [make_node_status(node, admins) for node in range(3)]
    assert [node["problem"] for node in body["nodes"]] == [None, None, None]


def test_one_node_down_is_shown_and_a_majority_is_enough() -> None:
    with fake_cluster(lambda node, admins: None if node == 2 else make_node_status(node, admins)) as admins:
        result = run_status(admins[0])
        as_json = run_status(admins[0], as_json=True)
    assert result.exit_code == 0
    assert rows(result)["2"][1] == "unreachable"
    assert "node 2 is not responding: " in result.output
    assert as_json.exit_code == 0
    assert json.loads(as_json.output)["nodes"][2]["status"] is None


@pytest.mark.parametrize("leader", [0, 1])
def test_one_reachable_node_of_a_healthy_cluster_leaves_the_quorum_unknown(leader: int) -> None:
    """This is the view through `kubectl port-forward`."""
    with fake_cluster(lambda node, admins: None if node else make_node_status(node, admins, leader=leader)) as admins:
        result = run_status(admins[0])
        as_json = run_status(admins[0], as_json=True)
        can_stop = CliRunner().invoke(main, ["doctor", "--endpoint", admins[0], "--can-stop", "2"])
    assert result.exit_code == 1 and "NO QUORUM" not in result.output
    assert "quorum unknown: this command could not reach nodes 1, 2" in result.output
    assert json.loads(as_json.output)["quorum"] is None
    assert can_stop.exit_code == 1 and "no ready leader with a confirmed quorum" in can_stop.output


def test_no_quorum_names_only_the_services_that_are_known_to_lack_one() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return None if node else with_etcd(make_node_status(node, admins), leader=None)

    with fake_cluster(status) as admins:
        assert "NO QUORUM for etcd:" in run_status(admins[0]).output


def test_two_nodes_down_is_no_quorum() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        for member in body["members"][1:]:
            member["connected"] = False
        return None if node else body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
        as_json = run_status(admins[0], as_json=True)
    assert result.exit_code == 1
    assert "NO QUORUM: no leader is followed by 2 of 3 voters" in result.output
    assert as_json.exit_code == 1
    assert json.loads(as_json.output)["quorum"] is False


@pytest.mark.parametrize("error", [NoTlsError, AccessDeniedError])
@pytest.mark.parametrize("leader", [0, 1, None])
def test_nodes_with_other_tls_settings_leave_the_quorum_unknown(error: type[Exception], leader: int | None) -> None:
    async def fetch(address: Address, credentials: Credentials, timeout_s: float) -> StatusResponse:
        if str(address) != admins[0]:
            raise error("rejected")
        return await fetch_status(address, credentials, timeout_s)

    with (
        fake_cluster(lambda node, admins: make_node_status(node, admins, leader=leader)) as admins,
        patch("quorate.cli.common.cluster_status.queries.fetch_status", fetch),
    ):
        result = run_status(admins[0])
        as_json = run_status(admins[0], as_json=True)
    assert result.exit_code == 1
    assert ("NO QUORUM" if leader is None else "quorum unknown") in result.output
    assert json.loads(as_json.output)["quorum"] is (False if leader is None else None)


@pytest.mark.parametrize("command", ["status", "doctor", "doctor --can-stop 0", "leader list", "member list"])
def test_minority_side_does_not_claim_that_there_is_no_leader(command: str) -> None:
    timeouts: list[Address] = []

    async def fetch(address: Address, credentials: Credentials, timeout_s: float) -> StatusResponse:
        if str(address) != admins[0]:
            timeouts.append(address)
            raise UnreachableError("no response within 2 s")
        return await fetch_status(address, credentials, timeout_s)

    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins, leader=None)
        body["groups"][0]["has_applied_read_index"] = False  # This makes `doctor` query again.
        for member in body["members"][1:]:
            member["connected"] = False
        return body

    with (
        fake_cluster(status) as admins,
        patch("quorate.cli.common.cluster_status.queries.fetch_status", fetch),
        patch("quorate.cli.doctor.survey.LAG_SAMPLE_INTERVAL_S", 0),
    ):
        output = CliRunner().invoke(main, [*command.split(), "--endpoint", admins[0]]).output
    assert "not reachable from here" in output and "no leader" not in output
    assert len(timeouts) == 2, "the command waits only once for each silent node"


def test_a_leader_cut_off_from_its_followers_is_no_quorum() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(node, admins) if node == 0 else make_node_status(node, admins, leader=None, term=4)

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 1


def test_a_former_leader_does_not_hide_the_new_one() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(node, admins) if node == 0 else make_node_status(node, admins, leader=1, term=4)

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 1
    assert "node 1 leads in term 4" in result.output
    assert "node 0 may be partitioned or busy: it does not follow node 1" in result.output


@pytest.mark.parametrize(("reporter", "lost"), [(0, 2), (2, 0)])
def test_one_way_connection_loss_to_leader_is_a_partition(reporter: int, lost: int) -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        body["members"][lost]["connected"] = node != reporter
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0], as_json=True)
    assert result.exit_code == 1
    [message] = json.loads(result.output)["partitions"]
    assert message.startswith("node 2 is partitioned: it has no connection to node 0")


def test_node_unreachable_from_command_and_leader_is_a_partition() -> None:
    async def fetch(address: Address, credentials: Credentials, timeout_s: float) -> StatusResponse:
        if str(address) == admins[2]:
            raise UnreachableError("no response within 2 s")
        return await fetch_status(address, credentials, timeout_s)

    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        body["members"][2]["connected"] = False
        return body

    with fake_cluster(status) as admins, patch("quorate.cli.common.cluster_status.queries.fetch_status", fetch):
        result = run_status(admins[0])
    assert result.exit_code == 1
    assert "node 2 may be down or partitioned" in result.output


@pytest.mark.integration
@pytest.mark.processes
def test_a_real_partition_fails_the_command_until_it_heals() -> None:
    with Cluster() as nodes:
        with nodes.partition() as partition:
            nodes.wait_ready()
            result = run_status(nodes.addresses[partition.node])
            assert result.exit_code == 1
            assert re.search(f"node {partition.node} (is|may be) partitioned", result.output)
        eventually(lambda: run_status(nodes.addresses[0]).exit_code == 0, "the partition has healed")


def test_followers_of_an_earlier_term_do_not_count() -> None:
    def status(node: int, admins: list[str]) -> Any:
        return make_node_status(node, admins, term=4 if node == 0 else 3)

    with fake_cluster(status) as admins:
        assert run_status(admins[0]).exit_code == 1


def test_full_disk_is_reported() -> None:
    with fake_cluster(lambda node, admins: make_node_status(node, admins, disk_full=node == 1)) as admins:
        result = run_status(admins[0])
        as_json = run_status(admins[0], as_json=True)
    assert "node 1 is rejecting writes: its disk is full" in result.output
    assert result.exit_code == as_json.exit_code == 1
    assert json.loads(as_json.output)["write_rejections"] == ["node 1 is rejecting writes: its disk is full"]


def test_unready_leader_and_exceeded_quota_are_failures() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = with_etcd(make_node_status(node, admins), leader=2)
        body["groups"][0]["ready"] = False
        body["quotas"] = {"etcd": {"used_bytes": 700, "limit_bytes": 600, "own_limit_bytes": 600 + node}}
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 1
    assert "node 0 is the leader of zookeeper but is not ready for requests yet\n" in result.output
    [message] = [line for line in result.output.splitlines() if "etcd is rejecting writes that add data" in line]
    assert "it uses 700 B of its quota of 600 B, which is that of node 0; delete keys and then compact" in message
    assert "raise limits.quota_bytes" in message


def test_an_alarm_that_a_client_raised_is_not_blamed_on_the_quota() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = with_etcd(make_node_status(node, admins), leader=2)
        body["groups"][1]["frontend"] = {"raised_alarms": 1}
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 1
    assert "etcdctl alarm list" in result.output and "quota" not in result.output


def test_diverged_replica_is_reported() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        body["groups"][0]["divergent_voters"] = [2] if node != 2 else []
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 1
    assert result.output.count("zookeeper: replicas have diverged; check the data of node 2\n") == 1


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (17, "is running different code from the leader, node 0"),
        (0, "cannot serve objects yet: the object code is not loaded"),
    ],
)
def test_node_with_different_code_than_leader_is_reported(code: int, message: str) -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        body["groups"][0]["frontend"] = {"code_hash": code if node == 2 else 4711}
        body["routers"] = [router_status(frontend=body["groups"][0]["frontend"])]
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 0
    assert result.output.count(f"node 2 {message}") == 1


def test_rollout_asks_to_restart_the_nodes_with_the_older_code() -> None:
    registered = [
        {"number": 1, "digest": "old", "nodes": [0, 1], "retired": []},
        {"number": 2, "digest": "new", "nodes": [2], "retired": []},
    ]

    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        frontend = body["groups"][0]["frontend"] = {"code_hash": 17 if node == 2 else 4711}
        router = {"service": "objects", "group": body["groups"][0]["group"], "serving": True, "map_version": 0}
        body["routers"] = [{**router, "shards": {}, "frontend": frontend, "schemas": {"registered": registered}}]
        return body

    with fake_cluster(status) as admins:
        output = run_status(admins[0]).output
    assert "rollout in progress, 1 of 3 nodes run schema 2" in output
    assert [line for line in output.splitlines() if "different code" in line] == [
        f"node {node} is running different code from node 2: restart it with the same file" for node in (0, 1)
    ]


@pytest.mark.integration
def test_default_endpoints_come_from_local_cluster_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    ports = BasePorts({"etcd": 1379}, 1381, 1481)  # Below the ports that concurrent tests allocate.
    assert (default_endpoints(), local_endpoints("etcd")) == (DEFAULT_ENDPOINTS, ())
    with locked_directory(DEFAULT_DATA_DIR):
        metadata = open_cluster(DEFAULT_DATA_DIR, 2, services=("etcd",), default_nodes=3)
        for node in range(2):
            write_node_config(DEFAULT_DATA_DIR, build_node_config(DEFAULT_DATA_DIR, metadata, ports, node))
    (DEFAULT_DATA_DIR / "node-2").mkdir()
    (DEFAULT_DATA_DIR / "node-2" / "node.toml").write_text("[")
    assert local_endpoints("etcd") == ("127.0.0.1:1379", "127.0.0.1:1380")
    assert local_endpoints("zookeeper") == ()
    assert default_endpoints() == ("127.0.0.1:1481", "127.0.0.1:1482")
    with fake_cluster(make_node_status) as admins:
        file = DEFAULT_DATA_DIR / "node-0" / "node.toml"
        file.write_text(file.read_text().replace("127.0.0.1:1481", admins[0]))
        result = run_status()
        assert result.exit_code == 0, result.output
        addresses = tuple(parse_address(address) for address in default_endpoints())
        assert format_command("status", Endpoints(addresses, Credentials())) == "quorate status"
        assert format_command("status", Endpoints(addresses[:1], Credentials(cli_flags=" --ca x"))) == (
            f"quorate status --endpoint {admins[0]} --ca x"
        )
    for command in (["status"], ["get", "greeting"]):
        unreachable = CliRunner().invoke(main, command, env={"QUORATE_URL": ""})
        assert "127.0.0.1:1379" in unreachable.output or "127.0.0.1:1482" in unreachable.output, unreachable.output


def test_member_without_known_admin_address_is_reported() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        body["members"][2]["admin"] = ""
        return body

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 0
    assert "node 2 is not responding: its admin address is not known yet" in result.output


def test_wildcard_admin_address_is_resolved_with_peer_host() -> None:
    def status(node: int, admins: list[str]) -> Any:
        body = make_node_status(node, admins)
        for member in body["members"]:
            member["admin"] = member["admin"].replace("127.0.0.1", "0.0.0.0")
        return body

    with fake_cluster(status) as admins:
        assert run_status(admins[0]).exit_code == 0


def test_node_of_another_cluster_at_member_address_is_detected() -> None:
    with fake_cluster(
        lambda node, admins: make_node_status(node, admins, cluster="other" if node == 2 else "lab")
    ) as admins:
        result = run_status(admins[0])
    assert "node 2 is not responding: the address belongs to node 2 of cluster other" in result.output


def test_zookeeper_client_port_is_accepted_as_endpoint() -> None:
    with fake_cluster(make_node_status) as admins:

        def zookeeper(request: bytes) -> bytes:
            return f"clientPort=1\nadminEndpoint={admins[1]}\n".encode() if request == b"conf" else b""

        with fake_listener(zookeeper) as port:
            result = run_status(f"127.0.0.1:{port}")
    assert result.exit_code == 0, result.output
    assert len(rows(result)) == 3


def test_silent_endpoint_is_not_tried_as_a_client_port() -> None:
    with (
        patch("quorate.cli.common.cluster_status.queries.fetch_status", side_effect=UnreachableError("no response")),
        patch("quorate.cli.common.cluster_status.queries.discover_admin_address") as discover,
    ):
        assert "no node responded" in run_status("127.0.0.1:1").output
    discover.assert_not_called()


def test_first_responding_endpoint_is_used() -> None:
    with fake_listener(lambda _: b"") as silent, fake_cluster(make_node_status) as admins:
        assert run_status(f"127.0.0.1:{silent}", admins[0]).exit_code == 0


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"", "HTTP"),
        (b"SSH-2.0-OpenSSH\r\n", "HTTP"),
        (http_response(b"{}"), "not from a Quorate admin listener"),
        (http_response(b"\xff"), "not from a Quorate admin listener"),
        (http_response(b"no", "404 Not Found"), "HTTP status 404"),
        (http_response(json.dumps(make_node_status(0, ["a:1", "nowhere"])).encode()), "an invalid member address"),
    ],
)
def test_invalid_response_fails_without_traceback(response: bytes, expected: str) -> None:
    with fake_listener(lambda _: response) as port:
        result = run_status(f"127.0.0.1:{port}")
    assert result.exit_code == 1
    assert expected in result.output
    assert "Traceback" not in result.output


def test_connection_refused_prints_hint() -> None:
    with fake_listener(lambda _: b"") as port:
        pass
    result = run_status(f"127.0.0.1:{port}")
    assert result.exit_code == 1
    assert "Error: no node responded (127.0.0.1:" in result.output
    assert "connection refused" in result.output
    assert "quorate up" in result.output


def test_invalid_endpoint_is_usage_error() -> None:
    result = run_status("nowhere")
    assert result.exit_code == 2
    assert 'must be "host:port"' in result.output


def test_learners_do_not_count_in_the_majority() -> None:
    """Two of the three voters have no leader. A learner that follows the leader does not make up a quorum."""

    def status(node: int, admins: list[str]) -> Any:
        leader, term = (0, 3) if node in (0, 3) else (None, 4)
        return make_node_status(node, admins, leader=leader, term=term, voters=[0, 1, 2])

    with fake_cluster(status, nodes=4) as admins:
        assert run_status(admins[0]).exit_code == 1
    with fake_cluster(lambda node, admins: make_node_status(node, admins, voters=[0]), nodes=3) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 0
    assert result.output.startswith("cluster lab (3 nodes, 1 of them voting, raft): node 0 leads in term 3")
    assert rows(result)["2"][1] == "learner"


def test_joint_configuration_needs_quorum_in_both_voter_sets() -> None:
    def status(node: int, admins: list[str]) -> Any:
        if node > 1:
            return None
        body = make_node_status(node, admins, voters=[0, 1])
        for group in body["groups"]:
            group["old_voters"] = [0, 2, 3]
        return body

    with fake_cluster(status, nodes=4) as admins:
        assert run_status(admins[0]).exit_code == 1


def test_joining_node_shows_what_it_waits_for() -> None:
    def status(node: int, admins: list[str]) -> Any:
        if node < 2:
            return make_node_status(node, admins, voters=[0, 1])
        reason = "no member has been reached yet"
        joining: dict[str, Any] = {"state": "joining", "waiting_for": reason, "cluster_id": None}
        return make_node_status(node, admins, groups=[], leader=None, **joining)

    with fake_cluster(status) as admins:
        result = run_status(admins[0])
    assert result.exit_code == 0, result.output
    assert rows(result)["2"][1] == "joining"
    assert "node 2 is joining: no member has been reached yet" in result.output


@pytest.mark.parametrize("is_running", [True, False])
def test_lost_node_counts_as_resyncing_only_while_it_runs(is_running: bool) -> None:
    def status(node: int, admins: Any) -> dict[str, Any]:
        document = make_node_status(node, admins)
        lost = {"node": 3, "admin": "", "voter": False, "resyncing": True, "connected": is_running}
        return {**document, "members": [*document["members"], document["members"][0] | lost]}

    with fake_cluster(status) as admins:
        for command in (["status"], ["member", "list"]):
            output = CliRunner().invoke(main, [*command, "--endpoint", admins[0]]).output
            assert "\n3 " in output and ("resyncing" in output) == is_running, output


def test_endpoints_come_from_the_variable_unless_the_option_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    with fake_cluster(make_node_status) as admins:
        for separator in (",", ", "):
            monkeypatch.setenv("QUORATE_ADMIN_ENDPOINTS", separator.join(admins))
            assert run_status().exit_code == 0
        for invalid in ("no-port", ",", " "):
            monkeypatch.setenv("QUORATE_ADMIN_ENDPOINTS", invalid)
            assert run_status().exit_code == 2, "an invalid value must not select the local cluster"
        assert run_status(admins[0]).exit_code == 0
    local = Endpoints(tuple(map(parse_address, default_endpoints())), Credentials())
    assert "--endpoint" in format_command("status", local), "the suggestion would use the variable's cluster"
