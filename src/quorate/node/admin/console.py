"""The HTTP backend of the web console: static files, login, the status stream and the data browser.

    GET  /             the HTML page (its other files are under /-/)
    POST /-/login      exchange {"link": ...} or {"token": ...} for a cookie and two session keys
    POST /-/logout     end the session and clear the cookie
    POST /-/link       exchange the request's bearer token for {"link": ...}, a one-time login to this node
    GET  /-/stream     server-sent status events (see `status_stream`)
    GET  /-/data       ?service=etcd&view=entries&path=... (see `services.common.browse`)
    POST /put          {"service": "etcd", "path": ..., "value": ..., "revision": "812"}
    POST /delete       {"service": "etcd", "path": ..., "revision": "812"}
    POST /dead-letters/retry, /dead-letters/discard   the same fields as /delete
    POST /unlock       {"service": "etcd", "path": ..., "token": 812}

The static files, login and logout are public (see `node.security.browser_sessions`). Everything else requires
authentication. Values, like backups, are restricted to operators (see `services.common.browse.hide_values`).
A change responds with {"done": ..., "problem": ...}. Status 503 means that its outcome is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from quorate.common.runtime.fair_share import ClientId, FairShare
from quorate.common.security.principal import ANONYMOUS
from quorate.net.http1.messages import (
    NO_PROXY_BUFFERING,
    BadRequestError,
    HandlerResult,
    Request,
    Response,
    StreamingResponse,
    json_response,
    text_response,
)
from quorate.net.http1.strict_input import NoFields, parse_body, read_json_object, read_query
from quorate.net.server.connection_budget import ConnectionShare
from quorate.node.admin.status_stream import MAX_SUBSCRIBERS, StatusStream
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.security.audit_log import AuditLog
from quorate.node.security.authorizer import (
    ROLE_PERMISSIONS,
    SESSION_KEY_HEADER,
    Authorizer,
    Caller,
    Permission,
    bearer_token,
    cookie_name,
    session_cookie,
)
from quorate.node.security.browser_sessions import SESSION_TTL_S
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.services.common.browse import (
    KEY_CHANGED,
    MAX_VALUE_BYTES,
    CatalogBrowser,
    ChangeInDoubt,
    DataBrowser,
    DataUnavailable,
    KeyDetails,
    KeyEditor,
    QueryBrowser,
    QueueBrowser,
    as_bytes,
    find_edit_obstacle,
    hide_values,
)
from quorate.services.web import WEB_DIR, load_page

Body = dict[str, Any] | None
_Revision: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,19}\Z")]

CACHE_TTL_MS: Final = 1_000
"""A view is computed at most once in this time, however many browsers request it."""
CHANGE_TIMEOUT_S: Final = 15.0
MAX_CACHED_VIEWS: Final = 100
MAX_CONCURRENT_VIEWS: Final = 4
"""The maximum number of views that are computed concurrently. Each takes about a millisecond per event loop
iteration.
"""
_VIEW_PARAMETERS: Final = ("service", "view", "path", "after", "search")
VIEWS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "entries": ("path", "after", "search"),
        "query": ("search", "after"),
        "item": ("path",),
        "locks": (),
        "dead-letters": ("path", "after"),
        "sessions": (),
        "services": (),
        "agents": ("search",),
    }
)
"""The views of `GET /-/data`, with the parameters that each takes besides `service` and `view`."""


class _LoginRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of the web console's `POST /-/login`: either a login link or a bearer token."""

    link: str = ""
    token: str = ""


class _PutRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of the web console's `POST /put`: a key to create or edit."""

    service: str
    path: Annotated[str, msgspec.Meta(pattern=r"\A[\x00-\xff]+\Z")]
    value: str
    """Ordinary text, which is stored as UTF-8."""
    revision: _Revision | None = None
    """The `KeyDetails.revision` that the operator saw. Without it, the key must not exist."""


class _ItemRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request that deletes an item or changes a dead letter, with the revision that the operator saw."""

    service: str
    path: str
    revision: _Revision


class _UnlockRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of the web console's `POST /unlock`: the key and fencing token of the lock holder to remove."""

    service: str
    path: str
    token: int


