"""Tests HTTP and TCP probes against a server on the loopback interface."""

from __future__ import annotations

import asyncio
import socket
import threading
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from quorate.common.security.outbound_policy import AllowList, OutboundPolicy
from quorate.services.consul.agent import prober
from quorate.services.consul.agent.probes import MAX_OUTPUT_BYTES, HttpProbe, Outcome, Pace, TcpProbe, run_probe
from quorate.services.consul.agent.resolver import Resolver
from tests.support.consul_cluster import ConsulCluster

RESPONSES = {
    b"/busy": b"HTTP/1.1 429 Busy\r\ncontent-length: 0\r\n\r\n",
    b"/broken": b"HTTP/1.0 500 Oops\r\nconnection: close\r\ncontent-length: 4\r\n\r\noops",
    b"/moved": b"HTTP/1.1 307 Moved\r\nlocation: /echo\r\ncontent-length: 0\r\n\r\n",
    b"/loop": b"HTTP/1.1 302 Moved\r\nlocation: /loop\r\ncontent-length: 0\r\n\r\n",
    b"/away": b"HTTP/1.1 302 Moved\r\nlocation: http://169.254.169.254/\r\ncontent-length: 0\r\n\r\n",
    b"/endless": b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 20_000,
    b"/interim": b"HTTP/1.1 102 Processing\r\n\r\n" * 11_000,
    b"/chunks": b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 5_000,
    b"/fields": b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n" + b"a: b\r\n" * 5_000 + b"\r\n",
    b"/upgrade": b"HTTP/1.1 101 Switching\r\nupgrade: other\r\n\r\n",
    b"/garbage": b"\0\1\2\r\n\r\n",
    b"/silent": b"",
    b"/stalled": b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok",
    b"/umlaut": "HTTP/1.1 302 Moved\r\nlocation: /ü\r\ncontent-length: 0\r\n\r\n".encode(),
}


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        if request := await reader.read(10_000):
            echo = b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%b" % (len(request), request)
            writer.write(RESPONSES.get(request.split()[1], echo))
            await reader.read()
    except ConnectionError:
        pass
    finally:
        writer.close()


async def no_pace(work: int) -> None:
    pass


def probe(
    path: str | None, allowed: str = "127.0.0.0/8", timeout_s: float = 10, pace: Pace = no_pace, **options: Any
) -> Outcome:
    async def run() -> Outcome | None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            address = f"localhost:{server.sockets[0].getsockname()[1]}"
            target = TcpProbe(address) if path is None else HttpProbe(f"http://me:secret@{address}{path}", **options)
            policy = OutboundPolicy(allow_list=(allowed,), allow_list_setting="the list", trusts_listed_names=True)
            return await run_probe(target, timeout_s, Resolver(lambda: policy), pace)

    outcome = asyncio.run(run())
    assert outcome is not None and "secret" not in outcome.output
    return outcome


@pytest.mark.parametrize(
    ("path", "options", "status", "text"),
    [
        (None, {}, "passing", "Success"),
        (None, {"allowed": "localhost"}, "passing", "Success"),
        (None, {"allowed": "*.example.com"}, "critical", "not in the list"),
        ("/busy", {}, "warning", "429 Too Many Requests"),
        ("/broken", {}, "critical", "500 Internal Server Error Output: oops"),
        ("/moved", {"method": "POST", "body": b"hi"}, "passing", "Output: POST /echo HTTP/1.1"),
        ("/moved", {"follow_redirects": False}, "critical", "307"),
        ("/echo", {"headers": {"X-Test": ["a", "b"]}}, "passing", "x-test: a, b"),
        ("/echo", {"headers": {"X-Test": ["a\r\nb: c"]}}, "critical", "line break"),
        ("/echo", {"headers": {"Content-Length ": ["0"]}}, "critical", "invalid method or header name"),
        ("/echo", {"method": "GET /other"}, "critical", "invalid method or header name"),
        ("/loop", {}, "critical", "10 redirects"),
        ("/away", {}, "critical", "169.254.169.254 is not in the list"),
        ("/away", {"allowed": "0.0.0.0/0"}, "critical", "169.254.169.254:80 is an address for cloud metadata"),
        ("/endless", {}, "passing", "xxx"),
        ("/interim", {}, "critical", "bytes besides its body"),
        ("/chunks", {}, "passing", "xxx"),
        ("/fields", {}, "passing", "200 OK"),
        ("/upgrade", {"headers": {"Upgrade": ["other"]}}, "critical", "another protocol"),
        ("/garbage", {}, "critical", "GET http://***@localhost"),
        ("/silent", {"timeout_s": 0.05}, "critical", "timeout"),
        ("/stalled", {"timeout_s": 0.05}, "critical", "timeout"),
        ("/echo", {}, "passing", "connection: close\r\n\r\n"),
        ("/echo", {"method": "POST"}, "passing", "content-length: 0"),
        ("/echo", {"headers": {"X-Test": ["Zürich €"]}}, "passing", "x-test: Zürich €"),
        ("/endless", {"headers": {"X-Test": ["Zürich "]}}, "passing", "xxx"),
        ("/umlaut", {}, "passing", "GET /%C3%BC HTTP"),
    ],
)
def test_outcome(path: str | None, options: dict[str, Any], status: str, text: str) -> None:
    outcome = probe(path, **options)
    assert outcome.status == status and text in outcome.output
    assert len(outcome.output) < MAX_OUTPUT_BYTES + 100


