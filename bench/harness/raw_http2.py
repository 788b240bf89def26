"""A minimal HTTP/2 client that uses little CPU compared with the servers that it measures."""

from __future__ import annotations

import socket
import struct

import hpack

from harness.cluster import BenchmarkError
from loadgen.h2load import grpc_frame

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, SETTINGS, WINDOW_UPDATE = 0, 1, 4, 8
END_STREAM, END_HEADERS, ACK = 1, 4, 1
INITIAL_WINDOW_SIZE = 4
MAX_WINDOW_SIZE = (1 << 31) - 1


def http2_frame(frame_type: int, flags: int, stream: int, payload: bytes) -> bytes:
    return struct.pack(">I", len(payload))[1:] + struct.pack(">BBI", frame_type, flags, stream) + payload


class RawGrpcConnection:
    """A connection that calls one gRPC method and counts byte markers in the responses without decoding them."""

    def __init__(self, endpoint: str, path: str) -> None:
        host, _, port = endpoint.rpartition(":")
        encoder = hpack.Encoder()
        headers = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", endpoint)]
        headers += [("content-type", "application/grpc"), ("te", "trailers")]
        self.headers = encoder.encode(headers)
        # After the first request, all headers are in the server's HPACK table and can be sent as indexes.
        self._indexed_headers = encoder.encode(headers)
        self._stream = -1
        self._tail = b""
        self.socket = socket.create_connection((host, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        settings = struct.pack(">HI", INITIAL_WINDOW_SIZE, MAX_WINDOW_SIZE)
        self.socket.sendall(
            PREFACE
            + http2_frame(SETTINGS, 0, 0, settings)
            + http2_frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", MAX_WINDOW_SIZE - 65535))
            + http2_frame(SETTINGS, ACK, 0, b"")
        )

    def request(self, *messages: bytes, end_stream: bool = True) -> None:
        """Open one stream for each message. Half-close the streams if `end_stream` is true."""
        parts = []
        for message in messages:
            self._stream += 2
            parts.append(http2_frame(HEADERS, END_HEADERS, self._stream, self.headers))
            parts.append(http2_frame(DATA, END_STREAM if end_stream else 0, self._stream, grpc_frame(message)))
            self.headers = self._indexed_headers
        self.socket.sendall(b"".join(parts))

    def count_markers(self, marker: bytes) -> int:
        """Read once from the socket, and return how many times `marker` arrived, even if split across reads."""
        chunk = self.socket.recv(1 << 18)
        if not chunk:
            raise BenchmarkError("the server closed a connection")
        data = self._tail + chunk
        self._tail = data[-len(marker) + 1 :]
        return data.count(marker)
