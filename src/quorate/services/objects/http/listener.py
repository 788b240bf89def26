"""The HTTP API of the objects service, with JSON requests and responses and RFC 9457 errors.

    POST   /stock/apples/take     call a method, with named arguments in a JSON object
    POST   /place_order           run a transaction
    GET    /stock/apples          read an object's fields, or watch them with `accept: text/event-stream`
    GET    /stock                 list the objects of a class: ?after=KEY&limit=100
    GET    /stock?items.lt=5      query by indexed fields (see `list_query`)
    GET    /-/count/stock         count the objects that match a query
    DELETE /stock/apples          delete an object
    GET    /openapi.json          the OpenAPI description
    GET    /-/tasks               list, retry and cancel tasks (see `http.tasks`)
    GET    /-/nodes               the URLs of all nodes, and their zones
    GET    /-/shards              the slot map and the known leaders, for clients that route directly
    GET    /                      an interactive page for trying the API

A POST must have `content-type: application/json`. The other request headers are optional:

    idempotency-key: refund-17                    the caller's opaque key, which is the same for each retry
    quorate-retry-failed: 1                       supersede this recorded failure of the key, and run the call again
    quorate-request-id: 1766348326123-5f0c2e9ab1  a generated, timestamped id, instead of a key
    quorate-consistency: bounded; max-age=0.5     for a GET: strong, bounded, session or eventual
    quorate-token: 17                             the session token from the client's last response
    quorate-class-versions: order=2, stock=1      refuse a call whose result would contain another version
    quorate-timeout: 2.5                          the timeout in seconds
    quorate-require-leader: true                  fail immediately, instead of waiting, if the shard has no leader
    authorization: Bearer TOKEN                   required if `objects.token_file` is set

A successful response includes `quorate-token`, and `quorate-consistency` with the level that was achieved and the
maximum staleness in seconds. The `etag` of an object is its revision. The token includes that of the request, so a
client can simply send the last one that it has received. Eventually consistent classes use the same routes, with the
consistency levels and retry rules of `http.eventual`.

Unless this node has all slots, a response for one object or transaction says where to send the next such request:

    quorate-shard: 5; leader=2; map=17            the shard, its leader if that is known, and the slot map's version

If the id of a transaction names its primary slot, the header ends with the `find_key_parameter`, as in `; key=source`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import lru_cache, partial, reduce
from http import HTTPStatus
from types import MappingProxyType
from typing import Final, Protocol
from urllib.parse import quote, unquote

from msgspec.structs import replace

from quorate.common.security.principal import OBSERVER_DENIED_MESSAGE, AuthMethod, Principal
from quorate.common.security.required_credentials import OBJECTS_TOKEN
from quorate.consensus.api.replica import NodeId
from quorate.net.http1.batch import BATCH_PATH
from quorate.net.http1.messages import (
    AnyResponse,
    BadRequestError,
    DeferredResponse,
    HandlerResult,
    Request,
    Response,
    json_response,
)
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.http1.server import HttpOptions, HttpServer, error_response
from quorate.net.http1.strict_input import read_query
from quorate.net.server.request_metrics import OTHER_OPERATION, OperationMetrics
from quorate.objects.model.deferred_calls import MAX_KEY_BYTES
from quorate.objects.protocol.indexes import COUNT_PATH
from quorate.objects.protocol.messages import (
    READ_FIELDS,
    TIMED_OUT,
    Call,
    Catalogue,
    ClassVersions,
    ObjectName,
    Problem,
    ReplicaOperation,
    TraceContext,
)
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken
from quorate.objects.protocol.slots import key_slot, primary_slot
from quorate.services.api import ConsistencyLevel, FrontendConfig
from quorate.services.cluster_admin import client_url
from quorate.services.common.shard_map import FIRST_SHARD, ShardId
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.result import (
    ObjectReadOptions,
    RequestResult,
    await_results,
    forbidden_by_other_code,
    no_quorum_reason,
    shard_failure,
    unavailable,
)
from quorate.services.objects.http.audit import with_audit_log
from quorate.services.objects.http.batches import TOKEN_TOO_LARGE, BatchRoute
from quorate.services.objects.http.common import (
    DEFAULT_TIMEOUT_S,
    MAX_CONCURRENT_LISTS,
    NO_REQUEST_TOKEN,
    CallOptions,
    LargeTokenError,
    RequestError,
    RequestToken,
    encoding_failure_response,
    parse_class_versions,
    parse_request_id,
    parse_seconds,
    problem_response,
    step_timeout_s,
)
from quorate.services.objects.http.cors import CorsPolicy, is_preflight
from quorate.services.objects.http.eventual import EventualHost, EventualRoutes, reject_replica_count
from quorate.services.objects.http.gathering import RequestGatherer
from quorate.services.objects.http.large_tokens import LargeTokenGate
from quorate.services.objects.http.list_query import ListQuery
from quorate.services.objects.http.tasks import TASKS_PATH, TaskRoutes
from quorate.services.objects.http.watches import WatchRoutes, is_watch, outage_response
from quorate.services.objects.routing.listing import KeyLister, ScanFailed, later_step_error, weakest_consistency
from quorate.services.objects.routing.watches import WatchHub
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.tasks.task_manager import TaskAccess, TaskManager
from quorate.services.web import WEB_DIR, load_page

KEEP_ALIVE_S: Final = 75.0
DRAIN_TIMEOUT_S: Final = 1.0
"""How long in-flight requests may take to finish when the node stops."""
OPERATION_NAMES: Final = MappingProxyType(
    {
        ("POST", 3): "call",
        ("POST", 1): "transaction",
        ("GET", 2): "read",
        ("GET", 1): "list",
        ("DELETE", 2): "delete",
    }
)
"""The name in the request metrics, by HTTP method and number of path segments."""


class RequestExecutor(EventualHost, Protocol):
    """The operations on replicated objects that the HTTP listener needs from `ObjectsRouter`."""

    @property
    def settings(self) -> ObjectsConfig: ...

    @property
    def catalogue(self) -> Catalogue | None:
        """The classes and transactions of the user's code, or None if the code is not loaded yet or was refused."""
        ...

    async def find_catalogue(self, name: str) -> Catalogue | Problem: ...

    @property
    def task_manager(self) -> TaskManager: ...

    @property
    def watches(self) -> WatchHub: ...

    def awaited_shards(self) -> Collection[ShardId]: ...

    def submit_call(
        self,
        target: ObjectName,
        call: ReplicaOperation,
        on_result: Callable[[RequestResult], None],
        *,
        is_retry: bool = False,
        read_options: ObjectReadOptions | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
    ) -> None: ...

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        *,
        request_id: str = "",
        is_retry: bool = False,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        caller: str | None = None,
        trace: TraceContext | None = None,
        versions: ClassVersions = (),
    ) -> RequestResult: ...

    @property
    def lister(self) -> KeyLister: ...

    @property
    def schemas(self) -> SchemaRegistrar: ...

    async def delete(
        self,
        target: ObjectName,
        *,
        request_id: str = "",
        is_retry: bool = False,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        caller: str | None = None,
    ) -> RequestResult: ...


