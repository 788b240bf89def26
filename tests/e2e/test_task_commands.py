"""Tests `quorate task` and the reports of dead letters on real nodes, across a backup and a restore."""

from __future__ import annotations

import json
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
