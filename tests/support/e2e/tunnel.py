"""A TCP forwarder like `ssh -L`, whose target a test can change."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

from quorate.node.config.address import Address


class Tunnel:
    """Forwards connections to one target at a time, and records what the clients send to it."""

    def __init__(self, port: int = 0) -> None:
        self._listener = socket.create_server(("127.0.0.1", port))
        self.address = Address(*self._listener.getsockname())
        self.sent = bytearray()
        self._target: Address | None = None
        self._sockets: list[socket.socket] = []
        self._lock = threading.Lock()
        threading.Thread(target=self._accept, daemon=True).start()

    def lead_to(self, target: Address | None) -> None:
        """Close all connections, and start a new record. Without a target, new connections are closed too."""
        with self._lock:
            self._target, self.sent = target, bytearray()
            while self._sockets:
                with suppress(OSError), self._sockets.pop() as each:
                    each.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
        self.lead_to(None)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                with self._lock:
                    if self._target is None:
                        client.close()
                        continue
                    server = socket.create_connection(self._target)
                    self._sockets += client, server
                    for arguments in ((client, server, self.sent), (server, client, bytearray())):
                        threading.Thread(target=_copy, args=arguments, daemon=True).start()


def _copy(source: socket.socket, target: socket.socket, record: bytearray) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            record += data
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
