"""Objects over HTTP: JSON in, JSON out, problems as RFC 9457 has them.

    POST   /stock/apples/take     a method; its arguments by name in a JSON object
    POST   /place_order           a transaction
    GET    /stock/apples          the object's fields
    GET    /stock                 the objects of a class, in pages: ?after=KEY&limit=100
    DELETE /stock/apples
    GET    /openapi.json          all of this, described
    GET    /-/nodes               where all nodes are
    GET    /                      a page to try it

Headers of a request, all of them optional:

    idempotency-key: 1766348326123-5f0c2e9ab1     the same for each retry; timestamped, or opaque such as a UUID
    quorate-consistency: bounded; max-age=0.5     of a GET: strong, bounded, session or eventual
    quorate-token: 17                             of a client's last answer, for its session
    quorate-timeout: 2.5                          seconds
    quorate-require-leader: true                  fail at once, instead of waiting, if this node has no leader
    authorization: Bearer TOKEN                   where `objects.token_file` is set

An answer has `quorate-token`, and `quorate-consistency` with the level that it had and how old it may be, in seconds.
The `etag` of an object is its revision.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache, partial
from http import HTTPStatus
from types import MappingProxyType
from typing import Any, Final, Protocol
from urllib.parse import parse_qsl, quote, unquote

import msgspec

from quorate.net.http1.messages import Answer, Answering, Coming, Request, json_answer
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.objects.model.deferred_calls import MAX_KEY_BYTES
from quorate.objects.protocol.messages import Call, Catalogue, ObjectName, Problem
from quorate.objects.protocol.request_id import MAX_TIMEOUT_S
from quorate.security.principal import OBSERVER_DENIED, Principal, Proof
from quorate.services.api import DoorConfig, Freshness, Level
from quorate.services.objects.audit import audited
from quorate.services.objects.execution.result import Outcome, outcome_of, unavailable
from quorate.web import read_page

_log = logging.getLogger(__name__)

DEFAULT_TIMEOUT_S: Final = 10.0
KEEP_ALIVE_S: Final = 75.0
DRAIN_S: Final = 1.0
"""For callers to get their answers when the node stops."""
MAX_PAGE: Final = 1_000
LISTS_AT_ONCE: Final = 2
"""Of each level: strong ones wait while nobody leads, and others need not wait with them."""
LOOKED_AT_ONCE: Final = 50
"""Objects of a list in one turn of the loop: about a millisecond's work."""

STATUS: Final[Mapping[str, HTTPStatus]] = MappingProxyType(
    {
        "object_error": HTTPStatus.CONFLICT,
        "exists": HTTPStatus.CONFLICT,
        "not_found": HTTPStatus.NOT_FOUND,
        "invalid": HTTPStatus.BAD_REQUEST,
        "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
        "too_old": HTTPStatus.BAD_REQUEST,
        "failed": HTTPStatus.INTERNAL_SERVER_ERROR,
        "too_long": HTTPStatus.INTERNAL_SERVER_ERROR,
        "conflict": HTTPStatus.SERVICE_UNAVAILABLE,
        "unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
        "unknown": HTTPStatus.GATEWAY_TIMEOUT,
        "unauthorized": HTTPStatus.UNAUTHORIZED,
        "forbidden": HTTPStatus.FORBIDDEN,
        "unsupported": HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        "misdirected": HTTPStatus.MISDIRECTED_REQUEST,
        "method_not_allowed": HTTPStatus.METHOD_NOT_ALLOWED,
    }
)
"""Code of a problem -> the answer's status."""

LOOPBACK_HOSTS: Final = frozenset({"localhost", "127.0.0.1", "[::1]", "::1"})


_LOOK: Final = Call("", b"{}")
"""It tells the fields."""


