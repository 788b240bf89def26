"""Clients without a library.  They share the cores with the servers, so they do as little as they can."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeAlias, cast

from bank.cases import ADD, MAX_AGE_S, READ, Tally, accounts
from harness.cluster import BenchmarkError

Exchange: TypeAlias = tuple[bytes, bytes]
"""What is sent, and what the answer has to show."""


class Client(asyncio.Protocol):
    """One exchange after another."""

    def __init__(self, make: Callable[[], list[Exchange]], tally: Tally, first: list[Exchange]) -> None:
        """`make` gives what together is one request of the load.  `first` prepares the connection."""
        self._make = make
        self._tally = tally
        self._left = first[::-1]
        self._expected = b""
        self._received = b""
        self._asked_s = 0.0
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._go_on()

    def begin(self) -> None:
        self._asked_s = time.perf_counter()
        if self._asked_s >= self._tally.until_s:
            self._transport.close()
        else:
            self._left = self._make()
            self._go_on()

    def _go_on(self) -> None:
        if self._left:
            sent, self._expected = self._left.pop()
            self._transport.write(sent)
        elif self.ready.done():
            self._tally.answered(self._asked_s)
            self.begin()
        else:
            self.ready.set_result(None)

    def data_received(self, data: bytes) -> None:
        self._received = received = self._received + data if self._received else data
        if self.is_whole(received):
            if self._expected not in received:
                self.ended.set_exception(BenchmarkError(f"expected {self._expected!r}, found {received[:500]!r}"))
                self._transport.abort()
                return
            self._received = b""
            self._go_on()

    def is_whole(self, received: bytes) -> bool:
        raise NotImplementedError

    def connection_lost(self, error: Exception | None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


async def load(
    kind: type[Client],
    ports: Sequence[int],
    make: Callable[[], list[Exchange]],
    first: list[Exchange],
    connections: int,
    seconds: float,
) -> Tally:
    """`ports`: of the servers, among which the clients are spread."""
    tally = Tally(seconds)
    loop = asyncio.get_running_loop()
    clients = [
        (await loop.create_connection(lambda: kind(make, tally, first), "127.0.0.1", ports[number % len(ports)]))[1]
        for number in range(connections)
    ]
    await asyncio.gather(*(client.ready for client in clients))
    tally.begin()
    for client in clients:
        client.begin()
    await asyncio.gather(*(client.ended for client in clients))
    return tally


# --- Quorate -----------------------------------------------------------------------------------


class HttpClient(Client):
    def is_whole(self, received: bytes) -> bool:
        end = received.find(b"\r\n\r\n")
        begin = received.find(b"content-length: ") + 16
        return end > 0 and len(received) >= end + 4 + int(received[begin : received.find(b"\r", begin)])


def load_quorate(case: str, ports: Sequence[int], connections: int, seconds: float) -> Coroutine[Any, Any, Tally]:
    def post(path: str, arguments: str) -> bytes:
        head = f"POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: "
        return f"{head}{len(arguments)}\r\n\r\n{arguments}".encode()

    def make() -> bytes:
        source, target = accounts(case)
        if case.startswith("transfer"):
            return post("/transfer", f'{{"source":"{source}","target":"{target}","amount":1}}')
        if case in ("one", "all"):
            return post(f"/account/{source}/add", '{"amount":1}')
        level = case.removeprefix("read ") + (f"; max-age={MAX_AGE_S}" if case == "read bounded" else "")
        return f"GET /account/{source} HTTP/1.1\r\nhost: localhost\r\nquorate-consistency: {level}\r\n\r\n".encode()

    return load(HttpClient, ports, lambda: [(make(), b"HTTP/1.1 200 OK")], [], connections, seconds)


# --- PostgreSQL --------------------------------------------------------------------------------


class PostgresClient(Client):
    """PostgreSQL's protocol, version 3."""

    def is_whole(self, received: bytes) -> bool:
        return received[-6:-1] == b"Z\0\0\0\5"  # ReadyForQuery


def message(kind: bytes, *parts: bytes) -> bytes:
    content = b"".join(parts)
    return kind + (len(content) + 4).to_bytes(4, "big") + content


SYNC = message(b"S")
EXECUTE = message(b"E", b"\0\0\0\0\0") + SYNC
STATEMENTS = {"add": ADD, "read": READ, "begin": "BEGIN", "commit": "COMMIT"}
FIRST = [
    (message(b"", b"\0\3\0\0user\0bench\0database\0postgres\0\0"), b"R\0\0\0\x08\0\0\0\0"),
    *(
        (message(b"P", f"{name}\0{statement}\0".encode(), b"\0\0") + SYNC, b"1\0\0\0\4")
        for name, statement in STATEMENTS.items()
    ),
]


def execute(name: str, *values: str) -> bytes:
    """A prepared statement, with values as text."""
    texts = b"".join([len(value).to_bytes(4, "big") + value.encode() for value in values])
    count = len(values).to_bytes(2, "big")
    return message(b"B", b"\0", name.encode(), b"\0\0\0", count, texts, b"\0\0") + EXECUTE


BEGIN, COMMIT = (execute("begin"), b"BEGIN\0"), (execute("commit"), b"COMMIT\0")


def load_postgres(case: str, ports: Sequence[int], connections: int, seconds: float) -> Coroutine[Any, Any, Tally]:
    def make() -> list[Exchange]:
        """The last one comes first."""
        source, target = accounts(case)
        if case.startswith("transfer"):
            # In one order everywhere, or two would wait for each other.
            changes = sorted([(source, "-1"), (target, "1")])
            return [COMMIT, *((execute("add", *change), b"UPDATE 1\0") for change in changes), BEGIN]
        if case in ("one", "all"):
            return [(execute("add", source, "1"), b"UPDATE 1\0")]
        return [(execute("read", source), b"SELECT 1\0")]

    return load(PostgresClient, ports, make, FIRST, connections, seconds)
