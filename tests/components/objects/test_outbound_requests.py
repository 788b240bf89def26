"""Tests for the outbound HTTP requests that objects schedule."""

from __future__ import annotations

import asyncio
import socket
import threading
import urllib.request
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import msgspec
import pytest

import quorate
from quorate.common.security.outbound_policy import ClusterListener, Destination, DestinationRefused, OutboundPolicy
from quorate.objects.model.deferred_calls import TaskBuilder
from quorate.objects.model.outbound import Secret, decode_headers, encode_headers
from quorate.objects.protocol.messages import ObjectName, OutboundRequest
from quorate.objects.worker.activities import send_outbound
from quorate.objects.worker.environment import real_environment
from quorate.objects.worker.outbound import OutboundError, OutboundResponse, send_request
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.store.commands import StoredTask
from tests.support.objects_cluster import ObjectsCluster


def test_outbound_request_is_not_resent_with_a_new_key_after_too_old() -> None:
    keys: list[str] = []

    class Receiver(BaseHTTPRequestHandler):
        """Records the idempotency key and rejects the request as too old."""

        def do_POST(self) -> None:
            keys.append(self.headers["idempotency-key"])
            self.rfile.read(int(self.headers["content-length"]))
            body = b'{"code":"too_old","now_ms":1800000120000}'
            self.send_response(400)
            self.send_header("content-type", "application/problem+json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            url = f"http://127.0.0.1:{server.server_port}/stock/apples/add"
            assert asyncio.run(_post(OutboundRequest(1, url, b"{}", (("Idempotency-Key", "first"),)))) == 400
        finally:
            server.shutdown()
    assert keys == ["first"]


@pytest.mark.parametrize("through_proxy", [False, True])
@pytest.mark.parametrize(("scheme", "start"), [("http", b"HTTP/1.1 200 OK\r\nx: "), ("https", b"\x16\x03\x03\x40\x00")])
def test_attempt_times_out_although_the_server_keeps_sending(
    scheme: str, start: bytes, through_proxy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a timeout, six such responses would stop all later requests of their queue forever."""
    done = threading.Event()

    def respond_slowly() -> None:
        with suppress(OSError), server.accept()[0] as connection:
            connection.sendall(start)
            while not done.wait(0.02):
                connection.sendall(b"x")

    monkeypatch.setattr("quorate.objects.worker.outbound.POST_TIMEOUT_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        monkeypatch.setattr(urllib.request, "getproxies", lambda: {scheme: address} if through_proxy else {})
        monkeypatch.setattr(urllib.request, "proxy_bypass", lambda host: False)
        threading.Thread(target=respond_slowly, daemon=True).start()
        url = f"{scheme}://{'203.0.113.1' if through_proxy else address}/"
        try:
            with pytest.raises(OutboundError, match=r"no response was received within 0\.3 s"):
                send_request(OutboundRequest(1, url, b"", ()))
        finally:
            done.set()


async def _post(request: OutboundRequest) -> int:
    return (await real_environment().post(request)).status


@pytest.mark.parametrize(
    ("url", "headers"),
    [
        ("https://a.example", {"x": "hunter2\r\nadmin: 1"}),
        ("https://a.example", {"authorization:payments": ""}),
        ("https://a.example", {"Host": "b.example"}),
        ("https://a.example", {"x": "1", "X": "2"}),
        ("https://a.example", {"x": None}),
        ("https://a.example", {"x": "a" * 20_000}),
        ("https://a.example", {"x": Secret("a", prefix="\n")}),
        ("https://a.example:hunter2@b.example", {}),
        ("https://a.example\\.b.example", {}),
        ("https://a.example:99999", {}),
        ("https:///hunter2", {}),
    ],
)
def test_invalid_request_is_rejected_when_it_is_scheduled(url: str, headers: dict[str, Any]) -> None:
    with pytest.raises((ValueError, TypeError)) as raised:
        TaskBuilder([], 0, "").post(url, None, headers)
    assert "hunter2" not in str(raised.value)


def test_secret_cannot_name_another_directory_or_be_formatted() -> None:
    for name in ("../key", "/etc/passwd", "..", ""):
        with pytest.raises(ValueError, match="file name"):
            Secret(name)
    assert decode_headers([("x:../key", "")]) == {"x:../key": ""}
    with pytest.raises(TypeError, match="prefix"):
        _ = f"Bearer {Secret('key')}"


def test_secret_is_read_for_each_attempt_and_appears_in_no_error(
    receiver: tuple[int, list[str | None]], tmp_path: Path
) -> None:
    port, received = receiver

    def send(path: str = "/") -> int:
        headers = encode_headers({"Authorization": Secret("key", prefix="Bearer ")})
        return send_request(
            OutboundRequest(1, f"http://127.0.0.1:{port}{path}", b"", headers, OutboundPolicy(), str(tmp_path))
        ).status

    with pytest.raises(OutboundError, match="key cannot be read"):
        send()
    for value in ("old\n", "\ufeffnew\r\n"):
        (tmp_path / "key").write_bytes(value.encode())
        assert send() == 204
    assert received == ["Bearer old", "Bearer new"]
    for value, path in (("hunter2\nsecond line", "/"), ("hunter2", "/echo")):
        (tmp_path / "key").write_text(value)
        with pytest.raises(OutboundError) as raised:
            send(path)
        assert "hunter2" not in str(raised.value)


def test_listed_name_cannot_lead_to_an_unlisted_internal_address(
    receiver: tuple[int, list[str | None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    port, received = receiver
    look_up, answers = socket.getaddrinfo, ["127.0.0.1", "::ffff:127.0.0.1", "127.0.0.1", "127.0.0.2"]
    monkeypatch.setattr(urllib.request, "getproxies", dict)
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *a, **k: look_up(answers.pop(0) if host == "a.example" else host, *a, **k)
    )
    for scheme in ("http", "https"):
        with pytest.raises(DestinationRefused, match="internal address"):
            send_request(
                OutboundRequest(1, f"{scheme}://a.example:{port}/", b"", (), OutboundPolicy(allow_list=("*.example",)))
            )
    assert not received
    policy = OutboundPolicy(allow_list=("*.example", "127.0.0.1"))
    assert send_request(OutboundRequest(1, f"http://a.example:{port}/", b"", (), policy)).status == 204
    assert answers == ["127.0.0.2"], "the name is resolved only once"


def test_proxy_does_not_lead_around_the_policy(
    receiver: tuple[int, list[str | None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    port, received = receiver
    look_up = socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        if host.endswith(".example"):
            raise socket.gaierror(socket.EAI_NONAME, "only the proxy can resolve external names")
        return look_up(host, *arguments, **options)

    def send(url: str) -> int:
        policy = OutboundPolicy((ClusterListener(4181, ("127.0.0.1",)),), exempt=(Destination("b.example", 4181),))
        return send_request(OutboundRequest(1, url, b"", (), policy)).status

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    for scheme in ("http", "https"):
        monkeypatch.setenv(f"{scheme}_proxy", f"http://127.0.0.1:{port}")
    for bypassed in ("*", "other.example"):
        monkeypatch.setenv("no_proxy", bypassed)
        for url in ("http://localhost:4181/", "https://0x7f.1:4181/", "http://2852039166/", "http://169.254.169.254"):
            with pytest.raises(DestinationRefused):
                send(url)
    for url in ("http://a.example:4181/", "http://169.254.169.254./"):
        with pytest.raises(DestinationRefused):
            send(url)
    assert not received
    assert send("http://a.example/") == send("http://b.example:4181/") == 204


class Hook(quorate.Object):
    def send(self, url: str) -> None:
        self.later().post(url, None, {"Authorization": Secret("key"), "idempotency-key": "mine"})


@pytest.mark.integration
def test_request_to_an_unlisted_host_becomes_a_dead_letter() -> None:
    cluster = ObjectsCluster(served=[Hook], settings=ObjectsConfig(outbound_allow_list=("a.example",)))
    cluster.statuses = [200]
    cluster.sleep(1.5)
    for url in (b"https://a.example/", b"https://b.example/"):
        cluster.run(0, cluster.frontend(0).call(ObjectName("hook", "h"), "send", b'{"url":"%b"}' % url))
    cluster.sleep(5)
    [request] = cluster.requests
    assert decode_headers(request.headers) == {"Authorization": Secret("key"), "idempotency-key": "mine"}
    table = cluster.shard(0).store.tasks.rows
    [row] = [table.get(key) for key in table.keys(b"", None, 9)]
    assert row is not None
    failure = msgspec.msgpack.decode(row[1], type=StoredTask).failure
    assert failure is not None
    assert (failure.is_permanent, failure.error) == (
        True,
        "DestinationRefused: the host b.example is not in objects.outbound_allow_list",
    )


@pytest.mark.integration
def test_test_server_applies_the_allow_list_and_captures_secrets_by_name() -> None:
    settings = {"objects.outbound_allow_list": ["a.example"]}
    with quorate.Server(objects=[Hook], settings=settings) as server, quorate.Objects(server.objects) as hooks:
        for url in ("https://a.example/", "https://b.example/"):
            hooks.call(Hook.send, "h", url)
        server.advance_time(1)
        [request] = server.outbound.requests
        assert (request.url, request.headers["Authorization"]) == ("https://a.example/", Secret("key"))


@pytest.mark.parametrize("needs_result", [False, True])
def test_response_cannot_mark_the_fields_of_a_callback_as_unset(needs_result: bool) -> None:
    async def post(request: OutboundRequest) -> OutboundResponse:
        return OutboundResponse(200, rb'{"role": "admin", "\u0024defaulted" : "role"}')

    result = asyncio.run(send_outbound(OutboundRequest(1, "http://example.com", b"", needs_result=needs_result), post))
    assert (result.problem is not None) == needs_result
