"""`quorate.Objects` and `quorate.AsyncObjects`: objects of a cluster of `quorate serve`, typed by their own classes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import ssl
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from random import SystemRandom
from types import MappingProxyType
from typing import Any, Concatenate, Final, Literal, ParamSpec, Self, TypedDict, TypeVar, Unpack, cast, get_type_hints
from urllib.parse import urlsplit

import msgspec

from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import Face, iterates, waits
from quorate.client.shared.config import ClientOptions, seconds_of, tls_context
from quorate.errors import (
    CallFailed,
    ClientClosed,
    Conflict,
    InvalidCommand,
    ObjectError,
    ObjectExists,
    ObjectNotFound,
    OutcomeUnknown,
    QuorateError,
    Unavailable,
)
from quorate.net.http1.client import NOT_SENT, HttpClient, Response
from quorate.net.http1.messages import TOO_MANY_CONNECTIONS
from quorate.objects.model.deferred_calls import call_request, checked_key, path_of, run_request
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import hints_of_call, kind_of, read_other
from quorate.objects.model.transaction import Transaction
from quorate.objects.protocol.request_id import MAX_TIMEOUT_S, make_request_id

O = TypeVar("O", bound=Object)  # noqa: E741
A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")

Consistency = Literal["strong", "session", "eventual"]

DEFAULT_ADDRESS: Final = "http://localhost:8000"
ENVIRONMENT: Final = "QUORATE_OBJECTS_URL"
FIRST_PAUSE_S: Final = 0.02
LONGEST_PAUSE_S: Final = 0.5
LONGEST_LEARN_PAUSE_S: Final = 60.0
SILENCE_S: Final = 1.0
"""After which a node is asked whether it is there at all.  After as much again, it is not."""
MARGIN_S: Final = 0.1
"""A node looks at its clock every 50 ms, and its answer has a way to go.  Who gives up before it comes knows less."""
MARGIN: Final = 0.03
"""The same, of a long time limit."""

REQUIRE_LEADER: Final[Mapping[str, str]] = MappingProxyType({"quorate-require-leader": "true"})
"""Makes a node without a leader refuse a request at once, so that there is time left to try the other nodes."""

PROBLEMS: Final[Mapping[str, type[QuorateError]]] = MappingProxyType(
    {
        "not_found": InvalidCommand,
        "exists": ObjectExists,
        "failed": CallFailed,
        "too_long": CallFailed,
        "conflict": Conflict,
        "unavailable": Unavailable,
        "unknown": OutcomeUnknown,
    }
)
"""Code of a problem -> what is raised.  Every other one is the caller's fault: InvalidCommand."""


class ObjectsOptions(TypedDict, total=False):
    """Further arguments of `Objects` and `AsyncObjects`."""

    timeout: float
    """Seconds that a call may take, 10 by default."""
    token: str
    """Of `objects.token_file`, where the nodes want one."""
    ca: str | os.PathLike[str]
    """PEM file of the authorities that sign the nodes' certificates; without it, those of this machine."""
    cert: str | os.PathLike[str]
    """PEM file of the client's own certificate."""
    key: str | os.PathLike[str]
    """PEM file of its key, unless that is in `cert`."""
    tls: ssl.SSLContext
    """In place of the three files."""


class _Problem(msgspec.Struct):
    """What a server answers instead."""

    code: str
    detail: str
    error: str = ""
    arguments: list[Any] = []
    attributes: dict[str, msgspec.Raw] = {}
    now_ms: int = 0


