"""Live configuration: settings that are stored in the cluster and cached in every client.

Guarantees:

- Reads never wait for the cluster. They return the latest settings that have arrived through a watch. After a lost
  connection the client catches up with the latest state, and may skip intermediate ones.
- `update` changes several settings atomically, so no client sees a partial update. It validates the result against the
  stored settings, and commits only if no other update came in between. If the stored settings are already invalid, it
  validates against their valid part, so that they cannot block other updates.
- A value that is not JSON, or a change that `validate` rejects, never reaches the program. A running client logs a
  warning, keeps the previous values, and still adopts later changes that are valid together with them.
- A default applies only to a setting that is not stored. If the stored settings are invalid when a client first loads
  them, reads raise `ValueError` until they are repaired.
- Every read returns its own copy of a list or dict.

Only the first use waits for the settings to load. It raises `Unavailable` if the cluster does not respond within the
client's `timeout`. With `tolerate_outage=True`, the default applies instead until the cluster responds, `is_loaded` is
false, and a warning is logged.

Each setting is a separate key with a JSON value, so an operator can also change it from the command line:

```sh
quorate config set shop debug true
```
"""

from __future__ import annotations

import asyncio
import json
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from copy import copy
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, Self, TypeAlias, TypeVar
from weakref import WeakValueDictionary

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.concurrency.task_group import require_sync_callback
from quorate.client.etcd.errors import EtcdClientError, Unavailable
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.recipes.wait_queue import recipe_key, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.json_values import MAX_DEPTH, copy_containers, decode_json
from quorate.client.shared.prefix_cache import WatchedKeys, watch_prefix
from quorate.client.shared.values import decode_key, prefix_range_end, to_json_value
from quorate.common.text import get_logger
from quorate.errors import QuorateError
from quorate.net.wire.etcd.etcd_pb2 import Compare, KeyValue, PutRequest, RangeRequest, RequestOp

LOG: Final = get_logger("quorate.client.config")
RETRY_DELAY_S: Final = 0.5
TURN_TTL_S: Final = 3.0
"""A client that crashes while it waits for its turn delays the other updates for this long."""
T = TypeVar("T")
ConfigSettings: TypeAlias = Mapping[str, Any]
"""The settings of a live configuration, by name."""
OnChange = TypeVar("OnChange", bound=Callable[[ConfigSettings], object])


@dataclass(frozen=True, slots=True)
class _StoredSetting:
    """The key of one setting, with its decoded value."""

    item: KeyValue
    value: Any = None
    error: str | None = None
    """Why the value cannot be decoded, if so."""


_StoredSettings: TypeAlias = Mapping[str, _StoredSetting]


def _decode_setting(item: KeyValue) -> _StoredSetting:
    try:
        # Clients up to format 9 stored `math.inf` as `Infinity`.
        return _StoredSetting(item, decode_json(item.value, allow_infinity=True))
    except ValueError as error:
        return _StoredSetting(item, error=str(error))


def _split_changes(previous: _StoredSettings, stored: _StoredSettings) -> list[tuple[set[str], _StoredSettings]]:
    """Return the deleted names and the written settings of each change between two states, in order of revision.

    The revision of a deletion is unknown, so deletions come last, as one change.
    """
    written: defaultdict[int, dict[str, _StoredSetting]] = defaultdict(dict)
    for name, setting in stored.items():
        if (old := previous.get(name)) is None or (old is not setting and old.item != setting.item):
            written[setting.item.mod_revision][name] = setting
    changes: list[tuple[set[str], _StoredSettings]] = [(set(), written[revision]) for revision in sorted(written)]
    return [*changes, (deleted, {})] if (deleted := previous.keys() - stored.keys()) else changes


def _encode_setting(name: str, value: Any) -> bytes:
    if not isinstance(name, str):
        raise TypeError(f"the name of a setting must be a string, not {name!r}")
    try:
        return json.dumps(value, ensure_ascii=False, allow_nan=False, default=to_json_value).encode()
    except RecursionError:
        raise ValueError(f"setting {name!r} is nested more than {MAX_DEPTH} levels deep") from None


