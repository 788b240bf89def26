"""The five data types. Each instance is a view of the entries at one path of an `EntryStore`.

Every type follows one rule: an update removes the entries that it has observed and makes obsolete, and adds at most
one. An entry that was written concurrently has not been observed, so it survives the merge. The types differ only in
how they present several surviving entries: as their sum, their union, the latest one, or all of them.

Source: P. Almeida, A. Shoker and C. Baquero, "Delta State Replicated Data Types", JPDC 111, 2018, section 7.4.
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterable, Iterator, Mapping, MutableSet, Sequence
from typing import Annotated, Any, Final, Generic, Optional, Self, TypeVar, get_args, get_origin

from quorate._stored_names import stored_name
from quorate.crdt.context import Dot
from quorate.crdt.entries import Assignment, Element, Path, Sibling, Tally
from quorate.crdt.entry_store import EntryStore
from quorate.crdt.values import TypeMismatchError, ValueCodec, format_type

T = TypeVar("T")
K = TypeVar("K")
V = TypeVar("V", bound="CRDT")

MAX_TOTAL: Final = (1 << 63) - 1
"""The limit for the sum of one replica's increments of a counter, and for the sum of its decrements."""


class CounterOverflowError(OverflowError):
    """Raised when one replica's increments or decrements of a `Counter` would add up to 2**63 or more."""


class CRDT:
    """The base class of the data types. Instances come from the fields of an `EventualObject`, or from a `Replica`.

    `copy` and `pickle` produce an independent, unreplicated CRDT that has the same content.
    """

    __slots__ = ("_declaration", "_path", "_store")

    _store: EntryStore
    _path: Path
    _declaration: Declaration

    def __init__(self, *args: object, **kwargs: object) -> None:
        name = f"crdt.{type(self).__name__}"
        raise TypeError(
            f"{name} cannot be created directly: declare a field without a default value, which starts empty, or use "
            "crdt.Replica"
        )

    def to_plain(self) -> Any:
        """Return a copy of the content as a number, a sorted list, a register's value or a dict."""
        raise NotImplementedError

    def _load(self, plain: Any) -> None:
        """Fill an empty instance so that `to_plain` returns `plain`."""
        raise NotImplementedError

    def _entries(self, entry_type: type[T]) -> Mapping[Dot, T]:
        """Return the entries at this path. Raises `TypeMismatchError` if another data type wrote any."""
        entries: Mapping[Dot, Any] = self._store.by_path.get(self._path) or {}
        if self._path in self._store.keys:
            raise self._mismatch()
        for entry in entries.values():
            if type(entry) is not entry_type:
                raise self._mismatch()
        return entries

    def _mismatch(self) -> TypeMismatchError:
        return TypeMismatchError(
            f"{self._declaration.label} holds data that was not written as a crdt.{type(self).__name__}"
        )

    def __eq__(self, other: object) -> bool:
        """Compare the contents, so that `counter == 3` and `register == "tea"` mean what they say."""
        return bool(self.to_plain() == (other.to_plain() if isinstance(other, CRDT) else other))

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        return _local_copy, (self._declaration.hint, self._declaration.label, self.to_plain())

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.to_plain()!r})"


