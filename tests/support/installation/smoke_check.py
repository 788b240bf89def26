"""Checks an installation of Quorate by starting a node, writing and watching a key, and restarting the node.

Usage: `PYTHON tests/support/installation/smoke_check.py [PROGRAM]`

This script depends only on Quorate, so that it runs in any environment. If PROGRAM is given, the node is started as
`PYTHON -c PROGRAM node ...`, which lets a test remove features from the interpreter first.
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
from quorate.net.wire.etcd.etcd_pb2 import (
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)

TIME_SCALE = float(os.environ.get("QUORATE_TEST_TIME_SCALE") or 1)
TIMEOUT_S = 60 * TIME_SCALE
REQUEST_TIMEOUT_S = 10 * TIME_SCALE


def free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    for sock in sockets:
        sock.bind(("127.0.0.1", 0))
    ports: list[int] = [sock.getsockname()[1] for sock in sockets]
    for sock in sockets:
        sock.close()
    return ports


async def connect_when_ready(port: int) -> Channel:
    """Return a connection to the node's etcd frontend once the cluster has a leader."""
    while True:
        channel = Channel("127.0.0.1", port)
        try:
            await channel.connect()
            await channel.unary("/etcdserverpb.KV/Range", RangeRequest(key=b"k").SerializeToString(), REQUEST_TIMEOUT_S)
            return channel
        except GrpcError:
            await channel.close()
            await asyncio.sleep(0.05)


async def write_and_watch(port: int) -> None:
    channel = await connect_when_ready(port)
    watch = channel.stream("/etcdserverpb.Watch/Watch")
    watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"greeting")).SerializeToString())
    created = await watch.receive()
    assert created is not None and WatchResponse.FromString(created).created
    put = PutRequest(key=b"greeting", value=b"hello").SerializeToString()
    put_response = PutResponse.FromString(await channel.unary("/etcdserverpb.KV/Put", put, REQUEST_TIMEOUT_S))
    watch_response = await watch.receive()
    assert watch_response is not None
    (event,) = WatchResponse.FromString(watch_response).events
    assert (event.kv.value, event.kv.mod_revision) == (b"hello", put_response.header.revision), event
    await channel.close()


async def read(port: int) -> None:
    channel = await connect_when_ready(port)
    request = RangeRequest(key=b"greeting").SerializeToString()
    (key_value,) = RangeResponse.FromString(
        await channel.unary("/etcdserverpb.KV/Range", request, REQUEST_TIMEOUT_S)
    ).kvs
    assert key_value.value == b"hello", key_value
    await channel.close()


def main(program: list[str]) -> None:
    zookeeper, etcd, peer, admin = free_ports(4)
    with tempfile.TemporaryDirectory(prefix="quorate-") as directory:
        config_path = Path(directory) / "node.toml"
        config_path.write_text(
            f'cluster = "first-write"\nnode = 0\ndata = "data"\n[members]\n0 = "127.0.0.1:{peer}"\n'
            f'[listen]\nzookeeper = "127.0.0.1:{zookeeper}"\netcd = "127.0.0.1:{etcd}"\nadmin = "127.0.0.1:{admin}"\n'
        )
        python_arguments = ["-c", *program] if program else ["-m", "quorate"]
        read_fd, _write_fd = os.pipe()  # the node stops when this process exits
        for check in (write_and_watch, read):
            command = [
                sys.executable,
                *python_arguments,
                "node",
                "--config",
                str(config_path),
                "--stop-with-fd",
                str(read_fd),
            ]
            node = subprocess.Popen(command, pass_fds=(read_fd,))
            try:
                asyncio.run(asyncio.wait_for(check(etcd), TIMEOUT_S))
                status = [sys.executable, "-m", "quorate", "status", "--endpoint", f"127.0.0.1:{admin}"]
                subprocess.run(status, check=True)
                with urllib.request.urlopen(f"http://127.0.0.1:{admin}/metrics", timeout=REQUEST_TIMEOUT_S) as response:
                    assert b"\nquorate_" in response.read()
            finally:
                node.terminate()
                exit_code = node.wait(TIMEOUT_S)
            assert exit_code == 0, f"the node exited with code {exit_code}"


if __name__ == "__main__":
    main(sys.argv[1:])
