"""Tests that health checks and objects' requests cannot reach the listeners of a real cluster."""

from __future__ import annotations

import json
import urllib.request
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.node.config.config import render_config
from tests.support.cli.fake_admin_servers import fake_listener, http_response
from tests.support.e2e.cluster import Cluster, Node, eventually, succeed
from tests.support.e2e.json_requests import request_json

pytestmark = pytest.mark.processes

CODE = """
import quorate


class Hook(quorate.Object):
    def send(self, url: str) -> None:
        self.later().post(url, {})
"""
REFUSED = "is a listener of this cluster"


def probe(node: Node, targets: Iterable[str]) -> dict[str, str]:
    """Register an HTTP or TCP check for each target, and return the first outputs."""
    checks = [{"Name": each, "HTTP" if "//" in each else "TCP": each, "Interval": "1s"} for each in targets]
    agent = f"http://{node.config.listen['consul']}/v1/agent"
    body = json.dumps({"Name": "web", "Checks": checks}).encode()
    for path, data in (("register?replace-existing-checks", b'{"Name": "web"}'), ("register", body)):
        urllib.request.urlopen(urllib.request.Request(f"{agent}/service/{path}", data, method="PUT")).close()

    def read_outputs() -> dict[str, str] | None:
        outputs = {check["Name"]: check["Output"] for check in request_json(f"{agent}/checks").values()}
        return outputs if all(outputs.values()) else None

    return eventually(read_outputs, "every check has run")


def assert_refused(node: Node, targets: Iterable[str]) -> None:
    assert {target: output for target, output in probe(node, targets).items() if REFUSED not in output} == {}


def test_checks_and_objects_reach_no_listener_of_any_member(tmp_path: Path) -> None:
    (tmp_path / "hook.py").write_text(CODE)
    settings = {
        "objects": {"code": str(tmp_path / "hook.py")},
        "insecure": True,
        "timing": {"election_timeout_ms": 1_000},
    }
    with closing(
        Cluster(tmp_path, 1, settings, services=("objects", "consul"), spare_services=("etcd", "dns"))
    ) as cluster:
        first, second = cluster.node(0), cluster.new_node(1)
        cluster.nodes.remove(second)
        listen = second.config.listen
        wildcard = listen.admin._replace(host="0.0.0.0")
        second.config_path.write_text(render_config(replace(second.config, listen=replace(listen, admin=wildcard))))
        allowed = first.config.listen["consul"]
        first.config_path.write_text(f'{render_config(first.config)}\n[outbound]\nexempt = ["{allowed}"]\n')
        cluster.start()
        cluster.nodes.append(second)
        succeed(cluster.command("member", "add", "1", second.peer))
        cluster.start_node(second)
        cluster.wait_settled([0], [1])

        admin = first.config.listen.admin
        listeners = [
            str(each) for node in cluster.nodes for each in node.config.listeners().values() if each != allowed
        ]
        spellings = ["localhost", "0.0.0.0", "[::ffff:127.0.0.1]", "2130706433", "0x7f.1"]
        urls = [f"http://{host}:{admin.port}/status" for host in spellings] + [f"http://127.0.0.9:{wildcard.port}/"]
        redirect = b"HTTP/1.1 307 Moved\r\nlocation: %b\r\ncontent-length: 0\r\n\r\n" % urls[0].encode()
        with fake_listener(lambda request: redirect if b"/moved" in request else http_response(b"fine")) as port:
            assert_refused(first, [*listeners, *urls, f"http://127.0.0.1:{port}/moved"])
            others = [f"http://0.0.0.0:{port}/", f"127.0.0.9:{admin.port}", str(allowed), str(listen["etcd"])]
            outputs = probe(first, others)
            assert "fine" in outputs[others[0]] and "Success" in outputs[str(allowed)]
            assert not any(REFUSED in output for output in outputs.values()), "etcd is disabled, so its port is free"

            for url in (*urls, f"http://127.0.0.1:{port}/"):
                request_json(f"http://{first.config.listen['objects']}/hook/a/send", {"url": url})

            def are_only_dead_letters_left() -> bool:
                tasks = request_json(f"http://{first.config.listen['objects']}/-/tasks")["tasks"]
                return [REFUSED in json.dumps(task) for task in tasks] == [True] * len(urls)

            eventually(are_only_dead_letters_left, "only the ordinary request has succeeded")

        succeed(cluster.command("service", "enable", "etcd"))
        assert_refused(first, [str(node.config.listen["etcd"]) for node in cluster.nodes])

        # After a restart, only the replicated membership tells the first node about the second one.
        second.stop()
        first.stop()
        cluster.start_node(first)
        eventually(lambda: first.get_json("/readyz"), "the node is ready")
        assert_refused(first, [*map(str, second.config.listeners().values()), urls[-1]])