class AsyncObjects:
    """Objects of a cluster, on the running event loop.

        async with quorate.AsyncObjects("http://localhost:8000") as shop:
            await shop.call(Stock.take, "apples", 3)
            await shop.run(place_order, "ann", "apples", 3)

    `address` is the URL of one node, or of several; the others are found through it.  Without it the variable
    QUORATE_OBJECTS_URL counts, and at last port 8000 of this machine.

    A call whose answer is lost is asked for again, at another node, and takes effect once all the same.

    Each call raises what the method raised, if that was an ObjectError; CallFailed where the code failed; Refused where
    it was certainly not carried out within `timeout` seconds, and OutcomeUnknown where nobody can say.
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        **options: Unpack[ObjectsOptions],
    ) -> None:
        """Raises ValueError where the address is none, and OSError where a certificate cannot be read."""
        if unknown := options.keys() - ObjectsOptions.__annotations__.keys():
            raise TypeError(f"unknown arguments: {', '.join(sorted(unknown))}")
        if address is None:
            address = os.environ.get(ENVIRONMENT) or DEFAULT_ADDRESS
        urls = [address] if isinstance(address, str) else [*address]
        tls, token = options.get("tls"), options.get("token")
        if tls is None and options.keys() & {"ca", "cert"}:
            files = {name: value for name, value in options.items() if name in ("ca", "cert", "key")}
            tls = tls_context(cast(ClientOptions, files))
        self._nodes = [_client_of(url.strip(), tls) for each in urls for url in each.split(",")]
        if not self._nodes:
            raise ValueError(f'no address: expected a URL like "{DEFAULT_ADDRESS}", or several')
        self._tls = tls
        self._who = {"authorization": f"Bearer {token.strip()}"} if token else {}  # read from a file, say
        self._learning: asyncio.Task[None] | None = None
        self._learn_s = 0.0
        """When to ask next who the nodes are: soon again at first, because nodes may have just started."""
        self._learn_pause_s = 1.0
        self._at = 0
        """Who is asked for what only one node can do best."""
        self._reads = 0
        self._timeout_s = seconds_of(options.get("timeout", 10.0))
        self._margin_s = min(self._timeout_s / 2, max(MARGIN_S, MARGIN * self._timeout_s))
        self._token = 0
        self._clock_offset_ms = 0
        self._random = SystemRandom()
        self._asking: set[asyncio.Timeout] = set()
        self._probes: dict[HttpClient, asyncio.Task[bool]] = {}
        self._decoders: dict[Any, msgspec.json.Decoder[Any]] = {}
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """No effect the second time."""
        self._closed = True
        if self._learning is not None:
            self._learning.cancel()
        for probe in self._probes.values():
            probe.cancel()
        for node in self._nodes:
            await node.close()

    # --- calls -------------------------------------------------------------------------------

    async def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """What the method of the object returns: `call(Stock.take, "apples", 3)`."""
        path, body = call_request(method, key, args, kwargs)
        return cast(R, self._decode(method, await self._ask("POST", path, {}, body)))

    async def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """What the transaction returns: `run(place_order, "ann", "apples", 3)`."""
        path, body = run_request(function, args, kwargs)
        return cast(R, self._decode(function, await self._ask("POST", path, {}, body)))

    async def get(
        self, cls: type[O], key: str, *, consistency: Consistency = "strong", max_age: float | None = None
    ) -> O:
        """The object as it is, to look at.  Raises ObjectNotFound.

        With `max_age` it may be so many seconds old.  "session" has all that this client has written or seen, and
        "eventual" is what the asked node has.
        """
        path = path_of(kind_of(cls).name, checked_key(cls, key))
        answer = await self._read(path, consistency, max_age)
        with _fits(f"{cls.__name__} {key}"):
            return kind_of(cls).from_json(key, answer.body, int(answer.headers.get("etag", "0").strip('"')))

    async def pages(
        self, cls: type[O], *, consistency: Consistency = "strong", max_age: float | None = None
    ) -> AsyncIterator[Sequence[O]]:
        """All objects of a class, by key, some at a time."""
        described = kind_of(cls)
        path: str | None = path_of(described.name)
        while path is not None:
            answer = await self._read(path, consistency, max_age)
            page = msgspec.json.decode(answer.body, type=_Page)
            with _fits(f"an object of {cls.__name__}"):
                found = [described.from_json(each.key, each.state, each.revision) for each in page.objects]
            yield found
            path = page.next

    async def list(
        self, cls: type[O], *, consistency: Consistency = "strong", max_age: float | None = None
    ) -> AsyncIterator[O]:
        """All objects of a class, by key: `async for order in shop.list(Order)`."""
        async for page in self.pages(cls, consistency=consistency, max_age=max_age):
            for each in page:
                yield each

    async def delete(self, cls: type[Object], key: str) -> None:
        """No effect where there is none."""
        await self._ask("DELETE", path_of(kind_of(cls).name, checked_key(cls, key)), {}, b"")

    async def _read(self, path: str, consistency: Consistency, max_age: float | None) -> Response:
        """All nodes share the reads that any of them can answer."""
        headers = {"quorate-consistency": consistency if max_age is None else f"bounded; max-age={max_age:g}"}
        if headers["quorate-consistency"] == "strong":
            return await self._ask("GET", path, headers, b"")
        self._reads += 1
        return await self._ask("GET", path, {**headers, "quorate-token": str(self._token)}, b"", self._reads)

    def _decode(self, function: Callable[..., Any], answer: Response) -> Any:
        decoder = self._decoders.get(function)
        if decoder is None:
            returns = hints_of_call(function, function.__qualname__).get("return", Any)
            decoder = self._decoders[function] = msgspec.json.Decoder(returns, dec_hook=read_other)
        with _fits(f"{function.__qualname__} was carried out, and its answer"):
            return decoder.decode(answer.body)

    # --- requests ----------------------------------------------------------------------------

    async def _ask(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes, first: int | None = None
    ) -> Response:
        """The answer, from whichever node has one in time.  `first`: whom to ask first; None: who answered last."""
        if self._closed:
            raise ClientClosed("the client is closed")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        request, tries, pause_s = self._new_request(), 0, FIRST_PAUSE_S
        last: QuorateError = Unavailable("no node could be asked in time")
        may_be_done = False
        # Another try in the last moments could only make a certain answer an uncertain one.
        while (left_s := deadline_s - loop.time()) > (self._margin_s if tries else 0):
            tries += 1
            node = self._nodes[(self._at if first is None or tries > 1 else first) % len(self._nodes)]
            node_timeout_s = min(left_s - self._margin_s, MAX_TIMEOUT_S)
            if first is not None and tries < len(self._nodes):
                # This read needs no leader, but a partitioned node may never get recent enough to serve it.
                node_timeout_s = min(node_timeout_s / 2, SILENCE_S)
            own = {
                **(REQUIRE_LEADER if first is None else {}),
                **self._who,
                "content-type": "application/json",
                "idempotency-key": request,
                "quorate-attempt": "2" if may_be_done else "1",  # what was surely not done is no attempt
                "quorate-timeout": f"{node_timeout_s:.3f}",
            }
            try:
                async with asyncio.timeout_at(deadline_s) as limit:
                    doubt = loop.call_later(SILENCE_S, self._doubt, node, limit)
                    self._asking.add(limit)
                    try:
                        answer = await node.request(method, path, {**own, **headers}, body)
                    finally:
                        self._asking.remove(limit)
                        doubt.cancel()
            except OSError as error:  # a TimeoutError too
                last = Unavailable(f"{node.host}: {str(error) or 'no answer'}")
                was_sent = error.__context__ is None or NOT_SENT not in error.__context__.args
                may_be_done |= was_sent and not isinstance(error, ConnectionRefusedError)
            else:
                # An error such as "out of stock" also reveals a state that later session reads must not precede.
                self._token = max(self._token, int(answer.headers.get("quorate-token", 0)))
                if answer.status == 200:
                    self._learn_if_due(node, loop.time())
                    return answer
                problem = _problem_of(answer)
                last = _error_of(problem)
                if problem.code == "too_old" and problem.now_ms:
                    if may_be_done:
                        break  # what came of it is forgotten by now
                    # This machine's clock is wrong, or no node could be reached for a minute.
                    self._clock_offset_ms = problem.now_ms - _now_ms()
                    request = self._new_request()
                    continue
                if problem.code not in ("unavailable", "unknown"):
                    raise last
                may_be_done |= problem.code == "unknown"
                self._learn_if_due(node, loop.time())  # a node without a leader still knows the other nodes
            if first is None or tries > 1:
                self._at += 1
            if tries >= len(self._nodes):
                await asyncio.sleep(min(pause_s, max(0.0, deadline_s - loop.time())))
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        if may_be_done and method != "GET":
            raise OutcomeUnknown(f"{method} {path}: no answer within {self._timeout_s:g} s ({last})") from last
        raise last

    def _doubt(self, node: HttpClient, limit: asyncio.Timeout) -> None:
        """A call may take long.  But a machine that has lost its power, or stands still, closes no connection."""
        if limit not in self._asking or self._closed:
            return
        if node not in self._probes:
            self._probes[node] = asyncio.create_task(self._is_healthy(node))
            self._probes[node].add_done_callback(lambda _: self._probes.pop(node))
        self._probes[node].add_done_callback(partial(self._judge, node, limit))

    async def _is_healthy(self, node: HttpClient) -> bool:
        """Return whether the node responds and still has a leader, so that waiting for its response is worthwhile."""
        answer = await node.probe("/-/nodes", {**self._who, **REQUIRE_LEADER}, SILENCE_S)
        if answer is None:
            return False
        return answer.status != HTTPStatus.SERVICE_UNAVAILABLE or answer.body == TOO_MANY_CONNECTIONS.body

    def _judge(self, node: HttpClient, limit: asyncio.Timeout, probe: asyncio.Task[bool]) -> None:
        if probe.cancelled() or limit not in self._asking:
            return
        loop = asyncio.get_running_loop()
        if probe.result():
            loop.call_later(SILENCE_S, self._doubt, node, limit)
        else:
            limit.reschedule(loop.time())

    def _learn_if_due(self, node: HttpClient, now_s: float) -> None:
        if now_s >= self._learn_s and not self._closed:
            self._learn_s = now_s + self._learn_pause_s
            self._learn_pause_s = min(2 * self._learn_pause_s, LONGEST_LEARN_PAUSE_S)
            self._learning = asyncio.create_task(self._learn(node))

    async def _learn(self, node: HttpClient) -> None:
        """Where the other nodes are, in case that this one dies."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            answer = await node.request("GET", "/-/nodes", self._who)
            known = {node.url for node in self._nodes}
            for url in msgspec.json.decode(answer.body, type=_Nodes).nodes:
                if url not in known:
                    self._nodes.append(_client_of(url, self._tls))

    def _new_request(self) -> str:
        return make_request_id(_now_ms() + self._clock_offset_ms, self._random.getrandbits(64))