class _NeedsOtherCatalogue(Exception):
    """Raised, before a request has any effect, if only another node's code can say how to route it."""


class HttpListener:
    """An HTTP server that authenticates requests for objects, and translates them into frontend operations."""

    def __init__(
        self, executor: RequestExecutor, config: FrontendConfig, authenticate: Callable[[str], str | None] | None = None
    ) -> None:
        """`authenticate` returns a bearer token's name, which may be empty, or None if the token is unknown.

        Without it, no token is needed.
        """
        self._executor = executor
        self._locator = executor.locator
        self._eventual = EventualRoutes(executor, config.scheduler)
        self._large_tokens = LargeTokenGate(config.scheduler)
        self._tasks = TaskRoutes(executor.task_manager)
        self._watches = WatchRoutes(executor.watches, config, self._find_read_refusal)
        self._batches = BatchRoute(self._find_operation)
        self._gatherer = RequestGatherer()
        self._authenticate = authenticate
        self._config = config
        self._hosts = HostPolicy(
            "objects.allowed_hosts", executor.settings.allowed_hosts, config.is_own_host, config.addresses
        )
        self._cors = CorsPolicy(executor.settings) if executor.settings.cors_origins else None
        options = HttpOptions(
            config.limits.max_connections,
            config.limits.request_limit_bytes(),
            KEEP_ALIVE_S,
            response_timeout_s=None,
            connections=config.connections,
            response_headers=None if self._cors is None else self._cors.response_headers,
            find_operation=self._find_operation,
            cluster_id=lambda: config.cluster_id,
        )
        self._operations = {route: config.request_metrics.operation(name) for route, name in OPERATION_NAMES.items()}
        self._other_operation = config.request_metrics.operation(OTHER_OPERATION)
        self._server = HttpServer(
            with_audit_log(self._handle_request, config.audit, self._principal_of),
            options,
            config.scheduler,
            config.memory,
        )
        config.connections.has_authentication = lambda: authenticate is not None
        self._pages = load_page(WEB_DIR / "objects")
        """The static pages. Their paths cannot clash with a class, because no class name begins with a dash."""
        self._list_semaphores = {level: asyncio.Semaphore(MAX_CONCURRENT_LISTS) for level in ConsistencyLevel}
        self._last_options: CallOptions | None = None

    async def start(self) -> None:
        """Bind the address without accepting connections yet. Raises `OSError` if that fails."""
        config = self._config
        await self._server.listener.bind(
            config.host, config.port, config.credentials, secondary=config.secondary_addresses, start_serving=False
        )

    async def open(self) -> None:
        await self._server.listener.start_serving()

    async def stop(self) -> None:
        self._watches.stop()
        await self._server.stop(DRAIN_TIMEOUT_S)
        self._gatherer.stop()
        self._batches.stop()
        self._large_tokens.stop()

    @property
    def port(self) -> int:
        return self._server.listener.port

    def _node_urls(self) -> dict[NodeId, str]:
        """Return the client URLs of the members that have published an address, or this node's URL if none has."""
        config = self._config
        members = () if config.cluster is None else config.cluster.members()
        # Skip addresses with port 0. A node that was configured with it learns its port only when it binds.
        addresses = {
            member.node: member.client_address
            for member in members
            if member.client_address and not member.client_address.endswith(":0")
        }
        if not addresses:
            host = f"[{config.host}]" if ":" in config.host else config.host
            addresses = {self._locator.node_id: config.advertised_address or f"{host}:{self.port}"}
        scheme = "http" if config.credentials is None else "https"
        return {node: client_url(address, scheme) for node, address in addresses.items()}

    def _describe_nodes(self) -> Response:
        urls, locator = self._node_urls(), self._locator
        document: dict[str, object] = {"nodes": [*urls.values()], "cluster": self._config.cluster_id}
        if zone := locator.zone_of(locator.node_id):
            document |= {"zone": zone, "zones": {url: locator.zone_of(node) for node, url in urls.items()}}
        return json_response(document)

    def _describe_shards(self) -> Response:
        shard_map = self._locator.map
        leaders = {shard: self._locator.find_leader(shard) for shard in shard_map.groups}
        return json_response(
            {
                "cluster": self._config.cluster_id,
                "version": shard_map.version,
                "slots": [[slots.start, slots.end, slots.shard] for slots in shard_map.ranges],
                "leaders": {str(shard): node for shard, node in leaders.items() if node is not None},
                "nodes": {str(node): url for node, url in self._node_urls().items()},
            }
        )

    def _find_operation(self, request: Request | None) -> OperationMetrics:
        if request is None or request.path.startswith("/-") or request.path in ("/", "/openapi.json"):
            return self._other_operation
        return self._operations.get((request.method, request.path.count("/")), self._other_operation)

    def _handle_request(
        self,
        request: Request,
        found: Catalogue | None = None,
        batch: CallOptions | None = None,
        token: RequestToken | None = None,
    ) -> HandlerResult:
        """Route a request by this node's catalogue, or by the one that `_handle_with_other_catalogue` has `found`.

        `batch` holds the options of the batch that contains the request, whose headers have just been checked.
        `token` is the request's session token, if the `LargeTokenGate` has parsed it.
        """
        try:
            if batch is not None:
                route = self._post if request.method == "POST" else self._get_objects
                return self._reject_if_leaderless(request) or route(request, self._parse_options(request, batch), found)
            if request.principal.is_observer:
                raise RequestError("unauthorized", OBSERVER_DENIED_MESSAGE)
            if request.method == "POST" and not request.path.startswith(TASKS_PATH):
                self._check_headers(request)
                options = self._parse_options(request, token=token)
                if request.path == BATCH_PATH:
                    handler = partial(self._handle_request, batch=options)
                    return self._batches.handle(
                        request, with_audit_log(handler, self._config.audit, self._principal_of)
                    )
                return self._reject_if_leaderless(request) or self._post(request, options, found)
            if self._cors is not None and is_preflight(request):
                return self._cors.preflight_response(request)
            self._check_headers(request)
            if rejection := self._reject_if_leaderless(request):
                return rejection
            if request.path.startswith(TASKS_PATH):
                access = TaskAccess(self._require_catalogue(found)).with_rules(self._executor.schemas.disabled)
                return self._tasks.handle(request, _split_path(request.path), access)
            if request.method in ("GET", "HEAD"):
                return self._get(request, found, token)
            if request.method == "DELETE":
                return self._delete(request, found, token)
            raise RequestError("method_not_allowed", f"{request.method} is not supported: use GET, POST or DELETE")
        except _NeedsOtherCatalogue as needed:
            return self._handle_with_other_catalogue(request, needed.args[0], token)
        except LargeTokenError:
            if request.path == BATCH_PATH and request.method == "POST":
                return TOKEN_TOO_LARGE
            client = self._config.connections.client_at(request.peer)
            return self._large_tokens.serve(request, client, partial(self._handle_request, request, found, None))
        except RequestError as error:
            if error.problem.code == "unauthorized" and (audit := self._config.audit) is not None:
                call, origin = f"{request.method} {request.path}", f"{request.client_host}:{request.client_port}"
                audit.record_denial("objects", request.principal, origin, call, "unauthorized")
            if error.problem.code in ("not_found", "unsupported", "method_not_allowed"):
                return _route_error(request, error.problem, found or self._executor.catalogue)
            return problem_response(error.problem)
        except BadRequestError as error:
            return problem_response(Problem("invalid", "BadRequest", str(error)))

    def _parse_options(
        self, request: Request, batch: CallOptions | None = None, token: RequestToken | None = None
    ) -> CallOptions:
        """Return a request's options. Consecutive requests often share their headers (see `SimpleRequestParser`).

        Only parsing is skipped for those. `_check_headers` also depends on the path and on files that are reloaded.
        """
        if token is not None:
            return CallOptions(request, token=token)  # If it were cached, the next request would bypass the gate.
        options = self._last_options
        if options is None or request.headers is not options.headers or request.method != options.method:
            options = self._last_options = CallOptions(request, batch)
        return options

    async def _handle_with_other_catalogue(
        self, request: Request, name: str, token: RequestToken | None
    ) -> AnyResponse:
        found = await self._executor.find_catalogue(name)
        if isinstance(found, Problem) and found.code == "unavailable" and is_watch(request):
            return outage_response(found)
        response = (
            problem_response(found) if isinstance(found, Problem) else self._handle_request(request, found, None, token)
        )
        return await response if isinstance(response, Awaitable) else response

    async def _find_read_refusal(self, type_name: str) -> Problem | None:
        """Return why the current code does not let callers read objects of this class, or None if it does."""
        found: Catalogue | Problem
        try:
            found = self._require_catalogue(None, type_name)
        except _NeedsOtherCatalogue:
            found = await self._executor.find_catalogue(type_name)
        if isinstance(found, Problem):
            return found
        try:
            self._check_allowed(found, type_name, "read")
        except RequestError as error:
            return error.problem
        return None

    def _check_allowed(self, catalogue: Catalogue, type_name: str, operation: str) -> None:
        """Raise `RequestError` if this code or another release disables this built-in operation."""
        if (type_name, operation) in catalogue.disabled:
            raise RequestError(
                "forbidden",
                f"the class {type_name} does not allow callers to {operation} objects: use its methods, or add "
                f"allow_{operation}=True to its class statement",
            )
        if (type_name, operation) in self._executor.schemas.disabled:
            raise RequestError("forbidden", forbidden_by_other_code(type_name, operation).message)

    def _token_owner(self, request: Request) -> str | None:
        """Return the owner of the request's bearer token, or None if it has no valid token."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        return (
            self._authenticate(token.strip()) if self._authenticate is not None and scheme.lower() == "bearer" else None
        )

    def _principal_of(self, request: Request) -> Principal:
        """Return the owner of the bearer token if it has a name, and otherwise the owner of the certificate.

        Connections share parsed headers, so the result must not be cached with them.
        """
        owner = None if self._authenticate is None else self._token_owner(request)
        principal = request.principal
        if owner is not None and (owner or not principal.name):
            return Principal(owner, AuthMethod.TOKEN)
        holder = principal.identity
        if holder is not None and (holder.cluster != self._config.cluster_name or holder.kind == "node"):
            # Methods authorize by name. Neither another cluster's "ann" nor node 1 may pass for a user of that name.
            return Principal(holder.uri, principal.auth_method, holder)
        return principal

    def _check_headers(self, request: Request) -> None:
        """Raise `RequestError` unless the host, bearer token and content type are acceptable.

        The host and content type checks prevent another site from using a visitor's browser to change objects.
        """
        if problem := self._hosts.host_problem(request):
            raise RequestError("misdirected", problem)
        if self._authenticate is not None and request.path not in self._pages:
            if (owner := self._token_owner(request)) is not None:
                user = owner or request.principal.name or AuthMethod.TOKEN.value
                self._config.connections.identify(request.peer, user)
                request.require_while_open(lambda: self._token_owner(request) is not None)
            elif OBJECTS_TOKEN not in self._config.required_credentials.waived:
                raise RequestError("unauthorized", "a valid token is required: -H 'authorization: Bearer TOKEN'")
        content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if request.method == "POST" and content_type != "application/json":
            raise RequestError("unsupported", "the content type must be JSON: -H 'content-type: application/json'")

    def _reject_if_leaderless(self, request: Request) -> Response | None:
        """Return a 503 response if the caller would rather try another node than wait here for a leader."""
        if request.headers.get("quorate-require-leader") != "true":
            return None
        if self._locator.is_all_local and self._locator.known_leader(FIRST_SHARD) is not None:
            return None  # This only saves hashing the key.
        for shard in self._shards_of(request):
            if self._locator.is_leaderless(shard) and not self._is_eventual(request):
                return _to_response(shard_failure(shard, no_quorum_reason(shard)))
        return None

    def _is_eventual(self, request: Request) -> bool:
        """Return whether a request is for an eventually consistent class, which needs no leader."""
        catalogue, parts = self._executor.catalogue, _split_path(request.path.removeprefix(COUNT_PATH))
        return catalogue is not None and bool(parts) and parts[0] in catalogue.eventual

    def _shards_of(self, request: Request) -> Iterable[ShardId]:
        """Return the shards that a request is known to need."""
        if request.path == "/-/nodes":
            # A client probes this path if its request is overdue, to learn whether another node would do better.
            awaited = self._executor.awaited_shards()
            needed = awaited or [slots.shard for slots in self._locator.map.ranges]  # An idle node can be isolated too.
            if self._locator.are_all_leaderless(needed):
                return needed
            return filter(self._locator.is_cut_off_from, awaited)
        path = request.path.removeprefix(COUNT_PATH)
        if path in self._pages or path == "/openapi.json" or path.startswith("/-"):
            return ()
        parts = _split_path(path)
        if self._locator.is_all_local or (len(parts) == 1 and request.method != "POST"):
            return {slots.shard: None for slots in self._locator.map.ranges}
        slot = self._slot_of(request, parts)
        return () if slot is None else (self._locator.owner(slot),)

    def _slot_of(self, request: Request, parts: list[str]) -> int | None:
        """Return the slot of a request for an object or transaction.

        Return None if this node has all slots, or if the slot depends on an id that has not been generated yet.
        """
        if self._locator.is_all_local:
            return None
        if len(parts) > 1:
            return key_slot(parts[1])
        request_id = parse_request_id(request)
        slot = primary_slot(request.body, request_id)
        return slot if request_id or slot != key_slot("") else None

    def _extend_token(self, token: SessionToken, result: RequestResult) -> SessionToken:
        """Return the session token for a response, given that of the request. Only reporting a loss renews it."""
        shard_map = self._locator.map
        token = result.token.merge(token.without_dropped(shard_map.version, shard_map.groups))
        is_lost = result.problem is not None and result.problem.code == "session_lost"
        return token.renewed(result.token.era) if is_lost else token

    def _respond(self, result: RequestResult, token: RequestToken, slot: int | None) -> Response:
        """Return the response for a result, given the request's session token and its `_slot_of`."""
        if token is not NO_REQUEST_TOKEN:
            result = replace(result, token=self._extend_token(token.strong, result))
        response = _to_response(result, token.contexts_text)
        if slot is None:
            return response
        shard = self._locator.owner(slot)
        node = self._locator.find_leader(shard)
        leader = "" if node is None else f"; leader={node}"
        key = "" if result.key_parameter is None else f"; key={quote(result.key_parameter)}"
        header = "quorate-shard", f"{shard}{leader}; map={self._locator.map.version}{key}"
        return replace(response, headers=(*response.headers, header))

    def _complete_response(
        self, pending: DeferredResponse, token: RequestToken, slot: int | None, result: RequestResult
    ) -> None:
        """Complete a pending response.

        An encoding error becomes an error response, because the caller has other work to finish.
        """
        try:
            response = self._respond(result, token, slot)
        except Exception as error:
            response = encoding_failure_response(result, error)
        pending.resolve(response)

    async def _await_response(
        self, request: Request, run: Callable[[], Awaitable[RequestResult]], token: RequestToken, slot: int | None
    ) -> Response:
        if (turn := self._gatherer.add((request.client_host, request.client_port))) is not None:
            await turn
        return self._respond(await run(), token, slot)

    # --- requests ----------------------------------------------------------------------------

    def _get(self, request: Request, found: Catalogue | None, token: RequestToken | None) -> HandlerResult:
        if page := self._pages.get(request.path):
            return page
        if request.path in ("/openapi.json", "/-/nodes", "/-/shards"):
            read_query(request)
        if request.path == "/openapi.json":
            return Response(HTTPStatus.OK, "application/json", self._require_catalogue(found).openapi)
        if request.path == "/-/nodes":
            if self._config.is_disk_hung():  # Clients use this path as the health check.
                return _to_response(unavailable("the disk of this node is hung"))
            if (reason := self._config.exclusion_reason()) is not None:
                return _to_response(unavailable(reason))
            return self._describe_nodes()
        if request.path == "/-/shards":
            return self._describe_shards()
        return self._get_objects(request, self._parse_options(request, token=token), found)

    def _get_objects(self, request: Request, options: CallOptions, found: Catalogue | None) -> HandlerResult:
        parts = _split_path(request.path)
        if is_count := len(parts) == 3 and request.path.startswith(f"{COUNT_PATH}/"):
            del parts[:2]
        if len(parts) == 2:
            target = _parse_target(catalogue := self._require_catalogue(found, parts[0]), parts)
            self._check_allowed(catalogue, target.type_name, "read")
            read_query(request)
            if is_watch(request):
                _check_watchable(catalogue, target.type_name, options)
                return self._watches.watch(target, request)
            if target.type_name in catalogue.eventual:
                return self._eventual.call(target, READ_FIELDS, options)
            read_options = _parse_read_options(target.type_name, options)
            return self._submit_call(request, target, READ_FIELDS, read_options, options)
        if len(parts) == 1:
            _parse_target(catalogue := self._require_catalogue(found, parts[0]), [*parts, "-"])
            self._check_allowed(catalogue, parts[0], "list")
            if is_watch(request):
                raise RequestError("invalid", f"a list cannot be watched: watch one object, at /{parts[0]}/KEY")
            query = ListQuery(
                parts[0], request.query, catalogue, self._executor.schemas.routes.has_newer_index, is_count=is_count
            )
            read_query(request, [*{"after": "", "limit": "", **query.parameters}])  # Refuses repeats and a body.
            if query.type_name in catalogue.eventual:
                return self._eventual.list(query, options)
            return self._list(query, _parse_read_options(query.type_name, options), options)
        raise RequestError("not_found", f"cannot GET {request.path}: use POST to call a method")

    def _post(self, request: Request, options: CallOptions, found: Catalogue | None) -> HandlerResult:
        if request.query:
            read_query(request)
        parts, caller = _split_path(request.path), self._principal_of(request).name
        trace = TraceContext.from_headers(request.headers) if "traceparent" in request.headers else None
        versions = parse_class_versions(text) if (text := request.headers.get("quorate-class-versions")) else ()
        if len(parts) == 3 and parts[2]:
            target = _parse_target(catalogue := self._require_catalogue(found, parts[0]), parts)
            if parts[2][0] == "_":
                raise RequestError(
                    "not_found", f"{parts[0]} has no public method {parts[2]}: only tasks can call private ones"
                )
            if parts[0] in catalogue.eventual:
                call = Call(parts[2], request.body or b"{}", "", "", caller, 0, trace, False, "", versions)
                return self._eventual.call(target, call, options)
            if options.consistency is not None:
                _check_write_consistency(parts[0], options.consistency)
            call = Call(parts[2], request.body or b"{}", options.request_id, "", caller, 0, trace, False, "", versions)
            return self._submit_call(request, target, call, None, options)
        if len(parts) == 1:
            if parts[0] not in (available := self._require_catalogue(found, parts[0]).transactions):
                raise RequestError(
                    "not_found", f"there is no transaction {parts[0]}; available: {_format_names(available)}"
                )
            if options.consistency is not None:
                _check_write_consistency(parts[0], options.consistency)
            run = partial(
                self._executor.run,
                parts[0],
                request.body or b"{}",
                request_id=options.request_id,
                is_retry=options.is_retry,
                timeout_s=options.timeout_s,
                caller=caller,
                trace=trace,
                versions=versions,
            )
            return self._await_response(request, run, options.token, self._slot_of(request, parts))
        raise RequestError("not_found", f"POST {request.path}: expected /CLASS/KEY/METHOD or /TRANSACTION")

    def _submit_call(
        self,
        request: Request,
        target: ObjectName,
        call: ReplicaOperation,
        read_options: ObjectReadOptions | None,
        options: CallOptions,
    ) -> DeferredResponse:
        pending, slot = DeferredResponse(), None if self._locator.is_all_local else key_slot(target.key)
        on_result, is_retry = partial(self._complete_response, pending, options.token, slot), options.is_retry

        def submit(_turn: object = None) -> None:
            try:
                self._executor.submit_call(
                    target, call, on_result, is_retry=is_retry, read_options=read_options, timeout_s=options.timeout_s
                )
            except Exception as error:
                pending.resolve(error_response(request, error))

        needs_round = read_options is None or read_options.level is ConsistencyLevel.STRONG
        if needs_round and (turn := self._gatherer.add((request.client_host, request.client_port))) is not None:
            turn.add_done_callback(submit)
        else:
            submit()
        return pending

    def _delete(self, request: Request, found: Catalogue | None, token: RequestToken | None) -> HandlerResult:
        parts = _split_path(request.path)
        if len(parts) != 2:
            raise RequestError("not_found", f"DELETE {request.path}: expected /CLASS/KEY")
        target, options = (
            _parse_target(catalogue := self._require_catalogue(found, parts[0]), parts),
            CallOptions(request, token=token),
        )
        self._check_allowed(catalogue, target.type_name, "delete")
        read_query(request)
        if target.type_name in catalogue.eventual:
            return self._eventual.delete(target, options)
        if options.consistency is not None:
            _check_write_consistency(target.type_name, options.consistency)
        delete = partial(
            self._executor.delete,
            target,
            request_id=options.request_id,
            is_retry=options.is_retry,
            timeout_s=options.timeout_s,
            caller=self._principal_of(request).name,
        )
        return self._await_response(request, delete, options.token, self._slot_of(request, parts))

    async def _list(self, query: ListQuery, read_options: ObjectReadOptions, options: CallOptions) -> Response:
        deadline_s = asyncio.get_running_loop().time() + options.timeout_s
        try:
            async with asyncio.timeout_at(deadline_s), self._list_semaphores[read_options.level]:
                build = self._count if query.is_count else self._build_page
                return await build(query, read_options, options.token.contexts_text, deadline_s)
        except RequestError as error:
            return problem_response(error.problem)
        except TimeoutError:
            return _to_response(unavailable(TIMED_OUT))

    async def _count(
        self, query: ListQuery, read_options: ObjectReadOptions, contexts: str, deadline_s: float
    ) -> Response:
        try:
            count, last, result = await self._executor.lister.count(
                query.selection, query.after_position, read_options, step_timeout_s(deadline_s)
            )
        except ScanFailed as failure:
            return self._list_error(failure.result, read_options.token, contexts)
        token = self._extend_token(read_options.token, result)
        body = query.encode_count(count, last)
        return _to_response(replace(result, value=body, token=token, class_version=query.class_version), contexts)

    async def _build_page(
        self, query: ListQuery, read_options: ObjectReadOptions, contexts: str, deadline_s: float
    ) -> Response:
        page = await self._executor.lister.list(
            query.selection, query.after_position, query.key_limit, read_options, step_timeout_s(deadline_s)
        )
        if page.result.problem is not None:
            return self._list_error(page.result, read_options.token, contexts)
        token = self._extend_token(read_options.token, page.result)
        if read_options.level is not ConsistencyLevel.EVENTUAL:
            # Read states that are at least as recent as the list of keys.
            read_options = ObjectReadOptions(ConsistencyLevel.SESSION, token=page.result.token, is_client=True)
        states: list[RequestResult] = []
        while batch := query.next_batch(page.keys, states):
            read = partial(self._executor.submit_call, read_options=read_options, timeout_s=step_timeout_s(deadline_s))
            results: list[RequestResult] = await await_results(
                [partial(read, ObjectName(query.type_name, key), READ_FIELDS) for key in batch]
            )
            for state in results:
                if state.problem is not None and state.problem.code != "not_found":
                    return self._list_error(later_step_error(state), token, contexts)  # never return an incomplete list
            # The client's token may be long, so it is merged only once for each batch.
            token = token.merge(reduce(SessionToken.merge, dict.fromkeys([state.token for state in results])))
            states += results
        result = replace(page.result, token=token, class_version=query.class_version)
        if read_options.level is ConsistencyLevel.EVENTUAL:
            # The states may come from other replicas than the keys did.
            result = replace(result, age_ms=weakest_consistency([result, *states]).age_ms)
        return _to_response(replace(result, value=query.encode_page(page, states)), contexts)

    def _list_error(self, result: RequestResult, token: SessionToken, contexts: str) -> Response:
        """Return the response for a failed listing, with a token that includes that of the request."""
        return _to_response(replace(result, token=self._extend_token(token, result)), contexts)

    def _require_catalogue(self, found: Catalogue | None, name: str = "") -> Catalogue:
        """Return the catalogue for a request that names this class or transaction, or raise `_NeedsOtherCatalogue`."""
        if found is not None:
            return found
        catalogue = self._executor.catalogue
        if catalogue is not None and (name in catalogue.type_names or name in catalogue.transactions):
            return catalogue
        is_public = bool(name) and name[0] not in "_-"
        if catalogue is None or is_public:
            raise _NeedsOtherCatalogue(name if is_public else "")
        return catalogue


