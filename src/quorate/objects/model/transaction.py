"""`quorate.transaction`: functions that change several objects together, or none."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar, cast

import msgspec

from quorate.errors import ObjectExists, ObjectNotFound
from quorate.objects.model.base import TRANSACTION_MARK, Asked, PendingRevision, asked_by
from quorate.objects.model.deferred_calls import TaskBuilder, checked_key
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import Kind, kind_of
from quorate.objects.protocol.messages import ObjectName, State, Write

P = ParamSpec("P")
R = TypeVar("R")
O = TypeVar("O", bound=Object)  # noqa: E741


class Reader(Protocol):
    """Where a transaction gets its objects."""

    async def __call__(self, target: ObjectName, /) -> State: ...


def transaction(
    function: Callable[Concatenate[Transaction, P], Awaitable[R]],
) -> Callable[Concatenate[Transaction, P], Awaitable[R]]:
    """Mark an `async def` whose changes of objects take effect together, or not at all.

    It runs again where others have changed one of its objects meanwhile.
    """
    if not inspect.iscoroutinefunction(function):
        raise TypeError(f"{getattr(function, '__qualname__', function)}: a transaction begins with `async def`")
    setattr(function, TRANSACTION_MARK, True)
    return function


class Transaction:
    """The objects that one run of a transaction has seen.  What it changes of them is committed when it returns."""

    def __init__(self, read: Reader, new_key: Callable[[], str], pending: PendingRevision) -> None:
        self._pending = pending
        self._read = read
        self._new_key = new_key
        self._seen: dict[ObjectName, _Seen] = {}
        self._asked: list[Asked] = []

    async def get(self, cls: type[O], key: str) -> O:
        """The object; every time the same one.  One that was never written has the defaults of its class.

        Raises ObjectNotFound where a field has none.
        """
        seen = await self._look(cls, key)
        if seen.now is None:
            if not seen.kind.has_defaults:
                raise ObjectNotFound(f"{cls.__name__} {key}")
            seen.now = seen.kind.blank(key)
            seen.blank = seen.kind.write(seen.now)
        return cast("O", seen.now)

    async def create(self, cls: type[O], /, key: str = "", **fields: Any) -> O:
        """A new object, by default with a key of its own that grows with time.  Raises ObjectExists."""
        seen = await self._look(cls, key or self._new_key())
        if seen.is_there:
            raise ObjectExists(f"{cls.__name__} {key}")
        seen.now, seen.is_there, seen.blank = seen.kind.create(seen.name.key, fields), True, None
        seen.unchanged = seen.written
        return cast("O", seen.now)

    def delete(self, target: Object) -> None:
        """Delete an object that `get` or `create` returned, and cancel its scheduled calls."""
        seen = next((seen for seen in self._seen.values() if seen.now is target), None)
        if seen is None:
            raise ValueError(f"{target!r} is not of this transaction: get() it first")
        self._asked += seen.asked()
        # The store cancels the tasks that it has. These are not committed yet. Each `TaskBuilder` shares the list.
        for one in self._asked:
            if one.what.owner(one.what.origin) == seen.name:
                one.what = msgspec.structs.replace(one.what, url="", body=b"", headers=())
        self._asked[:] = [one for one in self._asked if one.what.url or one.what.name]
        seen.now, seen.is_there, seen.was_deleted = None, False, True
        seen.unchanged = seen.written

    def later(self, delay: float = 0.0, name: str = "") -> TaskBuilder:
        """As `Object.later`, but all transactions share their names: `name=f"remind-{customer}"`, say."""
        return TaskBuilder(self._asked, delay, name)

    async def _look(self, kind: type[Object], key: str) -> _Seen:
        found = kind_of(kind)
        name = ObjectName(found.name, checked_key(kind, key))
        if name not in self._seen:
            state = await self._read(name)
            # Another task of the transaction may have asked for the same one.
            self._seen.setdefault(name, _Seen(found, name, state, self._pending))
        return self._seen[name]

    def collect_writes(self) -> tuple[Write, ...]:
        """Of all objects that are not as they were.  Raises Unfit where a state cannot be written."""
        writes = []
        for seen in self._seen.values():
            data = None if seen.now is None else seen.kind.write(seen.now)
            if data == seen.blank:
                data = None
            if data != seen.unchanged or seen.was_deleted:
                writes.append(Write(seen.name, data, seen.was_deleted))
        return tuple(writes)

    def has_read(self, name: ObjectName) -> bool:
        return name in self._seen

    def collect_tasks(self) -> list[Asked]:
        """What it and its objects ask for at a later time."""
        return self._asked + [asked for seen in self._seen.values() for asked in seen.asked()]


class _Seen:
    """One object."""

    def __init__(self, kind: Kind[Any], name: ObjectName, state: State, pending: PendingRevision) -> None:
        self.kind = kind
        self.name = name
        self.written = state.state
        self.is_there = state.state is not None
        self.was_deleted = False
        self.now = None if state.state is None else kind.read(name.key, state.revision or 0, state.state)
        if self.now is not None and state.revision is None:
            self.now._revision = pending
        self.unchanged = None if self.now is None else kind.write(self.now)
        """Only another state than this is written.  What an older version of the class wrote differs, and is none."""
        self.blank: bytes | None = None
        """The defaults that were shown, as there is no such object: only to look at them makes none."""

    def asked(self) -> list[Asked]:
        """What it asks for at a later time, in its own name."""
        asked = [] if self.now is None else asked_by(self.now)
        return [Asked(one.after_s, msgspec.structs.replace(one.what, origin=self.name)) for one in asked]