class Console:
    """Handles the web console's HTTP requests on one node, and briefly caches data browser views."""

    def __init__(
        self,
        authorizer: Authorizer,
        status_stream: StatusStream,
        groups: Callable[[], Sequence[ReplicatedGroup]],
        routers: Callable[[], Iterable[HostedRouter]],
        node_info: Mapping[str, Any],
        now_ms: Callable[[], int],
        audit: AuditLog | None,
        connections: ConnectionShare,
    ) -> None:
        """Create the handlers. `node_info` is sent to each browser in the first event of its status stream."""
        self._authorizer = authorizer
        self._status_stream = status_stream
        self._groups = groups
        self._routers = routers
        self._node_info = node_info
        self._now_ms = now_ms
        self._audit = audit
        self._connections = connections
        self._subscribers: FairShare[str] = FairShare()
        """The address of each open status stream."""
        self._static_files = load_page(WEB_DIR / "console")
        self._cache: dict[tuple[str, ...], tuple[int, int, Response]] = {}
        """Cached responses by query: the expiry time, the log index that the response reflects, and the response."""
        self._view_slots = asyncio.Semaphore(MAX_CONCURRENT_VIEWS)

    def handle_public(self, request: Request) -> HandlerResult | None:
        """Handle a request for a static file or a login. Return None if the request is for another route."""
        path = request.path
        if request.method in ("GET", "HEAD") and path in self._static_files:
            return self._static_files[path]
        handler = {"/-/link": self._create_link, "/-/login": self._log_in, "/-/logout": self._log_out}.get(path)
        if request.method != "POST" or handler is None:
            return None
        if (rejection := self._authorizer.check_origin(request)) is not None:
            return rejection
        read_query(request)
        return handler(request)

    def handle_authenticated(self, request: Request, caller: Caller) -> HandlerResult | None:
        """Handle a read-only console request from an authenticated caller. Return None if it is for another route."""
        if request.method != "GET" or request.path not in ("/-/stream", "/-/data"):
            return None
        if (rejection := self._authorizer.check_origin(request)) is not None:
            return rejection
        if request.path == "/-/data":
            query = read_query(request, _VIEW_PARAMETERS)
            if (view := query.get("view", "")) not in VIEWS:
                raise BadRequestError(f"unknown view {view!r}: expected one of {', '.join(VIEWS)}")
            read_query(request, ("service", "view", *VIEWS[view]))
            return self._get_view(query, caller.permission >= Permission.WRITE)
        read_query(request)
        client, peer = ClientId(caller.principal.verified_name, request.client_host), request.peer
        if len(self._subscribers) >= MAX_SUBSCRIBERS:
            if (victim := self._subscribers.find_victim(client)) is None:
                return text_response("too many console pages are open\n", HTTPStatus.SERVICE_UNAVAILABLE)
            self._subscribers.remove(victim)
            self._connections.evict(victim)
        # The browser opens the stream with its read-only key, so look up the user's full permission.
        session = self._authorizer.browser_sessions.authenticate(
            session_cookie(request), request.headers.get(SESSION_KEY_HEADER, "")
        )
        max_permission = (
            caller.permission if session is None else max(caller.permission, ROLE_PERMISSIONS[session.kind])
        )
        user_info = {"user": caller.principal.name, "may_change": max_permission >= Permission.WRITE}
        return StreamingResponse(
            "text/event-stream", self._stream_status(peer, client, user_info), (NO_PROXY_BUFFERING,)
        )

    async def _stream_status(self, peer: str, client: ClientId, user_info: Mapping[str, Any]) -> AsyncIterator[bytes]:
        self._subscribers.add(peer, client)
        try:
            async with contextlib.aclosing(self._status_stream.subscribe({**self._node_info, **user_info})) as events:
                async for event in events:
                    yield event
        finally:
            self._subscribers.remove(peer)

    # --- login -------------------------------------------------------------------------------

    def _create_link(self, request: Request) -> Response | None:
        """Issue a link. It is null for a caller that is admitted without a token, such as by a certificate."""
        if not self._authorizer.authenticate(request).permission:
            return None  # The admin router refuses it, and names the local token.
        parse_body(read_json_object(request), NoFields)
        return json_response({"link": self._authorizer.browser_sessions.create_link(bearer_token(request))})

    def _log_in(self, request: Request) -> Response:
        credentials = parse_body(read_json_object(request), _LoginRequest)
        sessions = self._authorizer.browser_sessions
        login = sessions.log_in(credentials.link, credentials.token)
        if login is None:
            if self._audit is not None:
                self._audit.record_denial("admin", ANONYMOUS, request.client_host, "POST /-/login", "unauthorized")
            problem = "the token is invalid, or the link is expired, already used or from another node or process"
            return json_response({"problem": problem}, HTTPStatus.UNAUTHORIZED)
        # The new cookie replaces the browser's previous one, whose session the user could then never log out of.
        sessions.log_out(session_cookie(request))
        response = json_response({"look": login.read_key, "change": login.write_key})
        return replace(response, headers=(_set_cookie_header(request, login.cookie, SESSION_TTL_S),))

    def _log_out(self, request: Request) -> Response:
        parse_body(read_json_object(request), NoFields)
        self._authorizer.browser_sessions.log_out(session_cookie(request))
        return replace(json_response({}), headers=(_set_cookie_header(request, "", 0),))

    # --- data --------------------------------------------------------------------------------

    async def _get_view(self, query: Mapping[str, str], include_values: bool) -> Response:
        """Return a view that reflects every write applied before this request.

        A page requests a view again only after the next write, so it would show an outdated response indefinitely.
        """
        params = tuple(query.get(name, "") for name in _VIEW_PARAMETERS)
        # A service that is disabled and enabled again has a new group, whose log index starts again from zero.
        key = (*params, str(include_values), str(self._group_id(params[0])))
        min_index = self._applied_index(params[0])
        expires_ms, index, _ = self._cache.get(key, (0, min_index, None))
        if index < min_index and (wait_ms := expires_ms - self._now_ms()) > 0:
            await asyncio.sleep(wait_ms / 1000)
        async with self._view_slots:
            expires_ms, index, cached = self._cache.get(key, (0, 0, None))
            if cached is not None and index >= min_index and self._now_ms() < expires_ms:
                return cached
            return await self._compute_view(key, include_values)

    def _group_id(self, service: str) -> int | None:
        """Return the ID of the service's group, or of its first shard. Return None if the service is disabled."""
        servers: list[HostedRouter | ReplicatedGroup] = [*self._routers(), *self._groups()]
        return next((server.group_id for server in servers if server.service_name == service), None)

    def _applied_index(self, service: str) -> int:
        """Return a number that grows with the service's writes. For a sharded service, time stands in for them."""
        if any(hosted.service_name == service and hosted.shard_map().version for hosted in self._routers()):
            return self._now_ms()
        return next((group.applied_index for group in self._groups() if group.service_name == service), 0)

    async def _compute_view(self, key: tuple[str, ...], include_values: bool) -> Response:
        service, view, path, after, search, *_ = key
        now_ms, index = self._now_ms(), self._applied_index(service)
        browser = self._browser(service)
        result: Awaitable[Any]
        match view:
            case "entries":
                result = browser.entries(as_bytes(path), as_bytes(after), as_bytes(search))
            case "query" if isinstance(browser, QueryBrowser):
                if not include_values:
                    return json_response(
                        {"problem": "a query reveals values, so it needs an operator"}, HTTPStatus.FORBIDDEN
                    )
                result = browser.query(search, as_bytes(after))
            case "item":
                result = _read_item(browser, as_bytes(path))
            case "locks":
                result = browser.wait_queues()
            case "dead-letters" if isinstance(browser, QueueBrowser):
                result = browser.dead_letters(as_bytes(path), as_bytes(after))
            case "sessions":
                result = browser.sessions()
            case "services" if isinstance(browser, CatalogBrowser):
                result = browser.catalog()
            case "agents" if isinstance(browser, CatalogBrowser):
                result = browser.agents(search)
            case _:
                raise BadRequestError(f"service {service!r} has no view {view!r}")
        try:
            data = await result
        except DataUnavailable as error:
            # The reason can come from the user's code, which may quote a value.
            problem = str(error) if include_values else "the data is unavailable; only operators can see the reason"
            return json_response({"problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE)
        body = msgspec.json.encode(data if include_values else hide_values(data))
        response = Response(HTTPStatus.OK, "application/json", body)
        if view != "item":  # items are large and rarely requested twice
            if len(self._cache) >= MAX_CACHED_VIEWS:
                self._cache.clear()
            self._cache[key] = now_ms + CACHE_TTL_MS, index, response
        return response

    def _browser(self, service: str) -> DataBrowser:
        """Return the data browser of a service. Raises `BadRequestError` if there is none."""
        for hosted in self._routers():
            if hosted.service_name == service and (browser := hosted.router.data_browser()) is not None:
                return browser
        for group in self._groups():
            if group.service_name == service and (browser := group.frontend.data_browser()) is not None:
                return browser
        raise BadRequestError(f"service {service!r} does not exist or has no data to browse")

    async def put(self, body: Body) -> Response:
        """Handle `POST /put`: create a key, or edit one that has not changed since. Requires an operator."""
        request = parse_body(body, _PutRequest)
        return await self._change(_put(self._browser(request.service), request))

    async def delete(self, body: Body) -> Response:
        """Handle `POST /delete`: delete one item of a service, unless it has changed. Requires an operator."""
        request = parse_body(body, _ItemRequest)
        return await self._change(_delete(self._browser(request.service), request))

    async def change_dead_letter(self, action: Literal["retry", "discard"], body: Body) -> Response:
        """Handle `POST /dead-letters/ACTION` for a dead letter that has not changed. Requires an operator."""
        request = parse_body(body, _ItemRequest)
        if not isinstance(browser := self._browser(request.service), QueueBrowser):
            raise BadRequestError(f"service {request.service!r} has no queues")
        return await self._change(browser.change_dead_letter(action, as_bytes(request.path), int(request.revision)))

    async def unlock(self, body: Body) -> Response:
        """Handle `POST /unlock`: release one lock holder, identified by its key and fencing token.

        Requires an operator.
        """
        request = parse_body(body, _UnlockRequest)
        return await self._change(self._browser(request.service).unlock(as_bytes(request.path), request.token))

    async def _change(self, change: Awaitable[str | None]) -> Response:
        status = HTTPStatus.SERVICE_UNAVAILABLE
        try:
            async with asyncio.timeout(CHANGE_TIMEOUT_S):
                problem, status = await change, HTTPStatus.OK
        except TimeoutError:
            problem = "the request timed out; the change may still take effect"
        except ChangeInDoubt as error:
            problem = str(error)
        self._cache.clear()
        return json_response({"done": problem is None, "problem": problem}, status)


async def _read_item(browser: DataBrowser, path: bytes) -> KeyDetails | None:
    item = await browser.item(path)
    return None if item is None else replace(item, edit_obstacle=find_edit_obstacle(item))


async def _delete(browser: DataBrowser, request: _ItemRequest) -> str | None:
    path = as_bytes(request.path)
    try:
        item = await browser.item(path)
    except DataUnavailable as error:
        return str(error)
    if item is None or item.revision != request.revision:
        return KEY_CHANGED
    return await browser.delete(path, int(request.revision))


async def _put(browser: DataBrowser, request: _PutRequest) -> str | None:
    if not isinstance(browser, KeyEditor):
        raise BadRequestError(f"the data of service {request.service!r} cannot be edited")
    path, value = as_bytes(request.path), request.value.encode()
    if len(value) > MAX_VALUE_BYTES:
        return f"the console saves values of at most {MAX_VALUE_BYTES} bytes, not {len(value)}"
    if request.revision is None:
        return await browser.create(path, value)
    item = await _read_item(browser, path)
    if item is None or item.revision != request.revision:
        return KEY_CHANGED
    if item.edit_obstacle is not None:
        return f"the console cannot edit a {item.edit_obstacle} value as text"
    return await browser.update(path, value, int(request.revision))


def _set_cookie_header(request: Request, value: str, max_age_s: int) -> tuple[str, str]:
    # The cookie is not `Secure`, because browsers on this machine may connect over plain HTTP.
    return "set-cookie", f"{cookie_name(request)}={value}; Path=/; Max-Age={max_age_s}; HttpOnly; SameSite=Strict"