def _route_error(request: Request, problem: Problem, catalogue: Catalogue | None) -> Response:
    """Return 405 with an `allow` header if the path exists for other HTTP methods, and otherwise the problem."""
    allowed = () if catalogue is None else _allowed_methods(catalogue, request.path.split("/")[1:])
    if problem.code != "method_not_allowed" and (not allowed or request.method in allowed):
        return problem_response(problem)
    message = f"{request.method} {request.path} is not supported: use {' or '.join(allowed)}"
    response = problem_response(Problem("method_not_allowed", problem.name, message) if allowed else problem)
    return replace(response, headers=(("allow", ", ".join(allowed)),))


def _allowed_methods(catalogue: Catalogue, parts: list[str]) -> tuple[str, ...]:
    if not parts or not all(parts):
        return ()
    match parts:
        case ["-", "tasks"] | ["-", "count", _]:
            return ("GET", "HEAD")
        case ["-", "tasks", _]:
            return ("DELETE",)
        case ["-", "tasks", _, "retry"] | ["-", "batch"]:
            return ("POST",)
    name = unquote(parts[0])
    if (len(parts) == 1 and name in catalogue.transactions) or (len(parts) == 3 and name in catalogue.type_names):
        return ("POST",)
    if name not in catalogue.type_names or len(parts) > 3:
        return ()
    routes = {"list": ("GET", "HEAD")} if len(parts) == 1 else {"read": ("GET", "HEAD"), "delete": ("DELETE",)}
    return tuple(method for route in routes if (name, route) not in catalogue.disabled for method in routes[route])


