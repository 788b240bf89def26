"""A minimal ZooKeeper client that sends arbitrary frames, for use in attacks."""

from __future__ import annotations

import contextlib
import socket
import struct
import time

from attacks.target import AttackTarget
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import REPLY_HEADER, REQUEST_HEADER, ConnectRequest, Op

CONNECT_FRAME = pack_buffer(ConnectRequest(0, 30_000, 0, bytes(16)).encode())
RECONNECT_DELAY_S = 0.05


def encode_request(operation: Op, record: bytes, xid: int = 1) -> bytes:
    """Return a length-prefixed request frame."""
    return pack_buffer(REQUEST_HEADER.pack(xid, operation) + record)


class RawSession:
    """A ZooKeeper session that sends raw frames, and reconnects with a new session if the connection is lost."""

    def __init__(self, target: AttackTarget, source: str = "") -> None:
        """Connect to the target, from the local address `source` if one is given."""
        self._target = target
        self._source = (source, 0) if source else None
        self.socket = self._connect()

    def _connect(self) -> socket.socket:
        while True:
            with contextlib.suppress(OSError):
                connection = socket.create_connection(self._target.address, source_address=self._source)
                connection.sendall(CONNECT_FRAME)
                self._read_frame(connection)
                return connection
            self._target.record("no connection")
            time.sleep(RECONNECT_DELAY_S)

    def call(self, operation: Op, record: bytes) -> None:
        """Send a request and wait for its response."""
        self.send(encode_request(operation, record))
        self.receive()

    def send(self, frames: bytes) -> None:
        """Send frames. A connection error is reported by the next `receive`."""
        with contextlib.suppress(OSError):
            self.socket.sendall(frames)

    def receive(self) -> bool:
        """Read one response and record its result. Return False if the connection was lost and has been replaced."""
        try:
            _, _, code = REPLY_HEADER.unpack_from(self._read_frame(self.socket))
        except OSError:
            self._target.record("connection lost")
            self.socket.close()
            self.socket = self._connect()
            return False
        self._target.record("done" if code == 0 else ErrorCode(code).name)
        return True

    def _read_frame(self, connection: socket.socket) -> bytes:
        (size,) = struct.unpack(">i", self._read_exactly(connection, 4))
        return self._read_exactly(connection, size)

    def _read_exactly(self, connection: socket.socket, size: int) -> bytes:
        buffer = bytearray()
        while len(buffer) < size:
            chunk = connection.recv(min(size - len(buffer), 1 << 20))
            if not chunk:
                raise ConnectionResetError
            buffer += chunk
        return bytes(buffer)