class Objects(Face[AsyncObjects]):
    """`AsyncObjects`, each call of which waits for its end.

        with quorate.Objects("http://localhost:8000") as shop:
            shop.call(Stock.take, "apples", 3)
            shop.run(place_order, "ann", "apples", 3)
            for order in shop.list(Order):
                print(order.key, order.customer)

    Any thread may call.
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        **options: Unpack[ObjectsOptions],
    ) -> None:
        """As `AsyncObjects`."""
        self._make_core = partial(AsyncObjects, address, **options)
        super().__init__(*self._made_anew())

    def _made_anew(self) -> tuple[AsyncObjects, Portal]:
        core, portal = self._make_core(), Portal()
        weakref.finalize(self, portal.close, core.close)
        return core, portal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Calls of other threads raise ClientClosed.  No effect the second time."""
        self.portal.close(self._core.close)

    def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """What the method of the object returns: `call(Stock.take, "apples", 3)`."""
        return self.portal.run(self._core.call(method, key, *args, **kwargs))

    def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """What the transaction returns: `run(place_order, "ann", "apples", 3)`."""
        return self.portal.run(self._core.run(function, *args, **kwargs))

    get = waits(AsyncObjects.get)
    list = iterates(AsyncObjects.pages)
    delete = waits(AsyncObjects.delete)


