"""What there is to know of a user's class: its state as bytes, its methods, its version."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import re
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from math import inf
from types import FunctionType, NoneType
from typing import Any, ClassVar, Final, Generic, TypeVar, cast, get_args, get_origin

import msgspec

from quorate.objects.model.base import OWNER, RESERVED, ObjectBase, name_in_urls, public_base, put
from quorate.serialization.codec import Codec
from quorate.serialization.plain_values import PlainState
from quorate.serialization.schema import hints_of
from quorate.serialization.type_codecs import Unfit

O = TypeVar("O", bound=ObjectBase)  # noqa: E741

MAX_STATE_BYTES: Final = 1 << 20
PLAIN: Final = (int, float, str, bytes, list, dict, set, tuple)
DICTS: Final = (Counter, OrderedDict, defaultdict)

_FLOAT: Final = 0xCB
"""With which a float begins in MessagePack."""
_NO_NUMBER: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")

_KIND: Final = "_quorate_kind"


class Misfit(Exception):
    """State that was written by another version of the class.  Says what to do."""

    def __init__(self, summary: str, detail: str = "") -> None:
        super().__init__(f"{summary}: {detail}" if detail else summary)
        self.summary = summary
        """The part that callers may see. The detail can contain exception text and stored values."""


class _Stored(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored form of an object."""

    version: int
    fields: msgspec.Raw
    shared: list[int] | None = None
    """See `quorate.serialization.plain_values.shared_positions`. Omitted if nothing is shared, and before format 4."""


