"""Defines `quorate.Object`, the base class of user-defined replicated objects."""

from __future__ import annotations

import annotationlib
import inspect
from collections.abc import Sequence
from datetime import datetime
from types import FunctionType, MethodType
from typing import Any, Final, cast, dataclass_transform

from quorate.common.duration import Duration
from quorate.objects.model.base import (
    CALLER,
    LOCAL_INSTANCES,
    NO_DEFAULT,
    OWNER_ATTR,
    KeyedBase,
    ObjectBase,
    PendingRevision,
    RevisionNotAssigned,
    init_metadata,
    public_base,
)
from quorate.objects.model.declarations import check_synchronous
from quorate.objects.model.deferred_calls import TaskBuilder
from quorate.objects.model.read_only import check_writable
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.undo import is_undoable, undoable

_BUILT_IN_NAMES: Final = ("key", "revision", "caller", "later", "__upgrade__")
_CHANGING_OPERATORS: Final = frozenset(
    f"__{name}__" for name in ("call", "setitem", "delitem", "iadd", "isub", "imul", "ior", "iand", "ixor")
)
"""The special methods that are undone like any other method. The remaining ones are not meant to change a state."""
_NO_UNIQUE_INDEXES: Final = "an index cannot be unique; to make a value unique, use it as the key of an object"