class Engine(Protocol):
    """What carries requests out: `quorate.services.objects.frontend.ObjectsDoor`."""

    @property
    def catalogue(self) -> Catalogue | None:
        """None until the code is loaded."""
        ...

    def has_leader(self) -> bool:
        """Return whether this node knows a leader."""
        ...

    def ask(
        self,
        target: ObjectName,
        call: Call,
        tell: Callable[[Outcome], None],
        *,
        again: bool = False,
        freshness: Freshness | None = None,
        deadline_s: float = DEFAULT_TIMEOUT_S,
    ) -> None: ...

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        *,
        request: str = "",
        again: bool = False,
        deadline_s: float = DEFAULT_TIMEOUT_S,
    ) -> Outcome: ...

    async def list(self, kind: str, after_key: str = "", limit: int = 100, freshness: Freshness = ...) -> Any: ...

    async def delete(
        self, target: ObjectName, *, request: str = "", again: bool = False, deadline_s: float = DEFAULT_TIMEOUT_S
    ) -> Outcome: ...


class _Refused(Exception):
    """The request makes no sense."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.problem = Problem(code, "BadRequest", message)


class _Manner:
    """How a call is to be carried out, as far as the headers of its request say."""

    __slots__ = ("again", "headers", "key", "timeout_s")

    def __init__(self, request: Request) -> None:
        """Raises _Refused."""
        self.headers = request.headers
        self.key = _request_id(request)
        self.again = _is_repeated(request)
        self.timeout_s = _timeout_s(request)


class HttpFront:
    """Listens for callers of objects."""

    def __init__(
        self, engine: Engine, config: DoorConfig, holder_of: Callable[[str], str | None] | None = None
    ) -> None:
        """`holder_of` a token, None for one that nobody has.  Without it, whoever can connect may call."""
        self._engine = engine
        self._holder_of = holder_of
        self._config = config
        self._only_local = config.host in LOOPBACK_HOSTS
        options = HttpOptions(config.max_connections, config.max_frame_bytes, KEEP_ALIVE_S, answer_s=None)
        self._server = HttpServer(audited(self._answer, config.audit, self._who), options, config.turns)
        self._pages = read_page("objects")
        """No class has a name that begins with a dash, as their paths do."""
        self._lists = {level: asyncio.Semaphore(LISTS_AT_ONCE) for level in Level}
        self._manner: _Manner | None = None
        """Of the last call.  The next one mostly has the same headers (`quorate.net.http1.fast_path.PlainReader`)."""

    async def start(self) -> None:
        """Raises OSError where the address cannot be listened on."""
        config = self._config
        await self._server.start(config.host, config.port, config.credentials, start_serving=False)

    async def open(self) -> None:
        await self._server.start_serving()

    async def stop(self) -> None:
        await self._server.stop(DRAIN_S)

    @property
    def port(self) -> int:
        return self._server.port

    def _nodes(self) -> list[str]:
        """Where members serve callers, as far as they have ever come."""
        config = self._config
        known = [member.client for member in config.cluster.members()] if config.cluster is not None else []
        # One that was given port 0 knows its port only now.
        others = [client for client in known if client and not client.endswith(":0")]
        scheme = "http" if config.credentials is None else "https"
        host = f"[{config.host}]" if ":" in config.host else config.host
        return [f"{scheme}://{client}" for client in others or [f"{host}:{self.port}"]]

    def _answer(self, request: Request) -> Answering:
        try:
            if request.principal.is_observer:
                raise _Refused("unauthorized", OBSERVER_DENIED)
            if request.method == "POST":
                manner = self._manner
                if manner is None or request.headers is not manner.headers or self._holder_of is not None:
                    self._check(request)
                    manner = self._manner = _Manner(request)
                return self._refusal_without_leader(request) or self._post(request, manner)
            self._check(request)
            if refusal := self._refusal_without_leader(request):
                return refusal
            if request.method in ("GET", "HEAD"):
                return self._get(request)
            if request.method == "DELETE":
                return self._delete(request)
            raise _Refused("method_not_allowed", f"{request.method}: there are GET, POST and DELETE")
        except _Refused as error:
            if error.problem.code == "unauthorized" and (audit := self._config.audit) is not None:
                call, origin = f"{request.method} {request.path}", f"{request.host}:{request.port}"
                audit.refuse("objects", request.principal, origin, call, "unauthorized")
            return problem_answer(error.problem)

    def _holder(self, request: Request) -> str | None:
        """Of the request's token."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        return self._holder_of(token.strip()) if self._holder_of is not None and scheme.lower() == "bearer" else None

    def _who(self, request: Request) -> Principal:
        holder = self._holder(request)
        return request.principal if holder is None else Principal(holder, Proof.TOKEN)

    def _check(self, request: Request) -> None:
        """A page of another site must not use the reader's browser to change things here.  Raises _Refused."""
        host = request.headers.get("host", "")
        name = host if host.endswith("]") else host.rpartition(":")[0] or host
        if self._only_local and name.lower() not in LOOPBACK_HOSTS and not name.endswith(".localhost"):
            raise _Refused("misdirected", f"this node listens on this machine only, and is not {name}")
        if self._holder_of is not None and self._holder(request) is None and request.path not in self._pages:
            raise _Refused("unauthorized", "callers need a token: -H 'authorization: Bearer TOKEN'")
        kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if request.method == "POST" and kind != "application/json":
            raise _Refused("unsupported", "say that the arguments are JSON: -H 'content-type: application/json'")

    def _refusal_without_leader(self, request: Request) -> Answer | None:
        """Return a 503 response if the caller would rather try another node than wait here for a leader."""
        if request.headers.get("quorate-require-leader") != "true" or self._engine.has_leader():
            return None
        return _answer_of(unavailable("this node has no leader"))

    # --- requests ----------------------------------------------------------------------------

    def _get(self, request: Request) -> Answering:
        if page := self._pages.get(request.path):
            return page
        if request.path == "/openapi.json":
            return Answer(HTTPStatus.OK, "application/json", self._catalogue().schema)
        if request.path == "/-/nodes":
            return json_answer({"nodes": self._nodes()})
        parts = _parts(request.path)
        freshness = _freshness(request)
        if len(parts) == 2:
            target = self._target(parts)
            self._check_allowed(target.kind, "read")
            return self._ask(target, _LOOK, False, freshness, _timeout_s(request))
        if len(parts) == 1:
            self._target([*parts, "-"])
            self._check_allowed(parts[0], "list")
            return self._list(parts[0], dict(parse_qsl(request.query)), freshness, _timeout_s(request))
        raise _Refused("not_found", f"nothing is at {request.path}: a method is called with POST")

    def _post(self, request: Request, manner: _Manner) -> Answering:
        parts = _parts(request.path)
        if len(parts) == 3 and parts[2]:
            target = self._target(parts)
            if parts[2][0] == "_":
                raise _Refused(
                    "not_found", f"{parts[0]} has no public method {parts[2]}: only tasks can call private ones"
                )
            call = Call(parts[2], request.body or b"{}", manner.key)
            return self._ask(target, call, manner.again, None, manner.timeout_s)
        if len(parts) == 1:
            if parts[0] not in (known := self._catalogue().transactions):
                raise _Refused("not_found", f"there is no transaction {parts[0]}; there are {_names(known)}")
            work = self._engine.run(
                parts[0],
                request.body or b"{}",
                request=manner.key,
                again=manner.again,
                deadline_s=manner.timeout_s,
            )
            return _told(work)
        raise _Refused("not_found", f"POST {request.path}: expected /CLASS/KEY/METHOD or /TRANSACTION")

    def _ask(
        self, target: ObjectName, call: Call, again: bool, freshness: Freshness | None, timeout_s: float
    ) -> Coming:
        coming = Coming()
        tell = partial(_tell, coming)
        try:
            self._engine.ask(target, call, tell, again=again, freshness=freshness, deadline_s=timeout_s)
        except ValueError as error:
            coming.tell(_no_id(error))
        return coming

    def _delete(self, request: Request) -> Answering:
        parts = _parts(request.path)
        if len(parts) != 2:
            raise _Refused("not_found", f"DELETE {request.path}: expected /CLASS/KEY")
        target, manner = self._target(parts), _Manner(request)
        self._check_allowed(target.kind, "delete")
        return _told(self._engine.delete(target, request=manner.key, again=manner.again, deadline_s=manner.timeout_s))

    async def _list(self, kind: str, query: dict[str, str], freshness: Freshness, timeout_s: float) -> Answer:
        limit = query.get("limit", "100")
        if not limit.isascii() or not limit.isdigit() or len(limit) > 9 or not 1 <= int(limit) <= MAX_PAGE:
            return problem_answer(Problem("invalid", "BadRequest", f"limit={limit}: must be from 1 to {MAX_PAGE}"))
        try:
            async with asyncio.timeout(timeout_s), self._lists[freshness.level]:
                return await self._make_list(kind, query.get("after", ""), int(limit), freshness)
        except TimeoutError:
            return _answer_of(unavailable("the deadline came first"))

    async def _make_list(self, kind: str, after: str, limit: int, freshness: Freshness) -> Answer:
        page = await self._engine.list(kind, after, limit, freshness)
        # At least as new as the list.
        session = Freshness(Level.SESSION, token=page.outcome.token)
        states: list[Outcome] = []
        while len(states) < len(page.keys):
            some = page.keys[len(states) : len(states) + LOOKED_AT_ONCE]
            states += await asyncio.gather(
                *(outcome_of(partial(self._look, ObjectName(kind, key), session)) for key in some)
            )
        for state in states:
            if state.problem is not None and state.problem.code != "not_found":
                return _answer_of(state)  # rather than a list in which one is missing
        objects = [
            {"key": key, "revision": state.revision, "state": msgspec.Raw(state.answer)}
            for key, state in zip(page.keys, states, strict=True)
            if state.revision  # else it was deleted meanwhile
        ]
        more = f"/{kind}?after={quote(page.keys[-1], safe='')}&limit={limit}" if page.has_more else None
        return _answer(msgspec.json.encode({"objects": objects, "next": more}), page.outcome)

    def _look(self, target: ObjectName, freshness: Freshness, tell: Callable[[Outcome], None]) -> None:
        self._engine.ask(target, _LOOK, tell, freshness=freshness)

    # --- what there is -----------------------------------------------------------------------

    def _catalogue(self) -> Catalogue:
        """Raises _Refused."""
        catalogue = self._engine.catalogue
        if catalogue is None:
            raise _Refused("unavailable", "this node is still loading its classes, or cannot: its log says why")
        return catalogue

    def _check_allowed(self, kind: str, operation: str) -> None:
        """Raise _Refused if the class disables this generic operation."""
        if (kind, operation) in self._catalogue().disabled:
            raise _Refused(
                "forbidden", f"the class {kind} does not allow callers to {operation} objects: use its methods"
            )

    def _target(self, parts: list[str]) -> ObjectName:
        """Raises _Refused."""
        if parts[0] not in (known := (catalogue := self._catalogue()).kinds):
            if parts[0] in catalogue.transactions:
                raise _Refused("not_found", f"{parts[0]} is a transaction: it is run with POST /{parts[0]}")
            raise _Refused("not_found", f"there is no class {parts[0]}; there are {_names(known)}")
        if not parts[1]:
            raise _Refused("not_found", f"an object of {parts[0]} needs a key: /{parts[0]}/KEY")
        if len(parts[1]) > MAX_KEY_BYTES // 4 and (size := len(parts[1].encode())) > MAX_KEY_BYTES:
            raise _Refused("invalid", f"the key of an object has at most {MAX_KEY_BYTES} bytes, not {size}")
        return ObjectName(parts[0], parts[1])


