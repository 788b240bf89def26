"""Tests the requests that a blocking objects client starts in its caller's thread, and their move to the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import signal
import socket
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from math import inf
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import quorate
from quorate.client.objects import inline_sender
from quorate.net.failover import Health
from tests.support.client.signals import is_interrupted
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.net.certificates import create_authority

TIMEOUT_S = scaled(60)


class Echo(quorate.Object):
    def say(self, text: str) -> str:
        return text


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FakeNode

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            super().handle()

    def do_GET(self) -> None:
        if self.server.is_frozen:
            self.hang()
        elif self.path == "/-/nodes":
            self.respond(200, {"nodes": []})
        else:
            self.server.requests.append(dict(self.headers))
            self.respond(200, {})

    def do_POST(self) -> None:
        body = msgspec.json.decode(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/-/batch":
            return self.respond(404, {})
        self.server.requests.append(dict(self.headers))
        self.server.last_connection = self.connection
        if self.server.steps:
            self.server.steps.pop(0)(self)
        return self.respond(200, body["text"])

    def respond(self, status: int, value: object) -> None:
        body, head = msgspec.json.encode(value), b"HTTP/1.1 %d OK\r\nquorate-token: %d\r\ncontent-length: %d\r\n\r\n"
        self.wfile.write(head % (status, self.server.token, len(body)) + body)

    def hang(self) -> None:
        self.rfile.read()
        self.disconnect()

    def disconnect(self) -> None:
        raise ConnectionResetError


class FakeNode(ThreadingHTTPServer):
    """Serves `Echo`, and performs the next of `steps` before each response to a call."""

    last_connection: socket.socket

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.steps: list[Callable[[Handler], object]] = []
        self.requests: list[dict[str, str]] = []
        self.token = 1
        self.is_frozen = False
        threading.Thread(target=self.serve_forever, args=[0.01]).start()

    def __exit__(self, *exc: object) -> None:
        self.shutdown()
        self.server_close()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_authority(tmp_path_factory.mktemp("inline") / "certificates")


@pytest.fixture(params=["plaintext", "tls"])
def node(request: pytest.FixtureRequest, certificates: Path) -> Iterator[FakeNode]:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (key,) = certificates.glob("node*.key")
    tls.load_cert_chain(key.with_suffix(".pem"), key)
    with FakeNode(tls if request.param == "tls" else None) as node:
        yield node


@pytest.fixture
def client(node: FakeNode, certificates: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[quorate.Objects]:
    monkeypatch.setattr(inline_sender, "MAX_INLINE_WAIT_S", TIMEOUT_S)
    with quorate.Objects(node.url, ca=certificates / "ca.pem", timeout=TIMEOUT_S) as client:
        connect(client)
        node.requests.clear()
        yield client


def connect(client: quorate.Objects) -> None:
    """Leave an idle connection that no discovery takes."""
    client._wrapped._nodes._next_discovery_s = inf
    say(client)


def say(client: quorate.Objects, text: str = "hello") -> None:
    assert client.call(Echo.say, "key", text) == text


def test_call_needs_no_other_thread(client: quorate.Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    async def inside_another_loop() -> None:
        say(client)

    monkeypatch.setattr(client._current_portal, "run", None)
    say(client, "long" * 5000)
    client.get(Echo, "key")
    asyncio.run(inside_another_loop())


def test_slow_call_is_sent_once(client: quorate.Objects, node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline_sender, "MAX_INLINE_WAIT_S", 0.001)
    attempts = client._wrapped._nodes.failover.nodes[0].attempts
    node.steps.append(lambda _: eventually(lambda: attempts, "the loop monitors the attempt"))
    say(client)
    assert len(node.requests) == 1


@pytest.mark.parametrize("start", [b"", b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n1", b"nonsense\r\n\r\n"])
def test_lost_response_is_retried_with_the_same_id(client: quorate.Objects, node: FakeNode, start: bytes) -> None:
    def break_off(handler: Handler) -> None:
        handler.wfile.write(start)
        handler.disconnect()

    node.steps.append(break_off)
    say(client)
    first, second = node.requests
    assert first["quorate-request-id"] == second["quorate-request-id"]
    assert (first["quorate-attempt"], second["quorate-attempt"]) == ("1", "2")


@pytest.mark.parametrize("node", ["plaintext"], indirect=True)
def test_other_socket_error_is_retried(client: quorate.Objects) -> None:
    connection: Any = client._wrapped._nodes.failover.nodes[0].client._idle[-1]
    with connection._socket, socket.socket() as unconnected:
        connection._socket = Mock(wraps=connection._socket, recv=unconnected.recv)
        say(client)


def test_closed_idle_connection_leaves_no_doubt(client: quorate.Objects, node: FakeNode) -> None:
    node.last_connection.shutdown(socket.SHUT_RDWR)
    idle = client._wrapped._nodes.failover.nodes[0].client._idle
    eventually(lambda: any(connection.is_closed for connection in idle), "the end has arrived")
    say(client)
    assert [request["quorate-attempt"] for request in node.requests] == ["1"]


def test_session_covers_the_responses_of_both_threads(client: quorate.Objects, node: FakeNode) -> None:
    for token, text in [(5, "inline"), (7, "too large to be sent inline" * 300_000)]:
        node.token = token
        say(client, text)
        node.token = 1
        client.get(Echo, "key", consistency="session")
        client._current_portal.run(client._wrapped.get(Echo, "key", consistency="session"))
        assert [request["quorate-token"] for request in node.requests[-2:]] == [str(token)] * 2


def test_close_makes_the_outcome_unknown(client: quorate.Objects, node: FakeNode) -> None:
    def close(handler: Handler) -> None:
        client.close()
        handler.disconnect()

    node.steps.append(close)
    with pytest.raises(quorate.OutcomeUnknown):
        say(client)
    with pytest.raises(quorate.ClientClosed):
        say(client)


def test_late_callbacks_start_no_task_in_a_closed_client(client: quorate.Objects) -> None:
    """They can run just before the loop stops, and asyncio would log that a pending task was destroyed."""
    sender: Any = client._wrapped._sender
    node = sender._nodes.failover.nodes[0]

    async def close() -> None:
        await sender.close()
        tasks = asyncio.all_tasks()
        sender._give_up(Mock(), node, inf)
        node.health = Health.FAILED
        sender._nodes.check(node)
        assert asyncio.all_tasks() == tasks

    client._current_portal.run(close())


def test_gevent_may_be_imported_later(client: quorate.Objects, monkeypatch: pytest.MonkeyPatch) -> None:
    """Libraries import it in order to find out whether the program uses it."""
    monkeypatch.setitem(sys.modules, "gevent.monkey", ModuleType("gevent.monkey"))
    client._current_portal.run(client._wrapped._nodes.failover.nodes[0].client.close())
    say(client, "opens a connection")
    monkeypatch.setattr(client._current_portal, "run", None)
    say(client, "inline")


@pytest.mark.parametrize("args", [(), (errno.ETIMEDOUT, "too slow")])
def test_signal_handler_may_call_and_raise(client: quorate.Objects, node: FakeNode, args: tuple[object, ...]) -> None:
    if threading.current_thread() is not threading.main_thread():
        pytest.skip("only the main thread handles signals")
    thread, signals, is_handled = threading.get_ident(), itertools.count(), threading.Event()

    def on_signal(*_: Any) -> None:
        if next(signals) == 0:
            is_handled.set()
            say(client, "nested")
            raise TimeoutError(*args)

    def interrupt(handler: Handler) -> None:
        while not is_handled.wait(0.01):  # A signal just before `poll` does not end the wait.
            signal.pthread_kill(thread, signal.SIGURG)
        handler.hang()

    node.steps.append(interrupt)
    previous = signal.signal(signal.SIGURG, on_signal)
    try:
        with pytest.raises(TimeoutError):
            say(client)
    finally:
        signal.signal(signal.SIGURG, previous)
    say(client, "later")
    assert len(node.requests) == 3


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
def test_exception_at_any_step_does_not_mix_up_responses(client: quorate.Objects) -> None:
    for step in itertools.count():
        if not is_interrupted(partial(say, client, "interrupted"), step):
            break
        say(client, str(step))
        assert not client._current_portal._inline_calls
    assert step > 50


def test_threads_get_their_own_responses(client: quorate.Objects, node: FakeNode) -> None:
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(partial(say, client), map(str, range(100))))
    assert len({request["quorate-request-id"] for request in node.requests}) == 100


@pytest.mark.parametrize("node", ["tls"], indirect=True)
def test_certificate_is_verified(node: FakeNode, tmp_path: Path) -> None:
    with quorate.Objects(node.url, ca=create_authority(tmp_path / "other") / "ca.pem") as client:
        connecting = client._wrapped._nodes.failover.nodes[0].client.acquire()
        with pytest.raises(ConnectionRefusedError):
            client._current_portal.run(connecting)


@pytest.mark.integration
def test_call_leaves_a_frozen_node() -> None:
    with (
        FakeNode() as first,
        FakeNode() as second,
        quorate.Objects([first.url, second.url], timeout=TIMEOUT_S) as client,
    ):
        connect(client)
        frozen, other = (first, second) if first.requests else (second, first)
        frozen.is_frozen = True
        frozen.steps.append(Handler.hang)
        say(client)
        assert other.requests[-1]["quorate-request-id"] == frozen.requests[-1]["quorate-request-id"]
