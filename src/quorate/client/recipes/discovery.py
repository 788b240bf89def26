"""Who serves, with health by lease: a registry of services and their instances.

    with client.register("api", address="10.0.0.7:8000", zone="a"):    # as long as this process serves
        serve()

    with client.service("api") as api:                                 # whoever calls it
        for request in requests:
            send(request, api.pick().address)

Promises:
- An instance is in the registry while its `register` block runs and its process reaches the cluster.  `ttl` seconds
  after it was last heard it is gone.
- It registers again by itself after a lost connection or session, with the same id and details.
- An open view of a service holds all its instances in memory and keeps them up to date.  While the cluster cannot be
  reached it holds the last that it knew.

Not promised: that an instance which is listed answers.  It may have stopped within the last `ttl` seconds, or its port
may be out of reach from here.

Layout: a key for each instance, which holds `{"address": ..., ...}` as JSON.  Any client of etcd can read and write it.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, Final, Self

from quorate.client.concurrency.handoff import Handoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.sync_wrapper import Face, calls, follows, waits
from quorate.client.concurrency.task_group import plain
from quorate.client.recipes.lock_base import RELEASE_LIMIT_S
from quorate.client.recipes.wait_queue import Claim, line_of
from quorate.client.shared.context import Core
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.prefix_cache import Keys, follow, follow_until
from quorate.client.shared.values import end_of_prefix, key_text, value_bytes
from quorate.errors import ClientClosed, NotAcquired, QuorateError, Refused
from quorate.wire.etcd.messages import RangeRequest

LOG: Final = logging.getLogger("quorate.client.services")
RETRY_DELAY_S: Final = 0.2


@dataclass(frozen=True, slots=True)
class Instance:
    """One process that serves."""

    id: str
    """Its own as long as it is registered, also after a lost session."""
    address: str
    details: Mapping[str, Any] = field(hash=False)
    """What else it said when it registered."""


class AsyncRegistration:
    """Made by `client.register`."""

    def __init__(self, core: Core, service: str, address: str, details: Mapping[str, Any], ttl: float) -> None:
        self._core = core
        self._line = line_of("services", service)
        self._value = {"address": address, **details}
        self._ttl_s = ttl
        self._claim: Claim | None = None
        self._staying: asyncio.Task[None] | None = None
        self._writing = asyncio.Lock()
        self.id = f"{core.random.randrange(0, 1 << 64):016x}"
        """Of this instance."""
        self._key = self._line + self.id.encode()

    async def open(self) -> None:
        """Register.  Raises Refused, OutcomeUnknown."""
        if self._staying is not None:
            return
        try:
            await self._enter()
        except Refused:
            raise
        except BaseException:
            # Whoever gives up is not in the registry, although the key may be written by now, or in a moment.
            if self._claim is not None:
                self._claim.session.run(self._claim.leave())
            raise
        self._staying = self._core.tasks.run(self._stay())

    async def update(self, /, **details: Any) -> None:
        """Change details, and keep the others: `update(state="draining")`.  Raises Refused, OutcomeUnknown."""
        self._value |= details
        if self._staying is not None:
            await self._enter()

    async def close(self) -> None:
        """Be gone from the registry.  No effect the second time."""
        if self._staying is None or self._claim is None:
            return
        self._staying.cancel()
        await asyncio.wait([self._staying])
        self._staying = None
        await asyncio.wait([self._claim.session.run(self._claim.leave())], timeout=RELEASE_LIMIT_S)

    def make_releaser(self) -> Release:
        """Return a function that closes the current registration, unless that was closed meanwhile."""
        staying = self._staying
        return lambda: self._staying is staying and self._core.tasks.run(self.close())

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def _enter(self) -> None:
        """Write the key, in whatever session is live."""
        async with self._writing:
            while True:
                session = await self._core.sessions.live(self._ttl_s)
                self._claim = Claim(self._core.etcd, session, self._key, self._line, 1)
                try:
                    await self._claim.enter(value_bytes(self._value))
                except SessionEnded:
                    await asyncio.sleep(RETRY_DELAY_S)
                else:
                    return

    async def _stay(self) -> None:
        """Write the key again whenever it is gone: its session was lost, or somebody has deleted it."""
        while True:
            try:
                async with aclosing(follow(self._core.etcd, self._key)) as states:
                    async for keys in states:
                        if not keys:
                            LOG.info("%s: registering again", key_text(self._key))
                            await self._enter()
            except ClientClosed:
                return
            except QuorateError as error:
                LOG.warning("%s: not registered: %s", key_text(self._key), error)
                await asyncio.sleep(RETRY_DELAY_S)


class Registration(Face[AsyncRegistration]):
    """Made by `client.register`."""

    survives_fork = False

    open = waits(AsyncRegistration.open)
    update = waits(AsyncRegistration.update)
    close = waits(AsyncRegistration.close)

    @property
    def id(self) -> str:
        """Of this instance."""
        return self._core.id

    def __enter__(self) -> Self:
        Handoff(self.portal, current_statement(self)).run(self._core.open, lambda _: self._core.make_releaser())
        return self

    @tracked_exit
    def __exit__(self, *exc: object) -> None:
        self.close()


class AsyncService:
    """Made by `client.service`.  In an `async with` block it holds the instances in memory."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self._name = name
        self._line = line_of("services", name)
        self._callbacks: list[Callable[[list[Instance]], object]] = []
        self._following: asyncio.Task[None] | None = None
        self.cached_instances: list[Instance] | None = None
        """All instances while this is open.  Each change puts another list in its place."""

    async def open(self) -> None:
        """Fetch all instances, and keep them up to date.  Raises Refused, OutcomeUnknown."""
        if self._following is None:
            changes = self.changes()
            self.cached_instances = await anext(changes)
            self._following = self._core.tasks.run(self._follow(changes))

    async def _follow(self, changes: AsyncGenerator[list[Instance], None]) -> None:
        async with aclosing(changes):
            async for self.cached_instances in changes:
                for callback in self._callbacks:
                    asyncio.get_running_loop().call_soon(callback, self.cached_instances)

    async def close(self) -> None:
        """No effect the second time."""
        if self._following is not None:
            self._following.cancel()
            self._following = self.cached_instances = None

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def on_change(self, callback: Callable[[list[Instance]], object]) -> None:
        """While this is open, call it with all instances after each change.

        It is called in the client's thread, and must not block.
        """
        self._callbacks.append(plain(callback))

    async def instances(self) -> list[Instance]:
        """All that are there: at once while this is open, else asked of the server.  Raises Refused, OutcomeUnknown."""
        if self.cached_instances is not None:
            return [*self.cached_instances]
        answer = await self._core.etcd.read(
            self._core.etcd.range, RangeRequest(key=self._line, range_end=end_of_prefix(self._line))
        )
        return self._instances({item.key: item for item in answer.kvs})

    async def pick(self, timeout: float = 0) -> Instance:
        """Any instance, by chance.  If there is none, wait for one, `timeout` seconds at most.

        Raises NotAcquired after that, and Unavailable if the cluster does not answer.
        """
        there = self.cached_instances
        if not there:
            try:
                keys = await follow_until(
                    self._core.etcd, self._line, lambda keys: bool(self._instances(keys)), timeout
                )
            except TimeoutError:
                raise NotAcquired(f"service {self._name!r} has no instance") from None
            there = self._instances(keys)
        return there[self._core.random.randrange(0, len(there))]

    async def changes(self) -> AsyncGenerator[list[Instance], None]:
        """All instances, now and after each change.  Raises Refused, OutcomeUnknown."""
        last: list[Instance] | None = None
        async with aclosing(follow(self._core.etcd, self._line)) as states:
            async for keys in states:
                instances = self._instances(keys)
                if instances != last:
                    last = instances
                    yield instances

    def _instances(self, keys: Keys) -> list[Instance]:
        """In the order of their ids.  What others wrote and is no instance is passed over."""
        found = []
        for key in sorted(keys):
            try:
                details = json.loads(keys[key].value)
                found.append(Instance(key_text(key.removeprefix(self._line)), details.pop("address"), details))
            except (ValueError, AttributeError, KeyError, TypeError):
                LOG.warning("%s: expected JSON with an address, not %.80r", key_text(key), keys[key].value)
        return found


class Service(Face[AsyncService]):
    """Made by `client.service`.  In a `with` block it holds the instances in memory."""

    open = waits(AsyncService.open)
    close = waits(AsyncService.close)
    on_change = calls(AsyncService.on_change)
    pick = waits(AsyncService.pick)
    changes = follows(AsyncService.changes)
    _ask = waits(AsyncService.instances)

    def instances(self) -> list[Instance]:
        """As `AsyncService.instances`."""
        known = self._core.cached_instances if self._portal.is_own else None
        return self._ask() if known is None else [*known]

    def __enter__(self) -> Self:
        self.open()
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()
