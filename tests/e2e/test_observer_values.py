"""Stores a marker in every kind of value, and reads every GET route and console view of a real node's admin port."""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

import httpx
import pytest
from kazoo.client import KazooClient

import quorate
from quorate.node.admin.console import VIEWS
from quorate.node.config.config import NodeConfig
from quorate.services.registry import SERVICES
from tests.support.consul_http import call_consul
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

TOKENS = {"operator": "0123456789abcdef" * 2, "observer": "fedcba9876543210" * 2}
CONSUL_TOKEN = "5ec2e700-0000-4000-8000-000000000001"
DIGEST = b64encode(b"a digest of 20 bytes").decode()
CODE = """
import quorate
from quorate import crdt

class Note(quorate.Object, indexes=["text"]):
    text: str = ""

    def write(self, text: str, argument: str) -> None:
        self.text = text
        self.later().call(Note.fail, self.key, argument)

    def fail(self, argument: str) -> None:
        raise quorate.ObjectError(argument.replace("argument", "error"))

class Draft(quorate.EventualObject):
    words: crdt.Set[str]

    def write(self, text: str) -> None:
        self.words.add(text)
"""
PATHS = ("", "key", "/key", "note/", "note/key", "draft/", "draft/key", "quorate/queues/jobs/")
SEARCHES = ("", "e", "SECRET", "note?text=SECRET-object")
SHOWN_TO_OPERATORS = {
    "/-/data etcd item": {"etcd", "history"},
    "/-/data etcd locks": {"owner", "candidate", "leased"},
    "/-/data etcd dead-letters": {"letter", "failure"},
    "/-/data zookeeper item": {"znode"},
    "/-/data zookeeper locks": {"contender"},
    "/-/data consul item": {"consul"},
    "/-/data consul locks": {"session"},
    "/-/data consul services": {"output", "tag"},
    "/-/data consul agents": {"output"},
    "/-/data objects item": {"object", "eventual"},
    "/tasks": {"argument", "error"},
}
"""The markers that each view must have for an operator, which shows that the test stores and finds them."""


def store_markers(config: NodeConfig, stack: ExitStack) -> None:
    client = stack.enter_context(quorate.Client(str(config.listen["etcd"]), name="SECRET-owner"))
    for value in ("SECRET-history", "SECRET-etcd"):
        client.put("key", value)
    client.queue("jobs").put("SECRET-job")
    client.put("quorate/queues/jobs/dead/099/1", '{"value": "SECRET-letter", "error": "SECRET-failure"}')
    stack.enter_context(client.lock("printer"))
    stack.enter_context(client.election("primary", value="SECRET-candidate"))
    http = stack.enter_context(httpx.Client(timeout=READY_TIMEOUT_S, trust_env=False))
    gateway = f"http://{config.listen['etcd']}/v3"
    http.post(f"{gateway}/lease/grant", json={"ID": 0xAB, "TTL": 600}).raise_for_status()
    put = {"key": b64encode(b"workers/ab").decode(), "value": b64encode(b"SECRET-leased").decode(), "lease": 0xAB}
    http.post(f"{gateway}/kv/put", json=put).raise_for_status()

    kazoo = stack.enter_context(closing(KazooClient(hosts=str(config.listen["zookeeper"]))))
    kazoo.start()
    stack.callback(kazoo.stop)
    kazoo.create("/key", b"SECRET-znode")
    kazoo.Lock("/lock", "SECRET-contender").acquire()

    def consul(path: str, body: object) -> dict[str, str]:
        result: dict[str, str] = call_consul(str(config.listen["consul"]), "PUT", path, body, CONSUL_TOKEN)
        return result

    eventually(
        lambda: http.get(f"http://{config.listen['consul']}/v1/acl/token/self?token={CONSUL_TOKEN}").is_success,
        "the management token exists",
    )
    session = consul("session/create", {"Name": "SECRET-session", "NodeChecks": []})["ID"]
    consul(f"kv/key?acquire={session}", "SECRET-consul")
    consul(
        "acl/policy",
        {"Name": "reader", "Description": "SECRET-policy", "Rules": 'key "SECRET-rule" { policy = "read" }'},
    )
    check = {"CheckID": "disk", "TTL": "1h", "Notes": "SECRET-notes"}
    consul(
        "agent/service/register", {"Name": "web", "Tags": ["SECRET-tag"], "Meta": {"a": "SECRET-meta"}, "Check": check}
    )
    consul("agent/check/update/disk", {"Status": "critical", "Output": "SECRET-output"})
    probe = {"Name": "probe", "Definition": {"HTTP": "http://127.0.0.1/SECRET-url", "Header": {"a": ["SECRET-header"]}}}
    consul(
        "catalog/register", {"Node": "external", "Address": "127.0.0.1", "Service": {"Service": "db"}, "Check": probe}
    )
    consul("event/fire/deploy", "SECRET-event")

    objects = f"http://{config.listen['objects']}"
    arguments = {"text": "SECRET-object", "argument": "SECRET-argument"}
    eventually(lambda: http.post(f"{objects}/note/key/write", json=arguments).is_success, "the object is written")
    eventually(
        lambda: http.post(f"{objects}/draft/key/write", json={"text": "SECRET-eventual"}).is_success,
        "the eventual object is written",
    )


