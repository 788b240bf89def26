"""`quorate.Objects` and `quorate.AsyncObjects`, the typed HTTP clients for replicated objects.

They call the objects that a `quorate serve` cluster hosts. Arguments and results are encoded according to the type
hints of the objects' own classes.
"""

from __future__ import annotations

import inspect
import os
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from random import SystemRandom
from typing import Any, Concatenate, Final, Literal, ParamSpec, Self, TypedDict, TypeVar, Unpack, cast, overload
from urllib.parse import quote, urlencode

import msgspec

from quorate.client.concurrency.lazy_results import lazy_results
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.redirection import default_address
from quorate.client.concurrency.sync_wrapper import (
    SyncWrapper,
    blocking,
    blocking_page_iterator,
    documented_like,
    wrapping,
)
from quorate.client.objects.errors import CALLED_MODULE, TaskNotFound
from quorate.client.objects.inline_sender import InlineSender
from quorate.client.objects.node_pool import DEFAULT_ADDRESS, EventualConsistency, HttpClientFactory, NodePool
from quorate.client.objects.queries import CountProgress, Page, encode_query
from quorate.client.objects.sender import OwnKey, RequestSender
from quorate.client.objects.watch import AsyncObjectWatch, EventReceiver, ObjectWatch
from quorate.client.shared.config import ClientOptions, restore_attributes, subclass_attributes, tls_context
from quorate.client.shared.tls import require_picklable
from quorate.common.duration import Duration, to_seconds
from quorate.common.runtime.random_source import RandomSource
from quorate.errors import InvalidCommand, QuorateError, VersionMismatch
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.net.http1.inline_client import InlineHttpClient
from quorate.objects.debugging import LOCAL_SERVERS
from quorate.objects.model.base import OWNER_ATTR
from quorate.objects.model.declarations import function_type_hints, result_type
from quorate.objects.model.deferred_calls import (
    build_path,
    caller_versions,
    encode_call,
    encode_transaction,
    validate_key,
)
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.model.json_values.decoder import OutputDecoder
from quorate.objects.model.object import Object
from quorate.objects.model.read_only import make_read_only
from quorate.objects.model.reflection import object_type_of, result_decoder
from quorate.objects.model.transaction import Transaction
from quorate.objects.protocol.indexes import COUNT_PATH
from quorate.objects.protocol.messages import ClassVersions
from quorate.objects.protocol.request_id import check_key
from quorate.objects.protocol.task_info import TaskInfo, TaskPage, TaskState

O = TypeVar("O", bound=Object | EventualObject)  # noqa: E741
A = TypeVar("A")
P = ParamSpec("P")
R = TypeVar("R")

Consistency = Literal["strong", "session", "eventual", "one", "quorum", "all"]
"""The consistency level of a read. `one`, `quorum` and `all` are for an `EventualObject`."""

ADDRESS_ENV_VAR: Final = "QUORATE_OBJECTS_URL"
PAGE_SIZE: Final = 100


class ObjectsOptions(TypedDict, total=False):
    """The keyword options of the replicated-object clients `Objects` and `AsyncObjects`."""

    timeout: Duration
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
    random: RandomSource
    """The source of all randomness, for reproducible simulations. Two clients must never have the same seed."""
    wall_clock: Callable[[], float]
    """Returns the Unix time in seconds, for request ids. Defaults to `time.time`."""


_PickledClient = tuple[list[str], ObjectsOptions, dict[str, Any]]
"""The URLs, the options and the attributes of a subclass."""


