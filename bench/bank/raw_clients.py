"""Minimal HTTP and PostgreSQL clients for the bank workload, which leave as much CPU as possible to the servers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeAlias, cast

from bank.cases import ADD_SQL, MAX_AGE_S, READ_SQL, LatencyStats, pick_accounts
from harness.cluster import BenchmarkError

Exchange: TypeAlias = tuple[bytes, bytes]
"""The bytes to send, and bytes that the response must contain."""


class RawClient(asyncio.Protocol):
    """Base class of the minimal clients, which perform request-response exchanges sequentially on one connection."""

    def __init__(self, build_request: Callable[[], list[Exchange]], stats: LatencyStats, setup: list[Exchange]) -> None:
        """Create a client that first runs the `setup` exchanges.

        `build_request` returns the exchanges of one measured request, in reverse order, or none to stop.
        """
        self._build_request = build_request
        self._stats = stats
        self._remaining = setup[::-1]
        self._expected = b""
        self._received = b""
        self._sent_s = 0.0
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._advance()

    def start_request(self) -> None:
        self._sent_s = time.perf_counter()
        self._remaining = self._build_request() if self._sent_s < self._stats.deadline_s else []
        if self._remaining:
            self._advance()
        else:
            self._transport.close()

    def _advance(self) -> None:
        if self._remaining:
            sent, self._expected = self._remaining.pop()
            self._transport.write(sent)
        elif self.ready.done():
            self._stats.record(self._sent_s)
            self.start_request()
        else:
            self.ready.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._received = received = self._received + data if self._received else data
        if self.is_response_complete(received):
            if self._expected not in received:
                self.finished.set_exception(BenchmarkError(f"expected {self._expected!r}, found {received[:500]!r}"))
                self._transport.abort()
                return
            self._received = b""
            self._advance()

    def is_response_complete(self, received: bytes) -> bool:
        raise NotImplementedError

    def connection_lost(self, error: Exception | None) -> None:
        if not self.finished.done():
            self.finished.set_result(None)


async def run_load(
    client_class: type[RawClient],
    ports: Sequence[int],
    build_request: Callable[[], list[Exchange]],
    setup: list[Exchange],
    connections: int,
    seconds: float,
) -> LatencyStats:
    """Run `connections` clients, spread over the servers at `ports`, and return the statistics."""
    stats = LatencyStats(seconds)
    loop = asyncio.get_running_loop()
    clients = [
        (
            await loop.create_connection(
                lambda: client_class(build_request, stats, setup), "127.0.0.1", ports[number % len(ports)]
            )
        )[1]
        for number in range(connections)
    ]
    await asyncio.gather(*(client.ready for client in clients))
    stats.start()
    for client in clients:
        client.start_request()
    await asyncio.gather(*(client.finished for client in clients))
    return stats


# --- Quorate -----------------------------------------------------------------------------------


class HttpClient(RawClient):
    """A minimal HTTP/1.1 client that finds the end of a response from its content-length header or its last chunk."""

    def is_response_complete(self, received: bytes) -> bool:
        end = received.find(b"\r\n\r\n")
        length_start = received[:end].lower().find(b"content-length: ") + 16
        if length_start < 16:
            return end > 0 and received.endswith(b"\r\n0\r\n\r\n")
        return end > 0 and len(received) >= end + 4 + int(received[length_start : received.find(b"\r", length_start)])


def post(path: str, arguments: str) -> bytes:
    """Return an HTTP request that calls a method or a transaction with JSON arguments."""
    head = f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: "
    return f"{head}{len(arguments)}\r\n\r\n{arguments}".encode()


def load_quorate(
    case: str, ports: Sequence[int], connections: int, seconds: float
) -> Coroutine[Any, Any, LatencyStats]:
    def build_request() -> bytes:
        source, target = pick_accounts(case)
        if case.startswith("transfer"):
            return post("/transfer", f'{{"source":"{source}","target":"{target}","amount":1}}')
        if case in ("one", "all"):
            return post(f"/account/{source}/add", '{"amount":1}')
        level = case.removeprefix("read ") + (f"; max-age={MAX_AGE_S}" if case == "read bounded" else "")
        return f"GET /account/{source} HTTP/1.1\r\nhost: localhost\r\nquorate-consistency: {level}\r\n\r\n".encode()

    return run_load(HttpClient, ports, lambda: [(build_request(), b"HTTP/1.1 200 OK")], [], connections, seconds)


# --- PostgreSQL --------------------------------------------------------------------------------


class PostgresClient(RawClient):
    """A minimal client for version 3 of the PostgreSQL wire protocol."""

    def is_response_complete(self, received: bytes) -> bool:
        return received[-6:-1] == b"Z\0\0\0\5"  # ReadyForQuery


def encode_message(kind: bytes, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return kind + (len(content) + 4).to_bytes(4, "big") + content


SYNC = encode_message(b"S")
EXECUTE = encode_message(b"E", b"\0\0\0\0\0") + SYNC
STATEMENTS = {"add": ADD_SQL, "read": READ_SQL, "begin": "BEGIN", "commit": "COMMIT"}
SETUP_EXCHANGES = [
    (encode_message(b"", b"\0\3\0\0user\0bench\0database\0postgres\0\0"), b"R\0\0\0\x08\0\0\0\0"),
    *(
        (encode_message(b"P", f"{name}\0{statement}\0".encode(), b"\0\0") + SYNC, b"1\0\0\0\4")
        for name, statement in STATEMENTS.items()
    ),
]


def encode_execute(name: str, *values: str) -> bytes:
    """Return the messages that execute a prepared statement with text parameters."""
    texts = b"".join([len(value).to_bytes(4, "big") + value.encode() for value in values])
    count = len(values).to_bytes(2, "big")
    return encode_message(b"B", b"\0", name.encode(), b"\0\0\0", count, texts, b"\0\0") + EXECUTE


BEGIN, COMMIT = (encode_execute("begin"), b"BEGIN\0"), (encode_execute("commit"), b"COMMIT\0")


def load_postgres(
    case: str, ports: Sequence[int], connections: int, seconds: float
) -> Coroutine[Any, Any, LatencyStats]:
    def build_request() -> list[Exchange]:
        """Return the exchanges of one request, in reverse order."""
        source, target = pick_accounts(case)
        if case.startswith("transfer"):
            # Lock the rows in a consistent order to avoid deadlocks.
            changes = sorted([(source, "-1"), (target, "1")])
            return [COMMIT, *((encode_execute("add", *change), b"UPDATE 1\0") for change in changes), BEGIN]
        if case in ("one", "all"):
            return [(encode_execute("add", source, "1"), b"UPDATE 1\0")]
        return [(encode_execute("read", source), b"SELECT 1\0")]

    return run_load(PostgresClient, ports, build_request, SETUP_EXCHANGES, connections, seconds)
