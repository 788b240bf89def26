"""Sends one gRPC request repeatedly at a fixed rate, without waiting for responses, and measures the latencies.

Each latency is measured from the time at which the request was due, so a stall counts against all requests that it
delays. h2load cannot do this: `--rps` sends a burst every 10 ms, and a timing script falls behind whenever h2load does.
This generator writes prepared HTTP/2 frames instead, and like h2load it does not decode the gRPC status.
"""

from __future__ import annotations

import os
import select
import socket
import statistics
import struct
import time
from collections.abc import Iterator

from harness.cluster import CA_ENV_VAR, BenchmarkError
from loadgen.h2load import H2LoadResult, grpc_frame

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = ACK = 1
END_HEADERS = 4
FRAME_HEADER = struct.Struct(">BHBBI")
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
INITIAL_WINDOW_BYTES, MAX_WINDOW_BYTES = 65_535, (1 << 31) - 1
RESPONSE_TIMEOUT_S = 10.0


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return FRAME_HEADER.pack(0, len(payload), kind, flags, stream) + payload


def encode_headers(endpoint: str, path: str) -> bytes:
    """Return the request headers as HPACK literals that are not indexed."""
    fields = [":method", "POST", ":scheme", "http", ":path", path, ":authority", endpoint]
    fields += ["content-type", "application/grpc", "te", "trailers"]
    strings = [bytes([len(text)]) + text.encode() for text in fields]
    return b"".join(b"\0" + name + value for name, value in zip(strings[::2], strings[1::2], strict=True))


def take_frames(buffer: bytearray) -> Iterator[tuple[int, int, int, bytes]]:
    """Remove the complete frames from `buffer`, and yield the type, flags, stream ID and payload of each."""
    while len(buffer) >= FRAME_HEADER.size:
        high, low, kind, flags, stream = FRAME_HEADER.unpack_from(buffer)
        end = FRAME_HEADER.size + (high << 16 | low)
        if len(buffer) < end:
            return
        payload = bytes(buffer[FRAME_HEADER.size : end])
        del buffer[:end]
        yield kind, flags, stream, payload


def run(endpoint: str, path: str, body: bytes, rate: int, seconds: int, warmup_seconds: int) -> H2LoadResult:
    """Send `rate` requests per second on one connection. Raise `BenchmarkError` if the server cannot keep up."""
    if CA_ENV_VAR in os.environ:
        raise BenchmarkError("--rate does not support TLS")
    headers, data = encode_headers(endpoint, path), grpc_frame(body)
    first_measured, total = rate * warmup_seconds, rate * (warmup_seconds + seconds)
    window_bytes, sent, response_bytes = INITIAL_WINDOW_BYTES, 0, 0
    latencies_us: dict[int, float] = {}
    buffer = bytearray()
    host, _, port = endpoint.rpartition(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        increment = struct.pack(">I", MAX_WINDOW_BYTES - INITIAL_WINDOW_BYTES)
        connection.sendall(PREFACE + frame(SETTINGS, 0, 0) + frame(WINDOW_UPDATE, 0, 0, increment))
        start_s = time.perf_counter()
        while len(latencies_us) < total:
            can_send = sent < total and window_bytes >= len(data)
            wait_s = start_s + sent / rate - time.perf_counter() if can_send else RESPONSE_TIMEOUT_S
            if wait_s <= 0:
                stream = 2 * sent + 1
                connection.sendall(frame(HEADERS, END_HEADERS, stream, headers) + frame(DATA, END_STREAM, stream, data))
                sent, window_bytes = sent + 1, window_bytes - len(data)
            if not select.select([connection], [], [], max(wait_s, 0))[0]:
                if not can_send:
                    raise BenchmarkError(f"{endpoint} did not respond for {RESPONSE_TIMEOUT_S:g} s")
                continue
            if not (received := connection.recv(1 << 16)):
                raise BenchmarkError(f"{endpoint} closed the connection")
            elapsed_s = time.perf_counter() - start_s
            buffer += received
            for kind, flags, stream, payload in take_frames(buffer):
                if kind == DATA:
                    response_bytes += len(payload)
                elif kind == HEADERS and flags & END_STREAM:
                    latencies_us[stream // 2] = (elapsed_s - stream // 2 / rate) * 1e6
                elif kind == WINDOW_UPDATE and not stream:
                    window_bytes += int.from_bytes(payload, "big")
                elif kind in (SETTINGS, PING) and not flags & ACK:
                    connection.sendall(frame(kind, ACK, 0, payload if kind == PING else b""))
                elif kind in (RST_STREAM, GOAWAY):
                    raise BenchmarkError(f"{endpoint} refused a request, probably because {rate}/s is too much")
        duration_s = time.perf_counter() - start_s
    measured = sorted(us for request, us in latencies_us.items() if request >= first_measured)
    p50_us, p99_us = statistics.median(measured), measured[len(measured) * 99 // 100]
    return H2LoadResult(total, total / duration_s, p50_us, p99_us, response_bytes / total, failed=0)
