"""Traces of objects, from a real client through real nodes to an OTLP receiver."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

from quorate.objects.protocol.messages import MAX_TRACE_DEPTH
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.up_command import UpCommand

pytestmark = pytest.mark.processes

CODE = """
import os
import quorate
from opentelemetry import trace
from quorate import crdt

tracer = trace.get_tracer("shop")

@quorate.activity(attempts=None)
def charge() -> str:
    os.environ["RESTARTED"]
    with tracer.start_as_current_span("bank"):
        return "receipt"

@quorate.activity()
async def report() -> None:
    tracer.start_span("render").end()

class Likes(quorate.EventualObject):
    count: crdt.Counter

    def look(self) -> None: ...

class Order(quorate.Object):
    def place(self, url: str) -> None:
        tracer.start_span("validate").end()
        self.later().run(charge).then(Order._paid)
        self.later().post(url, {})
        self.later().run(restock).then(Order._restocked)
        self.later(name="report", cron="* * * * * *").run(report)

    def repeat(self, count: int) -> None:
        if count > 1:
            self.later().call(Order.repeat, str(count), count - 1)

    def look(self) -> None: ...
    def _paid(self, receipt: str) -> None: ...
    def _restocked(self) -> None: ...

@quorate.transaction
async def restock(t: quorate.Transaction) -> None: ...

@quorate.transaction
async def buy(t: quorate.Transaction, url: str) -> None:
    t.later().call(Order.place, "1", url)
"""
CLIENT = """
import sys, quorate, shop
from quorate.objects.worker.tracing import start_export

start_export(-1)
with quorate.Objects(sys.argv[1]) as client, shop.tracer.start_as_current_span("checkout"):
    client.call(shop.Order.repeat, "a", 35)
    client.call(shop.Likes.look, "a")
    client.run(shop.buy, sys.argv[2])
"""


class Collector(ThreadingHTTPServer):
    """Receives OTLP exports and webhooks."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.spans: dict[bytes, Span] = {}
        self.webhook_parents: list[str] = []
        self.may_respond = threading.Event()
        self.may_respond.set()

    def named(self, name: str) -> list[Span]:
        return [span for span in [*self.spans.values()] if span.name == name]

    def path_of(self, span: Span) -> list[str]:
        if not span.parent_span_id:
            return [span.name]
        parent = self.spans.get(span.parent_span_id)
        return [*(self.path_of(parent) if parent and parent.trace_id == span.trace_id else ["?"]), span.name]

    def wait_for(self, *path: str) -> Span:
        """Return a span whose ancestors, from the root down to itself, have these names."""
        return eventually(lambda: [s for s in self.named(path[-1]) if self.path_of(s) == [*path]], f"span {path}")[0]


class Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.path == "/v1/traces":
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                self.server.spans |= {span.span_id: span for scope in resource.scope_spans for span in scope.spans}
            self.server.may_respond.wait()
        else:
            self.server.webhook_parents.append(self.headers["traceparent"])
        self.send_response_only(200)
        self.end_headers()


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[Collector]:
    with Collector() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", server.url)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "600")
        yield server
        server.may_respond.set()
        server.shutdown()


def test_trace_follows_a_call_through_its_tasks_across_shards_and_a_restart(
    tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    (file := tmp_path / "shop.py").write_text(CODE)
    command = ("serve", str(file), "--nodes=2", "--shards=2", "--set", "objects.outbound_allow_list=127.0.0.1")
    serve = UpCommand(tmp_path, command, {"objects-port": "objects", "peer-port": "peer", "admin-port": "admin"})
    urls = [f"http://localhost:{serve.ports['objects'] + node}" for node in range(2)]
    serve.start()
    request.addfinalizer(serve.stop)
    serve.wait_until_ready()
    with httpx.Client(timeout=scaled(60), trust_env=False) as http:
        for index, url in enumerate(urls, 1):  # One of the nodes forwards the call.
            for parent in ("junk", f"00-{'0' * 32}-{1:016}-01", f"00-{9:032}-{1:016}-00", f"00-{index:032}-{1:016}-01"):
                http.post(f"{url}/order/a/look", json={}, headers={"traceparent": parent}).raise_for_status()
    eventually(lambda: {span.trace_id[-1] for span in collector.named("Order.look")} == {1, 2}, "two traces")

    subprocess.run([sys.executable, "-c", CLIENT, urls[0], f"{collector.url}/hook"], cwd=tmp_path, check=True)
    place = ("checkout", "POST /buy", "buy", "Order.place")
    for child in ("validate", "restock", "Order._restocked"):
        collector.wait_for(*place, child)
    collector.wait_for("checkout", "POST /likes/{key}/look", "Likes.look")
    post = collector.wait_for(*place, "POST")
    assert f"00-{post.trace_id.hex()}-{post.span_id.hex()}" in [parent[:-3] for parent in collector.webhook_parents]
    assert collector.wait_for(*place, "charge").status.code == Status.STATUS_CODE_ERROR

    collector.wait_for("checkout", "POST /order/{key}/repeat", *["Order.repeat"] * MAX_TRACE_DEPTH)
    assert collector.wait_for("Order.repeat").links[0].trace_id == post.trace_id
    collector.wait_for("report", "render")
    eventually(lambda: len({span.trace_id for span in collector.named("report")}) > 1, "each cron run has a trace")

    assert serve.stop() == 0
    monkeypatch.setenv("RESTARTED", "1")
    serve.start()
    serve.wait_until_ready()
    collector.wait_for(*place, "charge", "bank")
    collector.wait_for(*place, "charge", "Order._paid")

    collector.may_respond.clear()
    with httpx.Client(timeout=scaled(60), trust_env=False, headers={"traceparent": f"00-{4:032}-{1:016}-01"}) as http:
        http.post(f"{urls[0]}/order/a/look", json={}).raise_for_status()
        eventually(lambda: collector.named("Order.look")[-1].trace_id[-1] == 4, "an export hangs")
        http.post(f"{urls[0]}/order/a/look", json={}).raise_for_status()