def _names(known: tuple[str, ...]) -> str:
    return ", ".join(known) or "none"


def _parts(path: str) -> list[str]:
    """Raises _Refused."""
    parts = path.split("/")[1:]
    try:
        return [unquote(part, errors="strict") for part in parts] if "%" in path else parts
    except UnicodeDecodeError as error:
        raise _Refused("invalid", f"{path}: what is percent-encoded must be UTF-8") from error


def _request_id(request: Request) -> str:
    """As the caller has it: the draft of the header wants quotes, and few programs send them.  Empty: there is none."""
    return request.headers.get("idempotency-key", "").strip('"')


def _is_repeated(request: Request) -> bool:
    """Unless the client says that this is its first attempt, a key may have been here before."""
    return "idempotency-key" in request.headers and request.headers.get("quorate-attempt") != "1"


def _timeout_s(request: Request) -> float:
    """Raises _Refused."""
    text = request.headers.get("quorate-timeout")
    return DEFAULT_TIMEOUT_S if text is None else _seconds("quorate-timeout", text, MAX_TIMEOUT_S)


def _freshness(request: Request) -> Freshness:
    """Raises _Refused."""
    level, max_age_ms = _level_of(request.headers.get("quorate-consistency", "strong"))
    token = request.headers.get("quorate-token", "0")
    if not token.isascii() or not token.isdigit() or len(token) > 19:
        raise _Refused("invalid", f"quorate-token: {token}: must be what the last answer had")
    return Freshness(level, max_age_ms, int(token))


