"""`quorate.Objects` and `quorate.AsyncObjects`, the typed HTTP clients for replicated objects.

They call the objects that a `quorate serve` cluster hosts. Arguments and results are encoded according to the type
hints of the objects' own classes.

A request for a strongly consistent object carries an idempotency key, and is retried until its outcome is known.
Replicas of an eventually consistent object cannot recognize a retry, so a write to one moves to another node only if it
was certainly not executed. A frozen or powered-off machine does not close its connections, and a write that is sent to
it has an unknown outcome. The client therefore pings a node before such a write, unless the node has just responded.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import ssl
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from http import HTTPStatus
from random import SystemRandom
from types import MappingProxyType
from typing import (
    Any,
    Concatenate,
    Final,
    Literal,
    ParamSpec,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    get_args,
    get_type_hints,
)
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, blocking_page_iterator
from quorate.client.shared.causal_session import CausalSession
from quorate.client.shared.config import (
    ClientOptions,
    restore_attributes,
    subclass_attributes,
    tls_context,
    validate_timeout,
)
from quorate.client.shared.slot_cache import SlotCache
from quorate.client.shared.tls import require_picklable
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
    SessionLost,
    Unavailable,
)
from quorate.net.http1.client import NOT_SENT, ClientResponse, HttpClient
from quorate.net.http1.messages import TOO_MANY_CONNECTIONS
from quorate.net.tls.contexts import default_context
from quorate.objects.model.base import OWNER_ATTR
from quorate.objects.model.deferred_calls import build_path, encode_call, encode_transaction, validate_key
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import decode_custom_type, function_type_hints, object_type_of, result_type
from quorate.objects.model.transaction import Transaction
from quorate.objects.protocol.causal_token import parse_client_token
from quorate.objects.protocol.messages import NO_DEDUPLICATION
from quorate.objects.protocol.request_id import MAX_TIMEOUT_S, make_request_id
from quorate.objects.protocol.session_token import NO_TOKEN
from quorate.objects.protocol.slots import key_slot, primary_slot
from quorate.objects.protocol.task_info import TASK_GONE, TASK_NOT_FOUND, TaskInfo, TaskPage, TaskState

O = TypeVar("O", bound=Object | EventualObject)  # noqa: E741
A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")

EventualConsistency = Literal["one", "session", "quorum", "all"]
Consistency = Literal["strong", "session", "eventual", "one", "quorum", "all"]

DEFAULT_ADDRESS: Final = "http://localhost:8000"
ADDRESS_ENV_VAR: Final = "QUORATE_OBJECTS_URL"
INITIAL_BACKOFF_S: Final = 0.02
MAX_BACKOFF_S: Final = 0.5
MAX_DISCOVERY_INTERVAL_S: Final = 60.0
PROBE_INTERVAL_S: Final = 1.0
"""After this long without a response, the client probes the node. The probe has the same timeout."""
MAX_SILENCE_S: Final = 1.0
"""A write that cannot be resent is preceded by a ping if the node's last response is older than this."""
MIN_DEADLINE_MARGIN_S: Final = 0.1
"""The timeout that is sent to a node is at least this much shorter than the client's own, so that the node's definite
response arrives in time. A node checks its deadlines every 50 ms, and the response needs time to travel. The margin is
capped at half of the timeout.
"""
DEADLINE_MARGIN_RATIO: Final = 0.03
"""The margin as a fraction of the timeout, used if that is larger than `MIN_DEADLINE_MARGIN_S`."""

REQUIRE_LEADER: Final[Mapping[str, str]] = MappingProxyType({"quorate-require-leader": "true"})
"""Makes a node without a leader reject a request immediately, which leaves time to try the other nodes."""

ERROR_TYPES_BY_CODE: Final[Mapping[str, type[QuorateError]]] = MappingProxyType(
    {
        "not_found": InvalidCommand,
        "exists": ObjectExists,
        "failed": CallFailed,
        "too_long": CallFailed,
        "conflict": Conflict,
        "unavailable": Unavailable,
        "unknown": OutcomeUnknown,
        "session_lost": SessionLost,
    }
)
"""The exception for each problem code. Any other code is the caller's mistake and raises `InvalidCommand`."""


class ObjectsOptions(TypedDict, total=False):
    """The keyword options of the replicated-object clients `Objects` and `AsyncObjects`."""

    timeout: float
    """Seconds that a call may take, including retries. Defaults to 10."""
    eventual_consistency: EventualConsistency
    """The default level of reads and writes of `EventualObject` classes. Other classes ignore it.

    `"one"`, the default, needs a single replica. `"session"` also includes everything that this client has written or
    read. `"quorum"` and `"all"` need that many replicas, and keep the session guarantee if it is the default.
    """
    token: str
    """The bearer token, if the nodes require one through `objects.token_file`."""
    ca: str | os.PathLike[str]
    """Path to a PEM file of the CAs that sign the nodes' certificates. Defaults to the system's trust store."""
    cert: str | os.PathLike[str]
    """Path to a PEM file with the client certificate."""
    key: str | os.PathLike[str]
    """Path to a PEM file with the client's private key, unless `cert` contains it."""
    tls: ssl.SSLContext
    """A TLS context to use instead of `ca`, `cert` and `key`."""


class _Problem(msgspec.Struct):
    """The JSON body of an error response from the HTTP API for replicated objects."""

    code: str
    detail: str
    error: str = ""
    arguments: list[Any] = []
    attributes: dict[str, msgspec.Raw] = {}
    now_ms: int = 0


