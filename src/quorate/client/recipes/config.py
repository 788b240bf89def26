"""Settings that change while programs run: the newest ones are always at hand.

    config = client.config("shop", default={"debug": False})     # asynchronous code: `await` it
    if config["debug"]: ...
    config.on_change(lambda settings: log.setLevel(settings["level"]))

Promises:
- Reading never waits for the cluster, and gives the newest setting that has arrived.  Changes arrive within moments,
  also after a lost connection; then the newest state counts, and states between may be left out.
- `update` changes several settings at once or none, and nobody sees a part of it.
- What is no JSON, or what `validate` refuses, never reaches the program: a warning is logged, and what was valid before
  still counts.

Only the first use waits, until the settings are there.  Where no cluster answers within the client's `timeout`, the
default counts until one does, `is_loaded` is false, and a warning is logged.  Without a default, Unavailable is raised.

Each setting is a key of its own and holds JSON, so that people can change it, too:

    quorate put quorate/config/shop/debug true
"""

from __future__ import annotations

import asyncio
import json
import logging
from abc import abstractmethod
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final, Self, TypeAlias, TypeVar
from weakref import WeakValueDictionary

from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.concurrency.task_group import plain
from quorate.client.etcd.errors import EtcdClientError, Unavailable
from quorate.client.recipes.wait_queue import line_of
from quorate.client.shared.context import Core
from quorate.client.shared.prefix_cache import follow
from quorate.client.shared.values import key_text
from quorate.errors import QuorateError
from quorate.wire.etcd.messages import KeyValue, PutRequest, RequestOp

LOG: Final = logging.getLogger("quorate.client.config")
RETRY_DELAY_S: Final = 0.5
Settings: TypeAlias = Mapping[str, Any]
OnChange = TypeVar("OnChange", bound=Callable[[Settings], object])


class _Source:
    """What the cluster holds of one configuration.  All parts of a client that use it share this."""

    def __init__(self, core: Core, prefix: bytes) -> None:
        self._core = core
        self._prefix = prefix
        self.settings: Settings = {}
        self._revisions: Mapping[str, int] = {}
        """Of their last changes."""
        self.error: QuorateError | None = None
        """Why the settings cannot be read, if that will not pass by itself."""
        self.is_read = False
        self.users: WeakValueDictionary[int, AsyncConfig] = WeakValueDictionary()
        """By their ids.  So one that is made for a moment does not stay."""
        self.kept: list[AsyncConfig] = []
        """Those with callbacks."""
        self._news = asyncio.Event()
        core.tasks.run(self._follow())

    async def _follow(self) -> None:
        while True:
            try:
                async for keys in follow(self._core.etcd, self._prefix):
                    self._take(keys)
            except EtcdClientError as error:
                LOG.warning("%s cannot be read: %s", key_text(self._prefix), error)
                self.error = None if error.is_transient else error
                self._tell()
            await asyncio.sleep(RETRY_DELAY_S)

    def _take(self, keys: Mapping[bytes, KeyValue]) -> None:
        settings: dict[str, Any] = {}
        for key, item in keys.items():
            name = key_text(key.removeprefix(self._prefix))
            try:
                settings[name] = json.loads(item.value)
            except ValueError as error:
                LOG.warning("%s is no JSON, and does not count: %s", key_text(key), error)
                if name in self.settings:
                    settings[name] = self.settings[name]
        self.settings = settings
        self._revisions = {key_text(key.removeprefix(self._prefix)): item.mod_revision for key, item in keys.items()}
        self.is_read = True
        self.error = None
        for user in [*self.users.values()]:
            user.apply_update(settings)
        self._tell()

    def _tell(self) -> None:
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def read(self) -> None:
        """Until the settings have been read once.  Raises Refused."""
        while not self.is_read:
            if self.error is not None:
                raise self.error
            await self._news.wait()

    async def arrival(self, name: str, revision: int) -> None:
        """Until the change of this setting at `revision` is known here."""
        while self._revisions.get(name, 0) < revision:
            await self._news.wait()


class _Current(Mapping[str, Any]):
    """Reads like the newest settings."""

    @property
    @abstractmethod
    def current(self) -> Settings: ...

    def __getitem__(self, name: str) -> Any:
        return self.current[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.current)

    def __len__(self) -> int:
        return len(self.current)


