"""Tests `quorate task` and the reports of dead letters on real nodes, across a backup and a restore."""

from __future__ import annotations

import json
import re
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.support.cli.fake_admin_servers import fake_listener, http_response
from tests.support.e2e.cluster import eventually, quorate, succeed
from tests.support.e2e.json_requests import request_json
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

CODE = """
import quorate


class Account(quorate.Object, allow_read=False, allow_delete=False):
    def bill(self, url: str) -> None:
        self.later().post(url, {})
        self.later().post(url, {})
"""


def test_operator_retries_and_cancels_restored_dead_letters(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "billing.py").write_text(CODE)
    backup, status = str(tmp_path / "backup"), ["401 Unauthorized"]
    settings = {"objects": {"code": str(tmp_path / "billing.py")}}
    with fake_listener(lambda _: http_response(b"", status[0])) as port:
        original = make_cluster(1, settings, services=["objects"]).start()
        listen = original.nodes[0].config.listen
        request_json(f"http://{listen['objects']}/account/ann/bill", {"url": f"http://127.0.0.1:{port}/"})
        eventually(lambda: "2 tasks have failed" in succeed(original.command("status")), "status reports them")
        with urlopen(f"http://{listen['admin']}/metrics") as response:
            metrics = response.read().decode().splitlines()
        for name in ("quorate_dead_letters{", "quorate_failed_tasks_total{"):
            assert [line.split()[-1] for line in metrics if line.startswith(name)] == ["2.0"]
        succeed(original.command("snapshot", "save", backup))
        original.nodes[0].stop()

        restored = make_cluster(1, settings, services=["objects"], name=original.name)
        [node] = restored.nodes
        succeed(quorate("snapshot", "restore", backup, "--data", str(node.data), "--node", "0", "--peer", node.peer))
        restored.start()
        succeed(restored.command("task", "resume-outbound"))
        assert "status 401" in succeed(restored.command("task", "list"))
        listing = json.loads(succeed(restored.command("task", "list", "--state", "failed", "--json")))
        first, second = (task["id"] for task in listing["tasks"])
        status[0] = "200 OK"
        assert succeed(restored.command("task", "retry", first)) == f"retried {first}\n"
        result = restored.command("task", "cancel", "missing", second, "--json")
        assert (result.returncode, json.loads(result.stdout)["cancelled"]) == (1, [second])
        eventually(lambda: succeed(restored.command("task", "list")) == "no tasks\n", "the retry succeeds")


ORDERS = """
import quorate


@quorate.activity(attempts=None, backoff=quorate.Backoff(initial=0.1, maximum=1))
def charge() -> None:
    raise ConnectionError("hunter2")


@quorate.activity(attempts=1)
def notify() -> None:
    raise OSError("hunter2")


@quorate.transaction
async def ship(t: quorate.Transaction) -> None:
    raise LookupError("hunter2")


class Order(quorate.Object):
    status: str = "new"

    def place(self) -> None:
        self.status = "paying"
        self.later().run(charge)
        self.later().run(ship)
        self.later().run(notify).then(on_error=Order._failed)

    def _failed(self, failure: quorate.TaskFailure) -> None:
        raise ValueError("hunter2")
"""


def test_only_an_operator_sees_why_an_order_is_stuck(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (code := tmp_path / "orders.py").write_text(ORDERS)
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start()
    [node] = cluster.nodes
    listen = node.config.listen
    for key in (1001, 1002):
        request_json(f"http://{listen['objects']}/order/{key}/place", {})
    eventually(lambda: len(node.get_json("/tasks?state=failing")["tasks"]) == 6, "all tasks keep failing")
    (shown := tmp_path / "shown.json").write_text(succeed(cluster.command("object", "show", "Order", "1001")))
    tasks = json.loads(shown.read_text())["tasks"]
    assert [(task["target"], task["error"], task["node"]) for task in tasks] == [
        ("activity:charge", "ConnectionError: hunter2", 0),
        ("/ship", "LookupError: hunter2", 0),
        ("/order/1001/_failed", "ValueError: hunter2", 0),
    ]
    assert "unchanged" in succeed(cluster.command("object", "edit", "Order", "1001", "--file", str(shown)))
    with urlopen(f"http://{listen['objects']}/-/tasks?object=order/1001") as response:
        public = response.read().decode()
    assert len(json.loads(public)["tasks"]) == 3 and "ConnectionError" in public and "hunter2" not in public
    lines = re.findall(r".* quorate\.\S+: .*\b(?:charge|ship|notify|_failed)\b.*", node.log_text())
    assert lines and all(re.search(r"task \d+-\S+ \S+ of /order/100[12]", line) for line in lines)
    misspelled = cluster.command("task", "list", "--object", "Ordr/1001")
    assert misspelled.returncode == 1 and "there is no class ordr; available: order" in misspelled.stderr
    assert [node.get_json(f"/tasks?object={name}")["tasks"] for name in ("Order/7", "7")] == [[], []]
    assert "6 tasks keep failing" in cluster.command("doctor").stdout
    with urlopen(f"http://{listen['admin']}/metrics") as response:
        metrics = dict(re.findall(r"quorate_(failing|overdue)_tasks{.*} (.*)", response.read().decode()))
    assert metrics == {"failing": "6.0", "overdue": "0.0"}

    succeed(cluster.command("object", "delete", "Order", "1001"))
    result = cluster.command("object", "show", "Order", "1001")
    assert result.returncode == 1 and "does not exist" in result.stderr and "ConnectionError: hunter2" in result.stderr
