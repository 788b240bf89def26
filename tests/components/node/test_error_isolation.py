"""Tests that a bug triggered by a client's request closes only that connection, even if the request was queued first.

Leaving the `with Server()` block raises `NodeStopped` if the node has failed.
"""

from __future__ import annotations

import gzip
import os
import socket
import struct
from contextlib import suppress
from typing import Any

import pytest

from quorate.net.grpc.framing import PREFIX
from quorate.net.grpc.server.connection import ServerConnection
from quorate.net.grpc.server.server import GrpcServer
from quorate.net.http1.server import HttpConnection
from quorate.net.http2.headers import encode_headers
from quorate.services.zookeeper.server.connection import Connection
from quorate.testing.server import Server
from tests.support.deadlines import scaled


def frame(kind: int, flags: int, stream_id: int, body: bytes) -> bytes:
    return struct.pack(">IBI", len(body) << 8 | kind, flags, stream_id) + body


def raise_bug(*arguments: Any) -> None:
    raise ValueError("a bug")


def send_until_closed(address: str, data: bytes) -> None:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=scaled(10)) as connection, suppress(ConnectionResetError):
        connection.sendall(data)
        while connection.recv(65_536):
            pass


def test_bug_in_pipelined_http_request_closes_only_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpConnection, "_reject_large_body", raise_bug)
    first = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n"
    second = b"POST / HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 999999999\r\n\r\n"
    with Server() as server:
        send_until_closed(server.address, first + second)


@pytest.mark.skipif("QUORATE_COMPILED" in os.environ, reason="methods of compiled classes cannot be replaced")
def test_bug_in_deferred_grpc_request_closes_only_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GrpcServer, "must_defer_decompression", True)
    monkeypatch.setattr(ServerConnection, "_decompress_backlog", raise_bug)
    fields = {":method": "POST", ":scheme": "http", ":path": "/etcdserverpb.KV/Range", ":authority": "x"}
    fields |= {"content-type": "application/grpc", "te": "trailers", "grpc-encoding": "gzip"}
    message = gzip.compress(b"")
    data = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(4, 0, 0, b"") + frame(1, 4, 1, encode_headers([*fields.items()]))
    with Server() as server:
        send_until_closed(server.address, data + frame(0, 1, 1, PREFIX.pack(1, len(message)) + message))


def test_bug_in_pipelined_zookeeper_request_closes_only_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Connection, "_handle_local", raise_bug)
    connect = struct.pack(">iiqiqi16s", 44, 0, 0, 30_000, 0, 16, b"")
    with Server() as server:
        send_until_closed(server.zookeeper, connect + struct.pack(">iii", 8, 1, 3))