class AsyncConfig(_Current):
    """Made by `client.config`.  Use it after `await`: it is a mapping, and never changes while nothing is awaited."""

    def __init__(self, core: Core, name: str, default: Settings | None, validate: Callable[[Settings], object]) -> None:
        self._core = core
        self._name = name
        self._prefix = line_of("config", name)
        self._default = MappingProxyType({**(default or {})})
        self._has_default = default is not None
        self._validate = validate
        self._settings: Settings | None = None
        self._source: _Source | None = None
        self._callbacks: list[Callable[[Settings], object]] = []

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.open().__await__()
        return self

    async def open(self) -> None:
        """Wait until the settings are there, as long as a call may take; then the default counts.  Raises Refused."""
        source = self._source = self._core.shared(_Source, self._prefix)
        source.users[id(self)] = self
        try:
            async with asyncio.timeout(self._core.settings.timeout_s):
                await source.read()
        except TimeoutError:
            if not self._has_default:
                raise Unavailable(f"cannot read config {self._name!r}: the cluster is unavailable") from None
            LOG.warning("config %r: the cluster does not answer, so the default counts until it does", self._name)
        if self._settings is None:
            self._settings = self._default
            self.apply_update(source.settings)

    def apply_update(self, settings: Settings) -> None:
        """What the cluster holds now."""
        new = MappingProxyType({**self._default, **settings})
        if new == self._settings:
            return
        try:
            self._validate(new)
        except Exception as error:
            LOG.warning("config %r: a change is not valid, and does not count: %r", self._name, error)
            return
        is_change = self._settings is not None
        self._settings = new
        for callback in self._callbacks if is_change else ():
            asyncio.get_running_loop().call_soon(callback, new)

    # --- reading -----------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        return self._settings is not None

    @property
    def is_loaded(self) -> bool:
        """Whether the settings have been read from the cluster.  False while only the default applies."""
        return self._source is not None and self._source.is_read

    @property
    def current(self) -> Settings:
        """All settings as of one moment: this mapping does not change any more."""
        if self._settings is None:
            raise self._unread()
        return self._settings

    def _unread(self) -> RuntimeError:
        return RuntimeError(f"config {self._name!r} was not read yet: `await` it before its first use")

    def on_change(self, callback: OnChange) -> OnChange:
        """Call it with all settings after every change, in the client's thread; it must not block."""
        if self._source is None:
            raise self._unread()
        self._callbacks.append(plain(callback))
        self._source.kept.append(self)
        return callback

    # --- writing -----------------------------------------------------------------------------

    async def set(self, name: str, value: Any) -> None:
        """As `update`, for one setting, whatever its name."""
        await self.update({name: value})

    async def update(self, changes: Settings = MappingProxyType({}), /, **more: Any) -> None:
        """Change these settings together, and leave others as they are.  Afterwards they can be read here.

        Raises what `validate` does, TypeError for what is no JSON, Refused and OutcomeUnknown.
        """
        if self._settings is None:
            await self.open()
        changes = {**changes, **more}
        self._validate(MappingProxyType({**self.current, **changes}))
        puts = [
            PutRequest(key=self._prefix + name.encode(), value=json.dumps(value, ensure_ascii=False).encode())
            for name, value in changes.items()
        ]
        if not puts:
            return
        commit = await self._core.commit(RequestOp(request_put=put) for put in puts)
        assert self._source is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._core.settings.timeout_s):
                await self._source.arrival(next(iter(changes)), commit.revision)


class Config(Face[AsyncConfig], _Current):
    """Made by `client.config`.  Its first use waits until the settings are there."""

    @property
    def current(self) -> Settings:
        """As `AsyncConfig.current`."""
        portal = self.portal
        if not self._core.is_open:
            portal.run(self._core.open())
        return self._core.current

    @property
    def is_loaded(self) -> bool:
        """As `AsyncConfig.is_loaded`."""
        return self.current is not None and self._core.is_loaded

    def on_change(self, callback: OnChange) -> OnChange:
        """As `AsyncConfig.on_change`."""
        assert self.current is not None
        return self._core.on_change(callback)

    set = waits(AsyncConfig.set)
    update = waits(AsyncConfig.update)
