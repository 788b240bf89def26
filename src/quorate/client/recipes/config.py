"""Live configuration: settings that are stored in the cluster and cached in every client.

Guarantees:

- Reads never wait for the cluster. They return the latest settings that have arrived through a watch. After a lost
  connection the client catches up with the latest state, and may skip intermediate ones.
- `update` changes several settings atomically, so no client sees a partial update.
- A value that is not JSON, or a change that `validate` rejects, never reaches the program. The client logs a warning
  and keeps the previous valid settings.

Only the first use waits for the settings to load. If the cluster does not respond within the client's `timeout`, the
default applies until it does, `is_loaded` is false, and a warning is logged. Without a default, `Unavailable` is
raised.

Each setting is a separate key with a JSON value, so an operator can also change it from the command line:

```sh
quorate put quorate/config/shop/debug true
```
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

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.concurrency.task_group import require_sync_callback
from quorate.client.etcd.errors import EtcdClientError, Unavailable
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.prefix_cache import watch_prefix
from quorate.client.shared.values import decode_key, to_json_value
from quorate.errors import QuorateError
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, PutRequest, RequestOp

LOG: Final = logging.getLogger("quorate.client.config")
RETRY_DELAY_S: Final = 0.5
ConfigSettings: TypeAlias = Mapping[str, Any]
"""The settings of a live configuration, by name."""
OnChange = TypeVar("OnChange", bound=Callable[[ConfigSettings], object])


class _ConfigWatcher:
    """Watches the keys of one live configuration in the cluster for all of a client's `AsyncConfig` objects."""

    def __init__(self, context: ClientContext, prefix: bytes) -> None:
        self._context = context
        self._prefix = prefix
        self.settings: ConfigSettings = {}
        self._revisions: Mapping[str, int] = {}
        """The revision of each setting's last change."""
        self.error: QuorateError | None = None
        """The non-transient error that prevents reading the settings, if there is one."""
        self.is_loaded = False
        self.subscribers: WeakValueDictionary[int, AsyncConfig] = WeakValueDictionary()
        """Keyed by `id()`. The references are weak, so that a short-lived config object can be garbage collected."""
        self.pinned: list[AsyncConfig] = []
        """Strong references to the config objects that have callbacks."""
        self._changed = asyncio.Event()
        context.tasks.spawn(self._follow())

    async def _follow(self) -> None:
        while True:
            try:
                async for keys in watch_prefix(self._context.etcd, self._prefix):
                    self._load(keys)
            except EtcdClientError as error:
                LOG.warning("cannot read %s: %s", decode_key(self._prefix), error)
                self.error = None if error.is_transient else error
                self._notify()
            await asyncio.sleep(RETRY_DELAY_S)

    def _load(self, keys: Mapping[bytes, KeyValue]) -> None:
        settings: dict[str, Any] = {}
        for key, item in keys.items():
            name = decode_key(key.removeprefix(self._prefix))
            try:
                settings[name] = json.loads(item.value)
            except ValueError as error:
                LOG.warning("ignoring %s because it is not valid JSON: %s", decode_key(key), error)
                if name in self.settings:
                    settings[name] = self.settings[name]
        self.settings = settings
        self._revisions = {decode_key(key.removeprefix(self._prefix)): item.mod_revision for key, item in keys.items()}
        self.is_loaded = True
        self.error = None
        for subscriber in [*self.subscribers.values()]:
            subscriber._apply_update(settings)
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_until_loaded(self) -> None:
        """Wait until the settings have been read once. Raises `Refused` if reading them fails permanently."""
        while not self.is_loaded:
            if self.error is not None:
                raise self.error
            await self._changed.wait()

    async def wait_for_revision(self, name: str, revision: int) -> None:
        """Wait until the change of setting `name` at `revision` has arrived."""
        while self._revisions.get(name, 0) < revision:
            await self._changed.wait()


class _SettingsMapping(Mapping[str, Any]):
    """The read-only `Mapping` interface to a live configuration's settings, shared by `Config` and `AsyncConfig`."""

    @property
    @abstractmethod
    def current(self) -> ConfigSettings: ...

    def __getitem__(self, name: str) -> Any:
        return self.current[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.current)

    def __len__(self) -> int:
        return len(self.current)