@lru_cache(maxsize=64)
def _level_of(text: str) -> tuple[Level, int]:
    """(level, greatest age in milliseconds).  Raises _Refused."""
    name, _, option = (part.strip() for part in text.partition(";"))
    try:
        level = Level(name)
    except ValueError:
        known = ", ".join(level.value for level in Level)
        raise _Refused("invalid", f"quorate-consistency: {name}: there are {known}") from None
    max_age_ms = 0
    if level is Level.BOUNDED:
        if not option.startswith("max-age="):
            raise _Refused("invalid", "quorate-consistency: bounded needs an age, as in `bounded; max-age=0.5`")
        max_age_ms = int(_seconds("max-age", option.removeprefix("max-age="), 1e6) * 1000)
    return level, max_age_ms


def _seconds(name: str, text: str, most: float) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value <= most:
        raise _Refused("invalid", f"{name}: {text}: must be seconds, from 0 to {most:g}")
    return value


def _tell(coming: Coming, outcome: Outcome) -> None:
    """Whoever has the outcome has other work: nothing is raised."""
    try:
        answer = _answer_of(outcome)
    except Exception as error:
        _log.error("an answer cannot be told: %r", outcome, exc_info=error)
        answer = problem_answer(Problem("failed", type(error).__name__, "the answer cannot be told: the log says why"))
    coming.tell(answer)