class _TaskNotFound(QuorateError):
    """The cluster has no task with the requested id."""


class _Attempt(msgspec.Struct, frozen=True):
    """A request that is in flight to one node."""

    node: HttpClient
    timeout: asyncio.Timeout
    needs_leader: bool
    can_resend: bool


_PickledClient = tuple[list[str], ObjectsOptions, dict[str, Any]]
"""The URLs, the options and the attributes of a subclass."""


class AsyncObjects:
    """An asyncio client that calls methods and transactions of replicated objects.

    If a response is lost, the client retries on another node with the same idempotency key, so the call still takes
    effect at most once. A write to an `EventualObject` is not resent, and raises `OutcomeUnknown`. In a sharded
    cluster, the client sends each request directly to its shard. For blocking code, use `Objects`.

    Example:
        ```python
        async with quorate.AsyncObjects("http://localhost:8000") as shop:
            await shop.call(Stock.take, "apples", 3)
            await shop.run(place_order, "ann", "apples", 3)
        ```
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        **options: Unpack[ObjectsOptions],
    ) -> None:
        """Create a client without connecting yet.

        Args:
            address: The URL of one or more nodes, from which the client discovers the others. Defaults to the
                environment variable `QUORATE_OBJECTS_URL`, and then to `http://localhost:8000`.
            **options: TLS, authentication and timeout settings. See `ObjectsOptions`.

        Raises:
            ValueError: The address, the timeout or the consistency level is invalid.
            TypeError: An option is unknown.
            OSError: A certificate file cannot be read.
        """
        if unknown := options.keys() - ObjectsOptions.__annotations__.keys():
            raise TypeError(f"unknown arguments: {', '.join(sorted(unknown))}")
        if address is None:
            address = os.environ.get(ADDRESS_ENV_VAR) or DEFAULT_ADDRESS
        urls = [address] if isinstance(address, str) else [*address]
        tls, token = options.get("tls"), options.get("token")
        if tls is None and options.keys() & {"ca", "cert"}:
            files = {name: value for name, value in options.items() if name in ("ca", "cert", "key")}
            tls = tls_context(cast(ClientOptions, files))
        self._nodes = [_make_http_client(url.strip(), tls) for item in urls for url in item.split(",")]
        if not self._nodes:
            raise ValueError(f'no address: expected a URL like "{DEFAULT_ADDRESS}", or several')
        self._configured_count = len(self._nodes)
        """The nodes that the caller gave come first, and are never forgotten. The others were discovered."""
        self._responsive = [*self._nodes]
        """The nodes over which reads are spread. One that is new or has failed must first respond to a probe."""
        self._tls = tls
        self._urls = urls
        self._options = options
        # A token from a file may end in a newline.
        self._auth_headers = {"authorization": f"Bearer {token.strip()}"} if token else {}
        self._discovery_task: asyncio.Task[None] | None = None
        self._next_discovery_s = 0.0
        """Loop time of the next node discovery. The interval starts short, because nodes may still be starting."""
        self._discovery_interval_s = 1.0
        self._node_index = 0
        """Selects the node for writes and strong reads. It advances when that node fails."""
        self._read_count = 0
        self._timeout_s = validate_timeout(options.get("timeout", 10.0))
        self._margin_s = min(self._timeout_s / 2, max(MIN_DEADLINE_MARGIN_S, DEADLINE_MARGIN_RATIO * self._timeout_s))
        self._session_token = NO_TOKEN
        self._eventual_level: str = options.get("eventual_consistency", "one")
        if self._eventual_level not in get_args(EventualConsistency):
            raise ValueError(f"eventual_consistency={self._eventual_level!r}: expected one, session, quorum or all")
        self._eventual_nodes: dict[str, HttpClient] = dict.fromkeys(get_args(EventualConsistency), self._nodes[0])
        """The node for eventually consistent objects, by level. Level `one` stays on a node that is cut off."""
        self._causal_session = CausalSession()
        self._slots = SlotCache(self._node_for_url, self._auth_headers)
        self._clock_offset_ms = 0
        self._random = SystemRandom()
        self._in_flight: set[asyncio.Timeout] = set()
        self._probes: dict[tuple[HttpClient, bool], asyncio.Task[bool]] = {}
        self._decoders: dict[Any, msgspec.json.Decoder[Any]] = {}
        self._closed = False

    def __getstate__(self) -> _PickledClient:
        # The resolved address and TLS paths do not depend on the other process's environment or working directory.
        require_picklable(self._tls)
        options: ObjectsOptions = self._options if self._tls is None else {**self._options, "tls": self._tls}
        return self._urls, options, subclass_attributes(self, vars(AsyncObjects(self._urls, **options)))

    def __setstate__(self, state: _PickledClient) -> None:
        AsyncObjects.__init__(self, state[0], **state[1])
        restore_attributes(self, state[2])

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Closing a closed client does nothing."""
        self._closed = True
        self._slots.close()
        if self._discovery_task is not None:
            self._discovery_task.cancel()
        for probe in self._probes.values():
            probe.cancel()
        for node in self._nodes:
            await node.close()

    # --- calls -------------------------------------------------------------------------------

    async def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method of an object, for example `call(Stock.take, "apples", 3)`.

        Args:
            method: The method, accessed through its class.
            key: The object's key.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The method's return value.

        Raises:
            ObjectNotFound: The object does not exist, and a field has no default. Otherwise, it is created on first
                use.
            ObjectError: The method raised this error, and nothing was changed.
            CallFailed: The method raised another exception or exceeded a resource limit.
            InvalidCommand: The method, the key or the arguments are invalid, so the call was not executed.
            Refused: The call was not executed, and can be retried.
            OutcomeUnknown: No response arrived within the timeout, so the call may have been executed.
        """
        path, body = encode_call(method, key, args, kwargs)
        return cast(R, self._decode(method, await self._write(getattr(method, OWNER_ATTR), "POST", path, key, body)))

    async def call_with(
        self,
        consistency: EventualConsistency,
        method: Callable[Concatenate[A, P], R],
        key: str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Call a method of an eventually consistent object at a level, as in `call_with("quorum", Cart.add, "ann", 7)`.

        Args:
            consistency: `"one"`, `"session"`, `"quorum"` or `"all"`. See `ObjectsOptions.eventual_consistency`.
            method: The method, accessed through its class.
            key: The object's key.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The method's return value.

        Raises:
            Unavailable: Too few replicas were reachable, so the call was not executed.
            SessionLost: Writes that this client has seen were lost, so the call was not executed.
            OutcomeUnknown: The call may have been executed, and calling again could apply it twice.
            QuorateError: The other errors are those of `call`.
        """
        path, body = encode_call(method, key, args, kwargs)
        response = await self._write(getattr(method, OWNER_ATTR), "POST", path, key, body, consistency)
        return cast(R, self._decode(method, response))

    async def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a transaction, for example `run(place_order, "ann", "apples", 3)`.

        Args:
            function: A function that is decorated with `quorate.transaction`.
            *args: Positional arguments for the function, after its `Transaction` parameter.
            **kwargs: Keyword arguments for the function.

        Returns:
            The function's return value.

        Raises:
            ObjectError: The transaction raised this error, and nothing was changed.
            CallFailed: The transaction raised another exception or exceeded a resource limit.
            InvalidCommand: The function is not a transaction that the cluster serves, or the arguments are invalid.
            Refused: The transaction was not committed, and can be retried.
            OutcomeUnknown: No response arrived within the timeout, so the transaction may have been committed.
        """
        path, body = encode_transaction(function, args, kwargs)
        return cast(R, self._decode(function, await self._request("POST", path, "", {}, body)))

    async def get(
        self, cls: type[O], key: str, *, consistency: Consistency | None = None, max_age: float | None = None
    ) -> O:
        """Read an object.

        Args:
            cls: The object's class.
            key: The object's key.
            consistency: `"strong"`, the default, reads the latest committed state. `"session"` includes everything that
                this client has written or read. `"eventual"` returns the contacted node's state, however stale. For an
                `EventualObject`, the levels and the default are those of `ObjectsOptions.eventual_consistency`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Returns:
            A local copy of the object, for reading only. If the object does not exist and all its fields have defaults,
            the copy has those defaults.

        Raises:
            ObjectNotFound: The object does not exist, and a field has no default.
            InvalidCommand: The key is invalid, or the cluster does not serve the class.
            Unavailable: No node could serve the read within the timeout.
        """
        path = build_path(object_type_of(cls).name, validate_key(cls, key))
        response = await self._read(cls, path, key, consistency, max_age)
        with _report_schema_mismatch(f"{cls.__name__} {key}"):
            return object_type_of(cls).from_json(key, response.body, int(response.headers.get("etag", "0").strip('"')))

    async def pages(
        self, cls: type[O], *, consistency: Consistency | None = None, max_age: float | None = None
    ) -> AsyncIterator[Sequence[O]]:
        """Iterate over all objects of a class in key order, fetching one page at a time.

        Args:
            cls: The class whose objects are listed.
            consistency: The consistency level of each page, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Yields:
            A page of objects from `AsyncObjects.pages`, or a single object from `Objects.list`.

        Raises:
            Unavailable: No node could serve a page within the timeout.
        """
        object_type = object_type_of(cls)
        path: str | None = build_path(object_type.name)
        while path is not None:
            response = await self._read(cls, path, "", consistency, max_age)
            page = msgspec.json.decode(response.body, type=_Page)
            with _report_schema_mismatch(f"an object of {cls.__name__}"):
                instances = [object_type.from_json(item.key, item.state, item.revision) for item in page.objects]
            yield instances
            path = page.next

    async def list(
        self, cls: type[O], *, consistency: Consistency | None = None, max_age: float | None = None
    ) -> AsyncIterator[O]:
        """Iterate over all objects of a class in key order, for example `async for order in shop.list(Order)`.

        Args:
            cls: The class whose objects are listed.
            consistency: The consistency level of each page, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Yields:
            A local copy of each object.

        Raises:
            Unavailable: No node could serve a page within the timeout.
        """
        async for page in self.pages(cls, consistency=consistency, max_age=max_age):
            for instance in page:
                yield instance

    async def delete(
        self, cls: type[Object | EventualObject], key: str, *, consistency: EventualConsistency | None = None
    ) -> None:
        """Delete an object. Deleting a missing object does nothing.

        Args:
            cls: The object's class.
            key: The object's key.
            consistency: For an `EventualObject`, a level that replaces `ObjectsOptions.eventual_consistency`.

        Raises:
            Refused: The object was not deleted.
            OutcomeUnknown: No response arrived within the timeout, so the object may have been deleted.
        """
        path = build_path(object_type_of(cls).name, validate_key(cls, key))
        await self._write(cls, "DELETE", path, key, b"", consistency)

    # --- tasks -------------------------------------------------------------------------------

    async def task_pages(self, *, state: TaskState | None = None) -> AsyncIterator[Sequence[TaskInfo]]:
        """Iterate over the scheduled tasks of all shards, oldest first, fetching one page at a time.

        Tasks are omitted if they come from or call a class that does not allow callers to read and list its objects.

        Args:
            state: `"pending"`, `"failed"` for dead letters, or `None` for both.

        Yields:
            A page of tasks from `AsyncObjects.task_pages`, or a single task from `Objects.tasks`.

        Raises:
            InvalidCommand: The state is invalid.
            Unavailable: No node could serve a page within the timeout.
        """
        after: str | None = ""
        while after is not None:
            query = urlencode({"after": after} if state is None else {"after": after, "state": state})
            response = await self._request("GET", f"/-/tasks?{query}", "", {}, b"")
            page = msgspec.json.decode(response.body, type=TaskPage)
            yield page.tasks
            after = page.next

    async def tasks(self, *, state: TaskState | None = None) -> AsyncIterator[TaskInfo]:
        """Iterate over the scheduled tasks, for example `async for task in shop.tasks(state="failed")`.

        Args:
            state: `"pending"`, `"failed"` for dead letters, or `None` for both.

        Yields:
            Each task that `task_pages` returns.

        Raises:
            InvalidCommand: The state is invalid.
            Unavailable: No node could serve a page within the timeout.
        """
        async for page in self.task_pages(state=state):
            for task in page:
                yield task

    async def retry_task(self, task_id: str) -> bool:
        """Run a dead letter again, or skip the backoff of a pending task. A task that has not failed is unaffected.

        The task keeps its id and its `Idempotency-Key`. A call or transaction still takes effect at most once.

        Args:
            task_id: The `TaskInfo.id` of the task.

        Returns:
            Whether the task existed.

        Raises:
            InvalidCommand: The task is protected by `allow_delete=False`.
            Refused: The task was not retried.
            OutcomeUnknown: The task may have been retried. It is safe to call this again.
        """
        return await self._change_task("POST", task_id, "/retry")

    async def cancel_task(self, task_id: str) -> bool:
        """Remove a pending task or a dead letter.

        A cancelled call or transaction never takes effect. An HTTP request may already have been sent.

        Args:
            task_id: The `TaskInfo.id` of the task.

        Returns:
            Whether the task was cancelled. It is `False` if there is no such task, for example because it has run.

        Raises:
            InvalidCommand: The task is protected by `allow_delete=False`.
            Refused: The task was not cancelled.
            OutcomeUnknown: The task may have been cancelled. It is safe to call this again.
        """
        return await self._change_task("DELETE", task_id)

    async def _change_task(self, method: str, task_id: str, suffix: str = "") -> bool:
        if not isinstance(task_id, str):
            raise TypeError(f"task_id must be a string, such as `task.id`, not {type(task_id).__name__}")
        try:
            await self._request(method, f"/-/tasks/{quote(task_id, safe='')}{suffix}", "", {}, b"")
        except _TaskNotFound:
            return False
        return True

    def _write(
        self,
        cls: type[Object | EventualObject],
        method: str,
        path: str,
        key: str,
        body: bytes,
        level: str | None = None,
    ) -> Awaitable[ClientResponse]:
        if object_type_of(cls).is_eventual:
            return self._request_eventual(method, path, key, level, body)
        if level is not None:
            raise InvalidCommand(f"{cls.__name__} is not an EventualObject, so its writes have no consistency level")
        return self._request(method, path, key, {}, body)

    async def _read(
        self,
        cls: type[O],
        path: str,
        key: str,
        consistency: Consistency | None,
        max_age: float | None,
    ) -> ClientResponse:
        """Send a read. Weak reads of strongly consistent objects are spread over all nodes in round-robin order."""
        level = consistency if max_age is None else f"bounded; max-age={max_age:g}"
        if object_type_of(cls).is_eventual:
            return await self._request_eventual("GET", path, key, level, b"")
        headers = {"quorate-consistency": level or "strong"}
        if headers["quorate-consistency"] == "strong":
            return await self._request("GET", path, key, headers, b"")
        self._read_count += 1
        return await self._request(
            "GET", path, key, {**headers, "quorate-token": str(self._session_token)}, b"", self._read_count
        )

    def _decode(self, function: Callable[..., Any], response: ClientResponse) -> Any:
        decoder = self._decoders.get(function)
        if decoder is None:
            return_type = result_type(function_type_hints(function, function.__qualname__))
            decoder = self._decoders[function] = msgspec.json.Decoder(return_type, dec_hook=decode_custom_type)
        with _report_schema_mismatch(f"{function.__qualname__} was executed, but its result"):
            return decoder.decode(response.body)

    # --- requests ----------------------------------------------------------------------------

    async def _request(
        self, method: str, path: str, key: str, headers: Mapping[str, str], body: bytes, start_index: int | None = None
    ) -> ClientResponse:
        """Send a request, retrying on other nodes until one gives a definite response or the timeout expires.

        `key` is the object's key, and is empty for a transaction or a listing. `start_index` selects the first node to
        try for a read that needs no leader. With `None`, the request goes to the node that responded last. The leader
        of the request's shard, if it is known, takes precedence over both.
        """
        if self._closed:
            raise ClientClosed("the client is closed")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        request_id, attempts, backoff_s = self._new_request_id(), 0, INITIAL_BACKOFF_S
        last_error: QuorateError = Unavailable("no node could be contacted in time")
        may_have_executed, reported_outage = False, ""
        # Do not retry just before the deadline. That attempt would time out and make a known outcome unknown.
        while (remaining_s := deadline_s - loop.time()) > (self._margin_s if attempts else 0):
            attempts += 1
            slot = _slot_of(method, key, body, request_id) if self._slots and attempts == 1 else None
            node = self._choose_node(slot, start_index if attempts == 1 else None)
            node_timeout_s = min(remaining_s - self._margin_s, MAX_TIMEOUT_S)
            if start_index is not None and attempts < len(self._nodes):
                # This read needs no leader, but a partitioned node may never catch up far enough to serve it.
                node_timeout_s = min(node_timeout_s / 2, PROBE_INTERVAL_S)
            base_headers = {
                **(REQUIRE_LEADER if start_index is None else {}),
                **self._auth_headers,
                "content-type": "application/json",
                "idempotency-key": request_id,
                # Marks the request as a retry only if an earlier attempt may have been executed.
                "quorate-attempt": "2" if may_have_executed else "1",
                "quorate-timeout": f"{node_timeout_s:.3f}",
            }
            try:
                response = await self._send(node, method, path, {**base_headers, **headers}, body, deadline_s)
            except OSError as error:  # includes TimeoutError
                self._avoid(node)
                last_error = _connection_error(node, error, reported_outage)
                may_have_executed |= _was_sent(error)
            else:
                if response.status == 200:
                    self._discover_if_due(node, loop.time())
                    return response
                problem = _parse_problem(response)
                last_error = _error_from_problem(problem)
                if problem.code == "too_old" and problem.now_ms:
                    if may_have_executed:
                        break  # the cluster no longer has the earlier attempt's result
                    # This machine's clock is wrong, or no node was reachable for a minute.
                    self._clock_offset_ms = problem.now_ms - _now_ms()
                    request_id = self._new_request_id()
                    continue
                if problem.error == NO_DEDUPLICATION:  # The cluster's class is eventually consistent, unlike ours.
                    raise _unknown_eventual_write(method, path, "the first attempt was not confirmed")
                if problem.code not in ("unavailable", "unknown") or problem.error == TASK_GONE:
                    raise last_error
                may_have_executed |= problem.code == "unknown"
                reported_outage = problem.detail
                if slot is not None:
                    self._slots.on_unavailable(slot)
                self._discover_if_due(node, loop.time())  # a node without a leader still knows the other nodes
            if start_index is None or attempts > 1:
                self._node_index += 1
            if attempts >= len(self._nodes):
                await asyncio.sleep(min(backoff_s, max(0.0, deadline_s - loop.time())))
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        if may_have_executed and method != "GET":
            reason = _without_outcome(str(last_error))
            raise OutcomeUnknown(
                f"{method} {path}: no response within {self._timeout_s:g} s ({reason})"
            ) from last_error
        raise last_error

    async def _request_eventual(
        self, method: str, path: str, key: str, level: str | None, body: bytes
    ) -> ClientResponse:
        """Send a request for an eventually consistent class, and try other nodes while that cannot apply it twice."""
        if self._closed:
            raise ClientClosed("the client is closed")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        level, slot, session = level or self._eventual_level, key_slot(key) if key else None, self._causal_session
        headers = {**self._auth_headers, "content-type": "application/json", "quorate-consistency": level}
        if level == "session" or (self._eventual_level == "session" and level in ("quorum", "all")):
            headers["quorate-token"] = str(session.token(slot))
        replica = self._slots.replica_of(slot) if slot is not None and self._slots else None
        node = replica or self._eventual_nodes.get(level, self._nodes[0])
        needs_ping = method != "GET" and self._timeout_s > PROBE_INTERVAL_S  # A shorter timeout leaves no time for one.
        attempts, backoff_s, reported_outage = 0, INITIAL_BACKOFF_S, ""
        last_error: QuorateError = Unavailable("no node could be contacted in time")
        while (remaining_s := deadline_s - loop.time()) > (self._margin_s if attempts else 0):
            attempts += 1
            try:
                if needs_ping and not node.has_responded_within(MAX_SILENCE_S):
                    # Each pass over the nodes waits longer, because they may all be slow.
                    ping_timeout_s = PROBE_INTERVAL_S * math.ceil(attempts / len(self._nodes))
                    await self._ping(node, min(ping_timeout_s, remaining_s / 2))
                # A node on the minority side may wait for replicas until its timeout, so leave time for the others.
                node_timeout_s = (deadline_s - loop.time() - self._margin_s) / (2 if attempts < len(self._nodes) else 1)
                headers["quorate-timeout"] = f"{min(max(node_timeout_s, 0), MAX_TIMEOUT_S):.3f}"
                response = await self._send(node, method, path, headers, body, deadline_s, session)
            except OSError as error:  # includes TimeoutError
                self._avoid(node)
                last_error = _connection_error(node, error, reported_outage)
                if method != "GET" and _was_sent(error):
                    raise _unknown_eventual_write(method, path, str(last_error)) from error
            else:
                self._discover_if_due(node, loop.time())
                if response.status == 200:
                    if attempts > 1 and node in self._nodes:
                        self._eventual_nodes[level] = node
                    return response
                problem = _parse_problem(response)
                last_error = _error_from_problem(problem)
                if problem.code == "session_lost" and self._causal_session is session:
                    self._causal_session = CausalSession()
                if problem.code not in ("unavailable", "unknown"):
                    raise last_error
                if problem.code == "unknown":
                    if method != "GET":
                        raise _unknown_eventual_write(method, path, problem.detail)
                    last_error = Unavailable(problem.detail)
                reported_outage = problem.detail
            node = self._node_after(node)
            if attempts >= len(self._nodes):
                await asyncio.sleep(min(backoff_s, max(0.0, deadline_s - loop.time())))
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        raise last_error

    async def _ping(self, node: HttpClient, timeout_s: float) -> None:
        """Raise `ConnectionRefusedError`, which means that the request was not sent, unless the node responds."""
        try:
            async with asyncio.timeout(timeout_s):
                await node.ping("/-/nodes", self._auth_headers)
        except OSError as error:  # includes TimeoutError
            raise ConnectionRefusedError(str(error)) from error

    def _node_after(self, node: HttpClient) -> HttpClient:
        return self._nodes[(self._nodes.index(node) + 1) % len(self._nodes) if node in self._nodes else 0]

    def _choose_node(self, slot: int | None, read_index: int | None) -> HttpClient:
        if slot is not None and (leader := self._slots.leader_of(slot)) is not None:
            return leader
        if read_index is not None and self._responsive:
            return self._responsive[read_index % len(self._responsive)]
        return self._nodes[self._node_index % len(self._nodes)]

    def _avoid(self, node: HttpClient) -> None:
        """Send a node no first attempts of reads or of directly routed requests, until a probe has reached it."""
        self._slots.avoid(node)
        if node in self._responsive:
            self._responsive.remove(node)
        for level, preferred in self._eventual_nodes.items():
            if preferred is node:
                self._eventual_nodes[level] = self._node_after(node)

    async def _send(
        self,
        node: HttpClient,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes,
        deadline_s: float,
        session: CausalSession | None = None,
    ) -> ClientResponse:
        """Make one attempt, and learn from the response's headers. Raises `OSError` if there is no response.

        A request for an eventually consistent class passes the session in which it began. Its response repeats that
        session's token, which must not enter a newer session.
        """
        async with asyncio.timeout_at(deadline_s) as timeout:
            attempt = _Attempt(node, timeout, session is None, session is None or method == "GET")
            probe_timer = asyncio.get_running_loop().call_later(PROBE_INTERVAL_S, self._start_probe, attempt)
            self._in_flight.add(timeout)
            try:
                response = await node.request(method, path, headers, body)
            finally:
                self._in_flight.remove(timeout)
                probe_timer.cancel()
        # An error such as "out of stock" also reveals a state that later session reads must not precede.
        if text := response.headers.get("quorate-token"):
            token = parse_client_token(text)
            self._session_token = self._slots.without_dropped_shards(self._session_token.merge(token.strong))
            (session or self._causal_session).observe(token.contexts)
        if (shard := response.headers.get("quorate-shard")) and not self._closed:
            self._slots.on_response(node, shard)
        return response

    def _start_probe(self, attempt: _Attempt) -> None:
        """Probe a node whose response is overdue.

        The call may just be slow. But a machine that has lost power or is frozen does not close its connections, so
        only a probe can tell the difference.
        """
        if attempt.timeout not in self._in_flight or self._closed:
            return
        key = attempt.node, attempt.needs_leader
        if key not in self._probes:
            self._probes[key] = asyncio.create_task(self._is_healthy(*key))
            self._probes[key].add_done_callback(lambda _: self._probes.pop(key))
        self._probes[key].add_done_callback(partial(self._on_probe_done, attempt))

    async def _is_healthy(self, node: HttpClient, needs_leader: bool) -> bool:
        """Return whether the node responds, and has a leader if one is needed, so that waiting for it is worthwhile."""
        headers = {**self._auth_headers, **(REQUIRE_LEADER if needs_leader else {})}
        response = await node.probe("/-/nodes", headers, PROBE_INTERVAL_S)
        if response is None:
            return False
        return response.status != HTTPStatus.SERVICE_UNAVAILABLE or response.body == TOO_MANY_CONNECTIONS.body

    def _on_probe_done(self, attempt: _Attempt, probe: asyncio.Task[bool]) -> None:
        """Schedule another probe if the node is healthy. Otherwise, abort the request so that it is retried."""
        if probe.cancelled() or attempt.timeout not in self._in_flight:
            return
        loop = asyncio.get_running_loop()
        if probe.result():
            loop.call_later(PROBE_INTERVAL_S, self._start_probe, attempt)
        elif attempt.can_resend:
            attempt.timeout.reschedule(loop.time())
        else:
            self._avoid(attempt.node)  # Only this node can report the outcome, so keep waiting for it.

    def _discover_if_due(self, node: HttpClient, now_s: float) -> None:
        if now_s >= self._next_discovery_s and not self._closed:
            if self._discovery_task is not None:
                self._discovery_task.cancel()
            self._next_discovery_s = now_s + self._discovery_interval_s
            self._discovery_interval_s = min(2 * self._discovery_interval_s, MAX_DISCOVERY_INTERVAL_S)
            self._discovery_task = asyncio.create_task(self._discover_nodes(node))

    async def _discover_nodes(self, node: HttpClient) -> None:
        """Fetch the URLs of the other nodes, so that the client can fail over if this one dies.

        Removed nodes are forgotten, because failover would try each of them, and their addresses may be reused.
        """
        with contextlib.suppress(OSError, msgspec.DecodeError):
            response = await node.request("GET", "/-/nodes", self._auth_headers)
            members = [self._node_for_url(url) for url in msgspec.json.decode(response.body, type=_NodeList).nodes]
            for removed in [other for other in self._nodes[self._configured_count :] if other not in members]:
                await self._forget(removed)
            await asyncio.gather(*[self._check_responsive(other) for other in self._nodes])

    async def _forget(self, node: HttpClient) -> None:
        if node in self._nodes:
            position, current = self._nodes.index(node), self._node_index % len(self._nodes)
            del self._nodes[position]
            self._node_index = current - (position < current)
            self._avoid(node)
            await node.close()

    async def _check_responsive(self, node: HttpClient) -> None:
        if node not in self._responsive:
            response = await node.probe("/-/nodes", self._auth_headers, PROBE_INTERVAL_S)
            if response is not None and node in self._nodes and node not in self._responsive:
                self._responsive.append(node)

    def _node_for_url(self, url: str) -> HttpClient:
        """Return the client for a URL that a node has advertised, and add it to the known nodes if it is new."""
        new = _make_http_client(url, self._tls)
        node = next((node for node in self._nodes if node.url == new.url), new)
        if node is new:
            self._nodes.append(node)
        return node

    def _new_request_id(self) -> str:
        return make_request_id(_now_ms() + self._clock_offset_ms, self._random.getrandbits(64))


class Objects(SyncWrapper[AsyncObjects]):
    """A blocking, thread-safe client that calls methods and transactions of replicated objects.

    If a response is lost, the client retries on another node with the same idempotency key, so the call still takes
    effect at most once. A write to an `EventualObject` is not resent, and raises `OutcomeUnknown`. For asyncio code,
    use `AsyncObjects`.

    A pickled copy, for example in a spawned process, has its own connections and its own causal session. The pickle
    contains the token and the paths of the TLS files.

    Example:
        ```python
        with quorate.Objects("http://localhost:8000") as shop:
            shop.call(Stock.take, "apples", 3)
            shop.run(place_order, "ann", "apples", 3)
            for order in shop.list(Order):
                print(order.key, order.customer)
        ```
    """

    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        **options: Unpack[ObjectsOptions],
    ) -> None:
        """Create a client without connecting yet.

        Args:
            address: The URL of one or more nodes, from which the client discovers the others. Defaults to the
                environment variable `QUORATE_OBJECTS_URL`, and then to `http://localhost:8000`.
            **options: TLS, authentication and timeout settings. See `ObjectsOptions`.

        Raises:
            ValueError: The address, the timeout or the consistency level is invalid.
            TypeError: An option is unknown.
            OSError: A certificate file cannot be read.
        """
        self._make_client = partial(AsyncObjects, address, **options)
        super().__init__(*self._recreate())

    def __getstate__(self) -> _PickledClient:
        urls, options, _ = self._wrapped.__getstate__()
        return urls, options, subclass_attributes(self, {"_make_client", *self._wrapper_attribute_names()})

    def __setstate__(self, state: _PickledClient) -> None:
        Objects.__init__(self, state[0], **state[1])
        restore_attributes(self, state[2])

    def _recreate(self) -> tuple[AsyncObjects, Portal]:
        client, portal = self._make_client(), Portal()
        weakref.finalize(self, portal.close, client.close)
        return client, portal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Later calls, from any thread, raise `ClientClosed`. Closing again does nothing."""
        self.portal.close(self._wrapped.close)

    def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method of an object, for example `call(Stock.take, "apples", 3)`.

        Args:
            method: The method, accessed through its class.
            key: The object's key.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The method's return value.

        Raises:
            ObjectNotFound: The object does not exist, and a field has no default. Otherwise, it is created on first
                use.
            ObjectError: The method raised this error, and nothing was changed.
            CallFailed: The method raised another exception or exceeded a resource limit.
            InvalidCommand: The method, the key or the arguments are invalid, so the call was not executed.
            Refused: The call was not executed, and can be retried.
            OutcomeUnknown: No response arrived within the timeout, so the call may have been executed.
        """
        return self.portal.run(self._wrapped.call(method, key, *args, **kwargs))

    def call_with(
        self,
        consistency: EventualConsistency,
        method: Callable[Concatenate[A, P], R],
        key: str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Call a method of an eventually consistent object at a level, as in `call_with("quorum", Cart.add, "ann", 7)`.

        Args:
            consistency: `"one"`, `"session"`, `"quorum"` or `"all"`. See `ObjectsOptions.eventual_consistency`.
            method: The method, accessed through its class.
            key: The object's key.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The method's return value.

        Raises:
            Unavailable: Too few replicas were reachable, so the call was not executed.
            SessionLost: Writes that this client has seen were lost, so the call was not executed.
            OutcomeUnknown: The call may have been executed, and calling again could apply it twice.
            QuorateError: The other errors are those of `call`.
        """
        return self.portal.run(self._wrapped.call_with(consistency, method, key, *args, **kwargs))

    def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a transaction, for example `run(place_order, "ann", "apples", 3)`.

        Args:
            function: A function that is decorated with `quorate.transaction`.
            *args: Positional arguments for the function, after its `Transaction` parameter.
            **kwargs: Keyword arguments for the function.

        Returns:
            The function's return value.

        Raises:
            ObjectError: The transaction raised this error, and nothing was changed.
            CallFailed: The transaction raised another exception or exceeded a resource limit.
            InvalidCommand: The function is not a transaction that the cluster serves, or the arguments are invalid.
            Refused: The transaction was not committed, and can be retried.
            OutcomeUnknown: No response arrived within the timeout, so the transaction may have been committed.
        """
        return self.portal.run(self._wrapped.run(function, *args, **kwargs))

    get = blocking(AsyncObjects.get)
    list = blocking_page_iterator(AsyncObjects.pages)
    delete = blocking(AsyncObjects.delete)
    tasks = blocking_page_iterator(AsyncObjects.task_pages)
    retry_task = blocking(AsyncObjects.retry_task)
    cancel_task = blocking(AsyncObjects.cancel_task)


class _NodeList(msgspec.Struct):
    """The URLs of the cluster's nodes, as the replicated-object client receives them from `/-/nodes`."""

    nodes: list[str]


