"""How the values of one declaration are written and read."""

from __future__ import annotations

import enum
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import count, islice
from typing import Any, Final, TypeAlias

import msgspec
from msgspec.msgpack import Ext

Plain: TypeAlias = Any
"""What msgpack has a form for, or a mark."""

Seen: TypeAlias = dict[int, int] | None
"""Identity -> number, of each changeable object that was written.  None where nobody asks which ones are the same."""

Made: TypeAlias = list[Any]
"""Each changeable object that was read, by its number."""

MARK: Final = 1
"""The type of our msgpack extension."""

LEAST_INT: Final = -(1 << 63)
MOST_INT: Final = (1 << 64) - 1
"""The integers that msgpack has."""

identity: Final = id
"""Compared within one value only and never written: identities differ from process to process."""


class Unfit(ValueError):
    """A value that its declaration does not allow, or bytes that hold no such value.  Names the place."""

    def __init__(self, why: str) -> None:
        super().__init__(why)
        self._place = ""

    def within(self, step: str) -> Unfit:
        self._place = step + self._place
        return self

    def __str__(self) -> str:
        return f"{self.args[0]} - at `{self._place.lstrip('.')}`" if self._place else str(self.args[0])


SAME: Final = "same"
SAME_BYTES: Final = msgspec.msgpack.encode(SAME)
"""Where these are not in some bytes, no object in them is shared."""


def mark(word: str, *what: Plain) -> Ext:
    return Ext(MARK, msgspec.msgpack.encode((word, *what)))


def again(value: object, seen: Seen) -> Ext | None:
    """The mark of an object that was written before.  None for a new one, which gets its number."""
    if seen is None:
        return None
    new = len(seen)
    number = seen.setdefault(identity(value), new)
    return None if number == new else mark(SAME, number)


def all_new(values: Collection[object], seen: Seen) -> bool:
    """None of them was written before, nor is any there twice; then each has got its number."""
    if seen is None:
        return True
    numbers = dict(zip(map(identity, values), count(len(seen)), strict=False))
    if len(numbers) < len(values) or not numbers.keys().isdisjoint(seen):
        return False
    seen.update(numbers)
    return True


ITEM_FACTORY: Final = "?"
"""Prefix of a default factory's name in a migration: if the items have no such class, their first class is used."""


class Untyped:
    """A value from a migration, which converts itself once its form is known (`quorate.serialization.plain_values`)."""

    def read_as(self, form: Form, made: Made) -> Any:
        raise NotImplementedError


