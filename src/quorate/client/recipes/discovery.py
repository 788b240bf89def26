"""Service discovery: a registry of service instances that uses leases to detect failures.

Guarantees:

- An instance is listed while its `register` block runs and its process can reach the cluster. It is removed `ttl`
  seconds after its last keep-alive.
- After a lost connection or session, an instance registers again automatically, with the same ID and details.
- An open view of a service caches all instances and keeps them up to date. While the cluster is unreachable, it keeps
  the last known list. Every caller gets its own copy of the list and of the details.
- A key whose value is not a valid registration is logged and skipped.

Not guaranteed: a listed instance may not respond. It may have stopped within the last `ttl` seconds, or be unreachable
from the caller.

Each instance is one key with the JSON value `{"address": ..., ...}`, which any etcd client can read and write.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final, Self

from quorate.client.concurrency.handoff import AcquisitionHandoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.portal import ABSENT, Absent
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, blocking_iterator, passthrough
from quorate.client.concurrency.task_group import require_sync_callback
from quorate.client.recipes.lock_base import RELEASE_TIMEOUT_S
from quorate.client.recipes.wait_queue import Claim, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.json_values import copy_containers, decode_json
from quorate.client.shared.prefix_cache import Keys, wait_for_prefix, watch_prefix
from quorate.client.shared.values import decode_key, encode_value, prefix_range_end
from quorate.common.duration import Duration, to_seconds
from quorate.common.text import get_logger
from quorate.errors import ClientClosed, NotAcquired, OutcomeUnknown, QuorateError, Refused
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest

LOG: Final = get_logger("quorate.client.services")
RETRY_DELAY_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Instance:
    """One instance of an application's service, as registered for service discovery: its ID, address and details.

    Attributes:
        address: The address that the instance registered.
    """

    id: str
    """Identifies the registration. It stays the same when the instance registers again after a lost session."""
    address: str
    details: Mapping[str, Any] = field(hash=False)
    """The additional metadata that the instance registered."""


def _copy_instance(instance: Instance) -> Instance:
    return Instance(instance.id, instance.address, copy_containers(instance.details))


def _copy_instances(instances: list[Instance]) -> list[Instance]:
    return [_copy_instance(instance) for instance in instances]


def _as_stored(registration: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a registration as readers decode it. Raises `TypeError` or `ValueError` if they could not."""
    stored: dict[str, Any] = decode_json(encode_value(registration))
    if not isinstance(stored["address"], str):
        raise TypeError(f"the address must be a string such as '10.0.0.7:8000', not {registration['address']!r}")
    return stored


class AsyncRegistration:
    """Keeps this process registered for service discovery as an instance of a service, for asyncio code.

    Create it with `AsyncClient.register`. See `quorate.client.recipes.discovery` for the guarantees.

    Example:
        ```python
        async with client.register("api", address="10.0.0.7:8000", zone="a"):
            await serve()
        ```
    """

    def __init__(
        self, context: ClientContext, service: str, address: str, details: Mapping[str, Any], ttl: float
    ) -> None:
        self._context = context
        self._prefix = recipe_prefix("services", service)
        self._value = _as_stored({"address": address, **details})
        self._ttl_s = ttl
        self._claim: Claim | None = None
        self._maintenance_task: asyncio.Task[None] | None = None
        self._write_lock = asyncio.Lock()
        self.id: str = f"{context.random.randrange(0, 1 << 64):016x}"
        """The ID of this instance, as it appears in `Instance.id`."""
        self._key = self._prefix + self.id.encode()

    async def open(self) -> None:
        """Register the instance and keep it registered. Does nothing if the registration is already open.

        Raises:
            Refused: The instance was not registered.
            OutcomeUnknown: The response was lost. The client removes the instance in the background.
        """
        if self._maintenance_task is not None:
            return
        try:
            await self._write_key()
        except Refused:
            raise
        except BaseException:
            # The key may have been written, or may still be. Remove it, because the caller considers itself
            # unregistered.
            if self._claim is not None:
                self._claim.session.spawn(self._claim.withdraw())
            raise
        self._maintenance_task = self._context.tasks.spawn(self._maintain())

    async def update(self, /, **details: Any) -> None:
        """Change some details of the instance and keep the others, for example `update(state="draining")`.

        Args:
            **details: The new JSON-serializable values.

        Raises:
            TypeError: A value is not JSON-serializable. The details stay as they were.
            Refused: The registry was not changed.
            OutcomeUnknown: The response was lost, so the registry may have been changed.
        """
        before = self._value
        after = self._value = _as_stored(before | details)
        if self._maintenance_task is not None:
            try:
                await self._write_key()
            except Refused:
                if self._value is after:
                    self._value = before  # Otherwise, the next write would publish the refused details.
                raise

    async def close(self) -> None:
        """Remove the instance from the registry. Closing a closed registration does nothing."""
        if self._maintenance_task is None or self._claim is None:
            return
        self._maintenance_task.cancel()
        await asyncio.wait([self._maintenance_task])
        self._maintenance_task = None
        await asyncio.wait([self._claim.session.spawn(self._claim.withdraw())], timeout=RELEASE_TIMEOUT_S)

    def _make_releaser(self) -> Release:
        """Return a function that closes the current registration, unless that was closed meanwhile."""
        task = self._maintenance_task
        return lambda: self._maintenance_task is task and self._context.tasks.spawn(self.close())

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def _write_key(self) -> None:
        """Write the instance's key, opening a new session if necessary."""
        async with self._write_lock:
            ambiguous_error: OutcomeUnknown | None = None
            while True:
                try:
                    session = await self._context.sessions.get_shared(self._ttl_s)
                    self._claim = Claim(self._context.etcd, session, self._key, self._prefix, 1)
                    await self._claim.enqueue(encode_value(self._value))
                except SessionEnded as error:
                    if isinstance(error.__cause__, OutcomeUnknown):
                        ambiguous_error = error.__cause__
                    await asyncio.sleep(RETRY_DELAY_S)
                except Refused as error:
                    if ambiguous_error is None:
                        raise
                    raise ambiguous_error from error  # Other clients may have seen the earlier session's write.
                else:
                    return

    async def _maintain(self) -> None:
        """Rewrite the key whenever it disappears, because its session ended or another client deleted it."""
        while True:
            try:
                async with aclosing(watch_prefix(self._context.etcd, self._key)) as states:
                    async for keys in states:
                        if not keys:
                            LOG.info("%s: registering again", decode_key(self._key))
                            await self._write_key()
            except ClientClosed:
                return
            except QuorateError as error:
                LOG.warning("%s: cannot register: %s", decode_key(self._key), error)
                await asyncio.sleep(RETRY_DELAY_S)


