"""Tests that an exception that escapes from an event loop callback closes the affected connection or stops the node."""

from __future__ import annotations

import asyncio
import socket
from random import Random
from typing import NoReturn

import pytest

import quorate
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.server.input_scheduler import SMALL_INPUT_BYTES
from quorate.services.etcd.watch import WatchManager
from quorate.services.zookeeper.server.connection import Connection
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(30)
WATCH_FROM_REVISION_1 = b'{"create_request": {"key": "YQ==", "start_revision": 1}}'


def raise_bug(*_: object) -> NoReturn:
    raise RuntimeError("injected bug")


def send_and_wait_for_close(address: str, data: bytes) -> None:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
        connection.sendall(data)
        try:
            while connection.recv(1 << 16):
                pass
        except ConnectionResetError:
            pass


@pytest.mark.integration
def test_error_in_a_shared_callback_stops_the_node_and_closes_its_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchManager, "_catch_up", raise_bug)
    head = b"POST /v3/watch HTTP/1.1\r\nHost: test\r\nContent-Length: %d\r\n\r\n" % len(WATCH_FROM_REVISION_1)
    with pytest.raises(quorate.NodeStopped, match="injected bug"), quorate.Server() as server:
        send_and_wait_for_close(server.address, head + WATCH_FROM_REVISION_1)


@pytest.mark.parametrize("size_bytes", [1, 2 * SMALL_INPUT_BYTES], ids=["served immediately", "queued"])
def test_error_while_serving_one_connection_closes_only_that_connection(size_bytes: int) -> None:
    async def root_exists(address: str) -> bool:
        async with ZooKeeperClient([address], Random(1)) as client:
            return await client.exists("/") is not None

    with quorate.Server() as server:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Connection, "process_input", raise_bug)
            send_and_wait_for_close(server.zookeeper, bytes(size_bytes))
        assert asyncio.run(root_exists(server.zookeeper))
