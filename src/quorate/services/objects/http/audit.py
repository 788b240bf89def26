"""Records HTTP requests to objects in the audit log: methods and keys, but never arguments, states or results."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from http import HTTPStatus

from quorate.common.security.principal import Principal
from quorate.net.http1.batch import BATCH_PATH
from quorate.net.http1.messages import AnyResponse, HandlerResult, Request, Response
from quorate.services.api import AuditSink


def with_audit_log(
    handler: Callable[[Request], HandlerResult], audit: AuditSink | None, principal_of: Callable[[Request], Principal]
) -> Callable[[Request], HandlerResult]:
    """Wrap a request handler so that it records the kinds of request that the audit log is configured for."""
    if audit is None or not (audit.logs_reads or audit.logs_writes):
        return handler
    log = audit

    def audited_handler(request: Request) -> HandlerResult:
        response = handler(request)
        is_read = request.method in ("GET", "HEAD", "OPTIONS")
        is_page = request.path in ("/", "/openapi.json") or request.path.startswith("/-")
        is_page = is_page and request.path != "/-/tasks"
        should_log = log.logs_reads and not is_page if is_read else log.logs_writes
        should_log = should_log and request.path != BATCH_PATH  # Its requests are recorded one by one.
        return _await_and_record(log, request, principal_of(request), response) if should_log else response

    return audited_handler


async def _await_and_record(
    audit: AuditSink, request: Request, principal: Principal, response: HandlerResult
) -> AnyResponse:
    outcome = "unknown: the client did not wait for the response"
    try:
        reply = await response if isinstance(response, Awaitable) else response
        outcome = _outcome_label(reply)
        return reply
    finally:
        if outcome != "unauthorized":  # the listener always records denials itself
            origin, call = f"{request.client_host}:{request.client_port}", f"{request.method} {request.path}"
            audit.record("objects", principal, origin, call, None, outcome)


def _outcome_label(reply: AnyResponse) -> str:
    if not isinstance(reply, Response) or reply.status is HTTPStatus.OK:
        return "ok"
    return str(json.loads(reply.body)["code"])