async def _told(coming: Awaitable[Outcome]) -> Answer:
    try:
        return _answer_of(await coming)
    except ValueError as error:
        return _no_id(error)


def _no_id(error: ValueError) -> Answer:
    return problem_answer(Problem("invalid", "BadRequest", f"idempotency-key: {error}"))


def _answer_of(outcome: Outcome) -> Answer:
    return (
        _answer(outcome.answer, outcome) if outcome.problem is None else problem_answer(outcome.problem, outcome.token)
    )


def _answer(body: bytes, outcome: Outcome) -> Answer:
    headers = _headers_of(outcome.token, outcome.level, outcome.age_ms, outcome.revision)
    return Answer(HTTPStatus.OK, "application/json", (body or b"null") + b"\n", headers)


@lru_cache(maxsize=64)
def _headers_of(token: int, level: Level, age_ms: int | None, revision: int) -> tuple[tuple[str, str], ...]:
    """Calls that were committed together have the same."""
    age = "" if age_ms is None else f"; age={age_ms / 1000:g}"
    return (
        ("quorate-token", str(token)),
        ("quorate-consistency", f"{level.value}{age}"),
        *((("etag", f'"{revision}"'),) if revision else ()),
    )


def problem_answer(problem: Problem, token: int = 0) -> Answer:
    """Return an RFC 9457 error response. An error that is based on stored state has that state's session token."""
    status = STATUS.get(problem.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    document = {
        "type": f"urn:quorate:problem:{problem.code}",
        "title": status.phrase,
        "status": status.value,
        "detail": problem.message,
        "code": problem.code,
        "error": problem.name,
        **msgspec.json.decode(problem.details),
    }
    headers: tuple[tuple[str, str], ...] = (("quorate-token", str(token)),) if token else ()
    if status is HTTPStatus.UNAUTHORIZED:
        headers += (("www-authenticate", "Bearer"),)
    return Answer(status, "application/problem+json", msgspec.json.encode(document) + b"\n", headers)
