"""The console: the page of a cluster, and what it asks its node.

    GET  /                 the page; its other files are under /-/
    POST /-/login          {"link": ...} or {"token": ...}: a cookie and two keys (`node.security.browser_sessions`)
    POST /-/logout
    GET  /-/link           a link that logs in at another node
    GET  /-/stream         what changes (`node.admin.status_stream`)
    GET  /-/data           ?service=etcd&view=entries&path=...: a service's data (`services.common.browse`)
    POST /delete           {"service": "etcd", "path": ...}
    POST /unlock           {"service": "etcd", "path": ..., "token": 812}

The files are for everybody, and all else is for those whom the gate lets in.  Observers see the names of keys and who
holds what.  Values are for operators, as backups are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec
from msgspec.structs import replace

from quorate.net.http1.messages import Answer, Answering, BadRequest, Request, Stream, json_answer, text_answer
from quorate.node.admin.status_stream import MAX_PAGES, Lookout
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import KEY, RIGHTS, Gate, Right, Visitor, cookie_name, cookie_of
from quorate.node.security.browser_sessions import STAY_S
from quorate.security.principal import ANYBODY
from quorate.services.common.browse import Showcase, as_bytes
from quorate.web import read_page

Body = dict[str, Any] | None

KEPT_MS: Final = 1_000
"""A view is computed at most once in this time, however many pages request it."""
MAX_KEPT: Final = 100
MAX_LOOKING: Final = 4
"""Requests for data that are answered at a time.  Each takes about a millisecond of each turn of the loop."""


class _Credentials(msgspec.Struct, forbid_unknown_fields=True):
    link: str = ""
    token: str = ""


class _Deletion(msgspec.Struct, forbid_unknown_fields=True):
    service: str
    path: str


class _Unlock(msgspec.Struct, forbid_unknown_fields=True):
    service: str
    path: str
    token: int


class Console:
    """Of one node."""

    def __init__(
        self,
        gate: Gate,
        lookout: Lookout,
        groups: Callable[[], Sequence[ReplicatedGroup]],
        hello: Mapping[str, Any],
        now_ms: Callable[[], int],
        audit: AuditLog | None,
    ) -> None:
        """`hello`: what a page should know of its node."""
        self._gate = gate
        self._lookout = lookout
        self._groups = groups
        self._hello = hello
        self._now_ms = now_ms
        self._audit = audit
        self._files = read_page("console")
        self._kept: dict[tuple[str, ...], tuple[int, int, Answer]] = {}
        """Cached responses by query: the expiry time, the log position that the response reflects, and the response."""
        self._looking = asyncio.Semaphore(MAX_LOOKING)

    def greet(self, request: Request) -> Answering | None:
        """What everybody may ask; None: it is something else."""
        path = request.path
        if request.method in ("GET", "HEAD") and path in self._files:
            return self._files[path]
        if request.method != "POST" or path not in ("/-/login", "/-/logout"):
            return None
        if (refusal := self._gate.refusal(request)) is not None:
            return refusal
        return self._log_in(request) if path == "/-/login" else _log_out(request)

    def show(self, request: Request, visitor: Visitor) -> Answering | None:
        """What those may ask who may look; None: it is something else."""
        if request.method != "GET" or request.path not in ("/-/link", "/-/stream", "/-/data"):
            return None
        if (refusal := self._gate.refusal(request)) is not None:
            return refusal
        if request.path == "/-/link":
            return json_answer({"link": self._gate.badges.link_for(cookie_of(request), request.headers.get(KEY, ""))})
        if request.path == "/-/data":
            return self._look(dict(parse_qsl(request.query)), visitor.right >= Right.CHANGE)
        if self._lookout.pages >= MAX_PAGES:
            return text_answer("too many pages are open\n", HTTPStatus.SERVICE_UNAVAILABLE)
        # The stream is asked for with the key of who only looks, whatever else its holder may do.
        held = self._gate.badges.holder_of(cookie_of(request), request.headers.get(KEY, ""))
        most = visitor.right if held is None else max(visitor.right, RIGHTS[held.kind])
        who = {"user": visitor.principal.name, "may_change": most >= Right.CHANGE}
        return Stream("text/event-stream", self._lookout.follow({**self._hello, **who}))

    # --- who it is ---------------------------------------------------------------------------

    def _log_in(self, request: Request) -> Answer:
        given = _read(request.body, _Credentials)
        login = self._gate.badges.log_in(given.link, given.token)
        if login is None:
            if self._audit is not None:
                self._audit.refuse("admin", ANYBODY, request.host, "POST /-/login", "unauthorized")
            return json_answer({"problem": "the link or token is wrong, too old, or was used"}, HTTPStatus.UNAUTHORIZED)
        answer = json_answer({"look": login.look, "change": login.change})
        return replace(answer, headers=(_cookie(request, login.cookie, STAY_S),))

    # --- data --------------------------------------------------------------------------------

    async def _look(self, query: Mapping[str, str], sees_values: bool) -> Answer:
        """Return a view that reflects every write applied before this request.

        A page requests a view again only after the next write, so it would show an outdated response indefinitely.
        """
        asked = tuple(query.get(name, "") for name in ("service", "view", "path", "after", "search"))
        key, needed = (*asked, str(sees_values)), self._position(asked[0])
        until_ms, position, _ = self._kept.get(key, (0, needed, None))
        if position < needed and (wait_ms := until_ms - self._now_ms()) > 0:
            await asyncio.sleep(wait_ms / 1000)
        async with self._looking:
            until_ms, position, kept = self._kept.get(key, (0, 0, None))
            if kept is not None and position >= needed and self._now_ms() < until_ms:
                return kept
            return await self._show_data(key, sees_values)

    def _position(self, service: str) -> int:
        return next((group.applied_position for group in self._groups() if group.service_name == service), 0)

    async def _show_data(self, key: tuple[str, ...], sees_values: bool) -> Answer:
        service, view, path, after, search, _ = key
        now_ms, position = self._now_ms(), self._position(service)
        case = self._showcase(service)
        found: Awaitable[Any]
        match view:
            case "entries":
                found = case.entries(as_bytes(path), as_bytes(after), as_bytes(search))
            case "item":
                found = case.item(as_bytes(path), sees_values)
            case "locks":
                found = case.lines()
            case "sessions":
                found = case.sessions()
            case _:
                raise BadRequest(f"view={view!r}: there are entries, item, locks and sessions")
        answer = Answer(HTTPStatus.OK, "application/json", msgspec.json.encode(await found))
        if view != "item":  # which is large, and seldom asked for twice
            if len(self._kept) >= MAX_KEPT:
                self._kept.clear()
            self._kept[key] = now_ms + KEPT_MS, position, answer
        return answer

    def _showcase(self, service: str) -> Showcase:
        """Raises BadRequest."""
        for group in self._groups():
            if group.service_name == service and (case := group.door.showcase()) is not None:
                return case
        raise BadRequest(f"there is no service {service!r} with data to show")

    async def delete(self, body: Body) -> Answer:
        """`POST /delete`, for operators."""
        try:
            asked = msgspec.convert(body or {}, _Deletion)
        except msgspec.ValidationError as error:
            raise BadRequest(str(error)) from error
        problem = await self._showcase(asked.service).delete(as_bytes(asked.path))
        self._kept.clear()
        return json_answer({"done": problem is None, "problem": problem})

    async def unlock(self, body: Body) -> Answer:
        """`POST /unlock`, for operators: release one holder of a lock, identified by its key and fencing token."""
        try:
            asked = msgspec.convert(body or {}, _Unlock)
        except msgspec.ValidationError as error:
            raise BadRequest(str(error)) from error
        problem = await self._showcase(asked.service).unlock(as_bytes(asked.path), asked.token)
        self._kept.clear()
        return json_answer({"done": problem is None, "problem": problem})


def _read(body: bytes, shape: type[_Credentials]) -> _Credentials:
    try:
        return msgspec.json.decode(body, type=shape)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise BadRequest(str(error)) from error


def _log_out(request: Request) -> Answer:
    return replace(json_answer({}), headers=(_cookie(request, "", 0),))


def _cookie(request: Request, value: str, age_s: int) -> tuple[str, str]:
    # `Secure` would keep it from browsers that speak in the clear with this machine.
    return "set-cookie", f"{cookie_name(request)}={value}; Path=/; Max-Age={age_s}; HttpOnly; SameSite=Strict"