class Function:
    """A method or a transaction, with what callers give it."""

    def __init__(self, function: Callable[..., Any], what: str) -> None:
        """Raises TypeError that begins with `what`."""
        self.run = function
        hints = hints_of_call(function, what)
        fields: list[Any] = []
        self._by_place = 0
        parameters = [*inspect.signature(function).parameters.values()]
        if not parameters:
            raise TypeError(f"{what} needs a first parameter: `self` of a method, `t` of a transaction")
        for parameter in parameters[1:]:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD, parameter.POSITIONAL_ONLY):
                advice = ": leave out the `/`" if parameter.kind is parameter.POSITIONAL_ONLY else ""
                raise TypeError(f"{what}: callers name each parameter, so `{parameter}` cannot be one{advice}")
            if parameter.name not in hints:
                raise TypeError(f"{what}: the parameter `{parameter.name}` has no type; write `{parameter.name}: ...`")
            default = parameter.default
            if default is parameter.empty:
                fields.append((parameter.name, hints[parameter.name]))
            else:
                fields.append((parameter.name, hints[parameter.name], _default_of(default)))
            self._by_place += parameter.kind is not parameter.KEYWORD_ONLY
        returns = hints.get("return", Any)
        self.returns = Any if returns is object else returns
        name = "".join(part.capitalize() for part in what.replace(".", "_").split("_"))
        self.shape = msgspec.defstruct(f"{name}Arguments", fields, kw_only=True, forbid_unknown_fields=True)
        """As the JSON object that callers send."""
        self._names = self.shape.__struct_fields__
        self._decoder = msgspec.json.Decoder(self.shape, dec_hook=read_other)
        self._exact = self.returns if self.returns in (int, str, bool, type(None)) else None

    def read(self, arguments: bytes) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Raises msgspec.DecodeError, of which ValidationError is one, and names the place."""
        values = msgspec.structs.astuple(self._decoder.decode(arguments or b"{}"))
        return values[: self._by_place], dict(zip(self._names[self._by_place :], values[self._by_place :], strict=True))

    @cached_property
    def _answers(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.returns, dec_hook=read_other)

    def answer(self, value: Any) -> bytes:
        """What it returned, as JSON.  Raises TypeError where callers could not read that as what is declared."""
        answer = msgspec.json.encode(value, enc_hook=fields_of)
        if type(value) is not self._exact and self.returns is not Any:
            try:
                self._answers.decode(answer)
            except msgspec.DecodeError as error:
                raise TypeError(f"what it returned is not what it declares: {error}") from error
        return answer

    def parameters(self) -> str:
        return ", ".join(self._names) or "nothing in it"


class Kind(Generic[O]):
    """One class."""

    def __init__(self, made: type[O]) -> None:
        """Raises TypeError, which says what to write instead."""
        self.made = made
        self.name = name_in_urls(made.__name__)
        self.version = made._quorate_version
        self.disabled = made._quorate_disabled
        if "__init__" in vars(made):
            raise TypeError(f"{made.__name__} has an `__init__` that would never be called: leave out @dataclass")
        hints = hints_of(made, made.__name__)
        own = hints.keys() - inspect.get_annotations(ObjectBase).keys()
        self.hints = {name: hint for name, hint in hints.items() if name in own and not _is_constant(made, name, hint)}
        """Of the fields."""
        _check_names(made, hints)
        self._codec = Codec(self.hints, f"{made.__name__}.")
        self.declared = f"{self.version} {self._codec.declared}"
        self.has_mutable_fields = not self._codec.is_flat
        if wrong := next(filter(_has_other_keys, types_in(self.hints.values())), None):
            raise TypeError(f"{made.__name__}: the keys of a dict have to be text, numbers or dates, not as in {wrong}")
        self.defaults = {name: value for name in self.hints if (value := _in_body(made, name)) is not _MISSING}
        self.has_defaults = len(self.defaults) == len(self.hints)
        """So one that was never written has a state."""
        for name, value in self.defaults.items():
            try:
                _check_numbers(Codec({name: self.hints[name]}, "").encode({name: value}))
            except Unfit as error:
                if type(value).__name__ == "Field":
                    why = "each object gets a list or dict of its own, so write `= []` or `= {}`, without field()"
                    raise TypeError(f"{made.__name__}.{name}: {why}") from error
                raise TypeError(f"{made.__name__}: the default of a field does not fit it: {error}") from error
        self.methods = {name: Function(method, f"{made.__name__}.{name}") for name, method in _methods_of(made).items()}
        self._stored = msgspec.msgpack.Decoder(_Stored)
        self._private: dict[str, Function] = {}

    def private_method(self, name: str) -> Function:
        """Return a method whose name begins with `_`. Only tasks may call it.

        It is checked on first use, because helper methods need no annotations.

        Raises:
            TypeError: There is no such method, or it cannot be the target of a task.
        """
        if name not in self._private:
            what, method = f"{self.made.__name__}.{name}", getattr(self.made, name, None)
            if not name.startswith("_") or not isinstance(method, FunctionType) or not hasattr(method, OWNER):
                raise TypeError(f"{what} is not a private method")
            _check_synchronous(method, what)
            self._private[name] = Function(method, what)
        return self._private[name]

    # --- instances ---------------------------------------------------------------------------

    def filled(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """All fields: those given, and defaults of the others.  Raises TypeError."""
        if fields.keys() == self.hints.keys():
            return {**fields}
        name = self.made.__name__
        if unknown := fields.keys() - self.hints.keys():
            raise TypeError(f"{name} has no field `{min(unknown)}`; it has {', '.join(self.hints) or 'none'}")
        if missing := [field for field in self.hints if field not in fields and field not in self.defaults]:
            raise TypeError(f"{name} needs {', '.join(missing)}")
        # A list in the class body is a new one for each object.
        return {name: fields[name] if name in fields else copy.deepcopy(self.defaults[name]) for name in self.hints}

    def create(self, key: str, fields: Mapping[str, Any]) -> O:
        """Raises TypeError where a field is missing or unknown."""
        return self._made(key, 0, self.filled(fields))

    def blank(self, key: str) -> O:
        """As one is that was never written.  There must be a default for every field."""
        return self.create(key, {})

    def _made(self, key: str, revision: int, fields: dict[str, Any]) -> O:
        found = self.made.__new__(self.made)
        put(found, key, revision)
        vars(found).update(fields)
        return found

    # --- state -------------------------------------------------------------------------------

    def write(self, target: O) -> bytes:
        """Equal states give equal bytes.  Raises Unfit."""
        values = vars(target)
        if len(values) > len(self.hints) and (undeclared := values.keys() - self.hints.keys()):
            name = min(undeclared)
            raise Unfit(f"`{name}` is not declared, so it would be lost: write `{name}: ...` in the class body")
        state, shared = self._codec.encode_to_migrate(values)
        if _FLOAT in state:
            _check_numbers(state)
        raw = msgspec.Raw(state)
        data = msgspec.msgpack.encode((self.version, raw, shared) if shared else (self.version, raw))
        if len(data) > MAX_STATE_BYTES:
            raise TooLarge(len(data))
        return data

    def read(self, key: str, revision: int, data: bytes) -> O:
        """Raises Misfit."""
        stored = self._stored.decode(data)
        version = stored.version
        name = self.made.__name__
        if version > self.version:
            raise Misfit(
                f"{name} {key} was written by version {version} of the class, and this node has version "
                f"{self.version}: start it with the newer code"
            )
        try:
            raw = bytes(stored.fields)
            fields = self._codec.decode(raw) if version == self.version else self._upgraded(key, stored)
            return self._made(key, revision, self.filled(fields))
        except (Unfit, TypeError) as error:
            upgrade = f"upgrade() from version {version}"
            if version == self.version:
                upgrade = f"write `class {name}(quorate.Object, version={version + 1})`, whose upgrade()"
            summary = f"{name} {key} was written with other fields"
            raise Misfit(summary, f"{error}; {upgrade} has to make them fit") from error

    def _upgraded(self, key: str, stored: _Stored) -> dict[str, Any]:
        """Run `upgrade()` on the plain fields of an older version. Raises Misfit and Unfit."""
        summary = f"{self.made.__name__} {key} could not be upgraded from version {stored.version}"
        try:
            state = PlainState(bytes(stored.fields), stored.shared)
            returned = cast(Any, self.made).upgrade(state.fields, stored.version)
            if isinstance(returned, dict) and returned is not state.fields:
                raise TypeError("upgrade() returned a new dict, which would be ignored: change `state` in place")
        except BaseException as error:  # user code may raise anything
            raise Misfit(summary, f"{type(error).__name__}: {error}") from error
        return self._codec.decode_migrated(state)

    # --- JSON --------------------------------------------------------------------------------

    @cached_property
    def shape(self) -> type[msgspec.Struct]:
        """The fields, as the JSON object that callers see."""
        defaults = {name: _default_of(value) for name, value in self.defaults.items()}
        fields = [(name, hint, *([defaults[name]] if name in defaults else [])) for name, hint in self.hints.items()]
        shape = msgspec.defstruct(self.made.__name__, cast(Any, fields), kw_only=True)
        shape.__doc__ = vars(self.made).get("__doc__")
        return shape

    def as_json(self, target: O) -> bytes:
        return msgspec.json.encode(vars(target))

    def from_json(self, key: str, data: bytes | msgspec.Raw, revision: int = 0) -> O:
        """Raises msgspec.DecodeError."""
        return self._made(
            key, revision, msgspec.structs.asdict(msgspec.json.decode(data, type=self.shape, dec_hook=read_other))
        )

    def from_plain(self, key: str, value: Any) -> O:
        """Of JSON that was read already.  Raises msgspec.ValidationError."""
        return self._made(key, 0, msgspec.structs.asdict(msgspec.convert(value, self.shape, dec_hook=read_other)))


class TooLarge(Exception):
    """A state."""

    def __init__(self, size: int) -> None:
        super().__init__(f"the state would have {size} bytes; an object has at most {MAX_STATE_BYTES}: use several")


def kind_of(made: type[O]) -> Kind[O]:
    """Raises TypeError where the class is not one that can be served."""
    known = vars(made).get(_KIND) if isinstance(made, type) else None
    if known is None:
        if not isinstance(made, type) or not issubclass(made, ObjectBase) or made is public_base(made):
            raise TypeError(f"{made!r} is not derived from quorate.Object")
        known = Kind(made)
        setattr(made, _KIND, known)
    return cast("Kind[O]", known)


def hints_of_call(function: Callable[..., Any], what: str) -> dict[str, Any]:
    """`hints_of` a method or transaction."""
    owner = getattr(function, OWNER, None)
    found = {name: inspect.getattr_static(owner, name) for name in dir(owner) if not name.startswith("__")}
    return hints_of(function, what, {name: each for name, each in found.items() if isinstance(each, type)})


def read_other(hint: Any, value: Any) -> Any:
    """`dec_hook` of msgspec, for types that it does not know: objects, and the kinds of dict that `collections` has."""
    kind, inner = get_origin(hint) or hint, get_args(hint)
    if kind in DICTS:
        if inner:
            keys, items = inner[0], int if kind is Counter else inner[1]
            value = msgspec.convert(value, dict[keys, items], str_keys=True, strict=False, dec_hook=read_other)  # type: ignore[valid-type]
        return defaultdict(get_origin(inner[1]) or inner[1], value) if kind is defaultdict and inner else kind(value)
    return kind_of(kind).from_plain("", value)


def fields_of(value: Any) -> dict[str, Any]:
    """`enc_hook` of msgspec: an object is told by its fields."""
    if isinstance(value, ObjectBase):
        return vars(value)
    raise TypeError(f"it returned a {type(value).__name__}, which has no JSON form")


class _Missing:
    pass


_MISSING: Final = _Missing()


def _in_body(made: type, name: str) -> Any:
    return inspect.getattr_static(made, name, _MISSING)


def types_in(hints: Iterable[Any]) -> Iterator[Any]:
    """These, and all that are in them and in the fields of their dataclasses."""
    left, seen = [*hints], set()
    while left:
        hint = left.pop()
        if hint in seen:
            continue
        seen.add(hint)
        yield hint
        left += get_args(hint)
        kind = get_origin(hint) or hint
        if isinstance(kind, type) and _has_fields(kind):
            left += hints_of(kind, kind.__qualname__).values()


def _has_fields(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or hasattr(kind, "_fields")


def _has_other_keys(hint: Any) -> bool:
    """Than JSON has a form for."""
    kind, inner = get_origin(hint), get_args(hint)
    if not isinstance(kind, type) or not issubclass(kind, Mapping):
        return False
    keys = [get_origin(key) or key for key in types_in(inner[:1])]
    return any(isinstance(key, type) and (issubclass(key, bool | tuple | NoneType) or _has_fields(key)) for key in keys)


def _check_numbers(state: bytes) -> None:
    """JSON has neither infinity nor NaN, so nobody could read such an object or a list with it.  Raises Unfit."""
    if _NO_NUMBER.search(state):  # or text that looks like it
        for name, value in msgspec.msgpack.decode(state).items():
            if _has_no_number(value):
                raise Unfit(f"`{name}` is infinite or no number, which JSON does not have: use None")


def _has_no_number(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_no_number, [*value, *value.values()]))
    return (
        any(map(_has_no_number, value)) if isinstance(value, list | tuple) else value != value or value in (inf, -inf)
    )


def _is_constant(made: type, name: str, hint: Any) -> bool:
    """Of the class, and no state."""
    kind = get_origin(hint) or hint
    return kind is ClassVar or (kind is Final and _in_body(made, name) is not _MISSING)


def _check_names(made: type[ObjectBase], hints: Mapping[str, Any]) -> None:
    """Python would take all of this, and objects would lose their state.  Raises TypeError."""
    for name in [name for name in dir(made) if not name.startswith("_")]:
        found, what = inspect.getattr_static(made, name), f"{made.__name__}.{name}"
        if name in RESERVED:
            is_upgrade = name == "upgrade" and isinstance(found, classmethod)
            if name in hints or not (is_upgrade or found is vars(public_base(made))[name]):
                raise TypeError(f"{what}: every object has a `{name}` already; choose another name")
        elif name in hints:
            if inspect.ismemberdescriptor(found):
                raise TypeError(f"{what} is in `__slots__`: leave them out")
        elif isinstance(found, cached_property) or hasattr(found, "cache_clear"):
            raise TypeError(f"{what} would go on with its old answer when the object has changed: leave out the cache")
        elif isinstance(found, PLAIN) and not name.isupper():
            raise TypeError(
                f"{what} has no type, so it would be no state: write `{name}: {type(found).__name__} = ...`, "
                f"or `{name}: ClassVar = ...` for what is the same for all"
            )


def _default_of(value: Any) -> Any:
    unchanging = isinstance(value, int | float | str | bytes | tuple | frozenset) or value is None
    return value if unchanging else msgspec.field(default_factory=lambda: copy.deepcopy(value))


def _methods_of(made: type) -> dict[str, Callable[..., Any]]:
    found: dict[str, Callable[..., Any]] = {}
    for name in dir(made):
        method = getattr(made, name)
        if name.startswith("_") or name in RESERVED or not isinstance(method, FunctionType):
            continue
        if isinstance(inspect.getattr_static(made, name), staticmethod):
            continue
        _check_synchronous(method, f"{made.__name__}.{name}")
        found[name] = method
    return found


def _check_synchronous(method: FunctionType, what: str) -> None:
    if inspect.iscoroutinefunction(method) or inspect.isgeneratorfunction(method):
        raise TypeError(
            f"{what} must be done when it returns, so no `async` and no `yield`; "
            "what waits for others is a function with @quorate.transaction"
        )
