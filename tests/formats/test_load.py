"""Tests the load of the rolling upgrade test."""

from __future__ import annotations

import socket
import threading

from quorate.net.http2.connection import Http2Connection, Role
from quorate.net.http2.limits import Http2Limits
from tests.formats.frozen.load import _write_keys
from tests.support.conformance.drivers import EtcdClient


def test_writer_survives_goaway_between_login_and_write() -> None:
    server, stopping = Http2Connection(Role.SERVER, Http2Limits()), threading.Event()
    server.go_away()
    acknowledged: list[str] = []
    with socket.socket() as connection:
        client = EtcdClient(connection, None)
        client._http2.receive(server.take_output(), 0)

        def write(key: str) -> None:
            stopping.set()
            client.write(key, b"")

        _write_keys(write, acknowledged, stopping)
    assert not acknowledged