class Counter(CRDT):
    """An integer to which all replicas add, also known as a PN-counter. `+=` and `-=` work too.

    No replica sees concurrent changes, so a counter cannot enforce a bound such as "never negative".
    """

    __slots__ = ()

    @property
    def value(self) -> int:
        """The sum of all changes that this replica has received and that were not reset."""
        total = 0
        for tally in self._entries(Tally).values():
            total += tally.added - tally.reset_added - tally.subtracted + tally.reset_subtracted
        return total

    def increment(self, n: int = 1) -> None:
        """Add `n`, which may be negative.

        Raises:
            CounterOverflowError: This replica's increments or decrements would add up to 2**63 or more.
        """
        if not isinstance(n, int):
            raise TypeError(f"{self._declaration.label} counts integers, but got a {type(n).__name__}")
        if not n:
            return
        own_dot, old = None, Tally(self._path)
        for dot, tally in self._entries(Tally).items():
            if dot[0] == self._store.replica:
                own_dot, old = dot, tally
        added, subtracted = (old.added + n, old.subtracted) if n > 0 else (old.added, old.subtracted - n)
        if added > MAX_TOTAL or subtracted > MAX_TOTAL:
            raise CounterOverflowError(
                f"{self._declaration.label} would overflow: one replica's increments, and its decrements, must add up "
                "to less than 2**63 between resets"
            )
        new = Tally(self._path, added, subtracted, old.reset_added, old.reset_subtracted)
        if own_dot is None:
            self._store.add(new)
        else:
            self._store.update(own_dot, new)

    def decrement(self, n: int = 1) -> None:
        """Subtract `n`. See `increment`."""
        self.increment(-n)

    def reset(self) -> None:
        """Undo all changes that this replica has received. Concurrent changes still count."""
        self._entries(Tally)
        self._store.clear(self._path)

    def to_plain(self) -> int:
        """Return `value`."""
        return self.value

    def _load(self, plain: int) -> None:
        if not isinstance(plain, int):
            raise TypeError(f"{self._declaration.label} counts integers, but got a {type(plain).__name__}")
        # The totals are never both zero, so that a key of a `Map` exists even if its counter is zero.
        self._store.add(Tally(self._path, max(plain, 0) + 1, max(-plain, 0) + 1))

    def __iadd__(self, n: int) -> Self:
        self.increment(n)
        return self

    def __isub__(self, n: int) -> Self:
        self.decrement(n)
        return self

    def __int__(self) -> int:
        return self.value

    def __bool__(self) -> bool:
        return self.value != 0


class Set(MutableSet[T], CRDT):
    """A set in which an addition wins over a concurrent removal, also known as an observed-remove set.

    It has the operators of a `MutableSet`, and iterates in sorted order. Operators such as `|` return a built-in set.
    """

    __slots__ = ()

    def add(self, value: T) -> None:
        """Add an element. Adding a present element is a write too, which wins over concurrent removals."""
        stored = self._declaration.codec.encode(value)
        index = self._index()
        value = self._declaration.codec.decode(stored)
        old_dots = index.get(value, ())
        variants = [stored]
        if old_dots and self._declaration.codec.has_records:
            # To newer code, which has more fields, these may be different elements.
            entries, keep = self._entries(Element), self._declaration.codec.keep_unknown_fields
            variants = [*dict.fromkeys([keep(stored, entries[dot].value) for dot in old_dots])]
        index[value] = [self._store.add(Element(self._path, variant)) for variant in variants]
        for dot in old_dots:
            self._store.remove(dot)

    def discard(self, value: T) -> None:
        """Remove an element if it is present. It returns if another replica has added it concurrently."""
        index = self._index()
        for dot in index.get(value, ()):
            self._store.remove(dot)
        index.pop(value, None)

    def update(self, values: Iterable[T]) -> None:
        """Add each of the values."""
        for value in values:
            self.add(value)

    def clear(self) -> None:
        """Remove all elements that this replica has received."""
        self._entries(Element)
        self._store.clear(self._path)

    def to_plain(self) -> list[T]:
        """Return the elements as a sorted list."""
        return self._declaration.codec.decode_sorted([entry.value for entry in self._entries(Element).values()])

    def _load(self, plain: Iterable[T]) -> None:
        self.update(plain)

    def _index(self) -> dict[T, Sequence[Dot]]:
        """Return the dots of each element. An element has several after concurrent additions."""
        # The keys are decoded values, because equal values can have different encodings, for example after a dataclass
        # has gained a field.
        index = self._store.set_indexes.get(self._path)
        if index is None:
            entries = self._entries(Element)
            values = self._declaration.codec.decode_many([entry.value for entry in entries.values()])
            index = dict(zip(values, zip(entries), strict=True))  # twice as fast as a loop
            if len(index) < len(entries):
                for value, dot in zip(values, entries, strict=True):
                    if dot not in index[value]:
                        index[value] = (*index[value], dot)
            if index:  # reading the absent keys of a `Map` must not use up memory
                self._store.set_indexes[self._path] = index
        return index

    @classmethod
    def _from_iterable(cls, values: Iterable[Any]) -> set[Any]:
        return set(values)

    def __eq__(self, other: object) -> bool:
        return super().__eq__(other)  # without this override, type checkers reject a comparison with a built-in set

    def __contains__(self, value: object) -> bool:
        return value in self._index()

    def __iter__(self) -> Iterator[T]:
        return iter(self.to_plain())

    def __len__(self) -> int:
        return len(self._index())


