"""What callers of objects ask, for the audit log: methods and keys, never arguments, states or answers."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from quorate.net.http1.messages import Answer, Answering, Reply, Request
from quorate.security.principal import Principal
from quorate.services.api import Audit


def audited(
    answer: Callable[[Request], Answering], audit: Audit | None, who: Callable[[Request], Principal]
) -> Callable[[Request], Answering]:
    """The same, with a note of each call that is wanted."""
    if audit is None or not (audit.reads or audit.writes):
        return answer
    log = audit

    def noted(request: Request) -> Answering:
        answering = answer(request)
        reads = request.method in ("GET", "HEAD")
        is_page = request.path in ("/", "/openapi.json") or request.path.startswith("/-")
        is_wanted = log.reads and not is_page if reads else log.writes
        return _noted(log, request, who(request), answering) if is_wanted else answering

    return noted


async def _noted(audit: Audit, request: Request, who: Principal, answering: Answering) -> Reply:
    outcome = "unknown: whoever asked did not wait for it"
    try:
        reply = await answering if isinstance(answering, Awaitable) else answering
        outcome = _outcome(reply)
        return reply
    finally:
        if outcome != "unauthorized":  # which is noted always
            origin, call = f"{request.host}:{request.port}", f"{request.method} {request.path}"
            audit.note("objects", who, origin, call, None, outcome)


def _outcome(reply: Reply) -> str:
    if not isinstance(reply, Answer) or reply.status is HTTPStatus.OK:
        return "ok"
    return str(json.loads(reply.body)["code"])
