"""Defines `quorate.EventualObject`, the base class of eventually consistent objects, and describes its subclasses.

An instance holds one view per field, and all views share one `EntryStore`. An entry's path starts with the name of its
field, and entries of undeclared fields are never touched. Fields can therefore be added and removed without a
migration, even while other nodes run other code. No migration could work: each replica would run it concurrently.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, cast

import msgspec

from quorate.crdt.datatypes import Declaration, is_same_view, local_store
from quorate.crdt.entry_store import EntryStore
from quorate.objects.model.base import CALLER, NO_DEFAULT, ObjectBase, UnsupportedOperation, public_base
from quorate.objects.model.declarations import class_attribute
from quorate.objects.model.object import Object, prepare_subclass, take_local_key
from quorate.objects.model.read_only import check_writable, is_read_only, make_read_only
from quorate.objects.model.reflection import ObjectType, object_type_of
from quorate.values.constraints import pydantic_constraints


class EventualType(ObjectType["EventualObject"]):
    """Describes one subclass of `quorate.EventualObject`, and creates its instances from entries or from JSON."""

    def _inspect_fields(self) -> None:
        class_name = self.cls.__name__
        self._fields = {name: Declaration(hint, f"{class_name}.{name}") for name, hint in self.hints.items()}
        for name in self._fields:
            if class_attribute(self.cls, name) is not NO_DEFAULT:
                raise TypeError(
                    f"{class_name}.{name} cannot have a default value or share its name with a method: a CRDT always "
                    "starts empty"
                )
        self.declaration = f"eventual {[f'{name} {field}' for name, field in self._fields.items()]}"
        self.defaults = {}
        self.has_defaults = True

    def _check_constraints_apply(self) -> None:
        for name, declared in self.field_types.items():
            if any(map(pydantic_constraints, declared.walk())):
                raise TypeError(f"{self.cls.__name__}.{name}: a CRDT ignores pydantic's constraints; use msgspec.Meta")

    def bind(self, instance: EventualObject, key: str, store: EntryStore) -> EventualObject:
        """Make a new instance present the entries of `store`, and return it."""
        object.__setattr__(instance, "_quorate_key", key)
        views = vars(instance)
        for name, field in self._fields.items():
            views[name] = field.view(store, (name,))
        return instance

    def fill(self, instance: EventualObject, key: str, fields: dict[str, Any]) -> EventualObject:
        """Make a new instance a local one that has these plain values, and return it."""
        if unknown := fields.keys() - self._fields.keys():
            raise TypeError(
                f"{self.cls.__name__} has no field `{min(unknown)}`; its fields are: {', '.join(self.hints) or 'none'}"
            )
        self.bind(instance, key, local_store())
        for name, plain in fields.items():
            vars(instance)[name]._load(plain)
        return instance

    def _instantiate(self, key: str, revision: int, fields: dict[str, Any]) -> EventualObject:
        present = {name: plain for name, plain in fields.items() if plain is not msgspec.UNSET}
        return self.fill(self.cls.__new__(self.cls), key, present)

    @cached_property
    def state_struct(self) -> type[msgspec.Struct]:
        # A field is absent from the response of a node whose code does not have it yet.
        fields = [(name, field.plain_type(), msgspec.UNSET) for name, field in self._fields.items()]
        struct = msgspec.defstruct(self.cls.__name__, fields, kw_only=True)
        struct.__doc__ = vars(self.cls).get("__doc__")
        return struct

    def to_json(self, instance: EventualObject) -> bytes:
        return msgspec.json.encode({name: view.to_plain() for name, view in vars(instance).items()})


class EventualObject(ObjectBase):
    """Base class for objects that accept writes on every replica, even during a network partition.

    Every field is one of the types in `quorate.crdt`, which merge concurrent changes without losing any. A field has no
    default value and starts empty. Change it with its methods, or with operators such as `+=` and `|=`; it cannot be
    assigned. The encoded state is limited to 1 MiB.

    A method runs on the replica that receives the call, and sees only the changes that have reached that replica. It
    therefore cannot enforce an invariant such as "stock never goes negative". If it raises an exception, its changes
    are discarded. These objects have no revision, and cannot take part in transactions or scheduled tasks.

    Fields can be added and removed at any time. The data of a removed field is kept until the object is deleted. The
    type of a field cannot change, so add a field with a new name instead.

    The class statement accepts `allow_read`, `allow_list` and `allow_delete`, as that of `Object` does.

    Example:
        ```python
        import quorate
        from quorate import crdt

        class Cart(quorate.EventualObject):
            items: crdt.Set[str]
            views: crdt.Counter

            def add(self, item: str) -> list[str]:
                self.items.add(item)
                return sorted(self.items)
        ```
    """

    __slots__ = ()

    _quorate_is_eventual: ClassVar[bool] = True
    _quorate_type_class: ClassVar[type] = EventualType

    def __init_subclass__(
        cls,
        *,
        allow_read: bool | None = None,
        allow_list: bool | None = None,
        allow_delete: bool | None = None,
        **kwargs: Any,
    ) -> None:
        if "version" in kwargs:
            raise TypeError(
                f"{cls.__name__}: an EventualObject has no version, because its fields can be added and removed "
                "without a migration"
            )
        if "indexes" in kwargs:
            raise TypeError(
                f"{cls.__name__}: an EventualObject cannot have indexes, because its replicas may disagree about a "
                "value; to query the class, make it a quorate.Object"
            )
        super().__init_subclass__(**kwargs)
        prepare_subclass(cls, {"read": allow_read, "list": allow_list, "delete": allow_delete})

    def __init__(self, /, **fields: Any) -> None:
        """Create a local, unreplicated instance, for example to unit test the class without a cluster.

        Args:
            **fields: Initial contents as plain values, as in `Cart(items=["tea"], views=3)`. Other fields are empty.
                `key=` sets the key of the object.

        Raises:
            TypeError: A field is unknown, a value has the wrong type, or the class definition is invalid.
        """
        cast(EventualType, object_type_of(type(self))).fill(self, take_local_key(type(self), fields), fields)

    @property
    def key(self) -> str:
        """The key that identifies this object within its class."""
        return self._quorate_key

    @property
    def caller(self) -> str | None:
        """The authenticated name of the client that made the current call, or `None`. See `Object.caller`."""
        return CALLER.get()

    def __reduce__(self) -> tuple[Any, ...]:
        fields = {name: view.to_plain() for name, view in vars(self).items()}
        return _local_copy, (type(self), self._quorate_key, fields, is_read_only(self))

    def __repr__(self) -> str:
        fields = "".join(f", {name}={value!r}" for name, value in vars(self).items())
        return f"{type(self).__name__}({self._quorate_key!r}{fields})"

    if not TYPE_CHECKING:  # a type checker reports these mistakes only if it does not see the methods

        @property
        def revision(self):
            """Not supported, because replicas do not agree on an order of changes."""
            raise UnsupportedOperation(f"{type(self).__name__} is eventually consistent, so it has no revision")

        def later(self, *args, **kwargs):
            """Not supported, because no leader could ensure that a task takes effect once."""
            raise UnsupportedOperation(
                f"{type(self).__name__} is eventually consistent, so it cannot schedule tasks: use a quorate.Object"
            )

        def __setattr__(self, name, value):
            check_writable(self)
            label, view = f"{type(self).__name__}.{name}", vars(self).get(name)
            if view is not None:
                if not is_same_view(value, view):  # `self.views += 1` assigns the view itself
                    raise UnsupportedOperation(
                        f"{label} is a crdt.{type(view).__name__} and cannot be assigned: change it with its methods"
                    )
            elif isinstance(getattr(type(self), name, None), property):
                object.__setattr__(self, name, value)
            else:
                raise UnsupportedOperation(f"{label} is not declared, so it would be lost: declare it as a CRDT field")

        def __delattr__(self, name):
            raise UnsupportedOperation(f"{type(self).__name__}.{name} cannot be deleted: call its clear() or reset()")


def _local_copy(cls: type[EventualObject], key: str, fields: dict[str, Any], read_only: bool) -> EventualObject:
    """Return the unreplicated instance that `copy` and `pickle` produce."""
    instance = cast(EventualType, object_type_of(cls)).fill(object.__new__(cls), key, fields)
    return make_read_only(instance) if read_only else instance


# It is defined here because its signature needs both base classes.
def meta(instance: Object | EventualObject) -> Object:
    """Return a view of an object's built-in `key`, `revision`, `caller` and `later`.

    Use it if the class has a field or a method with one of these names. It works in methods, in transactions and on the
    copies that a client receives.

    Raises:
        TypeError: The argument is not an `Object` or an `EventualObject`.

    Example:
        ```python
        class Drawing(quorate.Object):
            revision: str = "A"

            def etag(self) -> int:
                return quorate.meta(self).revision
        ```
    """
    if not isinstance(instance, ObjectBase):
        raise TypeError(f"meta() takes an instance of a quorate.Object, not a {type(instance).__name__}")
    bases = type(instance).__mro__
    return cast(Object, super(cast(Any, bases[bases.index(public_base(type(instance))) - 1]), instance))