class Register(CRDT, Generic[T]):
    """A single value, for which the last writer wins.

    A write always replaces the writes that its replica has received, even if the clocks disagree. Among concurrent
    writes, the one with the latest time on a hybrid logical clock wins, and the others are not visible.
    """

    __slots__ = ()

    @property
    def value(self) -> T | None:
        """The value, or None if the register is not set."""
        entries = self._entries(Assignment)
        if not entries:
            return None
        _, latest = max([(entry.timestamp, dot) for dot, entry in entries.items()])
        value: T = self._declaration.codec.decode(entries[latest].value)
        return value

    def set(self, value: T) -> None:
        """Replace the value."""
        stored = self._declaration.codec.encode(value)
        entries = self._entries(Assignment)
        if entries:
            latest_timestamp, latest = max([(entry.timestamp, dot) for dot, entry in entries.items()])
            self._store.clock.observe(latest_timestamp)
            stored = self._declaration.codec.keep_unknown_fields(stored, entries[latest].value)
        timestamp = self._store.clock.tick()
        self._store.clear(self._path)
        self._store.add(Assignment(self._path, stored, timestamp))

    def clear(self) -> None:
        """Unset the register. A concurrent write survives, whatever its time."""
        self._entries(Assignment)
        self._store.clear(self._path)

    def to_plain(self) -> T | None:
        """Return `value`."""
        return self.value

    def _load(self, plain: Any) -> None:
        if plain is not None or len(self._path) > 1:  # inside a `Map`, the key shows that the register is set
            self.set(plain)

    def __bool__(self) -> bool:
        return bool(self._entries(Assignment))


class MultiValue(CRDT, Generic[T]):
    """A register that keeps all concurrent writes, until a write that has observed them replaces them."""

    __slots__ = ()

    @property
    def values(self) -> list[T]:
        """A sorted copy of the distinct values. There are several after a conflict, and none if it is not set."""
        return self._declaration.codec.decode_sorted([entry.value for entry in self._entries(Sibling).values()])

    def set(self, value: T) -> None:
        """Replace all values that this replica has received."""
        stored = self._declaration.codec.encode(value)
        for _, entry in sorted(self._entries(Sibling).items()):
            stored = self._declaration.codec.keep_unknown_fields(stored, entry.value)
        self.clear()
        self._store.add(Sibling(self._path, stored))

    def clear(self) -> None:
        """Remove all values that this replica has received."""
        self._entries(Sibling)
        self._store.clear(self._path)

    def to_plain(self) -> list[T]:
        """Return `values`."""
        return self.values

    def _load(self, plain: Iterable[T]) -> None:
        for value in plain:
            self._store.add(Sibling(self._path, self._declaration.codec.encode(value)))

    def __bool__(self) -> bool:
        return bool(self._entries(Sibling))