def _check_watchable(catalogue: Catalogue, type_name: str, options: CallOptions) -> None:
    """Raise `RequestError` unless the class has revisions. A watch's strong reads satisfy every valid level."""
    if type_name in catalogue.eventual:
        raise RequestError(
            "invalid",
            f"{type_name} is eventually consistent, so it has no latest state to watch: read it periodically, or make "
            "it a quorate.Object",
        )
    _parse_read_options(type_name, options)


def _parse_target(catalogue: Catalogue, parts: list[str]) -> ObjectName:
    """Return the object that the path segments name. Raises `RequestError` for an unknown class or invalid key."""
    if parts[0] not in (available := catalogue.type_names):
        if parts[0] in catalogue.transactions:
            raise RequestError("not_found", f"{parts[0]} is a transaction: run it with POST /{parts[0]}")
        raise RequestError("not_found", f"there is no class {parts[0]}; available: {_format_names(available)}")
    if not parts[1]:
        raise RequestError("not_found", f"an object of {parts[0]} needs a key: /{parts[0]}/KEY")
    if len(parts[1]) > MAX_KEY_BYTES // 4 and (size_bytes := len(parts[1].encode())) > MAX_KEY_BYTES:
        raise RequestError("invalid", f"an object's key can be at most {MAX_KEY_BYTES} bytes long, not {size_bytes}")
    return ObjectName(parts[0], parts[1])


