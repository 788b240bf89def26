"""Tests what an operator sees of schemas, with real nodes: the check command, a refused node, and a restore."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.support.e2e.cluster import Node, eventually, fail, quorate, succeed
from tests.support.e2e.json_requests import request_json
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

FIRST = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n    def add(self) -> None: self.items += 1\n"
WITH_NOTE = FIRST + "    note: str = ''\n"
RENAMED = FIRST.replace("items", "count")


def schemas_of(node: Node) -> dict[str, object]:
    routers = (node.get_json("/status") or {}).get("routers")
    return routers[0]["schemas"] if routers else {}


def test_operator_checks_code_follows_a_rollout_and_restores_a_backup(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    code, candidate, backup = tmp_path / "shop.py", tmp_path / "candidate.py", tmp_path / "backup"
    code.write_text(FIRST)
    settings = {"objects": {"code": str(code)}, "timing": {"election_timeout_ms": 1000}}
    cluster = make_cluster(3, settings, services=["objects"]).start()
    first, last = cluster.node(0), cluster.node(2)
    url = f"http://{first.config.listen['objects']}/stock/apples"
    eventually(lambda: all(node.get_json("/readyz") for node in cluster.nodes), "all nodes are ready")
    request_json(f"{url}/add", {})

    candidate.write_text(WITH_NOTE)
    assert "is compatible" in succeed(cluster.command("schema", "check", str(candidate)))
    candidate.write_text(FIRST.replace("def add", "def _add"))
    strict = cluster.command("schema", "check", str(candidate), "--fail-on-broken-clients")
    assert strict.returncode == 1 and "(affects Stock.add)\ndeployment order: clients first" in strict.stdout
    candidate.write_text(RENAMED)
    assert "items: int was removed" in fail(cluster.command("schema", "check", str(candidate)))

    last.stop()
    code.write_text(RENAMED)
    cluster.start_node(last)
    eventually(lambda: schemas_of(last).get("refusal"), "node 2 is refused")
    assert last.get_json("/readyz") is None
    status = cluster.command("status", "--json")
    assert status.returncode == 1 and [*json.loads(status.stdout)["refused_nodes"]] == ["2"]
    assert "node 2 cannot serve objects: its code is refused" in cluster.command("doctor").stdout

    last.stop()
    code.write_text(WITH_NOTE)
    cluster.start_node(last)
    eventually(lambda: schemas_of(last).get("number") == 2, "node 2 runs the new schema")
    assert "1 of 3 nodes run schema 2; schema 1 is still on nodes 0" in cluster.command("status").stdout
    listing = json.loads(succeed(cluster.command("schema", "list", "--json")))
    assert [each["nodes"] for each in listing["schemas"]] == [[0, 1], [2]]

    succeed(cluster.command("snapshot", "save", str(backup)))
    for node in cluster.nodes:
        node.kill()
    assert quorate("schema", "check", str(code), "--endpoint", str(first.config.listen.admin)).returncode == 69
    shutil.rmtree(first.config.data)
    target = "--data", str(first.config.data), "--node", "0", "--peer", first.peer
    succeed(quorate("snapshot", "restore", str(backup), *target))
    code.write_text(RENAMED)
    cluster.start_node(first)
    assert first.exit_code() == 78
    assert "items: int was removed" in first.log_text()
    code.write_text(FIRST)
    cluster.start_node(first)
    eventually(lambda: first.get_json("/readyz"), "the restored node is ready")
    assert request_json(url) == {"items": 1}


def test_operator_rolls_back_confirms_access_and_removes_a_canary(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code, closed = tmp_path / "shop.py", WITH_NOTE.replace("Object", "Object, allow_read=False")
    code.write_text(FIRST)
    settings = {"objects": {"code": str(code)}, "timing": {"election_timeout_ms": 1000}}
    cluster = make_cluster(3, settings, services=["objects"]).start()
    first, canary = cluster.node(0), cluster.node(2)
    eventually(lambda: all(node.get_json("/readyz") for node in cluster.nodes), "all nodes are ready")
    canary.stop()
    code.write_text(closed)
    cluster.start_node(canary)
    eventually(lambda: schemas_of(canary).get("number") == 2, "the canary runs the new schema")

    assert "rolled back to schema 1" in succeed(cluster.command("schema", "rollback"))
    assert "already the current one" in succeed(cluster.command("schema", "rollback"))
    succeed(cluster.command("schema", "rollback", "2"))
    succeed(cluster.command("member", "remove", "2", "--force"))
    assert schemas_of(first)["number"] == 5 and schemas_of(first)["held_rules"]
    succeed(cluster.command("schema", "confirm-access"))
    eventually(lambda: schemas_of(first).get("held_rules") == [], "the looser rules apply")


def test_corrected_helper_deploys_by_a_rolling_restart_after_a_rollback(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    def write(name: str, source: str, price: int) -> str:
        (directory := tmp_path / name).mkdir(exist_ok=True)
        (directory / "prices.py").write_text(f"PRICE = {price}\n")
        transaction = "@quorate.transaction\nasync def quote(t: quorate.Transaction) -> int: return prices.PRICE\n"
        (directory / "shop.py").write_text(f"import prices\n{source}{transaction}")
        return str(directory / "shop.py")

    old, faulty, corrected = (FIRST, 1), (WITH_NOTE, 2), (WITH_NOTE, 3)
    first_path = write("first", *old)
    settings = {"objects": {"code": first_path}, "timing": {"election_timeout_ms": 1000}}
    cluster = make_cluster(3, settings, services=["objects"]).start()
    configs = [node.config_path.read_text() for node in cluster.nodes]
    eventually(lambda: all(node.get_json("/readyz") for node in cluster.nodes), "all nodes are ready")

    def deploy(index: int, release: tuple[str, int], **status: int) -> None:
        node = cluster.node(index)
        node.stop()
        node.config_path.write_text(configs[index].replace(first_path, write(f"{index}-{release[1]}", *release)))
        cluster.start_node(node)
        eventually(lambda: status.items() <= schemas_of(node).items() and node.get_json("/readyz"), f"it has {status}")

    deploy(0, faulty, number=2)
    succeed(cluster.command("schema", "rollback"))
    deploy(0, old, number=3)
    for index in range(3):
        deploy(index, corrected, number=4)
    deploy(1, faulty, superseded=2)
    assert [request_json(f"http://{node.config.listen['objects']}/quote", {}) for node in cluster.nodes] == [3] * 3
