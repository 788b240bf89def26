"""`quorate.Object`: what users derive their classes from."""

from __future__ import annotations

import inspect
import sys
from types import FunctionType
from typing import Any, Final, dataclass_transform

from quorate.objects.model.base import OWNER, RESERVED, ObjectBase, PendingRevision, RevisionNotAssigned, put
from quorate.objects.model.deferred_calls import TaskBuilder
from quorate.objects.model.reflection import kind_of


@dataclass_transform(kw_only_default=True, eq_default=False)
class Object(ObjectBase):
    """Base of a class whose instances are replicated.

        class Stock(quorate.Object):
            items: int = 0

            def take(self, count: int) -> int:
                self.items -= count
                return self.items

    The annotations declare the state.  Methods are ordinary Python.  They run on the leader, and their result is
    replicated; an exception discards what the method did.  A method takes effect once, and may run several times, so
    what must happen in the world outside is asked for with `later`.

    Where fields change so that older state does not fit any more, the class gets a higher version, which begins with 1:

        class Stock(quorate.Object, version=2):
            @classmethod
            def upgrade(cls, state: dict[str, Any], version: int) -> None:
                state["items"] = state.pop("count")

    By default, any caller can read, list and delete objects without calling a method. The class arguments
    `allow_read=False`, `allow_list=False` and `allow_delete=False` disable that, and subclasses inherit them.
    A method whose name begins with `_` cannot be called by clients, but can be scheduled with `later`.
    """

    __slots__ = ()

    def __init_subclass__(
        cls,
        *,
        version: int = 1,
        allow_read: bool | None = None,
        allow_list: bool | None = None,
        allow_delete: bool | None = None,
        **settings: Any,
    ) -> None:
        super().__init_subclass__(**settings)
        if not isinstance(version, int) or version < 1:
            raise TypeError(f"{cls.__name__}: version={version!r} must be a whole number from 1")
        for name in ("__init__", "__post_init__"):
            if name in vars(cls):
                raise TypeError(f"{cls.__name__}.{name} would never be called: give the fields their defaults instead")
        cls._quorate_version = version
        cls._quorate_disabled = _disabled(cls, {"read": allow_read, "list": allow_list, "delete": allow_delete})
        for name in dir(cls):
            method = inspect.getattr_static(cls, name)
            if name.startswith("__") or name in RESERVED or not isinstance(method, FunctionType):
                continue
            if name.startswith("_") and name != method.__name__:
                continue  # a mangled name or an alias: a task could not find the method by its `__name__`
            # An inherited one is copied, so that `Stock.take` knows that it is Stock's.
            if name not in vars(cls) or hasattr(method, OWNER):
                method = _copy(method)
                setattr(cls, name, method)
            setattr(method, OWNER, cls)

    def __init__(self, **fields: Any) -> None:
        """For tests of the class by itself: without a cluster it is ordinary Python."""
        put(self, "", 0)
        vars(self).update(kind_of(type(self)).filled(fields))

    @property
    def key(self) -> str:
        """By which the object is known among those of its class."""
        return self._key

    @property
    def revision(self) -> int:
        """The revision of the last committed change to this object, or 0 if the object does not exist.

        It increases with every change, though not always by one, and equals the `ETag` that a GET returns.  Inside a
        method or transaction it is the revision of the state on which that call started.
        """
        revision = self._revision
        if isinstance(revision, PendingRevision):
            revision.was_read = True
            raise RevisionNotAssigned
        return revision

    def later(self, delay: float = 0.0, name: str = "") -> TaskBuilder:
        """Ask for something at a time to come: `self.later(60).call(Stock.add, "apples", 3)`.

        It is written down together with what the method changes, or not at all, and is carried out at least once.
        A `name` takes the place of what this object asked for under the same name and is still to come.
        """
        return TaskBuilder(self._asked, delay, name)

    @classmethod
    def upgrade(cls, state: dict[str, Any], version: int) -> None:
        """Migrate the fields of an older version of the class by changing `state` in place.

        Args:
            state: The stored fields as plain values, as in JSON. Dataclasses and all kinds of dict are dicts, tuples
                are lists, and dates, decimals and UUIDs are strings. Bytes and the keys of dicts are not converted
                to strings. New values may be plain or have the declared types.
            version: The version of the class that wrote the object.
        """

    def __repr__(self) -> str:
        fields = "".join(f", {name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({self._key!r}{fields})"


def _disabled(cls: type[Object], allowed: dict[str, bool | None]) -> frozenset[str]:
    """Return the operations that a class or its bases disable. Raises TypeError for invalid class arguments."""
    disabled = {name for base in cls.__bases__ if issubclass(base, Object) for name in base._quorate_disabled}
    for name, is_allowed in allowed.items():
        if is_allowed is True:
            disabled.discard(name)
        elif is_allowed is False:
            disabled.add(name)
        elif is_allowed is not None:
            raise TypeError(f"{cls.__name__}: allow_{name}={is_allowed!r} must be True or False")
    if "read" in disabled:
        if allowed["list"]:
            raise TypeError(f"{cls.__name__}: a list shows all fields, so allow_list=True needs allow_read=True")
        disabled.add("list")
    return frozenset(disabled)


_OF_FUNCTIONS: Final = (
    *("__doc__", "__kwdefaults__", "__module__", "__qualname__"),
    # Newer Pythons look at annotations when somebody asks, and they may name what is defined further down.
    "__annotate__" if sys.version_info >= (3, 14) else "__annotations__",
)


def _copy(method: FunctionType) -> FunctionType:
    copied = FunctionType(method.__code__, method.__globals__, method.__name__, method.__defaults__, method.__closure__)
    for name in _OF_FUNCTIONS:
        setattr(copied, name, getattr(method, name))
    copied.__dict__.update(vars(method))
    return copied