class _Nodes(msgspec.Struct):
    nodes: list[str]


class _Listed(msgspec.Struct):
    key: str
    revision: int
    state: msgspec.Raw


class _Page(msgspec.Struct):
    objects: list[_Listed]
    next: str | None


def _client_of(url: str, tls: ssl.SSLContext | None) -> HttpClient:
    """Raises ValueError."""
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path not in ("", "/"):
        raise ValueError(f'address {url!r}: expected a URL like "{DEFAULT_ADDRESS}"')
    if parts.scheme == "https" and tls is None:
        tls = ssl.create_default_context()
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return HttpClient(parts.hostname, port, tls if parts.scheme == "https" else None)


@contextlib.contextmanager
def _fits(what: str) -> Iterator[None]:
    """This program may have older code than the cluster, or newer."""
    try:
        yield
    except msgspec.DecodeError as error:
        raise QuorateError(f"{what} does not fit the code that this program has: {error}") from error


def _problem_of(answer: Response) -> _Problem:
    try:
        return msgspec.json.decode(answer.body, type=_Problem)
    except msgspec.DecodeError:
        if answer.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return _Problem("too_large", answer.body.decode(errors="replace").strip())
        # A proxy also says 503 when it loses a node that has the request already.
        may_be_done = answer.status >= 500 and answer.body != TOO_MANY_CONNECTIONS.body
        return _Problem(
            "unknown" if may_be_done else "unavailable", f"HTTP status {answer.status}, and no answer of Quorate's"
        )