class Registration(SyncWrapper[AsyncRegistration]):
    """Keeps this process registered for service discovery as an instance of a service, for blocking code.

    Create it with `Client.register`. See `quorate.client.recipes.discovery` for the guarantees.

    Example:
        ```python
        with client.register("api", address="10.0.0.7:8000", zone="a"):
            serve()
        ```
    """

    _survives_fork = False

    open = blocking(AsyncRegistration.open)
    update = blocking(AsyncRegistration.update, is_write=True)
    close = blocking(AsyncRegistration.close)

    @property
    def id(self) -> str:
        """The ID of this instance, as it appears in `Instance.id`."""
        return self._wrapped.id

    def __enter__(self) -> Self:
        AcquisitionHandoff(self._current_portal, current_statement(self)).run(
            self._wrapped.open, lambda _: self._wrapped._make_releaser()
        )
        return self

    @tracked_exit
    def __exit__(self, *exc: object) -> None:
        self.close()


class AsyncService:
    """A service discovery view of the instances that are registered under one name, for asyncio code.

    Create it with `AsyncClient.service`. While it is open, it caches the instances and keeps them up to date.
    Otherwise, each call reads from the cluster.

    Example:
        ```python
        async with client.service("api") as api:
            instance = await api.pick()
            await send(request, instance.address)
        ```
    """

    def __init__(self, context: ClientContext, name: str) -> None:
        self._context = context
        self._name = name
        self._prefix = recipe_prefix("services", name)
        self._callbacks: list[Callable[[list[Instance]], object]] = []
        self._watch_task: asyncio.Task[None] | None = None
        self._cached_instances: list[Instance] | None = None
        """The instances while the view is open, otherwise `None`. A change replaces the list instead of modifying
        it.
        """

    async def open(self) -> None:
        """Fetch the instances and start to keep them up to date. Does nothing if the view is already open.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        if self._watch_task is None:
            changes = self._watch_instances()
            self._cached_instances = await anext(changes)
            self._watch_task = self._context.tasks.spawn(self._follow(changes))

    async def _follow(self, changes: AsyncGenerator[list[Instance]]) -> None:
        async with aclosing(changes):
            async for self._cached_instances in changes:
                for callback in self._callbacks:
                    asyncio.get_running_loop().call_soon(callback, _copy_instances(self._cached_instances))

    async def close(self) -> None:
        """Stop following changes and discard the cache. Closing a closed view does nothing."""
        if self._watch_task is not None:
            self._watch_task.cancel()
            self._watch_task = self._cached_instances = None

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def on_change(self, callback: Callable[[list[Instance]], object]) -> None:
        """Register a callback that runs after each change while the view is open.

        Args:
            callback: Called with all instances on the client's event loop. It must not block.

        Raises:
            TypeError: `callback` is a coroutine function.
        """
        self._callbacks.append(require_sync_callback(callback))

    async def instances(self) -> list[Instance]:
        """Return all instances in the order of their IDs, from the cache if the view is open.

        Raises:
            Unavailable: The view is not open, and the cluster did not respond within the timeout.
        """
        if self._cached_instances is not None:
            return _copy_instances(self._cached_instances)
        response = await self._context.etcd.read(
            self._context.etcd.range, RangeRequest(key=self._prefix, range_end=prefix_range_end(self._prefix))
        )
        return self._parse_instances({item.key: item for item in response.kvs})

    async def pick(self, timeout: Duration = 0) -> Instance:
        """Return a random instance.

        Args:
            timeout: Seconds to wait for an instance if there is none. 0 checks once.

        Raises:
            NotAcquired: The service still had no instance after the timeout.
            Unavailable: The cluster did not respond.
        """
        if (instance := self._pick_cached(timeout)) is not ABSENT:
            return instance
        try:
            keys = await wait_for_prefix(
                self._context.etcd, self._prefix, lambda keys: bool(self._parse_instances(keys)), to_seconds(timeout)
            )
        except TimeoutError:
            raise NotAcquired(f"service {self._name!r} has no instance") from None
        return self._pick_from(self._parse_instances(keys))

    def _pick_cached(self, timeout: Duration = 0) -> Instance | Absent:
        return self._pick_from(instances) if (instances := self._cached_instances) else ABSENT

    def _pick_from(self, instances: list[Instance]) -> Instance:
        return _copy_instance(instances[self._context.random.randrange(0, len(instances))])

    async def changes(self) -> AsyncGenerator[list[Instance]]:
        """Iterate over the states of the service, starting with the current one.

        Yields:
            The list of all instances, initially and after each change.

        Raises:
            Unavailable: The cluster did not respond to the initial read.
        """
        async with aclosing(self._watch_instances()) as states:
            async for instances in states:
                yield _copy_instances(instances)

    async def _watch_instances(self) -> AsyncGenerator[list[Instance]]:
        """Like `changes`, but the lists share their unchanged instances, which the caller must not modify."""
        listed: dict[bytes, Instance] = {}
        is_new = True
        async with aclosing(watch_prefix(self._context.etcd, self._prefix)) as states:
            async for keys in states:
                for key in {**listed, **keys} if keys.changed is None else keys.changed:
                    instance = self._parse_instance(key, keys[key].value) if key in keys else None
                    is_new |= repr(listed.pop(key, None)) != repr(instance)  # `==` would not tell 1 from `True`.
                    listed |= {key: instance} if instance else {}
                if is_new:
                    yield [listed[key] for key in sorted(listed)]
                is_new = False

    def _parse_instances(self, keys: Keys) -> list[Instance]:
        """Return the instances in the order of their IDs, skipping keys whose value is not a valid registration."""
        return [instance for key in sorted(keys) if (instance := self._parse_instance(key, keys[key].value))]

    def _parse_instance(self, key: bytes, value: bytes) -> Instance | None:
        try:
            details = decode_json(value)
        except ValueError:
            details = None
        if isinstance(details, dict) and isinstance(address := details.pop("address", None), str):
            return Instance(decode_key(key.removeprefix(self._prefix)), address, details)
        LOG.warning("%s: expected JSON with an address, not %.80r", decode_key(key), value)
        return None


class Service(SyncWrapper[AsyncService]):
    """A service discovery view of the instances that are registered under one name, for blocking code.

    Create it with `Client.service`. While it is open, it caches the instances and keeps them up to date. Otherwise,
    each call reads from the cluster.

    Example:
        ```python
        with client.service("api") as api:
            for request in requests:
                send(request, api.pick().address)
        ```
    """

    open = blocking(AsyncService.open)
    close = blocking(AsyncService.close)
    on_change = passthrough(AsyncService.on_change)
    pick = blocking(AsyncService.pick, look_up=AsyncService._pick_cached)
    changes = blocking_iterator(AsyncService.changes)
    _fetch_instances = blocking(AsyncService.instances)

    def instances(self) -> list[Instance]:
        """Return all instances in the order of their IDs, from the cache if the view is open.

        Raises:
            Unavailable: The view is not open, and the cluster did not respond within the timeout.
        """
        cached = self._wrapped._cached_instances if self._portal.is_current_process else None
        return self._fetch_instances() if cached is None else _copy_instances(cached)

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