@pytest.mark.parametrize(
    ("response", "resets", "status"),
    [
        (b"HTTP/1.0 200 OK\r\n\r\nok", True, "passing"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nok", False, "passing"),
        (b"HTTP/1.0 200 OK\r\n", False, "critical"),
    ],
)
def test_status_decides_if_the_body_breaks_off(response: bytes, resets: bool, status: str) -> None:
    """A minimal server causes a reset if it closes the connection without reading the request."""

    async def run() -> Outcome | None:
        reader = asyncio.StreamReader()
        reader.feed_data(response)
        reader.feed_eof()
        if resets:
            reader.read = AsyncMock(side_effect=[response, ConnectionResetError()])  # type: ignore[method-assign]
        with patch("asyncio.open_connection", return_value=(reader, Mock())):
            return await run_probe(HttpProbe("http://127.0.0.1/"), 10, Resolver(OutboundPolicy), no_pace)

    outcome = asyncio.run(run())
    assert outcome is not None and outcome.status == status


def test_address_that_drops_packets_leaves_time_for_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    async def open_connection(address: str, **options: Any) -> tuple[Mock, Mock]:
        if address == "2001:db8::1":
            await asyncio.Event().wait()
        return Mock(), Mock()

    monkeypatch.setattr(asyncio, "open_connection", open_connection)
    resolver = Mock(resolve=AsyncMock(return_value=["2001:db8::1", "203.0.113.1"]))
    outcome = asyncio.run(run_probe(TcpProbe("dual-stack.example:80"), 2, resolver, no_pace))
    assert outcome is not None and outcome.status == "passing"


@pytest.mark.parametrize(
    ("path", "header_count", "min_turns"),
    [("/interim", 0, 30), ("/chunks", 0, 3), ("/fields", 0, 3), ("/busy", 200, 2), ("/busy", 5, 0)],
)
def test_expensive_exchange_waits_for_the_scheduler(path: str, header_count: int, min_turns: int) -> None:
    """Otherwise, a target that responds to 40 probes together would block the event loop for seconds."""
    turns = []

    async def pace(work: int) -> None:
        turns.append(work)

    probe(path, pace=pace, headers={f"h{number}": ["v"] for number in range(header_count)})
    assert len(turns) >= min_turns if min_turns else not turns


@pytest.mark.parametrize("name", ["".join(map(chr, range(0x4E00, 0x4E00 + 200))), "\u4e00." * 200])
def test_long_host_name_is_refused_before_it_is_encoded(name: str) -> None:
    """Encoding a `TLSServerName` of thousands of different characters would block the event loop."""
    for target in (TcpProbe(f"{name}:1"), HttpProbe("https://127.0.0.1:1/", server_name=name)):
        outcome = asyncio.run(run_probe(target, 10, Resolver(OutboundPolicy), no_pace))
        assert outcome is not None and "a host name has at most" in outcome.output


def test_allowed_domain_cannot_be_appended_to_another_host() -> None:
    allow_list = AllowList(["*.example.com"])
    assert allow_list.allows("a.example.com") and not allow_list.allows("127.0.0.1\0.example.com")


@pytest.mark.integration
@pytest.mark.parametrize(("silent_services", "delay_s"), [(1, 3), (3, 62)])
def test_silent_targets_do_not_stop_other_checks(
    silent_services: int, delay_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run_fake_probe(target: TcpProbe, timeout_s: float, resolver: Resolver, pace: Pace) -> Outcome:
        await asyncio.sleep(timeout_s if target.address.startswith("silent") else 0)
        return Outcome("critical", "")

    monkeypatch.setattr(prober, "run_probe", run_fake_probe)
    monkeypatch.setattr(prober, "MAX_CONCURRENT_PROBES", 4)
    monkeypatch.setattr(prober, "MAX_CONCURRENT_PROBES_PER_SERVICE", 2)
    cluster = ConsulCluster(node_count=1)
    cluster.sleep(2)
    for name, count in [*((f"silent{number}", 5) for number in range(silent_services)), ("dead", 1)]:
        check = {"TCP": f"{name}:1", "Interval": "1s", "Timeout": "99h", "Status": "passing"}
        assert cluster.put("/v1/agent/service/register", {"Name": name, "Checks": [check] * count}).status == 200
        cluster.sleep(3)
    cluster.sleep(delay_s - 3)
    assert cluster.get("/v1/health/checks/dead").json[0]["Status"] == "critical"


def test_slow_names_delay_neither_other_probes_nor_the_default_executor(monkeypatch: pytest.MonkeyPatch) -> None:
    release, real_getaddrinfo = threading.Event(), socket.getaddrinfo

    def getaddrinfo(host: str, *arguments: Any, **options: Any) -> Any:
        if host.endswith(".slow"):
            release.wait()
            raise socket.gaierror(socket.EAI_AGAIN, "no response")
        return real_getaddrinfo(host, *arguments, **options)

    async def run() -> None:
        resolver = Resolver(OutboundPolicy)
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            healthy = TcpProbe(f"localhost:{server.sockets[0].getsockname()[1]}")
            try:
                await asyncio.gather(
                    *[run_probe(TcpProbe(f"{n % 3}.slow:1"), 0.05, resolver, no_pace) for n in range(200)]
                )
                outcome = await run_probe(healthy, 5, resolver, no_pace)
                assert outcome is not None and outcome.status == "passing"
                await asyncio.wait_for(asyncio.to_thread(int), 5)  # The disk uses this executor.
            finally:
                release.set()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    asyncio.run(run())
