"""Tests for the admin listener: its endpoints, health probes, and handling of bad requests and slow clients."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

import h11
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.http1.messages import AnyResponse, BadRequestError, Request, Response, StreamingResponse, json_response
from quorate.net.wire.admin import MAX_SCHEMA_CHECK_BYTES, NodeStatus
from quorate.node.admin.health import health, livez, readyz, readyz_eventual
from quorate.node.admin.server import HTTP_OPTIONS, AdminListener, AdminRouter, Body, CachedResponse, read_only_routes
from quorate.node.config.config import make_config
from quorate.node.security.authorizer import Authorizer
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.node.simulated_cluster import ZooKeeperCluster
from tests.support.node.status_documents import FORMING, group, member, status

T = TypeVar("T")
ALLOW_ALL = Authorizer(make_config({"cluster": "lab", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}}))
"""No authentication method is configured, so every request is allowed."""
PORT = 4181


class FakeBackup:
    """A backup stream, endless by default, that counts the chunks it produces and records whether it was closed."""

    def __init__(self, chunks: int | None = None, error: Exception | None = None) -> None:
        self.chunks = chunks
        self.error = error
        self.produced = 0
        self.closed = False

    async def __call__(self) -> AsyncIterator[bytes]:
        try:
            while self.chunks is None or self.produced < self.chunks:
                self.produced += 1
                assert self.produced < 5_000, "no backpressure was applied"
                yield bytes([65 + self.produced % 26]) * 10_000
                await asyncio.sleep(0)
            if self.error is not None:
                raise self.error
        finally:
            self.closed = True


async def slow_action(body: Body) -> Response:
    """Respond after a delay, like a handler that waits for consensus."""
    await asyncio.sleep(2)
    if body is None or "change" not in body:
        raise BadRequestError('"change" is missing')
    return json_response({"done": body["change"]})


def fail(body: Body) -> Response:
    raise RuntimeError("a bug")


async def fail_later(body: Body) -> Response:
    await asyncio.sleep(1)
    raise RuntimeError("a bug")


def make_router(backup: FakeBackup | None = None, **changes: Any) -> AdminRouter:
    backup = backup or FakeBackup(3)
    return AdminRouter(
        {
            **read_only_routes(lambda: status(**changes), lambda: b"quorate_up 1\n"),
            ("POST", "/members"): slow_action,
            ("POST", "/snapshot"): lambda _: json_response({"started": [1]}),
            ("POST", "/fail"): fail,
            ("POST", "/fail-later"): fail_later,
            ("GET", "/backup"): lambda _: StreamingResponse("application/octet-stream", backup()),
        },
        ALLOW_ALL,
    )


def call_router(method: str, path: str, body: bytes = b"", **changes: Any) -> tuple[HTTPStatus, str]:
    headers = {"host": "localhost", "content-type": "application/json"}
    response = make_router(**changes).handle(Request(method, path, headers=headers, body=body))
    assert isinstance(response, Response)
    return response.status, response.body.decode()


# --- endpoints -------------------------------------------------------------------------------------------


def test_status_is_json() -> None:
    code, body = call_router("GET", "/status")
    assert code == HTTPStatus.OK
    assert msgspec.json.decode(body, type=NodeStatus) == status()


def test_members_endpoint_returns_the_membership_from_the_status() -> None:
    document = json.loads(call_router("GET", "/members")[1])
    assert document.keys() == {"cluster", "cluster_id", "version", "pending_groups", "members"}
    assert (document["version"], document["pending_groups"], document["members"][3]["voter"]) == (4, {"1": 3}, False)


def test_metrics_are_prometheus_text() -> None:
    response = make_router().handle(Request("GET", "/metrics"))
    assert isinstance(response, Response)
    assert (response.content_type, response.body) == ("text/plain; version=0.0.4; charset=utf-8", b"quorate_up 1\n")


def test_unknown_path_or_method_lists_the_valid_ones() -> None:
    code, body = call_router("GET", "/stats")
    assert code == HTTPStatus.NOT_FOUND and "/metrics" in body and "/backup" in body
    assert call_router("GET", "/snapshot") == (
        HTTPStatus.METHOD_NOT_ALLOWED,
        "method not allowed: /snapshot accepts POST\n",
    )
    assert call_router("POST", "/status") == (
        HTTPStatus.METHOD_NOT_ALLOWED,
        "method not allowed: /status accepts GET\n",
    )
    assert call_router("DELETE", "/members") == (
        HTTPStatus.METHOD_NOT_ALLOWED,
        "method not allowed: /members accepts GET or POST\n",
    )
    assert json.loads(call_router("POST", "/snapshot")[1]) == {"started": [1]}


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b"change=add", "not JSON"),
        (b'{"change": "add"', "not JSON"),
        (b'{"change": "\xff"}', "not JSON"),
        (b'["add"]', "not an object"),
        (b"null", "not an object"),
        (b"[" * 30_000, "not JSON"),
    ],
)
def test_malformed_body_returns_400_with_the_reason(body: bytes, problem: str) -> None:
    code, text = call_router("POST", "/members", body)
    assert code == HTTPStatus.BAD_REQUEST
    assert problem in json.loads(text)["problem"]


# --- health -----------------------------------------------------------------------------------


def test_healthy_node_passes_all_probes() -> None:
    for path in ("/health", "/livez", "/readyz"):
        assert call_router("GET", path)[0] == HTTPStatus.OK
    assert json.loads(call_router("GET", "/readyz")[1]) == {"ready": True, "reasons": []}


@pytest.mark.parametrize(
    ("changes", "healthy", "ready", "reason"),
    [
        ({"groups": [group(role="follower", leader=None)]}, False, False, "zookeeper: no leader is known to node 0"),
        ({"groups": [group(), group("cluster", role="follower", leader=None)]}, False, True, ""),
        ({"disk_full": True}, False, True, ""),
        ({"disk_low": True}, True, True, ""),
        (FORMING, False, False, "node 0 is forming: node 2 (127.0.0.1:3183) has not been met yet"),
        ({"state": "joining"}, False, False, "node 0 is joining: waiting for the other nodes"),
        (
            {"groups": [group(ready=False)]},
            True,
            False,
            "node 0 is the leader of zookeeper but is not ready for requests yet",
        ),
        ({"groups": [group(role="follower", leader=1, ready=False)]}, True, True, ""),
        (
            {"groups": [group(role="follower", leader=1, ready=False, serving=False)]},
            True,
            False,
            "node 0 is still starting zookeeper",
        ),
        (
            {"groups": [group(role="follower", leader=1, ready=False, has_applied_read_index=False)]},
            True,
            False,
            "node 0 has not caught up with zookeeper since it started",
        ),
        (
            {"members": [member(0, resyncing=True), member(1)]},
            True,
            False,
            "node 0 is resyncing: it votes again once it has caught up",
        ),
        ({"members": [member(0), member(1, resyncing=True)]}, True, True, ""),
        (
            {"groups": [group(commit_index=10_011, applied_index=10, lagging=True)]},
            True,
            False,
            "node 0 lags behind its peers in zookeeper",
        ),
        ({"groups": [group(commit_index=10_011, applied_index=10)]}, True, True, ""),
        ({"groups": [group(divergent_voters=[2])]}, False, True, ""),
        (
            {"groups": [group(divergent_voters=[0, 2])]},
            False,
            False,
            "zookeeper: replicas have diverged; check the data of node 0 and 2",
        ),
    ],
)
def test_health_and_readiness_follow_the_status(
    changes: dict[str, Any], healthy: bool, ready: bool, reason: str
) -> None:
    document = status(**changes)
    assert health(document)[0] == healthy
    assert readyz(document) == (ready, {"ready": ready, "reasons": [reason] if reason else []})
    # Restarting the node would not help in any of these cases, so the liveness probe passes.
    assert livez(document)[0]


def test_failed_node_fails_all_probes() -> None:
    document = status(failure="LogSyncFailed: EIO")
    assert livez(document) == (False, {"live": False, "reasons": ["node 0 has failed: LogSyncFailed: EIO"]})
    assert not readyz(document)[0] and not health(document)[0]


def test_endpoints_work_with_the_status_of_a_real_node() -> None:
    cluster = ZooKeeperCluster(1)
    cluster.start_all()
    cluster.pass_time(2.0)  # The cluster group holds a separate election.
    address = cluster.nodes[0].config.listen.admin

    async def get(path: str) -> bytes:
        reader, writer = await asyncio.open_connection(*address)
        writer.write(b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path.encode())
        return await reader.read()

    for path in ("/livez", "/readyz", "/health", "/members", "/metrics"):
        assert cluster.run(get(path)).startswith(b"HTTP/1.1 200 OK"), path
    assert json.loads(parse_body(cluster.run(get("/members"))))["members"][0]["voter"]
    page = parse_body(cluster.run(get("/metrics"))).decode()
    assert 'quorate_is_leader{service="zookeeper"} 1.0' in page
    assert 'quorate_elections_total{outcome="won",service="cluster"} 1.0' in page
    assert "process_" not in page


def test_cached_response_is_rebuilt_at_most_ten_times_per_second() -> None:
    bodies = iter((b"first", b"second"))
    times = iter((5, 50, 104, 105))
    cached = CachedResponse(lambda: next(bodies), lambda: next(times))
    assert [cached() for _ in range(4)] == [b"first", b"first", b"first", b"second"]


# --- over sockets -----------------------------------------------------------------------------


def run_with_listener(router: AdminRouter, client: Callable[[AdminListener], Awaitable[T]]) -> T:
    """Start a listener on a simulated network, run `client` on the same machine, and return its result."""
    simulation = Simulation()

    async def exchange() -> T:
        listener = AdminListener(router)
        await listener.listener.bind("127.0.0.1", PORT)
        try:
            return await client(listener)
        finally:
            await listener.stop()

    return simulation.run(simulation.boot("10.0.0.1"), exchange())


def send_raw(raw: bytes, router: AdminRouter | None = None, half_close: bool = False) -> bytes:
    """Send raw bytes and return everything received. With `half_close`, close the sending side after the request."""

    async def client(_: AdminListener) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
        writer.write(raw)
        if half_close:
            writer.write_eof()
        response = bytearray()
        try:
            while data := await reader.read(65536):
                response += data
        except ConnectionResetError:
            response += b"<reset>"
        writer.close()
        return bytes(response)

    return run_with_listener(router or make_router(), client)


def post(path: str, body: bytes) -> bytes:
    head = b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
    return head % (path.encode(), len(body)) + body


def parse_body(raw: bytes) -> bytes:
    """Parse a response as an HTTP client would and return its body.

    Raises `h11.RemoteProtocolError` if it is truncated.
    """
    http = h11.Connection(h11.CLIENT)
    http.send(h11.Request(method="GET", target="/", headers=[("Host", "x")]))
    http.send(h11.EndOfMessage())
    http.receive_data(raw)
    http.receive_data(b"")
    body = bytearray()
    while not isinstance(event := http.next_event(), h11.EndOfMessage):
        assert event is not h11.NEED_DATA
        if isinstance(event, h11.Data):
            body += event.data
    return bytes(body)


def test_get_and_head_work_over_a_socket() -> None:
    assert send_raw(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").startswith(b"HTTP/1.1 200")
    head = send_raw(b"HEAD /health HTTP/1.1\r\nHost: x\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200") and head.endswith(b"\r\n\r\n")


def test_async_handler_is_awaited() -> None:
    request = post("/members", b'{"change": "add"}')
    assert json.loads(parse_body(send_raw(request))) == {"done": "add"}
    assert json.loads(parse_body(send_raw(request, half_close=True))) == {"done": "add"}
    assert send_raw(post("/members", b"{}")).startswith(b"HTTP/1.1 400")


def test_handler_error_returns_500_without_details() -> None:
    for path in ("/fail", "/fail-later"):
        response = send_raw(post(path, b""))
        assert response.startswith(b"HTTP/1.1 500") and b"a bug" not in response


def test_client_disconnect_cancels_its_handler() -> None:
    started, cancelled = asyncio.Event(), asyncio.Event()

    async def client(_: AdminListener) -> bool:
        _reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
        writer.write(post("/wait", b""))
        await started.wait()
        writer.transport.abort()
        await asyncio.wait_for(cancelled.wait(), 5)
        return True

    async def wait(_: Body) -> AnyResponse:
        started.set()
        try:
            await asyncio.sleep(60)
        finally:
            cancelled.set()
        raise AssertionError

    assert run_with_listener(AdminRouter({("POST", "/wait"): wait}, ALLOW_ALL), client)


def test_backup_is_streamed() -> None:
    response = send_raw(b"GET /backup HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert b"transfer-encoding: chunked" in response.lower()
    assert parse_body(response) == b"B" * 10_000 + b"C" * 10_000 + b"D" * 10_000
    http10_response = send_raw(b"GET /backup HTTP/1.0\r\nHost: localhost\r\n\r\n")
    assert http10_response.partition(b"\r\n\r\n")[2] == b"B" * 10_000 + b"C" * 10_000 + b"D" * 10_000
    backup = FakeBackup()
    head = send_raw(b"HEAD /backup HTTP/1.1\r\nHost: localhost\r\n\r\n", make_router(backup))
    assert head.startswith(b"HTTP/1.1 200") and head.endswith(b"\r\n\r\n") and backup.produced == 0


@pytest.mark.parametrize(
    ("path", "token", "size_bytes", "is_complete", "expected"),
    [
        ("/schemas/check", "token-of-an-operator", 1 << 20, True, 200),
        ("/schemas/check", "token-of-an-operator", MAX_SCHEMA_CHECK_BYTES, True, 413),
        ("/schemas/check", "token-of-an-observer", 200 << 10, False, 403),
        ("/schemas/check", "an-unknown-token", 200 << 10, False, 401),
        ("/shards/recover", "token-of-an-operator", 200 << 10, True, 413),
    ],
)
def test_only_an_operator_may_send_a_large_schema(
    tmp_path: Path, path: str, token: str, size_bytes: int, is_complete: bool, expected: int
) -> None:
    files = {f"{role}_token_file": role for role in ("operator", "observer")}
    for role in files.values():
        (tmp_path / role).write_text(f"token-of-an-{role}")
        (tmp_path / role).chmod(0o600)
    settings = {"cluster": "lab", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}, "admin": files}
    authorizer = Authorizer(make_config(settings, directory=tmp_path))
    router = AdminRouter({("POST", path): lambda _: json_response({})}, authorizer)
    request = post(path, b'{"schema": "%b"}' % (b"x" * size_bytes))
    request = request.replace(b"\r\n", f"\r\nAuthorization: Bearer {token}\r\n".encode(), 1)
    # Other callers are rejected before the end of the body.
    assert send_raw(request if is_complete else request[:-1], router).startswith(b"HTTP/1.1 %d" % expected)


def test_failed_backup_is_distinguishable_from_a_complete_one() -> None:
    backup = FakeBackup(3, OSError("the disk gave an error"))
    response = send_raw(b"GET /backup HTTP/1.1\r\nHost: localhost\r\n\r\n", make_router(backup))
    assert response.endswith(b"<reset>")
    with pytest.raises(h11.RemoteProtocolError):
        parse_body(response.removesuffix(b"<reset>"))


def test_backup_applies_backpressure_and_drops_a_stalled_reader() -> None:
    backup = FakeBackup()

    async def client(_: AdminListener) -> tuple[int, int]:
        reader, writer = await asyncio.open_connection("127.0.0.1", PORT, limit=1024)
        writer.write(b"GET /backup HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await asyncio.sleep(HTTP_OPTIONS.drain_timeout_s / 2)
        initial = backup.produced
        while backup.produced < initial + 500:
            await reader.read(65536)
        after_reading = backup.produced
        await asyncio.sleep(2 * HTTP_OPTIONS.drain_timeout_s)
        return after_reading, backup.produced

    after_reading, after_stall = run_with_listener(make_router(backup), client)
    # The backup runs ahead of the client only by as much as the buffers between them hold.
    assert after_reading < 1000 and after_stall - after_reading < 100
    assert backup.closed


def test_client_that_never_reads_its_response_is_disconnected() -> None:
    async def client(listener: AdminListener) -> int:
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, "127.0.0.1", PORT)
        transport.pause_reading()
        transport.write(b"GET /status HTTP/1.1\r\nHost: x\r\n\r\n")
        await asyncio.sleep(1)
        assert len(listener.connections) == 1
        await asyncio.sleep(HTTP_OPTIONS.drain_timeout_s)
        return len(listener.connections)

    assert run_with_listener(make_router(waiting_for="x" * 4_000_000), client) == 0


def test_connections_are_limited_and_idle_ones_are_evicted() -> None:
    async def client(listener: AdminListener) -> list[bytes]:
        async def connect_and_send(request: bytes) -> asyncio.StreamReader:
            reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
            writers.append(writer)
            writer.write(request)
            return reader

        writers: list[asyncio.StreamWriter] = []
        idle = [await connect_and_send(b"") for _ in range(HTTP_OPTIONS.max_connections)]
        accepted = await (await connect_and_send(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")).read()
        with pytest.raises(ConnectionResetError):
            await idle[0].read()
        for _ in range(HTTP_OPTIONS.max_connections):
            await connect_and_send(post("/members", b"{}"))
        await asyncio.sleep(0.1)
        assert len(listener.connections) == HTTP_OPTIONS.max_connections
        return [accepted, await (await connect_and_send(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")).read()]

    accepted, rejected = run_with_listener(make_router(), client)
    assert accepted.startswith(b"HTTP/1.1 200") and rejected.startswith(b"HTTP/1.1 503")


def test_bad_requests_get_error_responses_and_idle_connections_are_reset() -> None:
    assert b"400" in send_raw(b"nonsense\r\n\r\n")
    assert b"431" in send_raw(b"GET /status HTTP/1.1\r\nX: " + b"x" * 20_000)
    assert send_raw(b"") == b"<reset>"
    assert send_raw(b"POST /members HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{").startswith(b"HTTP/1.1 408")
    assert b"413" in send_raw(post("/members", b" " * (HTTP_OPTIONS.max_body_bytes + 1)))


@given(raw=st.binary(min_size=1, max_size=200))
def test_random_bytes_get_an_http_response_or_none(raw: bytes) -> None:
    response = send_raw(raw)
    may_be_http2 = b"PRI * HTTP/2.0".startswith(raw)  # The server waits for more, and then resets the connection.
    assert response == b"" or response.startswith(b"HTTP/1.1 ") or may_be_http2


@given(body=st.binary(max_size=200))
def test_random_bodies_cause_no_server_error(body: bytes) -> None:
    assert send_raw(post("/members", body)).startswith((b"HTTP/1.1 400", b"HTTP/1.1 200"))


def test_node_without_a_quorum_is_ready_only_for_eventual_traffic() -> None:
    router = {"service": "objects", "group": 1, "shards": {}, "map_version": 0, "serving": True}
    router |= {"frontend": {"code_hash": 1}, "eventual": {}}
    isolated = {"groups": [group(leader=None, role="candidate")], "routers": [router]}
    assert readyz_eventual(status(**isolated))[0] and not readyz(status(**isolated))[0]
    assert readyz_eventual(status(**isolated, service_problems={"etcd": "its port is in use"}))[0]
    for change in (
        {"disk_hung": True},
        {"state": "joining"},
        {"routers": [router | {"serving": False}]},
        {"routers": [router | {"serving": False}], "service_problems": {"objects": "its port is in use"}},
        {"routers": [router | {"frontend": {"code_hash": 0}}]},
        {"routers": [router | {"eventual": None}]},
    ):
        assert not readyz_eventual(status(**isolated | change))[0], change
