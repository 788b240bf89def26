"""A node that is started, written to, watched and started again: what must work wherever Quorate is installed.

    PYTHON tests/support/installation/smoke_check.py [PROGRAM]

A program of its own, which needs nothing but Quorate, so that it runs in any environment.  The node is
`PYTHON -c PROGRAM node ...` where a PROGRAM is given, to take something away from it first.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.wire.etcd.etcd_pb2 import (
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)

LIMIT_S = 60
ANSWER_S = 10.0


def free_ports(count: int) -> list[int]:
    holders = [socket.socket() for _ in range(count)]
    for holder in holders:
        holder.bind(("127.0.0.1", 0))
    ports: list[int] = [holder.getsockname()[1] for holder in holders]
    for holder in holders:
        holder.close()
    return ports


async def answering(port: int) -> Channel:
    """A connection to the node's etcd door, once it has a leader."""
    while True:
        channel = Channel("127.0.0.1", port)
        try:
            await channel.connect()
            await channel.unary("/etcdserverpb.KV/Range", RangeRequest(key=b"k").SerializeToString(), ANSWER_S)
            return channel
        except GrpcError:
            await channel.close()
            await asyncio.sleep(0.05)


async def write_and_watch(port: int) -> None:
    channel = await answering(port)
    watch = channel.stream("/etcdserverpb.Watch/Watch")
    watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"greeting")).SerializeToString())
    created = await watch.receive()
    assert created is not None and WatchResponse.FromString(created).created
    put = PutRequest(key=b"greeting", value=b"hello").SerializeToString()
    written = PutResponse.FromString(await channel.unary("/etcdserverpb.KV/Put", put, ANSWER_S))
    seen = await watch.receive()
    assert seen is not None
    (event,) = WatchResponse.FromString(seen).events
    assert (event.kv.value, event.kv.mod_revision) == (b"hello", written.header.revision), event
    await channel.close()


async def read(port: int) -> None:
    channel = await answering(port)
    asked = RangeRequest(key=b"greeting").SerializeToString()
    (found,) = RangeResponse.FromString(await channel.unary("/etcdserverpb.KV/Range", asked, ANSWER_S)).kvs
    assert found.value == b"hello", found
    await channel.close()


def main(program: list[str]) -> None:
    zookeeper, etcd, peer, admin = free_ports(4)
    with tempfile.TemporaryDirectory(prefix="quorate-") as folder:
        settings = Path(folder) / "node.toml"
        settings.write_text(
            f'cluster = "first-write"\nnode = 0\ndata = "data"\n[members]\n0 = "127.0.0.1:{peer}"\n'
            f'[listen]\nzookeeper = "127.0.0.1:{zookeeper}"\netcd = "127.0.0.1:{etcd}"\nadmin = "127.0.0.1:{admin}"\n'
        )
        started = ["-c", *program] if program else ["-m", "quorate"]
        watched, _held = os.pipe()  # the node ends when this process does
        for use in (write_and_watch, read):
            command = [sys.executable, *started, "node", "--config", str(settings), "--stop-with-fd", str(watched)]
            node = subprocess.Popen(command, pass_fds=(watched,))
            try:
                asyncio.run(asyncio.wait_for(use(etcd), LIMIT_S))
                status = [sys.executable, "-m", "quorate", "status", "--endpoint", f"127.0.0.1:{admin}"]
                subprocess.run(status, check=True)
                with urllib.request.urlopen(f"http://127.0.0.1:{admin}/metrics", timeout=ANSWER_S) as page:
                    assert b"\nquorate_" in page.read()
            finally:
                node.terminate()
                code = node.wait(LIMIT_S)
            assert code == 0, f"the node ended with {code}"


if __name__ == "__main__":
    main(sys.argv[1:])
