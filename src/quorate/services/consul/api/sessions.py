"""The endpoints under `/v1/session/`. A session's permissions are those of the `session` rule for its node."""

from __future__ import annotations

from typing import Any, Final

from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult, Response
from quorate.services.common.go_durations import MILLISECOND_NS, SECOND_NS, parse_duration_ns
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.body import TENANCY_FIELDS, Body
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.session_timers import SessionTimers
from quorate.services.consul.store import sessions
from quorate.services.consul.store.catalog_rows import SERF_CHECK_ID, data_of, get_node, make_key
from quorate.services.consul.store.sessions import Session
from quorate.services.consul.store.state import State

MAX_TTL_NS: Final = 24 * 3_600 * SECOND_NS
DEFAULT_LOCK_DELAY_NS: Final = 15 * SECOND_NS
MAX_CHECKS: Final = 256


class _ServiceCheck(Body):
    ignores_unknown_fields = True
    unsupported_fields = TENANCY_FIELDS

    id: str = ""


class _CreateBody(Body):
    ignores_unknown_fields = True
    unsupported_fields = TENANCY_FIELDS

    name: str = ""
    node: str | None = None
    lock_delay: str | float | None = None
    behavior: str = ""
    ttl: str = ""
    checks: list[str] | None = None
    node_checks: list[str] | None = None
    service_checks: list[_ServiceCheck] | None = None


def create(request: Request) -> HandlerResult:
    body = request.decode(_CreateBody) if request.http.body else _CreateBody()
    lock_delay_ns = _parse_lock_delay_ns(body.lock_delay)
    node = request.agent_name if body.node is None else body.node
    if not node:
        raise ConsulError(500, "Must provide Node")
    if (registered := get_node(request.backend.store.table, node)) is not None:
        node = registered.name  # The catalog ignores letter case, but ACL rules do not.
    request.authorizer.require("session", node, "write")
    if body.behavior not in ("", "release", "delete"):
        raise ConsulError(500, f"Invalid Behavior setting '{body.behavior}'")
    # `Checks` is the older name of `NodeChecks`. Giving either one replaces the default.
    has_default_checks = body.checks is None and body.node_checks is None
    session = Session(
        request.backend.new_uuid(),
        node,
        body.name,
        lock_delay_ns,
        body.behavior == "delete",
        body.ttl,
        _parse_ttl_ms(body.ttl, request.backend.settings.min_session_ttl_ms),
        (SERF_CHECK_ID,)
        if has_default_checks
        else tuple(dict.fromkeys((body.node_checks or []) + (body.checks or []))),
        None if body.service_checks is None else tuple(check.id for check in body.service_checks),
    )
    if len(session.checks) > MAX_CHECKS:
        raise ConsulError(400, f"a session can have at most {MAX_CHECKS} checks")
    return request.write(sessions.CreateSession(session), lambda _: {"ID": session.id})


def _parse_lock_delay_ns(value: str | float | None) -> int:
    if value is None:
        return DEFAULT_LOCK_DELAY_NS
    if isinstance(value, str):
        try:
            return parse_duration_ns(value)
        except ValueError as error:
            raise ConsulError(400, f"Request decode failed: {error}") from None
    return int(value) * SECOND_NS if value < 1_000 else int(value)


def _parse_ttl_ms(text: str, min_ttl_ms: int) -> int:
    try:
        ttl_ns = parse_duration_ns(text or "0")
    except ValueError as error:
        raise ConsulError(500, f"Session TTL '{text}' invalid: {error}") from None
    if ttl_ns and not min_ttl_ms * MILLISECOND_NS <= ttl_ns <= MAX_TTL_NS:
        # Patroni matches the beginning of this text.
        raise ConsulError(500, f"Invalid Session TTL '{ttl_ns}', must be between [{min_ttl_ms / 1_000:g}s=24h0m0s]")
    return -(-ttl_ns // MILLISECOND_NS)


async def destroy(request: Request) -> Response:
    if await _find_for_write(request) is not None:
        await request.submit(sessions.DestroySession(request.tail))
    return request.respond(True)


async def renew(request: Request) -> Response:
    timers = request.backend.component(SessionTimers)
    while (session := await _find_for_write(request)) is not None:
        if not session.ttl_ms or await timers.renew(session):
            return request.respond([_describe(session)])
    raise ConsulError(404, f"Session id '{request.tail}' not found")


async def _find_for_write(request: Request) -> Session | None:
    """Read the request's session linearizably, because this node may not have applied its creation yet."""
    session_id = _require_id(request)
    await request.sync()
    request.resolve_token()
    session = sessions.get_session(request.backend.store, session_id)
    if session is not None:
        request.authorizer.require("session", session.node, "write")
    return session


def _require_id(request: Request) -> str:
    if not request.tail:
        raise ConsulError(400, "Missing session")
    if (failure := sessions.check_id(request.tail)) is not None:
        raise ConsulError(failure.status, failure.message)
    return request.tail


def info(request: Request) -> HandlerResult:
    session_id = _require_id(request)

    def read(state: State) -> Found:
        acl, session = ResultFilter(request.authorizer), sessions.get_session(state, session_id)
        result = [_describe(session)] if session and acl.can_read("session", session.node) else []
        return Found(
            result, state.index_of(sessions.INDEX_KEY), [sessions.session_key(session_id)], is_filtered=acl.is_filtered
        )

    return request.read(read)


def list_all(request: Request) -> HandlerResult:
    return request.read(lambda state: _scan(request, state, None))


def list_node(request: Request) -> HandlerResult:
    if not request.tail:
        raise ConsulError(400, "Missing node name")
    return request.read(lambda state: _scan(request, state, request.tail))


def _scan(request: Request, state: State, node: str | None) -> Scan:
    acl, index = ResultFilter(request.authorizer), state.index_of(sessions.INDEX_KEY)

    def build(view: View) -> Steps[Found]:
        with request.body_writer("list the sessions of one node") as body:
            body.begin(b"[")
            for key, _, data in view.scan(sessions.SESSIONS if node is None else make_key(sessions.BINDINGS, node, "")):
                key = key if node is None else sessions.session_key(data.decode())
                session = sessions.decode_session(data_of(view, key))
                if acl.can_read("session", session.node):
                    body.add(_describe(session))
                yield 5
            body.end(b"]")
        return Found(body.finish(), index, is_filtered=acl.is_filtered)

    return Scan([sessions.SESSIONS], build, [sessions.BINDINGS])


def _describe(session: Session) -> dict[str, Any]:
    checks = session.service_checks
    return {
        "ID": session.id,
        "Name": session.name,
        "Node": session.node,
        "LockDelay": session.lock_delay_ns,
        "Behavior": "delete" if session.deletes_keys else "release",
        "TTL": session.ttl,
        "NodeChecks": list(session.node_checks),
        "ServiceChecks": None if checks is None else [{"ID": check, "Namespace": ""} for check in checks],
        "CreateIndex": session.create_index,
        "ModifyIndex": session.create_index,
    }


ROUTES: Final = (
    Route("PUT", "/v1/session/create", create),
    Route("PUT", "/v1/session/destroy/", destroy),
    Route("PUT", "/v1/session/renew/", renew),
    Route("GET", "/v1/session/info/", info),
    Route("GET", "/v1/session/list", list_all),
    Route("GET", "/v1/session/node/", list_node),
)