def read_everything(http: httpx.Client) -> Iterator[tuple[str, str]]:
    """Yield the name and the response of each request. The routes and views are the node's own lists."""
    routes = http.get("/unknown").text.partition("available paths: ")[2].strip().split(", ")
    assert {"/status", "/backup"} <= {*routes}
    for path in routes:
        yield path, http.get(path).text
    with http.stream("GET", "/-/stream") as stream:
        for line in stream.iter_lines():
            yield "/-/stream", line
            if line.startswith('data: {"reports"'):
                break
    choices = {"path": PATHS, "search": SEARCHES, "after": ("",)}
    for service, (view, parameters) in product(SERVICES, VIEWS.items()):
        for values in product(*(choices[name] for name in parameters)):
            query = {"service": service, "view": view, **dict(zip(parameters, values, strict=True))}
            yield f"/-/data {service} {view}", http.get("/-/data", params=query).text


def test_observer_sees_no_value_on_any_route(make_cluster: MakeCluster, tmp_path: Path) -> None:
    for name, content in {**TOKENS, "consul": CONSUL_TOKEN, "notes.py": CODE}.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(content)
    settings = {
        "admin": {f"{role}_token_file": str(tmp_path / role) for role in TOKENS},
        "objects": {"code": str(tmp_path / "notes.py")},
        "consul": {"acl_enabled": True, "acl_management_token_file": str(tmp_path / "consul")},
        "zookeeper": {"super_digest": f"super:{DIGEST}"},
    }
    node = make_cluster(1, settings, services=[*SERVICES]).start().node(0)
    marker = re.compile("|".join([r"SECRET-\w+", *map(re.escape, (CONSUL_TOKEN, DIGEST, *TOKENS.values()))]))
    found: dict[str, dict[str, set[str]]] = {role: {} for role in TOKENS}
    with ExitStack() as stack:
        store_markers(node.config, stack)
        eventually(lambda: node.get_json("/tasks?state=failed")["tasks"], "the task has failed")
        # The operator is first, so the observer also finds the operator's responses in the cache.
        for role, token in TOKENS.items():
            url, headers = f"http://{node.config.listen.admin}", {"authorization": f"Bearer {token}"}
            with httpx.Client(base_url=url, headers=headers, timeout=READY_TIMEOUT_S, trust_env=False) as http:
                for name, text in read_everything(http):
                    for each in marker.findall(text):
                        found[role].setdefault(name, set()).add(each.removeprefix("SECRET-"))
                query = {"service": "objects", "view": "query", "search": SEARCHES[-1]}
                assert ("note/key" in http.get("/-/data", params=query).text) == (role == "operator")
                assert "workers/ab" in http.get("/-/data?service=etcd&view=locks").text
    assert found["observer"] == {}
    assert {"etcd", "znode", "consul", "object", "job", "policy", "header"} <= found["operator"].pop("/backup")
    assert found["operator"] == SHOWN_TO_OPERATORS