class AsyncObjects:
    """An asyncio client that calls methods and transactions of replicated objects.

    If a response is lost, the client retries on another node with the same request id, so the call still takes
    effect at most once. A write to an `EventualObject` is not resent, and raises `OutcomeUnknown`. In a sharded
    cluster, the client sends each request directly to its shard. For blocking code, use `Objects`.

    Example:
        ```python
        async with quorate.AsyncObjects("http://localhost:8000") as shop:
            await shop.call(Stock.take, "apples", 3)
            await shop.run(place_order, "ann", "apples", 3)
        ```
    """

    _create_http_client: HttpClientFactory = HttpClient
    """The simulator replaces this, in order to observe and disturb single attempts."""
    _create_sender: Callable[..., RequestSender] = RequestSender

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
        redirection = None
        if address is None:
            address, redirection = default_address(ADDRESS_ENV_VAR, DEFAULT_ADDRESS)
        urls = [address] if isinstance(address, str) else [*address]
        tls, token = options.get("tls"), options.get("token")
        if tls is None and options.keys() & {"ca", "cert"}:
            files = {name: value for name, value in options.items() if name in ("ca", "cert", "key")}
            tls = tls_context(cast(ClientOptions, files))
        self._tls = tls
        self._urls = urls
        self._options = options.copy()
        self._options.pop("random", None)  # A copy of a seeded generator would repeat this client's request ids.
        # A token from a file may end in a newline.
        auth_headers = {"authorization": f"Bearer {token.strip()}"} if token else {}
        self._nodes = NodePool(
            urls, tls, auth_headers, options.get("random") or SystemRandom(), self._create_http_client
        )
        self._nodes.redirection = redirection
        effective: dict[str, Any] = {**options, **LOCAL_SERVERS.get(self._nodes.failover.nodes[0].client.url, {})}
        self._timeout_s = to_seconds(effective.get("timeout", 10.0))
        self._sender = self._create_sender(
            self._nodes,
            self._timeout_s,
            options.get("eventual_consistency", "one"),
            effective.get("wall_clock", time.time),
        )
        self._decoders: dict[Any, OutputDecoder] = {}

    def __getstate__(self) -> _PickledClient:
        # The resolved address and TLS paths do not depend on the other process's environment or working directory.
        require_picklable(self._tls)
        self._nodes.check_redirection()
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
        await self._sender.close()

    # --- calls -------------------------------------------------------------------------------

    @overload
    async def call(
        self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    async def call(
        self, method: Callable[..., R], key: str, /, *args: Any, idempotency_key: str | None, **kwargs: Any
    ) -> R: ...

    async def call(self, method: Callable[..., R], key: str, /, *args: Any, **kwargs: Any) -> R:
        """Call a method of an object, for example `call(Stock.take, "apples", 3)`.

        Args:
            method: The method, accessed through its class.
            key: The object's key.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method. `idempotency_key` and `retry_failed` are the options of
                `with_options`, unless it has parameters with these names.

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
            VersionRefused: The call was not executed, because it would reset a field that this program lacks, or a
                class in its return type has another version.
            VersionMismatch: The call was executed, but its result does not match the declared return type.
        """
        return await self._call(method, key, args, kwargs, _take_own_key(method, kwargs))

    async def _call(self, method: Callable[..., R], key: str, args: Any, kwargs: Any, own_key: OwnKey | None) -> R:
        path, body = encode_call(method, key, args, kwargs)
        headers = _version_headers(method)
        CALLED_MODULE.set(method.__module__)
        response = await self._write(getattr(method, OWNER_ATTR), "POST", path, key, body, None, own_key, headers)
        return cast(R, self._decode(method, response))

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
        headers = _version_headers(method)
        CALLED_MODULE.set(method.__module__)
        response = await self._write(getattr(method, OWNER_ATTR), "POST", path, key, body, consistency, None, headers)
        return cast(R, self._decode(method, response))

    @overload
    async def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    async def run(
        self, function: Callable[..., Awaitable[R]], /, *args: Any, idempotency_key: str | None, **kwargs: Any
    ) -> R: ...

    async def run(self, function: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> R:
        """Run a transaction, for example `run(place_order, "ann", "apples", 3)`.

        Args:
            function: A function that is decorated with `quorate.transaction`.
            *args: Positional arguments for the function, after its `Transaction` parameter.
            **kwargs: Keyword arguments for the function. `idempotency_key` and `retry_failed` are the options of
                `with_options`, unless it has parameters with these names.

        Returns:
            The function's return value.

        Raises:
            ObjectError: The transaction raised this error, and nothing was changed.
            CallFailed: The transaction raised another exception or exceeded a resource limit.
            InvalidCommand: The function is not a transaction that the cluster serves, or the arguments are invalid.
            Refused: The transaction was not committed, and can be retried.
            OutcomeUnknown: No response arrived within the timeout, so the transaction may have been committed.
            VersionRefused: The transaction did not run, because it would reset a field that this program lacks, or a
                class in its return type has another version.
            VersionMismatch: The transaction was committed, but its result does not match the declared return type.
        """
        return await self._run(function, args, kwargs, _take_own_key(function, kwargs))

    async def _run(self, function: Callable[..., Awaitable[R]], args: Any, kwargs: Any, own_key: OwnKey | None) -> R:
        path, body = encode_transaction(function, args, kwargs)
        CALLED_MODULE.set(function.__module__)
        response = await self._sender.request("POST", path, "", _version_headers(function), body, own_key=own_key)
        return cast(R, self._decode(function, response))

    def with_options(self, *, idempotency_key: str, retry_failed: bool = False) -> AsyncKeyedRequest:
        """Return an object whose `call`, `run` and `delete` send a request with the caller's own idempotency key.

        Requests with the same key take effect once, and all receive the first one's result or error, also in another
        process. Use this form if the method or transaction has a parameter that is itself named `idempotency_key`.

        Args:
            idempotency_key: Identifies one request among those of all clients, with 1 to 255 printable ASCII
                characters. The cluster remembers it for `objects.idempotency_retention_s`.
            retry_failed: If an error is recorded for the key, run the call again and record the new result instead.
                A recorded success is still returned, so the call takes effect at most once.
        """
        return AsyncKeyedRequest(self, _validate_own_key(idempotency_key, retry_failed))

    async def get(
        self, cls: type[O], key: str, *, consistency: Consistency | None = None, max_age: Duration | None = None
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
            VersionMismatch: The cluster's class has another version.
            Unavailable: No node could serve the read within the timeout.
        """
        path = build_path(object_type_of(cls).name, validate_key(cls, key))
        response = await self._read(cls, path, key, consistency, max_age)
        revision = int(response.headers.get("etag", "0").strip('"'))
        return _decode_object(cls, key, response.body, revision, int(response.headers.get("quorate-class-version", 1)))

    @lazy_results
    async def pages(
        self,
        cls: type[O],
        *,
        where: Mapping[str, Any] | None = None,
        order_by: str | None = None,
        prefix: str = "",
        limit: int | None = None,
        cursor: str | None = None,
        consistency: Consistency | None = None,
        max_age: Duration | None = None,
    ) -> AsyncIterator[Sequence[O]]:
        """Iterate over the objects of a class, or those that match a query, fetching one page at a time.

        Args:
            cls: The class whose objects are listed.
            where: Conditions on indexed fields, all of which must hold. Each is a value, as in `{"status": "paid"}`,
                or a dict of `in`, `gt`, `gte`, `lt`, `lte`, `prefix` and `null`, as in `{"cents": {"gte": 100}}`.
            order_by: An indexed field or `"key"`, with a leading `-` for descending order. The default is the first
                field that has a range in `where`, or else the key.
            prefix: Return only the objects whose keys start with this text.
            limit: Return at most this many objects in total.
            cursor: Start after the page that had this `Page.cursor`.
            consistency: The consistency level of each page, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Yields:
            A page of objects from `AsyncObjects.pages`, or a single object from `Objects.list`.

        Raises:
            InvalidCommand: A field has no index, or a condition or the cursor is invalid.
            VersionMismatch: The cluster's class has another version.
            Unavailable: No node could serve a page within the timeout, or a new index is not ready yet.
        """
        query = encode_query(where, order_by=order_by, prefix=prefix)
        async for page in self._fetch_pages(cls, query, limit, cursor, consistency, max_age):
            yield page.objects

    async def _fetch_pages(
        self,
        cls: type[O],
        query: str,
        limit: int | None,
        cursor: str | None,
        consistency: Consistency | None,
        max_age: Duration | None,
    ) -> AsyncIterator[Page[O]]:
        """Yield the pages of the HTTP API, which may be short or empty, until they have had `limit` objects."""
        if limit is not None and limit < 0:
            raise InvalidCommand(f"limit={limit}: must not be negative")
        while limit != 0:
            paging = encode_query(None, limit=min(limit or PAGE_SIZE, PAGE_SIZE), cursor=cursor)
            path = f"{build_path(object_type_of(cls).name)}?{paging}&{query}".removesuffix("&")
            page = msgspec.json.decode(await self._query(cls, path, consistency, max_age), type=ListPage)
            objects = [_decode_object(cls, item.key, item.state, item.revision, item.version) for item in page.objects]
            limit, cursor = None if limit is None else limit - len(objects), page.cursor
            yield Page(objects, cursor)
            if cursor is None:
                return

    async def page(
        self,
        cls: type[O],
        *,
        where: Mapping[str, Any] | None = None,
        order_by: str | None = None,
        prefix: str = "",
        limit: int = PAGE_SIZE,
        cursor: str | None = None,
        consistency: Consistency | None = None,
        max_age: Duration | None = None,
    ) -> Page[O]:
        """Return one page of a query's objects, with a cursor from which any process can continue.

        Args:
            cls: The class whose objects are listed.
            where: Conditions on indexed fields, as for `list`.
            order_by: The order, as for `list`.
            prefix: Return only the objects whose keys start with this text.
            limit: The number of objects on the page. Only the last page has fewer, and it may be empty.
            cursor: The `Page.cursor` of the previous page. `None` or an empty string selects the first page.
            consistency: The consistency level, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Returns:
            The objects, and the cursor of the next page.

        Raises:
            InvalidCommand: The query is invalid, or the cursor is damaged or belongs to another query.
            VersionMismatch: The cluster's class has another version.
            Unavailable: No node could serve the page within the timeout, or a new index is not ready yet.
        """
        if limit < 1:
            raise InvalidCommand(f"limit={limit}: must be at least 1")
        query = encode_query(where, order_by=order_by, prefix=prefix)
        parts = [part async for part in self._fetch_pages(cls, query, limit, cursor, consistency, max_age)]
        return Page([instance for part in parts for instance in part], parts[-1].cursor)

    async def count(
        self,
        cls: type[Object | EventualObject],
        *,
        where: Mapping[str, Any] | None = None,
        prefix: str = "",
        consistency: Consistency | None = None,
        max_age: Duration | None = None,
    ) -> int:
        """Count the objects that `list` would return, without fetching them. A count is not a snapshot.

        Args:
            cls: The class whose objects are counted.
            where: Conditions on indexed fields, as for `list`.
            prefix: Count only the objects whose keys start with this text.
            consistency: The consistency level, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Returns:
            The number of matching objects.

        Raises:
            InvalidCommand: A field has no index, a condition is invalid, or the class does not allow listing.
            VersionMismatch: There are conditions, and the cluster's class has another version.
            Unavailable: No node could serve a request within the timeout, or a new index is not ready yet.
        """
        path = f"{COUNT_PATH}{build_path(object_type_of(cls).name)}?{encode_query(where, prefix=prefix)}"
        while True:
            progress = msgspec.json.decode(await self._query(cls, path, consistency, max_age), type=CountProgress)
            if progress.next is None:
                return cast(int, progress.count)
            path = progress.next

    @lazy_results
    async def list(
        self,
        cls: type[O],
        *,
        where: Mapping[str, Any] | None = None,
        order_by: str | None = None,
        prefix: str = "",
        limit: int | None = None,
        cursor: str | None = None,
        consistency: Consistency | None = None,
        max_age: Duration | None = None,
    ) -> AsyncIterator[O]:
        """Iterate over the objects of a class, as in `async for order in shop.list(Order, where={"status": "paid"})`.

        Args:
            cls: The class whose objects are listed.
            where: Conditions on indexed fields, all of which must hold. Each is a value, as in `{"status": "paid"}`,
                or a dict of `in`, `gt`, `gte`, `lt`, `lte`, `prefix` and `null`, as in `{"cents": {"gte": 100}}`.
            order_by: An indexed field or `"key"`, with a leading `-` for descending order. The default is the first
                field that has a range in `where`, or else the key.
            prefix: Return only the objects whose keys start with this text.
            limit: Return at most this many objects in total.
            cursor: Start after the page that had this `Page.cursor`.
            consistency: The consistency level of each page, as for `get`.
            max_age: Accept a state that is up to this many seconds old. This overrides `consistency`.

        Yields:
            A local copy of each object. Testing the iterator itself with `if` raises `TypeError`.

        Raises:
            InvalidCommand: A field has no index, or a condition or the cursor is invalid.
            VersionMismatch: The cluster's class has another version.
            Unavailable: No node could serve a page within the timeout, or a new index is not ready yet.
        """
        async for page in self.pages(
            cls,
            where=where,
            order_by=order_by,
            prefix=prefix,
            limit=limit,
            cursor=cursor,
            consistency=consistency,
            max_age=max_age,
        ):
            for instance in page:
                yield instance

    async def delete(
        self,
        cls: type[Object | EventualObject],
        key: str,
        *,
        consistency: EventualConsistency | None = None,
        idempotency_key: str | None = None,
    ) -> None:
        """Delete an object. Deleting a missing object does nothing.

        Args:
            cls: The object's class.
            key: The object's key.
            consistency: For an `EventualObject`, a level that replaces `ObjectsOptions.eventual_consistency`.
            idempotency_key: The caller's own key. A repeated request then spares an object that was created again.

        Raises:
            InvalidCommand: The class is not declared with `allow_delete=True`.
            Refused: The object was not deleted.
            OutcomeUnknown: No response arrived within the timeout, so the object may have been deleted.
        """
        path = build_path(object_type_of(cls).name, validate_key(cls, key))
        own_key = None if idempotency_key is None else _validate_own_key(idempotency_key)
        await self._write(cls, "DELETE", path, key, b"", consistency, own_key)

    def watch(self, cls: type[O], key: str) -> AsyncObjectWatch[O]:
        """Follow an object with `for` or `async for`, as in `for order in shop.watch(Order, "1001")`.

        The watch yields the current state, and then the latest committed state after each change. It may skip
        revisions, but never goes backwards and never misses the final state. If a node fails, it continues on another.

        A missing or deleted object has its defaults and revision 0, as for `get`. If a field has no default, the watch
        waits until the object is created.

        Args:
            cls: The object's class, which must not be an `EventualObject`.
            key: The object's key.

        Returns:
            An iterator over local copies of the object. It connects when the first one is requested.

        Raises:
            ObjectNotFound: The object was deleted, and a field has no default.
            InvalidCommand: The key or the token is invalid, or the class cannot be read or watched.
            VersionMismatch: The cluster's class has another version.
            Unavailable: No node could serve the watch for the client's timeout.
        """
        object_type = object_type_of(cls)
        path = build_path(object_type.name, validate_key(cls, key))
        return AsyncObjectWatch(EventReceiver(self._nodes, path, self._timeout_s), partial(_decode_object, cls, key))

    # --- tasks -------------------------------------------------------------------------------

    @lazy_results
    async def task_pages(
        self,
        cls: type[Object] | None = None,
        key: str | None = None,
        *,
        state: TaskState | Literal["failing", "overdue"] | None = None,
    ) -> AsyncIterator[Sequence[TaskInfo]]:
        """Iterate over the scheduled tasks of all shards, oldest first, fetching one page at a time.

        Tasks are omitted if they come from or call a class that does not allow callers to read and list its objects.

        Args:
            cls: With `key`, selects the tasks of one object, even if it was deleted. See `TaskInfo.objects`.
            key: The key of that object. Without `cls`, it matches objects of any class.
            state: `"pending"`, `"failed"` for dead letters, or `None` for both. `"failing"` selects the pending tasks
                with at least three failed attempts, and `"overdue"` those that should have started a minute ago.

        Yields:
            A page of tasks from `AsyncObjects.task_pages`, or a single task from `Objects.tasks`.

        Raises:
            InvalidCommand: The key or the state is invalid.
            Unavailable: No node could serve a page within the timeout.
        """
        filters: dict[str, str] = {} if state is None else {"state": state}
        if cls is not None or key is not None:
            type_name = "" if cls is None else object_type_of(cls).name
            filters["object"] = build_path(type_name, validate_key(cls or Object, key))
        after: str | None = ""
        while after is not None:
            query = urlencode({"after": after, **filters})
            response = await self._sender.request("GET", f"/-/tasks?{query}", "", {}, b"")
            page = msgspec.json.decode(response.body, type=TaskPage)
            yield page.tasks
            after = page.next

    @lazy_results
    async def tasks(
        self,
        cls: type[Object] | None = None,
        key: str | None = None,
        *,
        state: TaskState | Literal["failing", "overdue"] | None = None,
    ) -> AsyncIterator[TaskInfo]:
        """Iterate over the scheduled tasks, for example `async for task in shop.tasks(state="failed")`.

        Args:
            cls: With `key`, selects the tasks of one object, even if it was deleted. See `TaskInfo.objects`.
            key: The key of that object. Without `cls`, it matches objects of any class.
            state: `"pending"`, `"failed"` for dead letters, or `None` for both. `"failing"` selects the pending tasks
                with at least three failed attempts, and `"overdue"` those that should have started a minute ago.

        Yields:
            Each task that `task_pages` returns.

        Raises:
            InvalidCommand: The key or the state is invalid.
            Unavailable: No node could serve a page within the timeout.
        """
        async for page in self.task_pages(cls, key, state=state):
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
            InvalidCommand: A class of the task is not declared with `allow_delete=True`.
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
            InvalidCommand: A class of the task is not declared with `allow_delete=True`.
            Refused: The task was not cancelled.
            OutcomeUnknown: The task may have been cancelled. It is safe to call this again.
        """
        return await self._change_task("DELETE", task_id)

    async def _change_task(self, method: str, task_id: str, suffix: str = "") -> bool:
        if not isinstance(task_id, str):
            raise TypeError(f"task_id must be a string, such as `task.id`, not {type(task_id).__name__}")
        try:
            await self._sender.request(method, f"/-/tasks/{quote(task_id, safe='')}{suffix}", "", {}, b"")
        except TaskNotFound:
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
        own_key: OwnKey | None = None,
        headers: Mapping[str, str] = {},
    ) -> Awaitable[ClientResponse]:
        if object_type_of(cls).is_eventual:
            if own_key is not None:
                raise InvalidCommand(
                    f"{cls.__name__} is an EventualObject, which cannot recognize a retry: omit idempotency_key"
                )
            return self._sender.request_eventual(method, path, key, level, body, headers)
        if level is not None:
            raise InvalidCommand(f"{cls.__name__} is not an EventualObject, so its writes have no consistency level")
        return self._sender.request(method, path, key, headers, body, own_key=own_key)

    async def _read(
        self,
        cls: type[O],
        path: str,
        key: str,
        consistency: Consistency | None,
        max_age: Duration | None,
    ) -> ClientResponse:
        level = consistency if max_age is None else f"bounded; max-age={to_seconds(max_age):g}"
        if object_type_of(cls).is_eventual:
            return await self._sender.request_eventual("GET", path, key, level, b"")
        return await self._sender.read(path, key, level or "strong")

    async def _query(self, cls: type[O], path: str, consistency: Consistency | None, max_age: Duration | None) -> bytes:
        """Return a page or a count. Even an empty result is wrong if a condition's field has changed its meaning."""
        response = await self._read(cls, path, "", consistency, max_age)
        if version := response.headers.get("quorate-class-version"):
            try:
                object_type_of(cls).check_version(int(version))
            except msgspec.ValidationError as error:
                raise _schema_mismatch(f"the query of {cls.__name__}", error) from error
        return response.body

    def _decode(self, function: Callable[..., Any], response: ClientResponse) -> Any:
        decoder = self._decoders.get(function)
        if decoder is None:
            return_type = result_type(function_type_hints(function, function.__qualname__))
            decoder = self._decoders[function] = result_decoder(return_type)
        try:
            result = decoder.decode(response.body)
        except msgspec.DecodeError as error:
            raise _schema_mismatch(f"{function.__qualname__} was executed, but its result", error) from error
        return result


class AsyncKeyedRequest:
    """Sends one request with the caller's own idempotency key. `AsyncObjects.with_options` creates it."""

    def __init__(self, client: AsyncObjects, own_key: OwnKey) -> None:
        self._client = client
        self._own_key = own_key

    async def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method of an object, like `AsyncObjects.call`."""
        return await self._client._call(method, key, args, kwargs, self._own_key)

    async def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a transaction, like `AsyncObjects.run`."""
        return await self._client._run(function, args, kwargs, self._own_key)

    async def delete(self, cls: type[Object], key: str) -> None:
        """Delete an object, like `AsyncObjects.delete`."""
        await self._client.delete(cls, key, idempotency_key=self._own_key.key)


class _InlineObjects(AsyncObjects):
    """The client inside `Objects`, whose coroutines also work with `Portal.run_inline`."""

    def __init__(
        self, address: str | Sequence[str] | None, portal: Portal, /, **options: Unpack[ObjectsOptions]
    ) -> None:
        self._create_http_client, self._create_sender = InlineHttpClient, partial(InlineSender, portal)
        super().__init__(address, **options)


class Objects(SyncWrapper[AsyncObjects]):
    """A blocking, thread-safe client that calls methods and transactions of replicated objects.

    If a response is lost, the client retries on another node with the same request id, so the call still takes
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

    @documented_like(AsyncObjects.__init__)
    def __init__(
        self,
        address: str | Sequence[str] | None = None,
        **options: Unpack[ObjectsOptions],
    ) -> None:
        self._make_client = partial(_InlineObjects, address, **options)
        super().__init__(*self._recreate())
        self._make_client.keywords.pop("random", None)  # A forked child must not repeat the request ids.

    def __getstate__(self) -> _PickledClient:
        _portal, client = self._current_portal, self._wrapped
        urls, options, _ = client.__getstate__()
        return urls, options, subclass_attributes(self, {"_make_client", *self._wrapper_attribute_names()})

    def __setstate__(self, state: _PickledClient) -> None:
        Objects.__init__(self, state[0], **state[1])
        restore_attributes(self, state[2])

    def _recreate(self) -> tuple[AsyncObjects, Portal]:
        portal = Portal()
        client = self._make_client(portal)
        portal.redirection = client._nodes.redirection
        self._close_with_owner(portal, client.close)
        return client, portal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Later calls, from any thread, raise `ClientClosed`. Closing again does nothing."""
        with suppress(ValueError):  # A test's server without objects has no connection to close.
            self._current_portal.close(self._wrapped.close)

    @overload
    def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @overload
    def call(
        self, method: Callable[..., R], key: str, /, *args: Any, idempotency_key: str | None, **kwargs: Any
    ) -> R: ...

    @documented_like(AsyncObjects.call)
    def call(self, method: Callable[..., R], key: str, /, *args: Any, **kwargs: Any) -> R:
        return self._current_portal.run_inline(self._wrapped.call(method, key, *args, **kwargs), is_write=True)

    @documented_like(AsyncObjects.call_with)
    def call_with(
        self,
        consistency: EventualConsistency,
        method: Callable[Concatenate[A, P], R],
        key: str,
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        return self._current_portal.run(
            self._wrapped.call_with(consistency, method, key, *args, **kwargs), is_write=True
        )

    @overload
    def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    def run(
        self, function: Callable[..., Awaitable[R]], /, *args: Any, idempotency_key: str | None, **kwargs: Any
    ) -> R: ...

    @documented_like(AsyncObjects.run)
    def run(self, function: Callable[..., Awaitable[R]], /, *args: Any, **kwargs: Any) -> R:
        return self._current_portal.run_inline(self._wrapped.run(function, *args, **kwargs), is_write=True)

    @documented_like(AsyncObjects.with_options)
    def with_options(self, *, idempotency_key: str, retry_failed: bool = False) -> KeyedRequest:
        return KeyedRequest(self, _validate_own_key(idempotency_key, retry_failed))

    @documented_like(AsyncObjects.watch)
    def watch(self, cls: type[O], key: str) -> ObjectWatch[O]:
        return wrapping(ObjectWatch[O], AsyncObjects.watch)(self, cls, key)

    get = blocking(AsyncObjects.get, inline=True)
    list = blocking_page_iterator(AsyncObjects.pages)
    page = blocking(AsyncObjects.page, inline=True)
    count = blocking(AsyncObjects.count, inline=True)
    delete = blocking(AsyncObjects.delete, is_write=True, inline=True)
    tasks = blocking_page_iterator(AsyncObjects.task_pages)
    retry_task = blocking(AsyncObjects.retry_task, is_write=True)
    cancel_task = blocking(AsyncObjects.cancel_task, is_write=True)


class KeyedRequest:
    """Sends one request with the caller's own idempotency key. `Objects.with_options` creates it."""

    def __init__(self, client: Objects, own_key: OwnKey) -> None:
        self._client = client
        self._own_key = own_key

    def call(self, method: Callable[Concatenate[A, P], R], key: str, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method of an object, like `Objects.call`."""
        return self._client._current_portal.run_inline(
            self._client._wrapped._call(method, key, args, kwargs, self._own_key), is_write=True
        )

    def run(
        self, function: Callable[Concatenate[Transaction, P], Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Run a transaction, like `Objects.run`."""
        return self._client._current_portal.run_inline(
            self._client._wrapped._run(function, args, kwargs, self._own_key), is_write=True
        )

    def delete(self, cls: type[Object], key: str) -> None:
        """Delete an object, like `Objects.delete`."""
        self._client.delete(cls, key, idempotency_key=self._own_key.key)


def _version_headers(function: Callable[..., Any]) -> Mapping[str, str]:
    """Return the header with which the cluster refuses a call that would reset a field or have an unreadable result."""
    return _format_versions(caller_versions(function))


@lru_cache(maxsize=1024)
def _format_versions(versions: ClassVersions) -> Mapping[str, str]:
    text = ", ".join(f"{quote(name)}={number}" for name, number in versions)
    return {"quorate-class-versions": text} if text else {}


def _take_own_key(function: Callable[..., Any], kwargs: dict[str, Any]) -> OwnKey | None:
    """Remove and return the options of `with_options`, except those that are parameters of the function."""
    if "idempotency_key" not in kwargs and "retry_failed" not in kwargs:
        return None
    parameters = inspect.signature(function).parameters
    own_key = None if "idempotency_key" in parameters else kwargs.pop("idempotency_key", None)
    retry_failed = "retry_failed" not in parameters and kwargs.pop("retry_failed", False)
    if own_key is None and retry_failed:
        raise InvalidCommand("retry_failed needs a key: use with_options(idempotency_key=..., retry_failed=True)")
    return None if own_key is None else _validate_own_key(own_key, retry_failed)


def _validate_own_key(own_key: object, retry_failed: bool = False) -> OwnKey:
    if not isinstance(own_key, str):
        raise InvalidCommand(f"idempotency_key must be a string, not {type(own_key).__name__}")
    try:
        check_key(own_key)
    except ValueError as error:
        raise InvalidCommand(f"idempotency_key: {error}") from None
    if own_key != own_key.strip('" '):  # The server removes them, so two keys could become one.
        raise InvalidCommand(f"idempotency_key: {own_key!r} must not begin or end with a space or a double quote")
    return OwnKey(own_key, retry_failed)


class _PageItem(msgspec.Struct):
    """One replicated object in an HTTP listing, with its state still encoded as JSON."""

    key: str
    revision: int
    version: int
    state: msgspec.Raw


class ListPage(msgspec.Struct):
    """One page of an HTTP listing of replicated objects, with the path of the next page."""

    objects: list[_PageItem]
    next: str | None
    cursor: str | None = None


def _decode_object(cls: type[O], key: str, state: bytes | msgspec.Raw, revision: int, version: int) -> O:
    try:
        object_type_of(cls).check_version(version)
        return make_read_only(object_type_of(cls).from_json(key, state, revision))
    except msgspec.DecodeError as error:
        raise _schema_mismatch(f"{cls.__name__} {key}", error) from error


def _schema_mismatch(subject: str, error: msgspec.DecodeError) -> QuorateError:
    """Return the error for a response that does not decode, because the cluster runs another version of the code."""
    return VersionMismatch(f"{subject} does not match the type declarations in this program: {error}")
