"""Values as bytes, and back."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, TypeVar

import msgspec

from quorate.serialization.plain_values import PlainState, shared_positions
from quorate.serialization.schema import Declarations
from quorate.serialization.struct_codecs import Fields
from quorate.serialization.type_codecs import SAME_BYTES, Container, Form, Made, Plain, Unfit, again

T = TypeVar("T")

PART_ITEMS: Final = 1000
"""So many items of a long dict or list are read again at a time."""

_READ_ERRORS: Final = (TypeError, ValueError, LookupError, AttributeError, RecursionError)


def forms_of(hints: Mapping[str, Any], what: str, declarations: Declarations) -> dict[str, Form]:
    """Raises TypeError where a declaration is not one that every node would understand alike.

    The message begins with `what` and the name.
    """
    forms: dict[str, Form] = {}
    for name, hint in hints.items():
        try:
            forms[name] = declarations.form_of(hint)
        except TypeError as error:
            raise TypeError(f"{what}{name}: {error}") from error
    return forms


class Row:
    """Arguments of calls: the bytes have no names, so later declarations may only add some at the end.

    An object that is given twice becomes two.
    """

    def __init__(self, hints: Mapping[str, Any], what: str) -> None:
        """Raises TypeError, as `forms_of`."""
        forms = forms_of(hints, what, Declarations())
        self._names = [*forms]
        self._forms = [*forms.values()]

    def encode(self, values: Sequence[Any]) -> bytes:
        """One value for each name.  Raises Unfit."""
        plains: list[Plain] = []
        try:
            for form, value in zip(self._forms, values, strict=True):
                plains.append(form.write(value, None))
        except Unfit as error:
            raise error.within(self._names[len(plains)]) from None
        except RecursionError as error:
            raise Unfit("it is nested too deeply") from error
        return _pack(plains)

    def decode(self, data: bytes | msgspec.Raw) -> list[Any]:
        """The first ones: an older declaration may have had fewer.  Raises Unfit."""
        return _read(self._read, data, [])

    def _read(self, plains: Plain, made: Made) -> list[Any]:
        if len(plains) > len(self._forms):
            raise Unfit(f"Expected at most {len(self._forms)} values, got {len(plains)}")
        return [form.read(plain, made) for form, plain in zip(self._forms, plains, strict=False)]


class Codec:
    """Values with names: the state of a class."""

    def __init__(self, hints: Mapping[str, Any], what: str) -> None:
        """Raises TypeError, as `forms_of`."""
        declarations = Declarations()
        self._forms = forms_of(hints, what, declarations)
        self.declared = f"{hints} {declarations.fields()}"
        """All names and types: the same where the same was declared."""
        self.is_flat = all(form.is_flat for form in self._forms.values())
        """Whether all values are immutable."""
        self._fields = Fields(self._forms)

    def encode(self, values: Mapping[str, Any]) -> bytes:
        """Equal values give equal bytes.  Raises Unfit."""
        return _pack(self._write(values, {}))

    def encode_to_migrate(self, values: Mapping[str, Any]) -> tuple[bytes, list[int]]:
        """Return the same bytes as `encode`, and the `shared_positions` that `PlainState` needs. Raises Unfit."""
        seen: dict[int, int] = {}
        data = _pack(self._write(values, seen))
        return data, shared_positions([values[name] for name in self._forms], seen) if SAME_BYTES in data else []

    def decode_migrated(self, state: PlainState) -> dict[str, Any]:
        """Convert the plain fields of a migrated state to the declared types. Raises Unfit."""
        try:
            return dict(self._fields.read(state.untyped_fields(), []))
        except Unfit:
            raise
        except _READ_ERRORS as error:
            raise Unfit(f"{type(error).__name__}: {error}") from error

    def decode(self, data: bytes) -> dict[str, Any]:
        """Those that the bytes have: an older declaration may have had fewer.  Raises Unfit."""
        return dict(_read(lambda plain, made: [*self._fields.read(plain, made)], data, []))

    def encode_to_keep(self, values: Mapping[str, Any]) -> tuple[bytes, Iterator[int]]:
        """The same bytes, and an iterator that reads them again in short steps.

        Each step gives how many bytes have proved right by now.  It raises Unfit where what is read would be written as
        something else.
        """
        plain = self._write(values, {})
        data = _pack(plain)
        return data, self._read_again(plain, data)

    def _write(self, values: Mapping[str, Any], seen: dict[int, int]) -> dict[str, Plain]:
        try:
            return self._fields.write(values, seen)
        except RecursionError as error:
            raise Unfit("it is nested too deeply") from error

    def _read_again(self, plain: dict[str, Plain], data: bytes) -> Iterator[int]:
        made: Made = []
        seen: dict[int, int] = {}
        is_shared = SAME_BYTES in data
        end = _head_bytes(plain)
        for name, whole in plain.items():
            end += len(_pack(name))
            form = self._forms[name]
            read, write = form.read, form.write
            in_parts = False
            if isinstance(form, Container) and form.has_parts and type(whole) in (dict, list):
                in_parts = True
                read, write = form.read_items, form.write_items
                # Stands for the whole dict or list, which has a number too.
                made.append(type(whole)())
                again(made[-1], seen)
                end += _head_bytes(whole)
            for part in _cut(whole) if in_parts else [whole]:
                packed = _pack(part)
                own = packed[_head_bytes(part) :] if in_parts else packed
                if not data.startswith(own, end) or _pack(write(_read(read, packed, made), seen)) != packed:
                    raise Unfit(f"`{name}` would come back as something else")
                if not is_shared:
                    made.clear()
                    seen.clear()
                end += len(own)
                yield end


def _read(read: Callable[[Plain, Made], T], data: bytes | msgspec.Raw, made: Made) -> T:
    """Raises Unfit."""
    try:
        return read(msgspec.msgpack.decode(data), made)
    except Unfit:
        raise
    except _READ_ERRORS as error:
        raise Unfit(f"{type(error).__name__}: {error}") from error


def _cut(whole: dict[Plain, Plain] | list[Plain]) -> Iterator[dict[Plain, Plain] | list[Plain]]:
    if isinstance(whole, list):
        for begin in range(0, len(whole), PART_ITEMS):
            yield whole[begin : begin + PART_ITEMS]
    else:
        items = iter(whole.items())
        while part := dict(islice(items, PART_ITEMS)):
            yield part


def _head_bytes(whole: Collection[Plain]) -> int:
    """What msgpack writes before the items of a dict or list."""
    return 1 if len(whole) < 16 else 3 if len(whole) < 1 << 16 else 5


def _pack(plain: Plain) -> bytes:
    """Raises Unfit."""
    try:
        return msgspec.msgpack.encode(plain)
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        raise Unfit(str(error)) from error