class _PageItem(msgspec.Struct):
    """One replicated object in an HTTP listing, with its state still encoded as JSON."""

    key: str
    revision: int
    state: msgspec.Raw


class _Page(msgspec.Struct):
    """One page of an HTTP listing of replicated objects, with the path of the next page."""

    objects: list[_PageItem]
    next: str | None


def _slot_of(method: str, key: str, body: bytes, request_id: str) -> int | None:
    """Return the slot whose shard executes a request, or None for a listing, which involves all shards."""
    if key:
        return key_slot(key)
    return primary_slot(body, request_id) if method == "POST" else None


def _connection_error(node: HttpClient, error: OSError, reported_outage: str) -> Unavailable:
    """Return the error for a node that did not respond. An outage that an earlier response described explains more."""
    message = f"{node.host}: {str(error) or 'no response'}"
    return Unavailable(f"{reported_outage} (last attempt: {message})" if reported_outage else message)


def _was_sent(error: OSError) -> bool:
    """Return whether a request that failed with this error may have reached the node."""
    was_connected = error.__context__ is None or NOT_SENT not in error.__context__.args
    return was_connected and not isinstance(error, ConnectionRefusedError)


def _unknown_eventual_write(method: str, path: str, reason: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"{method} {path} may have been executed, and was not sent again, because an eventually consistent object "
        f"would apply it twice ({_without_outcome(reason)})"
    )


