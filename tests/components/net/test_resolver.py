"""Tests for name lookups that are slow or fail, and for names with several addresses."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import AsyncExitStack
from http import HTTPStatus
from typing import Any

import pytest

from quorate.client.etcd.member import PROBE_PATH, Member
from quorate.net import resolver
from quorate.net.grpc.api import Call, ServerOptions, UnaryMethod
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.client import HttpClient
from quorate.net.http1.failover import HttpNode
from quorate.net.http1.messages import text_response
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.resolver import connect_by_name, connect_to_any, resolve
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.deadlines import scaled


def test_retry_joins_the_abandoned_lookup_but_nothing_is_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    release, ips = threading.Event(), ["10.0.0.1", "10.0.0.2"]

    def getaddrinfo(*arguments: object) -> list[Any]:
        ip = ips.pop(0)
        release.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0))]

    async def main() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await resolve("slow.example")
        release.set()
        assert await resolve("slow.example") == ["10.0.0.1"]
        assert await resolve("slow.example") == ["10.0.0.2"]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    asyncio.run(main())


def test_every_address_is_tried_and_the_first_error_is_raised() -> None:
    async def connect(ip: str, port: int) -> str:
        if ip != "10.0.0.3":
            raise ConnectionRefusedError(ip)
        return ip

    assert asyncio.run(connect_to_any(connect, ["::1", "::2", "10.0.0.3"], ("db", 1), None)) == "10.0.0.3"
    with pytest.raises(ConnectionRefusedError, match="::1"):
        asyncio.run(connect_to_any(connect, ["::1", "::2"], ("db", 1), None))


def test_client_gets_past_silent_and_refusing_addresses_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ("10.0.0.1", "10.0.0.2", "127.0.0.1")]
    sockets: list[socket.socket] = []

    class Loop(asyncio.SelectorEventLoop):
        async def sock_connect(self, sock: socket.socket, address: Any) -> None:
            sockets.append(sock)
            if address[0] == "10.0.0.1":
                await asyncio.Event().wait()
            if address[0] != "127.0.0.1":
                raise ConnectionRefusedError(address[0])
            await super().sock_connect(sock, address)

    async def connect(port: int) -> None:
        async with asyncio.timeout(scaled(5)):
            _, writer = await connect_by_name(asyncio.open_connection, ("db.example", port), None)
        assert writer.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        writer.close()
        await writer.wait_closed()

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: found)
    monkeypatch.setattr(resolver, "STAGGER_S", 0.001)
    with socket.create_server(("127.0.0.1", 0)) as server, asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(connect(server.getsockname()[1]))
        found[::2] = found[1:2] * 2
        with pytest.raises(ConnectionRefusedError):
            runner.run(connect(1))
        assert all(sock.fileno() == -1 for sock in sockets)


def test_http_client_reports_a_malformed_name_as_a_failed_connection() -> None:
    with pytest.raises(ConnectionRefusedError, match="cannot connect"):
        asyncio.run(HttpClient("db..example", 1).probe("/", {}))


class StatusNode(HttpNode):
    async def has_leader(self) -> bool:
        return (await self.client.probe("/", {})).status == 200


@pytest.mark.parametrize("protocol", ["grpc", "http"])
@pytest.mark.parametrize("is_round_robin", [False, True])
@pytest.mark.parametrize("first_ip", ["10.0.0.1", "10.0.0.3"])
def test_redial_leaves_an_address_without_a_leader(
    protocol: str, is_round_robin: bool, first_ip: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ips, ports = [first_ip, "10.0.0.2"], dict[str, int]()

    def getaddrinfo(*arguments: object) -> list[Any]:
        found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ips]
        if is_round_robin:
            ips.reverse()
        return found

    class Loop(asyncio.SelectorEventLoop):
        async def sock_connect(self, sock: socket.socket, address: Any) -> None:
            await super().sock_connect(sock, ("127.0.0.1", ports[address[0]]))

    async def start_server(ip: str, has_leader: bool, stack: AsyncExitStack) -> None:
        def check(call: Call, message: bytes) -> None:
            if has_leader:
                call.reply(b"")
            else:
                call.fail(*EtcdError.NO_LEADER.value)

        response = text_response("", HTTPStatus(200 if has_leader else 503))
        http = HttpServer(lambda _: response, HttpOptions(max_connections=10, max_body_bytes=10, keep_alive_s=60))
        server = GrpcServer({PROBE_PATH: UnaryMethod(check)}, ServerOptions(), http=http)
        await server.start("127.0.0.1", 0)
        stack.push_async_callback(server.stop)
        ports[ip] = server.listener.port

    async def main() -> None:
        async with AsyncExitStack() as stack:
            await start_server(first_ip, False, stack)
            await start_server("10.0.0.2", True, stack)
            node = Member("db.example:1", None) if protocol == "grpc" else StatusNode(HttpClient("db.example", 1))
            stack.callback(node.on_unused if isinstance(node, Member) else node.client.close_idle)
            assert not await node.probe()
            assert await node.probe_new_connection()
            assert await node.probe()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "STAGGER_S", scaled(5))
    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(main())
