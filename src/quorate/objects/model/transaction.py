"""Defines `quorate.transaction` and `quorate.Transaction`, which change several objects atomically."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from datetime import datetime
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, cast

import msgspec

from quorate.common.duration import Duration
from quorate.errors import ObjectExists, ObjectNotFound
from quorate.objects.model.base import (
    CALLER,
    LOCAL_INSTANCES,
    TRANSACTION_ATTR,
    PendingRevision,
    PendingTask,
    UnsupportedOperation,
    take_pending_tasks,
)
from quorate.objects.model.deferred_calls import TaskBuilder, validate_key
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import ObjectType, object_type_of
from quorate.objects.model.savepoint import Restorable
from quorate.objects.model.stored_state import NewerSchema, StateFormats, TooLarge
from quorate.objects.protocol.messages import ObjectName, ObjectState, ObjectWrite
from quorate.values.declared_types import UNDECLARED
from quorate.values.type_codecs import SerializationError

P = ParamSpec("P")
R = TypeVar("R")
O = TypeVar("O", bound=Object)  # noqa: E741

MAX_RELATED_OBJECTS: Final = 4
_JSON_KEY: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"|-?[\d.]++')
"""Matches a string or a number, either of which may be the key of an object."""


class ObjectReader(Protocol):
    """A callback that fetches a replicated object's state from the node for a running transaction."""

    async def __call__(self, target: ObjectName, /) -> ObjectState: ...


def transaction(
    function: Callable[Concatenate[Transaction, P], Awaitable[R]],
) -> Callable[Concatenate[Transaction, P], Awaitable[R]]:
    """Mark an async function as a transaction, whose changes to objects take effect together or not at all.

    The function receives a `Transaction` as its first argument. Callers supply the other arguments by name as JSON, so
    those need type annotations. The changes are committed when the function returns, and discarded if it raises an
    exception.

    Transactions are serializable and use optimistic concurrency control. If an object that the function has read
    changes before the commit, the function runs again. It should therefore have no external side effects. Schedule
    those with `Transaction.later`. One transaction can read up to 1,000 objects and write up to 4 MiB.

    Args:
        function: An `async def` function. It is served at `POST /<function name>`.

    Returns:
        The same function.

    Raises:
        TypeError: The function is not defined with `async def`.

    Example:
        ```python
        @quorate.transaction
        async def move(t: quorate.Transaction, source: str, target: str, count: int) -> None:
            (await t.get(Stock, source)).take(count)
            (await t.get(Stock, target)).add(count)
        ```
    """
    if not inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{getattr(function, '__qualname__', function)}: a transaction must be defined with `async def`"
        )
    setattr(function, TRANSACTION_ATTR, True)
    return function


