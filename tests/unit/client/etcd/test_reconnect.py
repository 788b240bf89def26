"""What becomes of calls and watches of `EtcdClient` when connections are lost, on Quorate, etcd 3.4 and etcd 3.5."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import cast

from quorate.client.etcd.client import EtcdClient
from quorate.net.grpc.api import Call, ServerOptions, Unary
from quorate.net.grpc.framing import encode_message
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http2.connection import Connection, Role
from quorate.net.http2.errors import ErrorCode
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.flow_control import ResponseForm
from quorate.net.http2.headers import encode
from quorate.net.http2.limits import Limits
from quorate.wire.etcd.messages import PutRequest, PutResponse, ResponseHeader, WatchCreateRequest

LIMIT_S = 30


class Proxy:
    """Passes connections on to a server, until it cuts them."""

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
            self.cut()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        other_reader, other_writer = await asyncio.open_connection(self._host, self._port)
        self._writers += (writer, other_writer)
        await asyncio.gather(self._pass_on(reader, other_writer), self._pass_on(other_reader, writer))

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                writer.write(data)
        except ConnectionError:
            pass  # it was cut
        writer.close()

    def cut(self) -> None:
        for writer in self._writers:
            writer.transport.abort()
        self._writers.clear()


def test_an_idle_client_whose_connection_was_lost_makes_another_by_itself(address: str) -> None:
    async def use() -> None:
        async with Proxy(address).running() as proxy, EtcdClient([proxy.address], Random(1)) as client:
            await client.put(PutRequest(key=b"idle", value=b"1"))
            proxy.cut()
            while client.connections == 1:  # noqa: ASYNC110 (no event tells)
                await asyncio.sleep(0)
            await client.put(PutRequest(key=b"idle", value=b"2"))
            assert client.connections == proxy.accepted == 2

    asyncio.run(asyncio.wait_for(use(), LIMIT_S))


def test_a_watch_that_was_told_of_progress_too_early_misses_nothing_after_a_lost_connection(address: str) -> None:
    """etcd answers a request for progress while the watch still catches up; Quorate waits for the watch."""

    async def use() -> None:
        async with EtcdClient([address], Random(2)) as client:
            first = await client.put(PutRequest(key=b"progress", value=b"0"))
            for number in range(1, 21):
                await client.put(PutRequest(key=b"progress", value=b"%d" % number))
            watch = client.watch(WatchCreateRequest(key=b"progress", start_revision=first.header.revision))
            values: list[bytes] = []
            was_cut = False
            async for response in watch:
                values += [event.kv.value for event in response.events]
                if len(values) == 21:
                    break
                if response.created and not was_cut:
                    client.request_progress()
                elif not response.events and not was_cut:
                    was_cut = True
                    client.drop_connection()
            assert values == [b"%d" % number for number in range(21)]

    asyncio.run(asyncio.wait_for(use(), LIMIT_S))


class Refusing(asyncio.Protocol):
    """A server that refuses the first call, and answers the next ones as puts."""

    def __init__(self) -> None:
        self.http2 = Connection(Role.SERVER, Limits())
        self.streams = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.write(self.http2.take_output())

    def data_received(self, data: bytes) -> None:
        for event in self.http2.receive(data, 0.0):
            if isinstance(event, RequestReceived):
                self.streams += 1
                if self.streams == 1:
                    self.http2.reset(event.stream_id, ErrorCode.REFUSED_STREAM)
                else:
                    answer = PutResponse(header=ResponseHeader(revision=self.streams)).SerializeToString()
                    self.http2.send_response(event.stream_id, ANSWER, encode_message(answer))
        self.transport.write(self.http2.take_output())


ANSWER = ResponseForm(
    encode([(":status", "200"), ("content-type", "application/grpc")]), encode([("grpc-status", "0")])
)


def test_a_call_that_no_server_has_looked_at_is_sent_again() -> None:
    async def use() -> None:
        server = await asyncio.get_running_loop().create_server(Refusing, "127.0.0.1", 0)
        port = server.sockets[0].getsockname()[1]
        async with server, EtcdClient([f"127.0.0.1:{port}"], Random(3)) as client:
            assert (await client.put(PutRequest(key=b"k"))).header.revision == 2

    asyncio.run(asyncio.wait_for(use(), LIMIT_S))


def test_a_server_that_stops_answers_what_is_under_way_and_the_next_one_takes_new_calls() -> None:
    async def use() -> None:
        held: asyncio.Queue[Call] = asyncio.Queue()
        servers = [
            GrpcServer({"/etcdserverpb.KV/Put": Unary(lambda call, _: held.put_nowait(call))}, ServerOptions(drain_s=9))
            for _ in range(2)
        ]
        for server in servers:
            await server.start("127.0.0.1", 0)
        async with EtcdClient([f"127.0.0.1:{server.port}" for server in servers], Random(4)) as client:
            first = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            call = await held.get()
            used = next(server for server in servers if server.connections())
            stopping = asyncio.ensure_future(used.stop())
            while client.is_connected:  # noqa: ASYNC110 (no event tells)
                await asyncio.sleep(0)
            second = asyncio.ensure_future(client.put(PutRequest(key=b"k")))
            call.reply(PutResponse(header=ResponseHeader(revision=1)).SerializeToString())
            assert (await first).header.revision == 1
            (await held.get()).reply(PutResponse(header=ResponseHeader(revision=2)).SerializeToString())
            assert (await second).header.revision == 2
            await stopping
        for server in servers:
            await server.stop()

    asyncio.run(asyncio.wait_for(use(), LIMIT_S))
