"""A request as its handler sees it, and what it may be answered with."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, TypeAlias

import msgspec

from quorate.security.principal import ANYBODY, Principal


class Request(msgspec.Struct, frozen=True):
    """It has come whole."""

    method: str
    path: str
    """As it came, percent-encoded, without the query."""
    query: str = ""
    headers: Mapping[str, str] = {}
    """By names in lower case; of a name that came more than once, all values with ", " between them."""
    body: bytes = b""
    principal: Principal = ANYBODY
    """As far as TLS tells."""
    host: str = ""
    """The client's address."""
    port: int = 0
    """And its port: one for each connection."""
    hold: Callable[[int], None] = lambda size_bytes: None
    """Whoever keeps much for the answer says how much.  Who reads slowest is cut off when it is too much for all."""


class Answer(msgspec.Struct, frozen=True, gc=False):
    """A whole answer."""

    status: HTTPStatus
    content_type: str
    body: bytes
    headers: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class Stream:
    """An answer of any length, status 200.

    An error in the middle cuts the connection, so that the client sees that the end is
    missing.  A generator is closed in the end, early where the client goes.
    """

    content_type: str
    chunks: AsyncIterator[bytes]
    headers: tuple[tuple[str, str], ...] = ()
    ended: Callable[[], None] = lambda: None
    """Called in the end.  Where the client has gone before the first chunk, a generator never begins, and cannot see to
    its end itself."""


class Coming:
    """A whole answer that is told later, once, by whoever has it.  No task waits: one costs more than most answers."""

    __slots__ = ("_answer", "_take")

    def __init__(self) -> None:
        self._answer: Answer | None = None
        self._take: Callable[[Answer], None] | None = None

    def tell(self, answer: Answer) -> None:
        """Raises nothing."""
        if self._take is None:
            self._answer = answer
        else:
            self._take(answer)

    def give_to(self, take: Callable[[Answer], None]) -> None:
        """The connection's side.  `take` raises nothing."""
        if self._answer is None:
            self._take = take
        else:
            take(self._answer)

    def __await__(self) -> Generator[Any, None, Answer]:
        """For servers that have a task for each answer."""
        told: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        self.give_to(lambda answer: None if told.done() else told.set_result(answer))
        return told.__await__()


class BadRequest(Exception):
    """A handler's: the request makes no sense; the message says what is wrong with it."""


Reply: TypeAlias = Answer | Stream
Answering: TypeAlias = Reply | Awaitable[Reply]


def json_answer(body: Any, status: HTTPStatus = HTTPStatus.OK) -> Answer:
    return Answer(status, "application/json", msgspec.json.format(msgspec.json.encode(body), indent=2) + b"\n")


def text_answer(text: str, status: HTTPStatus = HTTPStatus.OK) -> Answer:
    return Answer(status, "text/plain; charset=utf-8", text.encode())


def bad_request(error: BadRequest) -> Answer:
    return json_answer({"problem": str(error)}, HTTPStatus.BAD_REQUEST)


TOO_MANY_CONNECTIONS: Final = text_answer("too many connections; try again\n", HTTPStatus.SERVICE_UNAVAILABLE)
"""The server has not looked at the request."""