class AsyncConfig(_SettingsMapping):
    """A read-only mapping of settings that follows their changes in the cluster, for asyncio code.

    Create it with `AsyncClient.config`, and await it before the first read. Its contents change only while the task is
    suspended in an `await`. See `quorate.client.recipes.config` for the guarantees.

    Example:
        ```python
        config = await client.config("shop", default={"debug": False})
        if config["debug"]:
            await config.update(debug=False)
        ```
    """

    def __init__(
        self,
        context: ClientContext,
        name: str,
        default: ConfigSettings | None,
        validate: Callable[[ConfigSettings], object],
    ) -> None:
        self._context = context
        self._name = name
        self._prefix = recipe_prefix("config", name)
        self._default = MappingProxyType({**(default or {})})
        self._has_default = default is not None
        self._validate = validate
        self._settings: ConfigSettings | None = None
        self._watcher: _ConfigWatcher | None = None
        self._callbacks: list[Callable[[ConfigSettings], object]] = []

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.open().__await__()
        return self

    async def open(self) -> None:
        """Load the settings and start to follow their changes. Awaiting the config object calls this.

        If the cluster does not respond within the client's timeout, the default applies until it does.

        Raises:
            Unavailable: The cluster did not respond, and there is no default.
            Refused: The server rejected the read.
        """
        watcher = self._watcher = self._context.get_shared(_ConfigWatcher, self._prefix)
        watcher.subscribers[id(self)] = self
        try:
            async with asyncio.timeout(self._context.settings.timeout_s):
                await watcher.wait_until_loaded()
        except TimeoutError:
            if not self._has_default:
                raise Unavailable(f"cannot read config {self._name!r}: the cluster is unavailable") from None
            LOG.warning("config %r: the cluster is unavailable, so the default applies until it responds", self._name)
        if self._settings is None:
            self._settings = self._default
            self._apply_update(watcher.settings)

    def _apply_update(self, settings: ConfigSettings) -> None:
        """Merge the cluster's settings over the default.

        If the result is new and valid, adopt it and run the callbacks.
        """
        merged = MappingProxyType({**self._default, **settings})
        if merged == self._settings:
            return
        try:
            self._validate(merged)
        except Exception as error:
            LOG.warning("config %r: ignoring a change that is not valid: %r", self._name, error)
            return
        is_change = self._settings is not None
        self._settings = merged
        if is_change:
            for callback in self._callbacks:
                asyncio.get_running_loop().call_soon(callback, merged)

    # --- reading -----------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """Whether `open` has completed, so that the settings can be read."""
        return self._settings is not None

    @property
    def is_loaded(self) -> bool:
        """Whether the settings have been read from the cluster.  False while only the default applies."""
        return self._watcher is not None and self._watcher.is_loaded

    @property
    def current(self) -> ConfigSettings:
        """A consistent snapshot of all settings, which later changes do not affect.

        Raises:
            RuntimeError: The config object has not been awaited yet.
        """
        if self._settings is None:
            raise self._not_loaded_error()
        return self._settings

    def _not_loaded_error(self) -> RuntimeError:
        return RuntimeError(f"config {self._name!r} has not been loaded: `await` it before its first use")

    def on_change(self, callback: OnChange) -> OnChange:
        """Register a callback that runs after every change. This can be used as a decorator.

        Args:
            callback: Called with all settings on the client's event loop. It must not block.

        Returns:
            `callback`, unchanged.

        Raises:
            RuntimeError: The config object has not been awaited yet.
            TypeError: `callback` is a coroutine function.
        """
        if self._watcher is None:
            raise self._not_loaded_error()
        self._callbacks.append(require_sync_callback(callback))
        self._watcher.pinned.append(self)
        return callback

    # --- writing -----------------------------------------------------------------------------

    async def set(self, name: str, value: Any) -> None:
        """Change one setting. This is equivalent to `update({name: value})`, and raises the same exceptions.

        Args:
            name: The name of the setting.
            value: Its new JSON-serializable value.
        """
        await self.update({name: value})

    async def update(self, changes: ConfigSettings = MappingProxyType({}), /, **more: Any) -> None:
        """Change several settings atomically, and leave the others as they are.

        The new settings are first passed to `validate`, whose exception propagates. After the write, the call waits up
        to the client's timeout until this object reflects the change.

        Args:
            changes: The new values by name.
            **more: Additional new values.

        Raises:
            TypeError: A value is not JSON-serializable.
            ValueError: A value contains NaN or an infinity, which JSON cannot represent.
            Refused: The settings were not changed.
            OutcomeUnknown: No response arrived in time, so the settings may have been changed.
        """
        if self._settings is None:
            await self.open()
        encoded = {
            name: json.dumps(value, ensure_ascii=False, allow_nan=False, default=to_json_value)
            for name, value in {**changes, **more}.items()
        }
        changes = {name: json.loads(text) for name, text in encoded.items()}  # as every client will see them
        self._validate(MappingProxyType({**self.current, **changes}))
        puts = [PutRequest(key=self._prefix + name.encode(), value=text.encode()) for name, text in encoded.items()]
        if not puts:
            return
        commit = await self._context.commit(RequestOp(request_put=put) for put in puts)
        assert self._watcher is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._context.settings.timeout_s):
                await self._watcher.wait_for_revision(next(iter(changes)), commit.revision)


class Config(SyncWrapper[AsyncConfig], _SettingsMapping):
    """A read-only mapping of settings that follows their changes in the cluster, for blocking code.

    Create it with `Client.config`. Its first use blocks until the settings are loaded. Use `current` to read several
    settings consistently. See `quorate.client.recipes.config` for the guarantees.

    Example:
        ```python
        config = client.config("shop", default={"level": "INFO"})
        log.setLevel(config["level"])
        config.on_change(lambda settings: log.setLevel(settings["level"]))
        ```
    """

    @property
    def current(self) -> ConfigSettings:
        """A consistent snapshot of all settings, which later changes do not affect.

        Raises:
            Unavailable: The cluster did not respond on first use, and there is no default.
        """
        portal = self._current_portal
        if not self._wrapped._is_open:
            portal.run(self._wrapped.open())
        return self._wrapped.current

    @property
    def is_loaded(self) -> bool:
        """Whether the settings have been read from the cluster. False while only the default applies."""
        return self.current is not None and self._wrapped.is_loaded

    def on_change(self, callback: OnChange) -> OnChange:
        """Register a callback that runs after every change. This can be used as a decorator.

        Args:
            callback: Called with all settings in the client's background thread. It must not block.

        Returns:
            `callback`, unchanged.

        Raises:
            TypeError: `callback` is a coroutine function.
        """
        assert self.current is not None
        return self._wrapped.on_change(callback)

    set = blocking(AsyncConfig.set, is_write=True)
    update = blocking(AsyncConfig.update, is_write=True)
