"""Tests for `EtcdClient` calls and watches across lost connections, against Quorate, etcd 3.4 and etcd 3.5."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import cast

import pytest

from quorate.client.etcd.client import EtcdClient
from quorate.errors import OutcomeUnknown
from quorate.net.grpc.api import Call, ServerOptions, UnaryMethod
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import encode_headers
from quorate.net.http2.limits import Http2Limits
from quorate.net.wire.etcd.etcd_pb2 import PutRequest, PutResponse, ResponseHeader, WatchCreateRequest
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(30)


class Proxy:
    """A TCP proxy that can drop all of its connections."""

    def __init__(self, server: str) -> None:
        self._host, _, port = server.rpartition(":")
        self._port = int(port)
        self._writers: list[asyncio.StreamWriter] = []
        self.address = ""
        self.accepted = 0

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Proxy]:
        async with await asyncio.start_server(self._accept, "127.0.0.1", 0) as listener:
            self.address = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            yield self
            self.drop_connections()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        upstream_reader, upstream_writer = await asyncio.open_connection(self._host, self._port)
        self._writers += (writer, upstream_writer)
        await asyncio.gather(self._forward(reader, upstream_writer), self._forward(upstream_reader, writer))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
        except ConnectionError:
            pass  # the connection was dropped
        writer.close()

    def drop_connections(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()


@pytest.mark.integration
def test_idle_client_reconnects_automatically(address: str) -> None:
    async def main() -> None:
        async with Proxy(address).running() as proxy, EtcdClient([proxy.address], Random(1)) as client:
            await client.put(PutRequest(key=b"idle", value=b"1"))
            proxy.drop_connections()
            while client.connections == 1:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0)
            await client.put(PutRequest(key=b"idle", value=b"2"))
            assert client.connections == proxy.accepted == 2

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


@pytest.mark.integration
def test_watch_misses_no_events_after_early_progress_and_reconnect(address: str) -> None:
    """etcd responds to a progress request while the watch is still catching up. Quorate waits for the watch."""

    async def main() -> None:
        async with EtcdClient([address], Random(2)) as client:
            first = await client.put(PutRequest(key=b"progress", value=b"0"))
            for number in range(1, 21):
                await client.put(PutRequest(key=b"progress", value=b"%d" % number))
            watch = client.watch(WatchCreateRequest(key=b"progress", start_revision=first.header.revision))
            values: list[bytes] = []
            was_dropped = False
            async for response in watch:
                values += [event.kv.value for event in response.events]
                if len(values) == 21:
                    break
                if response.created and not was_dropped:
                    client.request_progress()
                elif not response.events and not was_dropped:
                    was_dropped = True
                    client.drop_connection()
            assert values == [b"%d" % number for number in range(21)]

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


class RefusedStreamServer(asyncio.Protocol):
    """A server that resets the stream after the probe with REFUSED_STREAM, and sends a `PutResponse` on others."""

    def __init__(self) -> None:
        self.http2 = Http2Connection(Role.SERVER, Http2Limits())
        self.streams = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(self.http2.take_output())

    def data_received(self, data: bytes) -> None:
        for event in self.http2.receive(data, 0.0):
            if isinstance(event, RequestReceived):
                self.streams += 1
                if self.streams == 2:
                    self.http2.reset(event.stream_id, ErrorCode.REFUSED_STREAM)
                else:
                    response = PutResponse(header=ResponseHeader(revision=self.streams)).SerializeToString()
                    self.http2.send_response(event.stream_id, OK_RESPONSE, encode_message(response))
        self.transport.write(self.http2.take_output())


OK_RESPONSE = ResponseTemplate(
    encode_headers([(":status", "200"), ("content-type", "application/grpc")]), encode_headers([("grpc-status", "0")])
)


def test_call_is_retried_after_refused_stream() -> None:
    async def main() -> None:
        server = await asyncio.get_running_loop().create_server(RefusedStreamServer, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        async with server, EtcdClient([f"127.0.0.1:{port}"], Random(3)) as client:
            assert (await client.put(PutRequest(key=b"k"))).header.revision == 3

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_draining_server_finishes_calls_while_new_calls_fail_over() -> None:
    async def main() -> None:
        pending_calls: asyncio.Queue[Call] = asyncio.Queue()
        servers = [
            GrpcServer(
                {"/etcdserverpb.KV/Put": UnaryMethod(lambda call, _: pending_calls.put_nowait(call))},
                ServerOptions(drain_timeout_s=9),
            )
            for _ in range(2)
        ]
        for server in servers:
            await server.start("127.0.0.1", 0)
        async with EtcdClient([f"127.0.0.1:{server.listener.port}" for server in servers], Random(4)) as client:
            first = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            call = await pending_calls.get()
            connected_server = next(server for server in servers if server.connection_count())
            stop_task = asyncio.ensure_future(connected_server.stop())
            while client.is_connected:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0)
            second = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            call.reply(PutResponse(header=ResponseHeader(revision=1)).SerializeToString())
            assert (await first).header.revision == 1
            (await pending_calls.get()).reply(PutResponse(header=ResponseHeader(revision=2)).SerializeToString())
            assert (await second).header.revision == 2
            await stop_task
        for server in servers:
            await server.stop()

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_close_ends_a_call_on_a_draining_connection_that_has_been_replaced() -> None:
    async def main() -> None:
        pending_calls: asyncio.Queue[Call] = asyncio.Queue()
        methods = {"/etcdserverpb.KV/Put": UnaryMethod(lambda call, _: pending_calls.put_nowait(call))}
        old, new = (GrpcServer(methods, ServerOptions(drain_timeout_s=2 * TIMEOUT_S)) for _ in range(2))
        await old.start("127.0.0.1", 0)
        port = old.listener.port
        async with EtcdClient([f"127.0.0.1:{port}"], Random(4), timeout_s=2 * TIMEOUT_S) as client:
            first = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            await pending_calls.get()
            stop_task = asyncio.ensure_future(old.stop())
            while client.is_connected:  # noqa: ASYNC110 (there is no event to wait for)
                await asyncio.sleep(0)
            await new.start("127.0.0.1", port)
            second = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            (await pending_calls.get()).reply(PutResponse().SerializeToString())
            await second
            assert not first.done()
        with pytest.raises(OutcomeUnknown, match="the client closed the connection"):
            await first
        await asyncio.gather(stop_task, new.stop())

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