def _error_of(problem: _Problem) -> QuorateError:
    """What the caller is to see: of the user's own errors, the class that was raised."""
    if problem.code == "not_found" and problem.error == ObjectNotFound.__name__:
        return ObjectNotFound(*problem.arguments)
    if problem.code != "object_error":
        return PROBLEMS.get(problem.code, InvalidCommand)(problem.detail)
    for kind in _derived(ObjectError):
        if kind.__name__ == problem.error:
            error = _made_again(kind, problem.arguments)
            _restore_attributes(error, problem.attributes)
            return error
    return ObjectError(f"{problem.error}: {problem.detail}")


def _made_again(kind: type[ObjectError], arguments: Sequence[Any]) -> ObjectError:
    with contextlib.suppress(Exception):
        error = kind(*arguments)
        if [*error.args] == arguments:
            return error
    # Its `__init__` makes these arguments of others, a whole sentence say.  So it is not called again.
    return kind.__new__(kind, *arguments)


def _restore_attributes(error: ObjectError, attributes: Mapping[str, msgspec.Raw]) -> None:
    """Set the attributes that the error had on the server, with their declared types where possible."""
    hints: dict[str, Any] = {}
    for declaration in [*(base.__init__ for base in reversed(type(error).__mro__)), type(error)]:  # type: ignore[misc]
        with contextlib.suppress(NameError, TypeError):
            hints.update(get_type_hints(declaration))
    for name, data in attributes.items():
        if name.startswith("__"):
            continue
        value = msgspec.json.decode(data)
        try:
            value = msgspec.json.decode(data, type=hints[name], dec_hook=read_other)
        except (KeyError, TypeError, msgspec.DecodeError):
            with contextlib.suppress(KeyError, TypeError, ValueError):
                if msgspec.json.encode(vars(error)[name]) == bytes(data):
                    continue  # the constructor has rebuilt it, with its original type
        with contextlib.suppress(AttributeError):  # a read-only property in this version of the class
            object.__setattr__(error, name, value)


def _derived(kind: type[ObjectError]) -> list[type[ObjectError]]:
    """The newest first."""
    return [each for derived in reversed(kind.__subclasses__()) for each in [*_derived(derived), derived]]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