def _format_names(available: tuple[str, ...]) -> str:
    return ", ".join(available) or "none"


def _split_path(path: str) -> list[str]:
    """Split a path into percent-decoded segments. Raises `RequestError` if they are not valid UTF-8."""
    parts = path.split("/")[1:]
    try:
        return [unquote(part, errors="strict") for part in parts] if "%" in path else parts
    except UnicodeDecodeError as error:
        raise RequestError("invalid", f"{path}: percent-encoded bytes must be valid UTF-8") from error


def _parse_read_options(type_name: str, options: CallOptions) -> ObjectReadOptions:
    """Return the options for reading a strongly consistent class. Raises `RequestError` if the level is invalid."""
    text = "strong" if options.consistency is None else options.consistency
    reject_replica_count(type_name, text)
    level, max_age_ms = _parse_consistency(text)
    return ObjectReadOptions(level, max_age_ms, options.token.strong, is_client=True)


def _check_write_consistency(name: str, text: str) -> None:
    """Raise `RequestError` unless the header names a level for reads, all of which a strong write satisfies."""
    reject_replica_count(name, text)
    _parse_consistency(text)


@lru_cache(maxsize=64)
def _parse_consistency(text: str) -> tuple[ConsistencyLevel, int]:
    """Return the level and the maximum staleness in milliseconds. Raises `RequestError` if the header is invalid."""
    name, _, option = (part.strip() for part in text.partition(";"))
    try:
        level = ConsistencyLevel(name)
    except ValueError:
        available = ", ".join(level.value for level in ConsistencyLevel)
        raise RequestError("invalid", f"quorate-consistency: {name}: must be one of {available}") from None
    max_age_ms = 0
    if level is ConsistencyLevel.BOUNDED:
        if not option.startswith("max-age="):
            raise RequestError(
                "invalid", "quorate-consistency: bounded needs a maximum age, as in `bounded; max-age=0.5`"
            )
        max_age_ms = int(parse_seconds("max-age", option.removeprefix("max-age="), 1e6) * 1000)
    elif option:
        raise RequestError("invalid", f"quorate-consistency: {name} takes no options; only bounded has a max-age")
    return level, max_age_ms


def _to_response(result: RequestResult, contexts: str = "") -> Response:
    """Return the response for a result. `contexts` is the eventual part of the request's token, which is passed on."""
    if result.problem is not None:
        return problem_response(result.problem, "" if result.token == NO_TOKEN else f"{result.token}{contexts}")
    headers = _response_headers(result.token, result.level, result.age_ms, result.class_version)
    if result.revision:
        headers += (("etag", f'"{result.revision}"'),)
    if contexts:
        headers = (("quorate-token", headers[0][1] + contexts), *headers[1:])
    return Response(HTTPStatus.OK, "application/json", (result.value or b"null") + b"\n", headers)


@lru_cache(maxsize=64)
def _response_headers(
    token: SessionToken, level: ConsistencyLevel, age_ms: int | None, class_version: int
) -> tuple[tuple[str, str], ...]:
    """Return the headers that calls share if they were committed together, and reads if they were served together."""
    age = "" if age_ms is None else f"; age={age_ms / 1000:g}"
    return (
        ("quorate-token", str(token)),
        ("quorate-consistency", f"{level.value}{age}"),
        *((("quorate-class-version", str(class_version)),) if class_version else ()),
    )
