"""A session of ZooKeeper's protocol that sends whatever it is told to."""

from __future__ import annotations

import contextlib
import socket
import struct
import time

from attacks.target import Target
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import pack_buffer
from quorate.wire.zookeeper.protocol import REPLY_HEADER, REQUEST_HEADER, ConnectRequest, Op

CONNECT = pack_buffer(ConnectRequest(0, 30_000, 0, bytes(16)).encode())
RETRY_S = 0.05


def request(operation: Op, record: bytes, xid: int = 1) -> bytes:
    """A frame."""
    return pack_buffer(REQUEST_HEADER.pack(xid, operation) + record)


class Session:
    """One session on one connection; a lost one is opened anew, with a new session."""

    def __init__(self, target: Target, source: str = "") -> None:
        """`source`: the address that it comes from."""
        self._target = target
        self._source = (source, 0) if source else None
        self.socket = self._connect()

    def _connect(self) -> socket.socket:
        while True:
            with contextlib.suppress(OSError):
                connection = socket.create_connection(self._target.address, source_address=self._source)
                connection.sendall(CONNECT)
                self._read(connection)
                return connection
            self._target.answered("no connection")
            time.sleep(RETRY_S)

    def call(self, operation: Op, record: bytes) -> None:
        """Wait for the answer."""
        self.send(request(operation, record))
        self.receive()

    def send(self, frames: bytes) -> None:
        """An error is told by `receive`."""
        with contextlib.suppress(OSError):
            self.socket.sendall(frames)

    def receive(self) -> bool:
        """Read an answer and tell the target of it.  False where the connection was lost, and there is another one."""
        try:
            _, _, code = REPLY_HEADER.unpack_from(self._read(self.socket))
        except OSError:
            self._target.answered("connection lost")
            self.socket.close()
            self.socket = self._connect()
            return False
        self._target.answered("done" if code == 0 else ErrorCode(code).name)
        return True

    def _read(self, connection: socket.socket) -> bytes:
        (size,) = struct.unpack(">i", self._exactly(connection, 4))
        return self._exactly(connection, size)

    def _exactly(self, connection: socket.socket, size: int) -> bytes:
        parts = bytearray()
        while len(parts) < size:
            chunk = connection.recv(min(size - len(parts), 1 << 20))
            if not chunk:
                raise ConnectionResetError
            parts += chunk
        return bytes(parts)