class Transaction(Restorable):
    """Gives a transaction function access to objects, and records its changes for an atomic commit.

    Quorate creates an instance for each attempt and passes it to the function decorated with `@quorate.transaction`.
    Change the returned objects by assigning to their fields or calling their methods. No explicit save is needed.

    Example:
        ```python
        @quorate.transaction
        async def place_order(t: quorate.Transaction, item: str, count: int) -> str:
            stock = await t.get(Stock, item)
            stock.take(count)
            order = await t.create(Order, item=item, count=count)
            t.later().post("https://example.com/orders", {"order": order.key})
            return order.key
        ```
    """

    def __init__(
        self,
        read: ObjectReader,
        new_key: Callable[[], str],
        pending_revision: PendingRevision,
        formats: Callable[[ObjectType[Any]], StateFormats],
    ) -> None:
        self._pending_revision = pending_revision
        self._formats = formats
        self._newer_schema: NewerSchema | None = None  # checked by the worker, because user code can catch it
        self._unreadable: ObjectName | None = None
        self._read = read
        self._new_key = new_key
        self._tracked: dict[ObjectName, _TrackedObject] = {}
        self._pending_tasks: list[PendingTask] = []
        self._creations: list[Coroutine[Any, Any, Object]] = []

    @property
    def caller(self) -> str | None:
        """The authenticated name of the client that started this transaction, or `None`. See `Object.caller`."""
        return CALLER.get()

    async def get(self, cls: type[O], key: str) -> O:
        """Return the object with the given class and key.

        If the object does not exist and all of its fields have defaults, the result is an instance with those defaults.
        It is stored only if the transaction changes it.

        Args:
            cls: A subclass of `quorate.Object`.
            key: The object's key, 1 to 1,024 bytes long in UTF-8.

        Returns:
            The object. Repeated calls within one transaction return the same instance.

        Raises:
            ObjectNotFound: The object does not exist, and a field has no default.
            InvalidCommand: The key is invalid.

        Example:
            ```python
            stock = await t.get(Stock, "apples")
            stock.items += 10
            ```
        """
        tracked = await self._load(cls, key)
        if tracked.instance is None:
            if not tracked.object_type.has_defaults:
                raise ObjectNotFound(f"{cls.__name__} {key}")
            tracked.instance = tracked.object_type.create_default(key)
            try:
                tracked.default_state = tracked.encode(tracked.instance)
            except NewerSchema as error:
                self._newer_schema = error
                raise
        return cast("O", tracked.instance)

    def create(self, cls: type[O], key: str | None = None, /, **fields: Any) -> Coroutine[Any, Any, O]:
        """Create an object and return it. The transaction fails if this call is not awaited.

        Args:
            cls: A subclass of `quorate.Object`.
            key: The key of the new object. If it is empty, a unique key is generated. Generated keys sort by creation
                time. It can also be passed as `key=`, unless the class has a field with that name.
            **fields: Initial field values. Omitted fields get their defaults.

        Returns:
            The new object. Further changes to it are part of the same commit.

        Raises:
            ObjectExists: An object with this class and key already exists.
            InvalidCommand: The key is invalid.
            TypeError: A field is unknown, or a field without a default is missing.

        Example:
            ```python
            order = await t.create(Order, item="apples", count=3)
            ```
        """
        self._creations.append(creation := self._create(cls, key, fields))
        return creation

    def _check_awaited(self) -> None:
        """Raise `UnsupportedOperation` if a `create` is unfinished, because the commit would lack its object."""
        if any(inspect.getcoroutinestate(creation) != inspect.CORO_CLOSED for creation in self._creations):
            self._creations.clear()  # Lets Python issue its warning now, and not during a later garbage collection.
            raise UnsupportedOperation("t.create() was not awaited, so nothing was committed: add `await`")

    async def _create(self, cls: type[O], key: str | None, fields: dict[str, Any]) -> O:
        if key is None and "key" in fields:
            if "key" in object_type_of(cls).hints:
                raise UnsupportedOperation(
                    f"{cls.__name__} has a field named `key`, so pass the object's own key by position: "
                    f't.create({cls.__name__}, "id", key=...), or "" to generate one'
                )
            key = fields.pop("key")
        tracked = await self._load(cls, key or self._new_key())
        if tracked.exists:
            raise ObjectExists(f"{cls.__name__} {key}")
        tracked.instance, tracked.exists, tracked.default_state = (
            tracked.object_type.create(tracked.name.key, fields),
            True,
            None,
        )
        tracked.baseline_state = tracked.stored_state
        return cast("O", tracked.instance)

    def delete(self, target: Object) -> None:
        """Delete an object, and cancel the tasks that belong to it.

        These are the tasks that it scheduled with a delay, its calls to itself, and the calls to it that a transaction
        scheduled. Its other tasks, such as an HTTP request without a delay, still run.

        Args:
            target: An object returned by `get` or `create` of this transaction.

        Raises:
            ValueError: The object does not belong to this transaction, or is already deleted.

        Example:
            ```python
            t.delete(await t.get(Order, order_key))
            ```
        """
        tracked = next((tracked for tracked in self._tracked.values() if tracked.instance is target), None)
        if tracked is None:
            raise ValueError(f"{target!r} does not belong to this transaction: load it with get() first")
        self._pending_tasks += tracked.take_tasks()
        # The store cancels only committed tasks, so cancel the uncommitted ones here. Change the list in place, because
        # each `TaskBuilder` shares it.
        for task in self._pending_tasks:
            if task.spec.owner(task.spec.origin) == tracked.name:
                task.spec = msgspec.structs.replace(task.spec, url="", body=b"", headers=())
            elif task.spec.origin == tracked.name:
                task.spec = msgspec.structs.replace(task.spec, is_orphan=True)
        self._pending_tasks[:] = [task for task in self._pending_tasks if task.spec.url or task.spec.name]
        tracked.instance, tracked.exists, tracked.was_deleted = None, False, True
        tracked.baseline_state = tracked.stored_state

    def later(
        self,
        delay: Duration = 0.0,
        name: str = "",
        *,
        at: datetime | None = None,
        cron: str | None = None,
        timezone: str | None = None,
    ) -> TaskBuilder:
        """Return a builder that schedules a task as part of this transaction. See also `Object.later`.

        Args:
            delay: Seconds or a `timedelta` to wait. With 0 or less, the task is due as soon as it is committed.
            name: An optional name. A named task replaces the pending task with the same name, and can be cancelled. All
                transactions share one namespace, so include a key in the name.
            at: The time at which the task is due, instead of a delay. It needs a time zone. A past time is due now.
            cron: A cron expression such as `0 3 * * *`, which repeats the task until it is cancelled. It needs a name.
                Runs never overlap, and runs that were missed are replaced by a single one.
            timezone: The IANA time zone of `cron`, such as `Europe/Berlin`. The default is UTC.

        Returns:
            A `TaskBuilder`. Nothing is scheduled until one of its methods is called.

        Raises:
            ValueError: `delay`, `at`, `cron` or `timezone` is invalid, or both `delay` and `at` are given.
            TypeError: `name` is not a string.

        Example:
            ```python
            t.later(86_400, name=f"remind-{customer}").run(send_reminder, customer)
            ```
        """
        return TaskBuilder(self._pending_tasks, delay, name, cron, timezone, at=at)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name in ("list", "pages", "query"):
                raise UnsupportedOperation(
                    "a transaction cannot list or query objects, because it would not notice a new match: run the "
                    "query in the client, pass the keys, and check each object again"
                )
            return object.__getattribute__(self, name)

    async def _load(self, cls: type[Object], key: str) -> _TrackedObject:
        object_type = object_type_of(cls)
        if object_type.is_eventual:
            raise UnsupportedOperation(
                f"{cls.__name__} is eventually consistent, so a transaction cannot use it: call it from the client, "
                "and pass the result to the transaction"
            )
        name = ObjectName(object_type.name, validate_key(cls, key))
        if name not in self._tracked:
            state = await self._read(name)
            # Another asyncio task of this transaction may have loaded the same object in the meantime.
            try:
                tracked = _TrackedObject(object_type, self._formats(object_type), name, state, self._pending_revision)
            except NewerSchema as error:
                self._newer_schema = error
                raise
            except Exception:
                self._unreadable = name
                raise
            self._tracked.setdefault(name, tracked)
        return self._tracked[name]

    def _collect_writes(self) -> tuple[ObjectWrite, ...]:
        """Return a write for each object that was changed, created or deleted. The worker calls this, not user code.

        Raises:
            SerializationError: A state does not match the declared fields.
        """
        writes = []
        for tracked in self._tracked.values():
            instance = tracked.instance
            data = None if instance is None else tracked.encode(instance, tracked.baseline_state)
            if data == tracked.default_state:
                data = None
            if data != tracked.baseline_state or tracked.was_deleted:
                tracked.check_changes()
                writes.append(ObjectWrite(tracked.name, data, tracked.was_deleted))
        return tuple(writes)

    def _describe_changes(self) -> list[object]:
        """Return a value that differs after any change, but not after a read. The worker calls this, not user code."""
        changes = [tracked.describe_changes() for tracked in self._tracked.values()]
        return [*filter(None, changes), [task.spec for task in self._pending_tasks]]

    def _stored_and_current(self) -> Iterator[tuple[Object, Object | None]]:
        """Yield each stored object as it was read and as it is now. The worker calls this, not user code."""
        for tracked in self._tracked.values():
            if tracked.stored_state is not None:
                object_type = tracked.object_type
                stored = object_type.decode_state(tracked.name.key, 0, tracked.stored_state, self._formats(object_type))
                yield stored, tracked.instance

    def _owns(self, value: object) -> bool:
        """Return whether a value is this transaction or one of its objects. The worker calls this, not user code."""
        return value is self or (
            isinstance(value, Object) and any(tracked.instance is value for tracked in self._tracked.values())
        )

    def _has_read(self, name: ObjectName) -> bool:
        """Return whether the transaction has accessed the object. The worker calls this, not user code."""
        return name in self._tracked

    def _collect_tasks(self, writes: tuple[ObjectWrite, ...]) -> list[PendingTask]:
        """Return the tasks that the transaction and its objects scheduled. The worker calls this, not user code."""
        if self._pending_tasks:
            self._relate_tasks(writes)
        tasks = self._pending_tasks + [task for tracked in self._tracked.values() for task in tracked.take_tasks()]
        return sorted(tasks, key=lambda task: task.number) if tasks else tasks

    def _relate_tasks(self, writes: tuple[ObjectWrite, ...]) -> None:
        """Choose the objects under which each task of `later` is listed, because no object has scheduled it.

        These are the accessed objects whose keys are in its arguments, and then the changed objects of other classes,
        new ones first. So if a transaction schedules one task for each of many orders, each order lists only its own.
        """
        by_key: dict[bytes, list[ObjectName]] = {}
        for name in self._tracked:
            by_key.setdefault(msgspec.json.encode(name.key).strip(b'"'), []).append(name)
        for task in self._pending_tasks:
            if task.spec.url and task.spec.origin is None:
                texts = dict.fromkeys([text.strip(b'"') for text in _JSON_KEY.findall(task.spec.body)])
                named = [name for text in texts for name in by_key.get(text, ())]
                classes = {name.type_name for name in (*named, task.spec.owner(None)) if name is not None}
                related = named + [each.target for each in writes if each.target.type_name not in classes]
                related.sort(key=lambda name: bool(self._tracked[name].stored_state))
                task.spec = msgspec.structs.replace(task.spec, related=tuple(related[:MAX_RELATED_OBJECTS]))


