"""Tests that a restored cluster holds back the outbound requests of its objects until an operator enables them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.cli.fake_admin_servers import fake_listener, http_response
from tests.support.e2e.cluster import eventually, quorate, succeed
from tests.support.e2e.json_requests import request_json
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

CODE = """
import quorate

class Account(quorate.Object):
    reminded: bool = False

    def bill(self, url: str) -> None:
        self.later(0).post(url, {})

    def remind_soon(self) -> None:
        self.later(2).call(Account.remind, self.key)

    def remind(self) -> None:
        self.reminded = True
"""


def test_outbound_requests_wait_for_the_operator(make_cluster: MakeCluster, tmp_path: Path) -> None:
    (tmp_path / "billing.py").write_text(CODE)
    settings, backup = {"objects": {"code": str(tmp_path / "billing.py")}}, str(tmp_path / "backup")
    received: list[bytes] = []

    def reject(request: bytes) -> bytes:
        received.append(request)
        return http_response(b"", "503 Service Unavailable")

    with fake_listener(reject) as port:
        original = make_cluster(1, settings, services=["objects"]).start()
        request_json(
            f"http://{original.nodes[0].config.listen['objects']}/account/ann/bill",
            {"url": f"http://127.0.0.1:{port}/"},
        )
        succeed(original.command("snapshot", "save", backup))
        assert "PAUSED" not in succeed(original.command("status"))
        original.nodes[0].stop()
        received.clear()

        restored = make_cluster(1, settings, services=["objects"], name=original.name)
        [node] = restored.nodes
        restore_options = ("--data", str(node.data), "--node", "0", "--peer", node.peer)
        assert "quorate task resume-outbound" in succeed(quorate("snapshot", "restore", backup, *restore_options))
        restored.start()
        account = f"http://{node.config.listen['objects']}/account/ann"
        request_json(f"{account}/remind_soon", {})
        eventually(lambda: request_json(account)["reminded"], "scheduled calls run during the pause")
        assert "requests are PAUSED after a restore or recovery (1 pending)" in succeed(restored.command("status"))
        assert not received

        succeed(restored.command("task", "resume-outbound"))
        eventually(lambda: received, "the pending request is sent")
        node.stop()
        restored.start()
        assert json.loads(succeed(restored.command("status", "--json")))["outbound_paused"] is False