class _Snapshot(Mapping[str, Any]):
    """An immutable set of settings. Each read returns a copy, so that no caller or validator can change them."""

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> Any:
        return copy_containers(self._values[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return repr(self._values)

    def _differs_from(self, other: _Snapshot) -> bool:
        """Return whether a setting differs. This compares representations, because `0 == False` and `1 == 1.0`."""
        return self._values.keys() != other._values.keys() or any(
            value is not other._values[name] and repr(value) != repr(other._values[name])
            for name, value in self._values.items()
        )


class _ConfigWatcher:
    """Watches the keys of one live configuration in the cluster for all of a client's `AsyncConfig` objects."""

    def __init__(self, context: ClientContext, prefix: bytes) -> None:
        self._context = context
        self._prefix = prefix
        self.stored: _StoredSettings | None = None
        """`None` until the settings have been read. A change replaces the mapping, and reuses the unchanged entries."""
        self.error: QuorateError | None = None
        """The non-transient error that prevents reading the settings, if there is one."""
        self.subscribers: WeakValueDictionary[int, AsyncConfig] = WeakValueDictionary()
        """Keyed by `id()`. The references are weak, so that a short-lived config object can be garbage collected."""
        self.pinned: list[AsyncConfig] = []
        """Strong references to the config objects that have callbacks."""
        self.update_lock = asyncio.Lock()
        """Orders this client's validated updates, so that they do not conflict with each other."""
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

    def _load(self, keys: WatchedKeys) -> None:
        previous = self.stored or {}
        stored = {} if keys.changed is None else {**previous}
        for key in keys if keys.changed is None else keys.changed:
            name = decode_key(key.removeprefix(self._prefix))
            if (item := keys.get(key)) is None:
                stored.pop(name, None)
                continue
            if (setting := previous.get(name)) is None or setting.item != item:
                setting = _decode_setting(item)
                if setting.error is not None:
                    LOG.warning("ignoring %s because it is not valid JSON: %s", decode_key(key), setting.error)
            stored[name] = setting
        self.stored = stored
        self.error = None
        for subscriber in [*self.subscribers.values()]:
            subscriber._on_stored_change(stored)
        self._notify()

    def _notify(self) -> None:
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def wait_until_loaded(self) -> None:
        """Wait until the settings have been read once. Raises `Refused` if reading them fails permanently."""
        while self.stored is None:
            if self.error is not None:
                raise self.error
            await self._changed.wait()

    async def wait_for_revision(self, name: str, revision: int) -> None:
        """Wait until the change of setting `name` at `revision` has arrived."""
        while self.stored is None or name not in self.stored or self.stored[name].item.mod_revision < revision:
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
        validate: Callable[[ConfigSettings], object] | None,
        tolerate_outage: bool,
    ) -> None:
        self._context = context
        self._name = name
        self._prefix = recipe_prefix("config", name)
        self._default: dict[str, Any] = copy_containers({**(default or {})})
        self._validate = None if validate is None else require_sync_callback(validate)
        self._tolerate_outage = tolerate_outage
        self._settings: _Snapshot | ValueError | None = None
        """The result of reads: valid settings, the reason why there are none, or `None` before the first load."""
        self._accepted: dict[str, Any] | None = None
        """The stored values that `_settings` contains, or `None` until valid ones have been loaded."""
        self._last_seen: _StoredSettings = {}
        self._watcher: _ConfigWatcher | None = None
        self._callbacks: list[Callable[[ConfigSettings], object]] = []

    def __await__(self) -> Generator[Any, None, Self]:
        yield from self.open().__await__()
        return self

    async def open(self) -> None:
        """Load the settings and start to follow their changes. Awaiting the config object calls this.

        Raises:
            Unavailable: The cluster did not respond within the client's timeout, and `tolerate_outage` is false.
            Refused: The server rejected the read.
            ValueError: A stored value is not JSON, or `validate` rejects the settings. `update` can repair them.
        """
        watcher = self._subscribe()
        try:
            async with asyncio.timeout(self._context.settings.timeout_s):
                await watcher.wait_until_loaded()
        except TimeoutError:
            if not self._tolerate_outage:
                raise Unavailable(
                    f"cannot read config {self._name!r}: the cluster is unavailable; "
                    f"{self._context.etcd.failover.describe()}"
                ) from None
            LOG.warning("config %r: the cluster is unavailable, so the default applies until it responds", self._name)
            if self._settings is None:
                try:
                    self._settings = self._checked_snapshot({})
                except ValueError as error:
                    self._settings = error
        assert self.current is not None

    def _subscribe(self) -> _ConfigWatcher:
        if self._watcher is None:
            self._watcher = self._context.get_shared(_ConfigWatcher, self._prefix)
            self._watcher.subscribers[id(self)] = self
            if self._watcher.stored is not None:
                self._on_stored_change(self._watcher.stored)
        return self._watcher

    def _on_stored_change(self, stored: _StoredSettings) -> None:
        """Adopt the stored settings if they are valid, or else only the valid ones of their latest changes."""
        previous, self._last_seen = self._last_seen, stored
        try:
            if self._accepted is None:
                self._require_json(stored)
            self._adopt(self._decoded_values(stored))
        except ValueError as error:
            if self._accepted is None:
                self._settings = error
                LOG.warning("%s", error)
                return
            LOG.warning("%s; keeping the previous values of the rejected change", error)
            with suppress(ValueError):
                self._adopt(self._with_valid_changes(previous, stored))

    def _with_valid_changes(self, previous: _StoredSettings, stored: _StoredSettings) -> dict[str, Any]:
        """Return the accepted values with each change since `previous` that leaves them valid."""
        values = self._accepted or {}
        for deleted, written in _split_changes(previous, stored):
            changed = {name: value for name, value in values.items() if name not in deleted}
            changed |= self._decoded_values(written)
            if self._is_valid(changed):
                values = changed
        return values

    def _is_valid(self, values: dict[str, Any]) -> bool:
        try:
            self._checked_snapshot(values)
        except ValueError:
            return False
        return True

    def _require_json(self, stored: _StoredSettings) -> None:
        for name, setting in stored.items():
            if setting.error is not None:
                raise ValueError(
                    f"config {self._name!r}: the stored value of {name!r:.200} is not valid JSON ({setting.error}); "
                    "repair it with `quorate config set`"
                )

    def _decoded_values(self, stored: _StoredSettings) -> dict[str, Any]:
        """Return the values by name. A value that is not JSON is replaced by its last valid one, or left out."""
        accepted = self._accepted or {}
        return {
            name: setting.value if setting.error is None else accepted[name]
            for name, setting in stored.items()
            if setting.error is None or name in accepted
        }

    def _checked_snapshot(self, values: dict[str, Any]) -> _Snapshot:
        """Return the values merged over the default. Raises `ValueError` from the exception of `validate`."""
        snapshot = _Snapshot(self._default | values)
        try:
            if self._validate is not None:
                self._validate(snapshot)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # `sys.exit()` in a validator must not end the client's event loop.
            raise ValueError(f"config {self._name!r}: the settings are not valid: {error!r:.1000}") from error
        return snapshot

    def _adopt(self, values: dict[str, Any]) -> None:
        """Publish the values, and run the callbacks if a setting has changed. Raises `ValueError` if invalid."""
        previous, snapshot = self._settings, self._checked_snapshot(values)
        self._settings, self._accepted = snapshot, values
        if self._callbacks and (not isinstance(previous, _Snapshot) or snapshot._differs_from(previous)):
            for callback in self._callbacks:
                asyncio.get_running_loop().call_soon(callback, snapshot)

    # --- reading -----------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """Whether the wait for the first load is over."""
        return self._settings is not None

    @property
    def is_loaded(self) -> bool:
        """Whether valid settings have been read from the cluster. False while only the default applies."""
        return self._accepted is not None

    @property
    def current(self) -> ConfigSettings:
        """A consistent snapshot of all settings, which later changes do not affect.

        Raises:
            RuntimeError: The config object has not been awaited yet.
            ValueError: The stored settings are invalid, and this object has not loaded valid ones before.
        """
        settings = self._settings
        if settings is None:
            raise self._not_loaded_error()
        if isinstance(settings, ValueError):
            raise copy(settings) from settings.__cause__  # The traceback of one instance would grow with each read.
        if self._accepted is None and self._watcher is not None and (error := self._watcher.error) is not None:
            raise error.with_traceback(None)  # The tolerated outage is over, and the server rejects the read.
        return settings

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

        The stored settings with these changes are first passed to `validate`, whose exception propagates. It is called
        again if another client changes a setting meanwhile. After the write, the call waits up to the client's timeout
        until this object reflects the change.

        The config object need not be loaded, so this can repair invalid settings. An update that leaves them invalid is
        written with a warning, if it is valid without the rejected changes.

        Args:
            changes: The new values by name.
            **more: Additional new values.

        Raises:
            TypeError: A value is not JSON-serializable.
            ValueError: A value contains NaN or an infinity, or is nested more than 100 levels deep.
            Refused: The settings were not changed, for example because the client's timeout expired before its turn.
            OutcomeUnknown: No response arrived in time, so the settings may have been changed.
        """
        encoded = {name: _encode_setting(name, value) for name, value in {**changes, **more}.items()}
        values = {name: decode_json(data) for name, data in encoded.items()}  # as every client will see them
        watcher = self._subscribe()
        if not encoded:
            return
        keys = [self._prefix + name.encode("utf-8", "surrogateescape") for name in encoded]
        puts = [
            RequestOp(request_put=PutRequest(key=key, value=data))
            for key, data in zip(keys, encoded.values(), strict=True)
        ]
        if self._validate is None:
            revision = (await self._context.commit(puts)).revision
        else:
            revision = await self._commit_if_valid(puts, values, watcher.update_lock)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._context.settings.timeout_s):
                await watcher.wait_for_revision(next(iter(encoded)), revision)

    async def _commit_if_valid(self, puts: list[RequestOp], values: dict[str, Any], local_lock: asyncio.Lock) -> int:
        """Commit `puts` if the stored settings are valid with the new `values`, and return the revision.

        After a conflict, the update waits in a FIFO line, which new updates cannot pass. The line provides only
        fairness: the comparison of revisions keeps the settings valid even if an update loses its place.
        """
        etcd, timeout_s, loop = self._context.etcd, self._context.settings.timeout_s, asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        settings_end, line_prefix = prefix_range_end(self._prefix), recipe_key("config", self._name) + b"%line/"
        conditions = [
            Compare(key=line_prefix, range_end=prefix_range_end(line_prefix), target=Compare.CREATE, create_revision=0)
        ]

        async def before_deadline(step: Awaitable[T]) -> T:
            try:
                async with asyncio.timeout_at(deadline_s):
                    return await step
            except TimeoutError:
                is_connected = etcd.failover.current is not None and not etcd.failover.current.problem
                cause = "too many clients are changing it, or the cluster is slow"
                raise Unavailable(
                    f"config {self._name!r} was not updated within {timeout_s:g} s: "
                    f"{cause if is_connected else etcd.failover.describe()}"
                ) from None

        with ExitStack() as stack:
            await before_deadline(local_lock.acquire())
            stack.callback(local_lock.release)
            while True:
                read = await before_deadline(
                    etcd.read(etcd.range, RangeRequest(key=self._prefix, range_end=settings_end))
                )
                self._validate_update(read.kvs, values)
                # This misses a deletion. Nothing validates one, so it could as well have come after this update.
                is_unchanged = Compare(
                    key=self._prefix,
                    range_end=settings_end,
                    target=Compare.MOD,
                    result=Compare.LESS,
                    mod_revision=read.header.revision + 1,
                )
                if (commit := await self._context.commit(puts, [is_unchanged, *conditions])).succeeded:
                    return commit.revision
                if conditions:  # This update has not had its turn yet.
                    line = AsyncBaseLock(self._context, f"turn of config {self._name!r}", line_prefix, TURN_TTL_S, None)
                    await before_deadline(line.acquire())
                    stack.callback(line._make_releaser())
                    conditions = []

    def _validate_update(self, items: Iterable[KeyValue], values: dict[str, Any]) -> None:
        """Validate the stored `items` with the new `values`, and raise the validator's own exception."""
        stored = {decode_key(item.key.removeprefix(self._prefix)): _decode_setting(item) for item in items}
        try:
            self._checked_snapshot(self._decoded_values(stored) | values)
        except ValueError as error:
            # An earlier invalid change must not block this one, which running processes would adopt.
            if not self._is_valid(self._decoded_values(stored)):
                previous = {} if self._accepted is None else self._last_seen
                if self._is_valid(self._with_valid_changes(previous, stored) | values):
                    LOG.warning("%s; this update does not repair them", error)
                    return
            if isinstance(cause := error.__cause__, Exception):
                raise cause from cause.__cause__
            raise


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
            Unavailable: The cluster did not respond on first use, and `tolerate_outage` is false.
            ValueError: The stored settings are invalid, and this object has not loaded valid ones before.
        """
        portal = self._current_portal
        if not self._wrapped._is_open:
            portal.run(self._wrapped.open())
        return self._wrapped.current

    @property
    def is_loaded(self) -> bool:
        """Whether valid settings have been read from the cluster. False while only the default applies."""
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
