"""Measures the lower bound on request latency on this machine, using only sockets and fdatasync.

    python bench/latency_floor.py [--dir DIR] [--seconds S]

Four minimal processes act as a client, a leader and two followers, and pass along the bytes of one put at a time. The
client sends to the leader, the leader sends to both followers, and the leader responds after the first acknowledgement.
Nothing is parsed, proposed or applied.

The run without a disk gives the floor for a linearizable read. The run with a write and an fdatasync on each node gives
the floor for a put. Any additional latency that `bench/etcd.py` measures at 1x1 is due to the servers and the load
generator.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import cast

import uvloop

from quorate.storage.disk import fsync

REQUEST = bytes(160)
REPLY = bytes(95)
RECORD = bytes(216)
FILE_BYTES = 1 << 20
"""The file is prefilled like Quorate's WAL segments, so a sync writes data but never changes the file size."""

Sync = Callable[[], None]
DataCallback = Callable[[asyncio.Transport, bytes], None]


def make_sync(file: Path | None) -> Sync:
    """Return a function that writes and syncs one record at the next offset, or does nothing if `file` is None."""
    if file is None:
        return lambda: None
    fd = os.open(file, os.O_RDWR | os.O_CREAT)
    os.pwrite(fd, bytes(FILE_BYTES), 0)
    os.fsync(fd)
    offset = 0

    def sync() -> None:
        nonlocal offset
        os.pwrite(fd, RECORD, offset)
        fsync.sync_data(fd)
        offset = (offset + len(RECORD)) % (FILE_BYTES - len(RECORD))

    return sync


class CallbackProtocol(asyncio.Protocol):
    """An asyncio protocol that passes received data to a callback."""

    def __init__(self, on_data: DataCallback) -> None:
        self._on_data = on_data

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._on_data(self.transport, data)


async def serve(on_data: DataCallback, port_pipe: Connection) -> None:
    server = await asyncio.get_running_loop().create_server(lambda: CallbackProtocol(on_data), "127.0.0.1", 0)
    port_pipe.send(server.sockets[0].getsockname()[1])
    await server.serve_forever()


def run_follower(file: Path | None, port_pipe: Connection) -> None:
    sync = make_sync(file)

    def on_data(leader: asyncio.Transport, requests: bytes) -> None:
        sync()
        leader.write(requests)

    uvloop.run(serve(on_data, port_pipe))


def run_leader(file: Path | None, follower_ports: list[int], port_pipe: Connection) -> None:
    sync = make_sync(file)
    unacked_bytes: dict[asyncio.Transport, int] = {}
    """Unacknowledged bytes per follower. A follower at zero has acknowledged the latest request."""
    waiting_clients: list[asyncio.Transport] = []

    def on_request(client: asyncio.Transport, request: bytes) -> None:
        waiting_clients.append(client)
        for follower in unacked_bytes:
            unacked_bytes[follower] += len(request)
            follower.write(request)
        sync()

    def on_ack(follower: asyncio.Transport, acks: bytes) -> None:
        unacked_bytes[follower] -= len(acks)
        if waiting_clients and not unacked_bytes[follower]:
            waiting_clients.pop().write(REPLY)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        for follower_port in follower_ports:
            transport, _ = await loop.create_connection(lambda: CallbackProtocol(on_ack), "127.0.0.1", follower_port)
            unacked_bytes[transport] = 0
        await serve(on_request, port_pipe)

    uvloop.run(main())


@contextmanager
def running_node(target: Callable[..., None], *arguments: object) -> Iterator[int]:
    """Run a node in a child process, and yield the port on which it listens."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.Process(target=target, args=(*arguments, writer), daemon=True)
    process.start()
    writer.close()  # If the child exits before sending its port, `recv` then raises `EOFError`.
    try:
        yield reader.recv()
    finally:
        process.kill()
        process.join()


def measure(directory: Path | None, seconds: float) -> list[float]:
    """Return the round-trip times of sequential requests, in seconds."""

    def file(name: str) -> Path | None:
        return None if directory is None else directory / name

    with ExitStack() as stack:
        ports = [stack.enter_context(running_node(run_follower, file(name))) for name in ("follower-1", "follower-2")]
        port = stack.enter_context(running_node(run_leader, file("leader"), ports))
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        durations_s = []
        end_s = time.monotonic() + seconds
        while (started_s := time.monotonic()) < end_s:
            client.sendall(REQUEST)
            client.recv(len(REPLY))
            durations_s.append(time.monotonic() - started_s)
        return durations_s


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--dir", type=Path, help="directory for the files, to choose the disk (default: temporary)")
    parser.add_argument("--seconds", type=float, default=5.0, help="length of each measurement (default 5)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-floor-", dir=options.dir) as directory:
        for name, data_dir in (("without a disk", None), ("with a sync on each node", Path(directory))):
            durations_s = measure(data_dir, options.seconds)
            p10, *_, p90 = statistics.quantiles(durations_s, n=10)
            p50 = statistics.median(durations_s)
            print(f"{name:26} p10 {p10 * 1e6:6,.0f} µs   p50 {p50 * 1e6:6,.0f} µs   p90 {p90 * 1e6:6,.0f} µs")


if __name__ == "__main__":
    main()