class Map(Mapping[K, V], CRDT):
    """A mapping whose values are CRDTs, which may be maps themselves. It iterates in the order of its keys.

    `m[key]` never raises `KeyError`. For an absent key it returns an empty value, and the first write to that value
    creates the key. A key exists until it is deleted or its value is cleared, reset or emptied. Deleting a key undoes
    the writes that this replica has received, so after a concurrent write the key holds only that write.

    Keys are strings, integers, enums, UUIDs or dates.
    """

    __slots__ = ()

    def __getitem__(self, key: K) -> V:
        self._keys()
        value: V = self._item(self._declaration.codec.encode(key))
        return value

    def __setitem__(self, key: K, value: V) -> None:
        """Accept the assignment that ends `m[key] += 1`, and refuse any other."""
        if not is_same_view(value, self[key]):
            raise TypeError(
                f"the values of {self._declaration.label} cannot be assigned: change them with their methods, as in "
                "m[key].set(value)"
            )

    def __delitem__(self, key: K) -> None:
        if key not in self:
            raise KeyError(key)
        self.discard(key)

    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of a key that exists, and `default` otherwise."""
        return self[key] if key in self else default

    def items(self) -> ItemsView[K, V]:
        """Return a view of the keys that exist, with their values."""
        return _MapItems(self)

    def discard(self, key: K) -> None:
        """Delete a key if it exists. Unlike `del`, this does not raise `KeyError`."""
        if key in self:
            self._store.clear(self[key]._path)

    def clear(self) -> None:
        """Delete all keys."""
        self._keys()
        self._store.clear(self._path)

    def to_plain(self) -> dict[K, Any]:
        """Return a dict of the plain values."""
        return {key: value.to_plain() for key, value in self.items()}

    def _load(self, plain: Mapping[K, Any]) -> None:
        for key, value in plain.items():
            self[key]._load(value)

    def _keys(self) -> Mapping[Any, None]:
        if self._path in self._store.by_path:
            raise self._mismatch()
        return self._store.keys.get(self._path) or {}

    def _item(self, stored_key: Any) -> Any:
        assert self._declaration.item is not None
        return self._declaration.item.view(self._store, (*self._path, stored_key))

    def __contains__(self, key: object) -> bool:
        try:
            return self._declaration.codec.encode(key) in self._keys()
        except TypeError:
            return False

    def __iter__(self) -> Iterator[K]:
        return iter(self._declaration.codec.decode_sorted(self._keys()))

    def __len__(self) -> int:
        return len(self._keys())


class _MapItems(ItemsView[K, V]):
    """The items of a `Map`. The inherited `in` would find absent keys, because it expects a `KeyError` for them."""

    __slots__ = ()

    _mapping: Mapping[K, V]

    def __contains__(self, item: Any) -> bool:
        return item[0] in self._mapping and super().__contains__(item)


def _local_copy(hint: Any, label: str, plain: Any) -> Any:
    """Return an unreplicated CRDT whose `to_plain` returns `plain`."""
    view = Declaration(hint, label).view(local_store(), ("",))
    view._load(plain)
    return view


def local_store() -> EntryStore:
    """Return an empty store whose entries are never sent to a replica."""
    return EntryStore("local", 0, {}, lambda: 0)


def is_same_view(value: object, view: CRDT) -> bool:
    """Return whether `value` presents the same entries as `view`, so that assigning it changes nothing."""
    return isinstance(value, CRDT) and value._store is view._store and value._path == view._path


class Declaration:
    """A checked annotation such as `Map[str, Set[int]]`, which creates views of that type."""

    def __init__(self, hint: Any, label: str) -> None:
        """Check the annotation. `label` names the field in error messages. Raises `TypeError`."""
        if get_origin(hint) is Annotated:
            hint = get_args(hint)[0]
        cls, arguments = get_origin(hint) or hint, get_args(hint)
        if cls not in (Counter, Set, Register, MultiValue, Map):
            raise TypeError(
                f"{label}: {format_type(hint)} is not a CRDT, so concurrent changes could not be merged; use "
                "crdt.Counter, crdt.Set[T], crdt.Register[T], crdt.MultiValue[T] or crdt.Map[K, V]"
            )
        if len(arguments) != (0 if cls is Counter else 2 if cls is Map else 1):
            example = "str, crdt.Counter" if cls is Map else "str"
            raise TypeError(f"{label}: give the type arguments, as in crdt.{cls.__name__}[{example}]")
        self._cls: type[CRDT] = cls
        self.hint = hint
        self.label = label
        if arguments and is_crdt(arguments[0]):
            raise TypeError(f"{label}: only the values of a crdt.Map can be CRDTs")
        self.codec = ValueCodec(arguments[0] if arguments else int, label)
        """The codec of the elements, of the values of a register, or of the keys of a map."""
        if cls is Map and not self.codec.is_key_type():
            raise TypeError(
                f"{label}: the keys of a map must be strings, integers, enums, UUIDs or dates, not "
                f"{format_type(arguments[0])}"
            )
        self.item = Declaration(arguments[1], label) if cls is Map else None
        """The declaration of the values of a map."""

    def view(self, store: EntryStore, path: Path) -> Any:
        """Return an instance of this type that presents the entries at `path`."""
        view = object.__new__(self._cls)
        view._store, view._path, view._declaration = store, path, self
        return view

    def plain_type(self) -> Any:
        """Return the type of the result of `to_plain`."""
        hint = self.codec.hint
        if self.item is not None:
            is_register = self.item._cls is Register  # a key exists only while its register is set
            return dict[hint, self.item.codec.hint if is_register else self.item.plain_type()]  # type: ignore[misc,valid-type]
        if self._cls is Register:
            return Optional[hint]  # noqa: UP045
        return int if self._cls is Counter else list[hint]  # type: ignore[valid-type]

    def __str__(self) -> str:
        return f"{stored_name(self._cls)}({self.codec.schema_text}, {self.item})"


def is_crdt(hint: Any) -> bool:
    """Return whether an annotation names one of the data types."""
    cls = get_origin(hint) or hint
    return isinstance(cls, type) and issubclass(cls, CRDT)