@dataclass_transform(kw_only_default=True, eq_default=False)
class Object(KeyedBase):
    """Base class for objects whose methods run on the leader and whose resulting state is replicated.

    Annotated class attributes declare the state, as in a dataclass. Each object is identified by its class and a string
    key. If every field has a default, an object needs no explicit creation: the first call starts from the defaults.
    Otherwise, create it with `Transaction.create`. The encoded state is limited to 1 MiB.

    Methods are ordinary synchronous Python with annotated parameters. They run on the leader, one at a time for each
    object, and the resulting state is replicated. If a method raises an exception, its changes are discarded, even if
    another method or a transaction catches it. Raise a subclass of `quorate.ObjectError` to report an error to the
    caller.

    A call takes effect once, but the method may run several times, for example after a leader change. It should
    therefore have no external side effects. Schedule those with `later`. Clients cannot call a method whose name begins
    with `_`, but it can be scheduled with `later`.

    A field or method may replace `key`, `revision`, `caller` or `later`. `quorate.meta` then gives the original.

    The class statement accepts these keyword arguments:

    - `version` (default 1): Increase it when stored objects no longer match the fields, and override `__upgrade__`.
      A subclass has at least the version of its bases.
    - `indexes`: The fields by which `Objects.list` can select and order objects, such as `["customer", "status"]`.
      A subclass also has the indexes of its bases.
    - `allow_read` and `allow_list`: By default, any client can read and list objects without calling a method. Pass
      `False` to forbid that. Forbidding reads also forbids listing.
    - `allow_delete`: Pass `True` to let clients delete objects, and cancel and retry their tasks. By default, only
      the objects' code and operators can.

    A subclass inherits the strictest `allow_` settings of its bases, unless it passes its own.

    Example:
        ```python
        import quorate

        class SoldOut(quorate.ObjectError):
            pass

        class Stock(quorate.Object):
            items: int = 0

            def add(self, count: int) -> None:
                self.items += count

            def take(self, count: int) -> int:
                if count > self.items:
                    raise SoldOut(self.key)
                self.items -= count
                return self.items
        ```
    """

    __slots__ = ()

    def __init_subclass__(
        cls,
        *,
        version: int | None = None,
        indexes: Sequence[str] = (),
        allow_read: bool | None = None,
        allow_list: bool | None = None,
        allow_delete: bool | None = None,
        **kwargs: Any,
    ) -> None:
        if any(name.startswith("unique") for name in kwargs):
            raise TypeError(f"{cls.__name__}: {_NO_UNIQUE_INDEXES}")
        super().__init_subclass__(**kwargs)
        inherited = max(base._quorate_version for base in cls.__bases__ if issubclass(base, ObjectBase))
        version = inherited if version is None else version
        if not isinstance(version, int) or version < inherited:
            reason = ", the version of its base class" if inherited > 1 else ""
            raise TypeError(f"{cls.__name__}: version={version!r} must be an integer of at least {inherited}{reason}")
        cls._quorate_version = version
        cls._quorate_indexes = _indexed_fields(cls, indexes)
        prepare_subclass(cls, {"read": allow_read, "list": allow_list, "delete": allow_delete})

    def __init__(self, /, **fields: Any) -> None:
        """Create a local, unreplicated instance, for example to unit test the class without a cluster.

        Args:
            **fields: Initial field values. Omitted fields get their defaults. `key=` sets the key of the object.

        Raises:
            TypeError: A field is unknown, a field without a default is missing, or the class definition is invalid.
        """
        init_metadata(self, take_local_key(type(self), fields), 0)
        vars(self).update(object_type_of(type(self)).with_defaults(fields))
        if (instances := LOCAL_INSTANCES.get()) is not None:
            instances.append(self)

    @property
    def key(self) -> str:  # type: ignore[override]
        """The key that identifies this object within its class."""
        return self._quorate_key

    @property
    def revision(self) -> int:
        """The revision of the last committed change to this object, or 0 if the object does not exist.

        It increases with every change, though not always by one, and equals the `ETag` that a GET returns.  Inside a
        method or transaction it is the revision of the state on which that call started.
        """
        revision = self._quorate_revision
        if isinstance(revision, PendingRevision):
            revision.was_read = True
            raise RevisionNotAssigned
        return revision

    @property
    def caller(self) -> str | None:
        """The authenticated name of the client that made the current call, or that started the current transaction.

        It is the name of the client's bearer token if that has one, and otherwise the name in its certificate. For
        the certificate of a node or of another cluster, it is the whole URI, such as `quorate://staging/client/ann`.

        It is `None` for a client with neither, and in a scheduled task.
        Never grant access to `None`. Pass the name as an argument if a task needs it.
        """
        return CALLER.get()

    def later(
        self,
        delay: Duration = 0.0,
        name: str = "",
        *,
        at: datetime | None = None,
        cron: str | None = None,
        timezone: str | None = None,
    ) -> TaskBuilder:
        """Return a builder that schedules a method call, a transaction, an activity or an HTTP request.

        The task is committed atomically with the method's changes, and is discarded if the method raises an exception.
        Once committed, it runs at least once unless it is replaced or cancelled.

        Args:
            delay: Seconds or a `timedelta` to wait. With 0 or less, the task is due as soon as it is committed.
            name: An optional name, scoped to this object. A named task replaces the pending task with the same name,
                and can be cancelled.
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
            self.later(60, name="restock").call(Stock.add, "apples", 3)
            ```
        """
        check_writable(self)
        return TaskBuilder(self._quorate_tasks, delay, name, cron, timezone, self, at)

    @classmethod
    def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
        """Migrate the fields written by an older version of the class, by changing `state` in place.

        This hook is called whenever such an object is loaded, so it must not use the time or random values. It does not
        see the arguments of pending tasks. The default implementation changes nothing.

        Args:
            state: The stored fields as plain values, as in JSON. Dataclasses and all kinds of dict are dicts, tuples
                are lists, and dates, decimals and UUIDs are strings. Bytes and the keys of dicts are not converted to
                strings. New values may be plain or have the declared types. The dict of a subclass instance names its
                class under the key `$class`.
            version: The version of the class that wrote the object.

        Example:
            ```python
            class Stock(quorate.Object, version=2):
                items: int = 0  # named `count` in version 1

                @classmethod
                def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
                    state["items"] = state.pop("count")
            ```
        """

    def __repr__(self) -> str:
        fields = "".join(f", {name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({self._quorate_key!r}{fields})"


def take_local_key(cls: type[ObjectBase], fields: dict[str, Any]) -> str:
    """Return a constructor's argument `key`, and remove it from `fields` unless it is also the name of a field."""
    if "key" not in object_type_of(cls).hints:
        return cast(str, fields.pop("key", ""))
    return key if isinstance(key := fields.get("key"), str) else ""


def prepare_subclass(cls: type[ObjectBase], allowed: dict[str, bool | None]) -> None:
    """Record a new class's disabled operations and mark its methods. Raises `TypeError` if the class is invalid."""
    if sum(ObjectBase in base.__bases__ for base in cls.__mro__) > 1:
        raise TypeError(f"{cls.__name__} cannot be both a quorate.Object and a quorate.EventualObject")
    for name in ("__init__", "__post_init__"):
        if name in vars(cls):
            advice = (
                "a CRDT always starts empty" if cls._quorate_is_eventual else "give the fields default values instead"
            )
            raise TypeError(f"{cls.__name__}.{name} would never be called: {advice}")
    for base in cls.__mro__[1:]:
        if "__dataclass_fields__" in vars(base) or "__post_init__" in vars(base):
            raise TypeError(
                f"{cls.__name__} would never run the default factories or `__post_init__` of {base.__name__}: make "
                "that a plain class without @dataclass, with defaults such as `= []`, or use it as the type of a field"
            )
    _check_migration_hook(cls)
    _check_migration_chain(cls)
    cls._quorate_disabled = _disabled_operations(cls, allowed)
    _replace_built_ins(cls)
    _mark_methods(cls)


def _replace_built_ins(cls: type[ObjectBase]) -> None:
    """Let fields without a default replace built-in attributes. Raises `TypeError` if one hides that of a mixin."""
    root = public_base(cls)
    for name in _BUILT_IN_NAMES:
        if name not in vars(root) or inspect.getattr_static(cls, name) is not vars(root)[name]:
            continue
        for base in cls.__mro__:
            if base is not root and name in vars(base):
                raise TypeError(
                    f"{base.__name__}.{name} would be ignored: list {base.__name__} first among the base classes of "
                    f"{cls.__name__}"
                )
            if name in _annotations(base):
                setattr(cls, name, NO_DEFAULT)


def _annotations(cls: type) -> dict[str, Any]:
    return annotationlib.get_annotations(cls, format=annotationlib.Format.FORWARDREF)


class _InheritedMethod:
    """Makes `Sub.take` a function whose owner is `Sub`, although a base class defines the method.

    Any other lookup continues with the next base class. A plain copy of the function would hide the override in `B`
    from `class C(Sub, B)`.
    """

    def __init__(self, owner: Any, name: str, method: Any, original: object) -> None:
        self._owner = owner
        self._name = name
        self._method = method
        self._original = getattr(original, "__func__", original)

    def __get__(self, instance: object, cls: type | None = None) -> Any:
        if cls is not self._owner:
            found = getattr(super(self._owner, cls if instance is None else instance), self._name)
            if type(found) is not MethodType or found.__func__ is not self._original or is_undoable(self._original):
                return found
        return self._method.__get__(instance, cls)


class _InheritedProperty(property):
    """Makes the setter of a plain mixin's property undoable. Like `_InheritedMethod`, it hides no override."""

    owner: type | None = None
    """It is None in the copy that a subclass makes with `@Base.name.setter`, which is a definition of its own."""

    @classmethod
    def create(cls, owner: Any, name: str, original: property) -> _InheritedProperty:
        def find(instance: object) -> Any:
            bases = type(instance).__mro__
            return next(vars(base)[name] for base in bases[bases.index(owner) + 1 :] if name in vars(base))

        inherited = cls(
            lambda instance: getattr(super(owner, instance), name),
            undoable(lambda instance, value: find(instance).__set__(instance, value)),
            undoable(lambda instance: find(instance).__delete__(instance)),
        )
        inherited.owner, inherited.__doc__ = owner, original.__doc__
        return inherited


def _mark_methods(cls: type[ObjectBase]) -> None:
    """Make each method undoable, and record the class and the name by which a call addresses it.

    Only the class that is being defined receives attributes. Its bases and mixins stay as they are.
    """
    definitions = {
        name: (base, value)
        for base in reversed(cls.__mro__)
        for name, value in vars(base).items()
        if type(value) is not _InheritedMethod and not (type(value) is _InheritedProperty and value.owner)
    }
    for name, (base, original) in definitions.items():
        if base in public_base(cls).__mro__ or (name.startswith("__") and name not in _CHANGING_OPERATORS):
            continue
        method = _undoable_attribute(original)
        # A private name that is mangled or an alias is only a helper.
        if type(method) is FunctionType and not name.startswith("__") and (name[0] != "_" or name == method.__name__):
            method = _copy_function(method)
            method.__name__ = name
            setattr(method, OWNER_ATTR, cls)
            if base is cls and name == original.__name__:  # A table in the class body may refer to it.
                vars(original).setdefault(OWNER_ATTR, cls)
        if method is original:
            continue
        if base is cls:
            setattr(cls, name, method)
        elif isinstance(method, property):
            setattr(cls, name, _InheritedProperty.create(cls, name, method))
        else:
            setattr(cls, name, _InheritedMethod(cls, name, method, original))


def _undoable_attribute(attribute: Any) -> Any:
    """Return the undoable version of a method or property, or the attribute itself if it needs no other."""
    if type(attribute) in (staticmethod, classmethod):
        function = undoable(attribute.__func__)
        return attribute if function is attribute.__func__ else type(attribute)(function)
    if type(attribute) in (property, _InheritedProperty) and not attribute.__isabstractmethod__:
        setter, deleter = undoable(attribute.fset), undoable(attribute.fdel)
        is_same = setter is attribute.fset and deleter is attribute.fdel
        return attribute if is_same else property(attribute.fget, setter, deleter, attribute.__doc__)
    return undoable(attribute)


def _check_migration_hook(cls: type[ObjectBase]) -> None:
    """Raise `TypeError` if the class defines a migration that would never run."""
    for base in cls.__mro__:
        hook = vars(base).get("__upgrade__")
        if hook is None and not _resembles_migration(vars(base).get("upgrade"), cls._quorate_version):
            continue
        label = f"{base.__name__}.{'upgrade' if hook is None else '__upgrade__'}"
        if cls._quorate_is_eventual:
            raise TypeError(
                f"{label} would never be called: the fields of an EventualObject can be added and removed without a "
                "migration"
            )
        if not isinstance(hook, classmethod):
            raise TypeError(
                f"{label} would not migrate stored objects: write `def __upgrade__(cls, state, version)` with "
                "@classmethod, or choose another name if it is not a migration"
            )
        check_synchronous(hook.__func__, label)


def _check_migration_chain(cls: type[ObjectBase]) -> None:
    """Raise `TypeError` if the migration of one base class hides that of an unrelated one."""
    owners = [base for base in cls.__mro__ if "__upgrade__" in vars(base) and base is not public_base(cls)]
    for index, owner in enumerate(owners[:-1]):
        if "super" not in inspect.unwrap(vars(owner)["__upgrade__"].__func__).__code__.co_names:
            if hidden := [base for base in owners[index + 1 :] if base not in owner.__mro__]:
                raise TypeError(
                    f"{hidden[0].__name__}.__upgrade__ would never run for {cls.__name__}: call "
                    f"`super().__upgrade__(state, version)` in {owner.__name__}.__upgrade__"
                )
            return


def _resembles_migration(attribute: object, version: int) -> bool:
    """Return whether an attribute named `upgrade` has the signature of `__upgrade__`."""
    function = getattr(attribute, "__func__", attribute)
    if not isinstance(function, FunctionType):
        return False
    names = [*inspect.signature(function).parameters][0 if isinstance(attribute, staticmethod) else 1 :]
    if function is attribute:
        return version > 1 and names == ["state", "version"]
    return len(names) == 2 and (version > 1 or "state" in names or "version" in names)


def _indexed_fields(cls: type[ObjectBase], indexes: object) -> tuple[str, ...]:
    """Return the fields that a class or its bases index. Raises TypeError for an invalid class argument."""
    if not isinstance(indexes, list | tuple) or not all(isinstance(name, str) for name in indexes):
        advice = _NO_UNIQUE_INDEXES if "unique" in repr(indexes) else "a query can combine several of them"
        raise TypeError(
            f'{cls.__name__}: indexes={indexes!r} must be a list of field names, such as ["status"]; {advice}'
        )
    inherited = [name for base in cls.__bases__ if issubclass(base, ObjectBase) for name in base._quorate_indexes]
    return tuple(dict.fromkeys([*inherited, *indexes]))


def _disabled_operations(cls: type[ObjectBase], allowed: dict[str, bool | None]) -> frozenset[str]:
    """Return the operations that a class or its bases disable. Raises TypeError for invalid class arguments."""
    disabled = {name for base in cls.__bases__ if issubclass(base, ObjectBase) for name in base._quorate_disabled}
    # "delete" also governs tasks. "change_tasks" is part of the digests of stored schemas, which must not change.
    for name, is_allowed in [*allowed.items(), ("change_tasks", allowed["delete"])]:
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


_COPIED_ATTRS: Final = (
    "__doc__",
    "__kwdefaults__",
    "__module__",
    "__qualname__",
    "__annotate__",  # Reading `__annotations__` now would fail on forward references.
)


def _copy_function(method: FunctionType) -> FunctionType:
    clone = FunctionType(method.__code__, method.__globals__, method.__name__, method.__defaults__, method.__closure__)
    for name in _COPIED_ATTRS:
        setattr(clone, name, getattr(method, name))
    clone.__dict__.update(vars(method))
    return clone