class Form:
    """The values of one declaration.

    `write` and `read` are each other's inverse, or raise Unfit.  What is written shares nothing with the value that may
    change; what is read takes the place of what was written.
    """

    words: frozenset[str] = frozenset()
    """Of the marks that only this kind of form writes."""

    is_flat = False
    """There is nothing changeable in the values, so none of them gets a number."""

    def __init__(self, classes: Sequence[type], plains: Collection[type], find: Callable[[type], Form]) -> None:
        """`find` gives the form of a derived class; it raises TypeError where there is none."""
        self.classes = tuple(classes)
        """Exactly these a value may have; or one derived from them, which is marked."""
        self._plains = frozenset(plains)
        self._find = find
        self._derived: dict[type, Form] = {}

    def write(self, value: Any, seen: Seen) -> Plain:
        kind = type(value)
        if kind in self.classes:
            return self._write(value, seen)
        return mark("class", kind.__qualname__, self.form_of(kind)._write(value, seen))

    def read(self, plain: Plain, made: Made) -> Any:
        if type(plain) is Ext:
            word, *what = read_mark(plain)
            return self.read_marked(word, what, made)
        if not self.reads(plain):
            if isinstance(plain, Untyped):
                return plain.read_as(self, made)
            raise self._expected(type(plain))
        return self._read(plain, made)

    def reads(self, plain: Plain) -> bool:
        """This may be a value of such a class.  Not asked of marks."""
        return type(plain) in self._plains

    def write_each(self, values: Collection[Any], seen: Seen, places: Iterable[Any] | None = None) -> Collection[Plain]:
        """`write` of each, or `values` itself where they all are written as they are.  `places` are for errors."""
        plains: list[Plain] = []
        try:
            for value in values:
                plains.append(self.write(value, seen))  # noqa: PERF401 - its length is the place of an error
        except Unfit as error:
            place = next(islice(range(len(values)) if places is None else places, len(plains), None))
            raise error.within(f"[{place!r}]") from None
        return plains

    def read_each(self, plains: Collection[Plain], made: Made) -> Collection[Any]:
        """`read` of each, or `plains` itself where they all are what was written."""
        return [self.read(plain, made) for plain in plains]

    def _write(self, value: Any, seen: Seen) -> Plain:
        """Of a value that has one of the classes."""
        raise NotImplementedError

    def _read(self, plain: Plain, made: Made) -> Any:
        """Of what `reads` took."""
        raise NotImplementedError

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        if word == SAME:
            value = made[what[0]]
            if isinstance(value, self.classes):
                return value
            raise self._expected(type(value))
        if word == "class":
            kind = newest_class(self.classes, what[0])
            if kind is None:
                raise Unfit(f"Expected `{self}`, got `{what[0]}`, which no class is called that is derived from it")
            return self.form_of(kind).read(what[1], made)
        raise Unfit(f"Expected `{self}`, got the mark `{word}`")

    def form_of(self, kind: type) -> Form:
        """Of one of the classes, or of one that is derived from them.  Raises Unfit."""
        if kind in self.classes:
            return self
        if kind not in self._derived:
            if not issubclass(kind, self.classes):
                raise self._expected(kind)
            if newest_class(self.classes, kind.__qualname__) is not kind:
                raise Unfit(f"there is another, newer class `{kind.__qualname__}`: they could not be told apart")
            try:
                found = self._find(kind)
            except TypeError as error:
                raise Unfit(f"Expected `{self}`, got `{kind.__qualname__}`: {error}") from error
            if self.is_flat and not found.is_flat:
                raise Unfit(f"Expected `{self}`, got `{kind.__qualname__}`, which may hold what can change")
            self._derived[kind] = found
        return self._derived[kind]

    def _expected(self, kind: type) -> Unfit:
        return Unfit(f"Expected `{self}`, got `{kind.__qualname__}`")

    def __str__(self) -> str:
        return self.classes[0].__qualname__


def read_mark(plain: Ext) -> Sequence[Plain]:
    if plain.code != MARK:
        raise Unfit(f"an extension of type {plain.code}: a newer version of Quorate wrote it")
    what: Sequence[Plain] = msgspec.msgpack.decode(plain.data)
    return what


def newest_class(classes: Sequence[type], name: str) -> type | None:
    """By name, of these and all that are derived from them; the last where a module was loaded again."""
    found: type | None = None
    for kind in classes:
        for derived in _with_derived(kind):
            if derived.__qualname__ == name:
                found = derived
    return found


def _with_derived(kind: type) -> Iterator[type]:
    yield kind
    derived: Sequence[type] = kind.__subclasses__()
    for each in derived:
        yield from _with_derived(each)