def _without_outcome(reason: str) -> str:
    """Remove a node's claim that it did not execute the request, because another attempt may have been executed."""
    return reason.removeprefix("not executed: ")


def _make_http_client(url: str, tls: ssl.SSLContext | None) -> HttpClient:
    """Return an HTTP client for a node's URL. Raises `ValueError` if the URL is invalid."""
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path not in ("", "/"):
        raise ValueError(f'address {url!r}: expected a URL like "{DEFAULT_ADDRESS}"')
    if parts.scheme == "https" and tls is None:
        tls = default_context()
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return HttpClient(parts.hostname, port, tls if parts.scheme == "https" else None)


@contextlib.contextmanager
def _report_schema_mismatch(subject: str) -> Iterator[None]:
    """Turn a decoding error into a `QuorateError`. The client's classes may be older or newer than the cluster's."""
    try:
        yield
    except msgspec.DecodeError as error:
        raise QuorateError(f"{subject} does not match the type declarations in this program: {error}") from error


def _parse_problem(response: ClientResponse) -> _Problem:
    try:
        return msgspec.json.decode(response.body, type=_Problem)
    except msgspec.DecodeError:
        if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return _Problem("too_large", response.body.decode(errors="replace").strip())
        # A proxy also returns 503 when it loses a node that has already received the request.
        may_have_executed = response.status >= 500 and response.body != TOO_MANY_CONNECTIONS.body
        return _Problem(
            "unknown" if may_have_executed else "unavailable",
            f"HTTP status {response.status} without a Quorate error body",
        )