def check_created(result: object) -> None:
    """Raise `UnsupportedOperation` if a transaction's result contains one of its `LOCAL_INSTANCES`."""
    if not (instances := LOCAL_INSTANCES.get()):
        return
    local_ids, seen_ids, values = {*map(id, instances)}, set[int](), [result]
    for value in values:
        if id(value) in local_ids:
            name = type(value).__name__
            raise UnsupportedOperation(
                f"the returned {name} was never created, so nothing was committed: {name}(...) makes only a local "
                f"instance; use `await t.create({name}, key, ...)`"
            )
        if id(value) not in seen_ids:
            seen_ids.add(id(value))
            values += [part for _, part, _ in UNDECLARED.parts(value)]


class _TrackedObject(Restorable):
    """An object that a transaction has accessed, with the original state that is needed to detect changes."""

    def __init__(
        self,
        object_type: ObjectType[Any],
        formats: StateFormats,
        name: ObjectName,
        state: ObjectState,
        pending_revision: PendingRevision,
    ) -> None:
        self.object_type = object_type
        self._formats = formats
        self.name = name
        self.stored_state = state.state
        self.exists = state.state is not None
        self.was_deleted = False
        self.instance = (
            None
            if state.state is None
            else object_type.decode_state(name.key, state.revision or 0, state.state, formats)
        )
        if self.instance is not None and state.revision is None:
            self.instance._quorate_revision = pending_revision
        self.baseline_state = None if self.instance is None else self.encode(self.instance, state.state)
        """The object is written only if its state differs from this. It is re-encoded, so that an upgrade alone is not
        a change.
        """
        self.default_state: bytes | None = None
        """The encoded defaults that `get` returned for a missing object. Reading them does not create the object."""

    def encode(self, instance: Object, stored: bytes | None = None) -> bytes:
        return self.object_type.encode_state(instance, stored, self._formats)

    def describe_changes(self) -> tuple[object, ...]:
        """Return the object's uncommitted state and tasks, or an empty tuple if it has only been read."""
        data: object = None
        tasks = [] if self.instance is None else [task.spec for task in self.instance._quorate_tasks]
        if self.instance is not None:
            try:
                data = self.encode(self.instance, self.baseline_state)
            except SerializationError, TooLarge, NewerSchema:  # A state must be valid only at the commit.
                data = repr(vars(self.instance))
        is_unchanged = data == (self.default_state or self.baseline_state) and not tasks and not self.was_deleted
        return () if is_unchanged else (self.name, data, tasks)

    def check_changes(self) -> None:
        """Raise `SerializationError` if a new value violates a constraint."""
        if self.instance is not None and self.object_type.constraints.fields:
            previous = None if self.was_deleted else self.baseline_state
            self.object_type.check_changes(self.instance, previous, self._formats)

    def take_tasks(self) -> list[PendingTask]:
        """Remove and return the tasks that the instance has scheduled, with this object as their origin."""
        tasks = [] if self.instance is None else take_pending_tasks(self.instance)
        for task in tasks:
            task.spec = msgspec.structs.replace(task.spec, origin=self.name)
        return tasks
