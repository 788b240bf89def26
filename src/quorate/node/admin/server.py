"""The admin listener: what a node tells over HTTP, and what it lets people do.

`AdminPages` is a table from (method, path) to handlers, which the node fills: with
`observing_pages` of this module, and with what it lets people do.

    GET /status    all that this node knows of itself, as JSON
    GET /members   the part of it that is about the members
    GET /health, /livez, /readyz   200 or 503, and why (`node.admin.health`)
    GET /metrics   for Prometheus (`node.monitoring.metrics`)
    GET /          a page for people (`node.admin.console`)

A handler takes the request's JSON body, None where there is none, and gives an `Answer`, an
awaitable of one, or a `Stream`.  Whether somebody may ask is known before (`node.security.authorizer`), and
whoever was refused or has changed something is in the audit log.  One request a connection is
all that its users need, so every answer closes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.net.http1.messages import (
    Answer,
    Answering,
    BadRequest,
    Reply,
    Request,
    bad_request,
    json_answer,
    text_answer,
)
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.server.input_scheduler import Turns
from quorate.node.admin import health
from quorate.node.admin.console import Console
from quorate.node.admin.status_stream import MAX_PAGES
from quorate.node.monitoring.metrics import CONTENT_TYPE
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import Gate, Right, Visitor

OPTIONS: Final = HttpOptions(max_connections=MAX_PAGES + 64, max_body_bytes=64 << 10)
"""Fewer connections than the files that are kept free for them (`descriptors.RESERVED`)."""

KEPT_MS: Final = 100

Body: TypeAlias = dict[str, Any] | None
Handler: TypeAlias = Callable[[Body], Answering]
Route: TypeAlias = tuple[str, str]
"""(method, path)"""

PROBES: Final = ("/livez", "/readyz")
"""Whoever asks is answered, since supervisors and load balancers have no secrets."""
FOR_OPERATORS: Final = ("/backup",)
"""They change nothing, and hand out all data."""
UNKNOWN: Final = replace(
    json_answer(
        {
            "problem": "say who you are: with a certificate of an operator or observer, or with the header "
            "`Authorization: Bearer TOKEN`"
        },
        HTTPStatus.UNAUTHORIZED,
    ),
    headers=(("www-authenticate", "Bearer"),),
)
ONLY_LOOKS: Final = json_answer({"problem": "observers may look: this is for operators"}, HTTPStatus.FORBIDDEN)


def observing_pages(status: Callable[[], dict[str, Any]], metrics: Callable[[], bytes]) -> dict[Route, Handler]:
    """The pages that only look.  `status` gives the status document, `metrics` the page for Prometheus."""
    return {
        ("GET", "/status"): lambda _: json_answer(status()),
        ("GET", "/members"): lambda _: json_answer(members_of(status())),
        ("GET", "/health"): lambda _: _verdict(health.health(status())),
        ("GET", "/livez"): lambda _: _verdict(health.livez(status())),
        ("GET", "/readyz"): lambda _: _verdict(health.readyz(status())),
        ("GET", "/metrics"): lambda _: Answer(HTTPStatus.OK, CONTENT_TYPE, metrics()),
    }


def members_of(status: Mapping[str, Any]) -> dict[str, Any]:
    """What `GET /members` says, out of the status document."""
    membership = status["membership"]
    return {
        "cluster": status["cluster"],
        "cluster_id": status["cluster_id"],
        "version": membership["version"],
        "pending_groups": membership["pending_groups"],
        "members": status["members"],
    }


def _verdict(verdict: health.Verdict) -> Answer:
    good, body = verdict
    return json_answer(body, HTTPStatus.OK if good else HTTPStatus.SERVICE_UNAVAILABLE)


class Kept:
    """A page that takes some milliseconds to make.  It is made ten times a second at most, however many ask for it."""

    def __init__(self, make: Callable[[], bytes], now_ms: Callable[[], int]) -> None:
        self._make = make
        self._now_ms = now_ms
        self._page = b""
        self._until_ms = 0

    def __call__(self) -> bytes:
        now_ms = self._now_ms()
        if now_ms >= self._until_ms:
            self._page = self._make()
            self._until_ms = now_ms + KEPT_MS
        return self._page


class AdminPages:
    """Which handler answers which request.  A GET answers HEAD too."""

    def __init__(
        self,
        routes: Mapping[Route, Handler],
        gate: Gate,
        audit: AuditLog | None = None,
        console: Console | None = None,
    ) -> None:
        self._routes = routes
        self._gate = gate
        self._audit = audit
        self._console = console

    def answer(self, request: Request) -> Answering:
        """Whatever the request deserves; a handler's failure is an answer too."""
        if self._console is not None and (greeting := self._console.greet(request)) is not None:
            return greeting
        visitor = self._gate.enter(request)
        method, path = "GET" if request.method == "HEAD" else request.method, request.path
        if method == "GET" and path in PROBES and not visitor.right:
            return self._answer_stranger(path)
        changes = method != "GET" or path in FOR_OPERATORS
        if (refusal := self._refusal(request, visitor, changes)) is not None:
            if self._audit is not None:
                why = refusal.status.phrase.lower()
                self._audit.refuse("admin", visitor.principal, request.host, f"{request.method} {path}", why)
            return refusal
        if self._console is not None and (shown := self._console.show(request, visitor)) is not None:
            return shown
        handler = self._routes.get((method, path))
        if handler is None:
            return self._not_there(path)
        try:
            body = _read_body(request.body) if method == "POST" else None
            reply = handler(body)
        except BadRequest as error:
            return bad_request(error)
        if self._audit is None or not changes:
            return reply
        return self._note(self._audit, request, visitor, body, reply)

    def _refusal(self, request: Request, visitor: Visitor, changes: bool) -> Answer | None:
        if not visitor.right:
            return UNKNOWN
        if not changes:
            return None
        return ONLY_LOOKS if visitor.right < Right.CHANGE else self._gate.refusal(request)

    def _answer_stranger(self, path: str) -> Answer:
        """Without the reasons, which tell of the cluster."""
        verdict = self._routes["GET", path](None)
        assert isinstance(verdict, Answer)
        return text_answer(f"{verdict.status.phrase}\n", verdict.status)

    async def _note(self, audit: AuditLog, request: Request, visitor: Visitor, body: Body, reply: Answering) -> Reply:
        """Once its outcome is known."""
        outcome = "unknown: whoever asked did not wait for it"
        try:
            if isinstance(reply, Awaitable):
                reply = await reply
            outcome = _outcome_of(reply)
            return reply
        except Exception as error:
            outcome = str(error) or type(error).__name__
            raise
        finally:
            call = f"{request.method} {request.path}"
            audit.note("admin", visitor.principal, request.host, call, body, outcome)

    def _not_there(self, path: str) -> Answer:
        if methods := [method for method, known in self._routes if known == path]:
            return text_answer(f"{path} takes {' or '.join(sorted(methods))}\n", HTTPStatus.METHOD_NOT_ALLOWED)
        known = ", ".join(sorted({known for _, known in self._routes}))
        return text_answer(f"nothing is at {path}; there are {known}\n", HTTPStatus.NOT_FOUND)


class _Said(msgspec.Struct):
    """What answers to changes have in common."""

    done: bool = True
    problem: str | None = None
    danger: str | None = None


def _outcome_of(reply: Reply) -> str:
    """ "ok", or why nothing was changed."""
    if not isinstance(reply, Answer):
        return "ok"
    said = msgspec.json.decode(reply.body, type=_Said)
    return said.problem or (None if said.done else said.danger) or "ok"


def _read_body(body: bytes) -> Body:
    if not body.strip():
        return None
    try:
        content = msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"the body is not JSON: {error}") from error
    if not isinstance(content, dict):
        raise BadRequest("the body is JSON but not an object: it must look like {...}")
    return content


class AdminListener(HttpServer):
    """Listens for admin requests."""

    def __init__(self, pages: AdminPages, turns: Turns | None = None) -> None:
        super().__init__(pages.answer, OPTIONS, turns)