def _error_from_problem(problem: _Problem) -> QuorateError:
    """Return the exception to raise for an error response. An `ObjectError` is rebuilt with its original class."""
    if problem.code == "not_found" and problem.error == ObjectNotFound.__name__:
        return ObjectNotFound(*problem.arguments)
    if problem.code == "not_found" and problem.error == TASK_NOT_FOUND:
        return _TaskNotFound(problem.detail)
    if problem.code != "object_error":
        return ERROR_TYPES_BY_CODE.get(problem.code, InvalidCommand)(problem.detail)
    for error_type in _all_subclasses(ObjectError):
        if error_type.__name__ == problem.error:
            error = _rebuild_error(error_type, problem.arguments)
            _restore_attributes(error, problem.attributes)
            return error
    return ObjectError(f"{problem.error}: {problem.detail}")


def _rebuild_error(error_type: type[ObjectError], arguments: Sequence[Any]) -> ObjectError:
    with contextlib.suppress(Exception):
        error = error_type(*arguments)
        if [*error.args] == arguments:
            return error
    # The class's `__init__` transforms its arguments, for example into a message, so bypass it.
    return error_type.__new__(error_type, *arguments)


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
            value = msgspec.json.decode(data, type=hints[name], dec_hook=decode_custom_type)
        except (KeyError, TypeError, msgspec.DecodeError):
            with contextlib.suppress(KeyError, TypeError, ValueError):
                if msgspec.json.encode(vars(error)[name]) == bytes(data):
                    continue  # the constructor has rebuilt it, with its original type
        with contextlib.suppress(AttributeError):  # a read-only property in this version of the class
            object.__setattr__(error, name, value)


def _all_subclasses(error_type: type[ObjectError]) -> list[type[ObjectError]]:
    """Return all direct and indirect subclasses, most recently defined first."""
    return [
        subclass for child in reversed(error_type.__subclasses__()) for subclass in [*_all_subclasses(child), child]
    ]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