class Scalar(Form):
    """None, truth values, numbers, text and bytes: as they are."""

    is_flat = True

    def __init__(self, classes: Sequence[type], find: Callable[[type], Form]) -> None:
        super().__init__(classes, classes, find)
        self.words = frozenset({"int"} if int in classes else ())

    def write_each(self, values: Collection[Any], seen: Seen, places: Iterable[Any] | None = None) -> Collection[Plain]:
        kinds = {*map(type, values)}
        if kinds <= self._plains and (
            int not in kinds or (kinds <= {int, bool} and min(values) >= LEAST_INT and max(values) <= MOST_INT)
        ):
            return values
        return super().write_each(values, seen, places)

    def read_each(self, plains: Collection[Plain], made: Made) -> Collection[Any]:
        return plains if {*map(type, plains)} <= self._plains else super().read_each(plains, made)

    def read(self, plain: Plain, made: Made) -> Any:
        return plain if type(plain) in self._plains else super().read(plain, made)

    def _write(self, value: Any, seen: Seen) -> Plain:
        if type(value) is int and not LEAST_INT <= value <= MOST_INT:
            return mark("int", value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
        return value

    def _read(self, plain: Plain, made: Made) -> Any:
        return plain

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        if word in self.words:
            return int.from_bytes(what[0], "big", signed=True)
        return super().read_marked(word, what, made)

    def __str__(self) -> str:
        # An int is a float to every type checker, and a bool an int.
        return next(kind.__name__ for kind in (float, int, *self.classes) if kind in self.classes)


class Choice(Form):
    """Of `Literal`: these values only."""

    is_flat = True

    def __init__(self, values: Sequence[Any], find: Callable[[type], Form]) -> None:
        kinds = dict.fromkeys(map(type, values))
        super().__init__(tuple(kinds), kinds, find)
        self._values = values

    def reads(self, plain: Plain) -> bool:
        return any(type(plain) is type(value) and plain == value for value in self._values)

    def _write(self, value: Any, seen: Seen) -> Plain:
        if not self.reads(value):
            raise Unfit(f"Expected one of {', '.join(map(repr, self._values))}, got {value!r}")
        return value

    def _read(self, plain: Plain, made: Made) -> Any:
        return plain


class Text(Form):
    """Dates, times, UUIDs and decimals: as msgspec writes them in text."""

    words = frozenset({"fold"})
    is_flat = True

    def __init__(self, kind: type, find: Callable[[type], Form]) -> None:
        # An older Quorate wrote times with a time zone as timestamps, which come out of msgpack as what they are.
        super().__init__((kind,), (str, kind), find)
        self._kind = kind

    def _write(self, value: Any, seen: Seen) -> Plain:
        if getattr(value, "fold", 0) == 1:
            return mark("fold", self._write(value.replace(fold=0), seen))
        text = msgspec.to_builtins(value)
        if getattr(value, "tzinfo", None) is not None:
            found: Any = msgspec.convert(text, self._kind)
            if repr(found) != repr(value):
                raise Unfit(
                    f"{value!r} would come back as {found!r}: give it in UTC or with an offset in minutes, because the "
                    "rules of time zones may differ from node to node"
                )
        return text

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        if word == "fold":
            return self._read(what[0], made).replace(fold=1)
        return super().read_marked(word, what, made)

    def _read(self, plain: Plain, made: Made) -> Any:
        try:
            return plain if type(plain) is self._kind else msgspec.convert(plain, self._kind)
        except msgspec.ValidationError as error:
            raise Unfit(str(error)) from error


class Member(Form):
    """Of an enumeration: its value, where all values are text or integers, else its name."""

    is_flat = True

    def __init__(self, kind: type[enum.Enum], find: Callable[[type], Form]) -> None:
        super().__init__((kind,), (str, int), find)
        self._kind = kind
        by_value = issubclass(kind, enum.Flag) or {type(member.value) for member in kind} in ({str}, {int})
        self._plain_of = {member: member.value if by_value else member.name for member in kind}
        self._member_of = {plain: member for member, plain in self._plain_of.items()}

    def _write(self, value: Any, seen: Seen) -> Plain:
        return self._plain_of.get(value, value.value)  # the value of several flags at once

    def _read(self, plain: Plain, made: Made) -> Any:
        if plain in self._member_of:
            return self._member_of[plain]
        if issubclass(self._kind, enum.Flag):
            return self._kind(plain)
        raise Unfit(f"`{self}` has no member {plain!r}")


class Container(Form):
    """Of items that can also be written and read some at a time."""

    has_parts = True

    def write_items(self, value: Any, seen: Seen) -> Plain:
        """Without a number for the list or dict itself."""
        raise NotImplementedError

    def read_items(self, plain: Any, made: Made) -> Any:
        """The same list or dict, with other items."""
        raise NotImplementedError


class List(Container):
    def __init__(self, item: Form, find: Callable[[type], Form]) -> None:
        # A tuple that was written is a list in the bytes: in a union, it is marked.
        super().__init__((list,), (list, tuple), find)
        self._item = item

    def _write(self, value: Any, seen: Seen) -> Plain:
        return again(value, seen) or self.write_items(value, seen)

    def _read(self, plain: Plain, made: Made) -> Any:
        made.append(plain)
        return self.read_items(plain, made)

    def write_items(self, value: Any, seen: Seen) -> Plain:
        plains = self._item.write_each(value, seen)
        return [*plains] if plains is value else plains

    def read_items(self, plain: Any, made: Made) -> Any:
        items = self._item.read_each(plain, made)
        if items is not plain:
            plain[:] = items
        return plain


class Tuple(Form):
    """Also a named one."""

    def __init__(self, items: Sequence[Form], find: Callable[[type], Form], kind: type = tuple) -> None:
        # What msgpack has as a dict's key comes out as a tuple.
        super().__init__((kind,), (list, tuple), find)
        self.is_flat = all(form.is_flat for form in items)
        self._items = items
        self._kind = kind

    def _write(self, value: Any, seen: Seen) -> Plain:
        self._check_length(value)
        return tuple([form.write(item, seen) for form, item in zip(self._items, value, strict=True)])

    def _read(self, plain: Plain, made: Made) -> Any:
        self._check_length(plain)
        items = [form.read(item, made) for form, item in zip(self._items, plain, strict=True)]
        return tuple.__new__(self._kind, items)

    def _check_length(self, found: Collection[Any]) -> None:
        if len(found) != len(self._items):
            raise Unfit(f"Expected `{self}` of length {len(self._items)}, got {len(found)}")


class LongTuple(Form):
    """`tuple[..., ...]`: of any length."""

    def __init__(self, item: Form, find: Callable[[type], Form]) -> None:
        super().__init__((tuple,), (list, tuple), find)
        self.is_flat = item.is_flat
        self._item = item

    def _write(self, value: Any, seen: Seen) -> Plain:
        return tuple(self._item.write_each(value, seen))

    def _read(self, plain: Plain, made: Made) -> Any:
        return tuple(self._item.read_each(plain, made))


class Dict(Container):
    """Dicts, which keep their order, and the kinds of them that `collections` has."""

    def __init__(self, key: Form, item: Form, classes: Sequence[type], find: Callable[[type], Form]) -> None:
        super().__init__(classes, (dict,) if dict in classes else (), find)
        self.has_parts = key.is_flat
        """Otherwise the numbers of all keys come first."""
        self._key = key
        self._item = item
        self.words = frozenset("pairs" if kind is dict else kind.__name__ for kind in classes)

    def _write(self, value: Any, seen: Seen) -> Plain:
        repeated = again(value, seen)
        if repeated is not None:
            return repeated
        kind = type(value)
        if kind is dict:
            return self.write_items(value, seen)
        if kind is not defaultdict:
            return mark(kind.__name__, self.write_items(value, seen))
        return mark("defaultdict", self._name_of(value.default_factory), self.write_items(value, seen))

    def write_items(self, value: Any, seen: Seen) -> Plain:
        # A dict; where msgpack has no such keys, a mark.
        keys = self._key.write_each(value, seen, value)
        own = value.values()
        items = self._item.write_each(own, seen, value)
        if keys is value and items is own and type(value) is dict:
            return value.copy()
        try:
            plain = dict(zip(keys, items, strict=True))
        except TypeError:  # a mark or a dict is no key
            plain = {}
        return plain if len(plain) == len(value) else mark("pairs", [*keys], [*items])

    def _name_of(self, factory: Callable[[], Any] | None) -> str | None:
        if factory is None:
            return None
        if isinstance(factory, type) and factory in self._item.classes:
            return factory.__qualname__
        known = ", ".join(kind.__qualname__ for kind in self._item.classes)
        raise Unfit(f"the default factory {factory!r} cannot be written: let it be one of {known}")

    def _read(self, plain: Plain, made: Made) -> Any:
        made.append(plain)
        return self.read_items(plain, made)

    def read_items(self, plain: Any, made: Made) -> Any:
        return self._fill(plain, plain, plain.values(), made)

    def _fill(
        self, found: dict[Any, Any], plain_keys: Collection[Plain], plain_items: Collection[Plain], made: Made
    ) -> dict[Any, Any]:
        # All keys first, as they were written.
        keys = self._key.read_each(plain_keys, made)
        items = self._item.read_each(plain_items, made)
        if found is not plain_keys or keys is not plain_keys or items is not plain_items:
            pairs = [*zip(keys, items, strict=True)]
            found.clear()
            for key, item in pairs:
                found[key] = item  # noqa: PERF403 - it may be another kind of dict
        return found

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        if word not in self.words:
            return super().read_marked(word, what, made)
        found: dict[Any, Any] = {}
        if word == "Counter":
            found = Counter()
        elif word == "OrderedDict":
            found = OrderedDict()
        elif word == "defaultdict":
            found = defaultdict(self._factory(what[0]))
        made.append(found)
        if word != "pairs":
            plain = what[-1]
            what = read_mark(plain)[1:] if type(plain) is Ext else (plain, plain.values())
        return self._fill(found, what[0], what[1], made)

    def _factory(self, name: str | None) -> type | None:
        if name is None:
            return None
        for kind in self._item.classes:
            if kind.__qualname__ == name.removeprefix(ITEM_FACTORY):
                return kind
        if name.startswith(ITEM_FACTORY):
            return self._item.classes[0]
        raise Unfit(f"there is no default factory `{name}` for `{self._item}`")


class Union(Form):
    """One of several.  What an earlier one would read as its own is marked with its class."""

    def __init__(self, members: Sequence[Form], find: Callable[[type], Form]) -> None:
        """Raises TypeError where two of them have the same class."""
        classes = [kind for member in members for kind in member.classes]
        names = [kind.__qualname__ for kind in classes]
        if len({*names}) < len(names):
            twice = next(name for name in names if names.count(name) > 1)
            raise TypeError(f"it may be a `{twice}` in two ways, which could not be told apart")
        super().__init__(classes, (), find)
        self._unclear: list[Form] = []
        """Members whose marks look like those of earlier ones."""
        for member in members:
            if member.words & self.words:
                self._unclear.append(member)
            self.words |= member.words
        self.is_flat = all(member.is_flat for member in members)
        self._members = members
        self._member_of = {kind: member for member in members for kind in member.classes}

    def reads(self, plain: Plain) -> bool:
        return any(member.reads(plain) for member in self._members)

    def _reader(self, plain: Plain) -> Form:
        return next(member for member in self._members if member.reads(plain))

    def _write(self, value: Any, seen: Seen) -> Plain:
        member = self._member_of[type(value)]
        plain = member._write(value, seen)
        if member not in self._unclear if type(plain) is Ext else self._reader(plain) is member:
            return plain
        return mark("class", type(value).__qualname__, plain)

    def _read(self, plain: Plain, made: Made) -> Any:
        return self._reader(plain)._read(plain, made)

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        for member in self._members:
            if word in member.words:
                return member.read_marked(word, what, made)
        return super().read_marked(word, what, made)

    def form_of(self, kind: type) -> Form:
        return self._member_of[kind].form_of(kind) if kind in self._member_of else super().form_of(kind)

    def __str__(self) -> str:
        return " | ".join(map(str, self._members))


class Limited(Form):
    """Of `Annotated[..., msgspec.Meta(...)]`: msgspec checks the bounds."""

    def __init__(self, form: Form, bounds: Any, find: Callable[[type], Form]) -> None:
        """`bounds` is an annotation of the value without what is in it."""
        super().__init__(form.classes, (), find)
        self.words = form.words
        self.is_flat = form.is_flat
        self._form = form
        self._bounds = bounds

    def reads(self, plain: Plain) -> bool:
        return self._form.reads(plain)

    def _write(self, value: Any, seen: Seen) -> Plain:
        try:
            msgspec.convert(value, self._bounds)
        except msgspec.ValidationError as error:
            raise Unfit(str(error)) from error
        return self._form._write(value, seen)

    def _read(self, plain: Plain, made: Made) -> Any:
        return self._form._read(plain, made)

    def read_marked(self, word: str, what: Sequence[Plain], made: Made) -> Any:
        return self._form.read_marked(word, what, made)
