"""Recognizes from its code that a call of a method has only read, before it returned or raised an exception.

Such a call costs nothing in proportion to the state. It needs no savepoint, no search for changes, and no duplicate of
a read-only copy. Without this, a lookup in a large object would encode it, and a bulk import that skips a thousand
duplicates would copy it a thousand times.

The analysis collects all code that the method may have run. That is its own up to any failure, the globals that it
loads, and, for the class of each reachable value, the special methods and the attributes whose names occur in that
code. Property getters, operators and `key=` functions are thus analyzed too. Any unknown instruction, function or class
counts as a change, so on a later Python the shortcut can only become rarer.
"""

from __future__ import annotations

import builtins
import dataclasses
import dis
import inspect
import logging
import math
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from collections.abc import Iterable, Iterator
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple
from uuid import UUID

from quorate.objects.model.base import ObjectBase, now
from quorate.objects.model.savepoint import SCALAR_TYPES, attribute_names, group_new_values, read_contents
from quorate.values.declared_types import DeclaredType, is_pydantic_class, is_wrapper
from quorate.values.schema import resolve_hints

_READING_INSTRUCTIONS: Final = re.compile(
    r"(LOAD_(FAST|CONST|SMALL_INT|GLOBAL|ATTR|SUPER|COMMON|DEREF|CLOSURE)|STORE_(FAST|DEREF)|BUILD_"
    r"|BINARY_|UNARY_|UNPACK_|FORMAT_|POP_|JUMP_|RETURN_|(COMPARE|CONTAINS|IS)_OP|(GET|FOR)_ITER|END_FOR|RAISE_VARARGS"
    r"|CONVERT_VALUE|TO_BOOL|EXTENDED_ARG|NOT_TAKEN|LIST_(EXTEND|APPEND)|SET_(ADD|UPDATE|FUNCTION)|MAP_ADD"
    r"|MAKE_(CELL|FUNCTION)|CALL|PUSH_NULL|RESUME|RERAISE|YIELD_VALUE|NOP|COPY|SWAP).*"
)
"""A call is harmless in itself, because the function must first be loaded from a global or an attribute."""
_READING_FUNCTIONS: Final = frozenset(
    map(
        id,
        [
            *(abs, all, any, divmod, enumerate, filter, isinstance, iter, len, map, max, min, next, now, repr),
            *(reversed, round, sorted, sum, super, zip, *filter(inspect.isbuiltin, vars(math).values())),
        ],
    )
)
_LEAF_TYPES: Final = SCALAR_TYPES.union(
    (date, datetime, time, timedelta, timezone, Decimal, UUID, range, re.Pattern, logging.Logger),
    (MemberDescriptorType, type(vars(namedtuple("Fields", "first"))["first"])),
)
"""The types that have no way to change a state."""
_CONTAINER_TYPES: Final = frozenset(
    {dict, list, set, tuple, frozenset, bytearray, deque, Counter, OrderedDict, defaultdict}
)
_LIBRARIES: Final = ("builtins", "abc", "typing", "enum", "msgspec", "pydantic", "quorate.errors", "quorate.objects")
"""The special methods of their base classes only read."""
_IN_PLACE_METHODS: Final = frozenset(f"__i{name}__" for name in ("add", "sub", "mul", "or", "and", "xor"))
"""Only a variable that holds a new container can reach these methods of the container types."""
_READING_ATTRIBUTES: Final = _IN_PLACE_METHODS.union(
    {"count", "get", "index", "items", "keys", "values", "key", "caller", "revision", "name", "value"}
)
"""The attributes of containers and of the base classes of `_LIBRARIES` that only read."""
_UNREACHABLE_METHODS: Final = re.compile(
    r"__(init|post_init|(set|del)(attr|item)|i(add|sub|mul|or|and|xor)|[gs]etstate|replace|upgrade|annotate\w*)__"
)
"""The special methods of a value that reading instructions never call."""
_HAS_VARIADICS: Final = inspect.CO_VARARGS | inspect.CO_VARKEYWORDS
MAX_VISITED_VALUES: Final = 2000
"""Beyond this many values in the arguments and globals, it is faster to search a state for changes."""


class _MayChange(Exception):
    """Ends an analysis that has found something unknown."""


class _Names(NamedTuple):
    globals: frozenset[str]
    attributes: frozenset[str]


def has_only_read(function: FunctionType, offset: int, arguments: Iterable[object]) -> bool:
    """Return True only if the calls of a function that failed at the instruction `offset` have changed nothing."""
    try:
        _Analysis(function, offset, arguments, sys.maxsize).run()
    except _MayChange:
        return False
    return True


def method_only_reads(
    method: Any, classes: Iterable[type], arguments: Iterable[object] = (), offset: int = sys.maxsize
) -> bool:
    """Like `has_only_read`, for an object that is not visited. It consisted of these classes before the call."""
    if type(function := _code_of(method)) is not FunctionType:
        return False
    try:
        analysis = _Analysis(function, offset, arguments, MAX_VISITED_VALUES)
        for cls in classes:
            analysis.add_class(cls)
        analysis.run()
    except _MayChange:
        return False
    return True


class _Analysis:
    """Visits the reachable values and code until it finds no more, or raises `_MayChange`."""

    def __init__(self, function: FunctionType, offset: int, arguments: Iterable[object], max_values: int) -> None:
        self._pending = [*arguments]
        self._remaining_values = max_values
        self._attributes: set[str] = set()
        self._namespaces: set[Any] = {dict, list, set}
        """The classes, modules and functions in which the code may look up `_attributes`."""
        self._searched: dict[Any, int] = {}
        """The number of `_attributes` at the last search of each namespace."""
        self._add_function(function, offset)

    def add_class(self, cls: Any) -> None:
        """Add the class of some values whose parts are covered separately."""
        if issubclass(cls, Enum):
            self._pending += cls.__members__.values()
        elif cls in _CONTAINER_TYPES or attribute_names(cls) or issubclass(cls, tuple):
            self._namespaces.add(cls)
            self._attributes.update(getattr(cls, "model_computed_fields", ()))  # Encoding a result runs them.
        elif cls not in _LEAF_TYPES and not is_wrapper(cls):
            raise _MayChange

    def run(self) -> None:
        seen: dict[int, object] = {}
        while True:
            for namespace in self._namespaces:
                if self._searched.get(namespace) != len(self._attributes):
                    self._searched[namespace] = len(self._attributes)
                    self._pending += self._members(namespace)
            groups, self._pending = group_new_values(self._pending, seen), []
            if not groups:
                return
            for cls, values in groups:
                self._remaining_values -= sum(map(len, values)) if cls in _CONTAINER_TYPES else len(values)
                if self._remaining_values < 0:
                    raise _MayChange
                self._visit(cls, values)

    def _visit(self, cls: Any, values: list[Any]) -> None:
        if cls in _LEAF_TYPES:
            return
        if cls is FunctionType:
            for function in values:
                self._add_function(function)
        elif cls is ModuleType:
            self._namespaces.update(values)
        elif issubclass(cls, type):
            for each in values:
                self._add_constructor(each)
        elif issubclass(cls, ObjectBase):
            self._pending += map(vars, values)
            # The values of a field may have been removed since the failure.
            declared = [part.cls for field in _field_types(cls) for part in field.walk()]
            self._namespaces.update([cls], filter(_has_behavior, declared))
        elif issubclass(cls, Enum):
            self._namespaces.add(cls)
            self._pending += [part for member in values for part in vars(member).values()]
        elif cls in _CONTAINER_TYPES or attribute_names(cls) or issubclass(cls, tuple):
            self._namespaces.add(cls)
            for column in read_contents(cls, values):
                self._pending += column
        elif not _READING_FUNCTIONS.issuperset(map(id, values)):
            raise _MayChange

    def _add_function(self, function: FunctionType, offset: int = sys.maxsize, is_constructor: bool = False) -> None:
        if id(function) in _READING_FUNCTIONS:
            return
        names = _loaded_names(function.__code__, offset, is_constructor)
        if names is None or not {"__class__"}.issuperset(function.__code__.co_freevars):
            raise _MayChange
        self._attributes |= names.attributes
        self._namespaces.add(function)
        self._pending += [function.__globals__.get(name, vars(builtins).get(name)) for name in names.globals]
        self._pending += [function.__defaults__, function.__kwdefaults__]

    def _add_constructor(self, cls: type) -> None:
        if cls in _LEAF_TYPES or id(cls) in _READING_FUNCTIONS:
            return
        if issubclass(cls, Enum):
            self.add_class(cls)
        elif dataclasses.is_dataclass(cls) and not is_pydantic_class(cls):  # whose constructor runs validators
            factories = [field.default_factory for field in dataclasses.fields(cls)]
            self._pending += [factory for factory in factories if factory is not dataclasses.MISSING]
        elif cls not in _CONTAINER_TYPES and not issubclass(cls, BaseException):
            raise _MayChange
        self._namespaces.add(cls)
        for base in cls.__mro__:
            if not _is_from_library(base) and any(_may_run_setter(member) for member in vars(base).values()):
                raise _MayChange
            for name in ("__init__", "__post_init__", "__setattr__"):
                if type(function := vars(base).get(name)) is FunctionType and _is_user_code(base, function):
                    self._add_function(function, is_constructor=True)

    def _members(self, namespace: Any) -> Iterator[object]:
        """Yield the members of a class, module or function that the code may use."""
        if not isinstance(namespace, type):
            yield from [getattr(namespace, name, None) for name in self._attributes]
            return
        for base in namespace.__mro__:
            if base in _LEAF_TYPES:
                continue
            if base in _CONTAINER_TYPES or _is_from_library(base):
                changing = (self._attributes & vars(base).keys()) - _READING_ATTRIBUTES
                if changing - {"__missing__"} if base is Counter else changing:
                    raise _MayChange
                continue
            for name, member in vars(base).items():
                if name in self._attributes or (name[0] == "_" and _is_called_implicitly(base, name, member)):
                    yield _code_of(member)


@lru_cache(maxsize=1024)
def _is_from_library(definition: object) -> bool:
    module = f"{getattr(definition, '__module__', '')}."
    return any(module.startswith(f"{library}.") for library in _LIBRARIES)


@lru_cache(maxsize=1024)
def _field_types(cls: type[ObjectBase]) -> list[DeclaredType]:
    hints = resolve_hints(cls, cls.__name__)
    return [DeclaredType(hint) for name, hint in hints.items() if name not in inspect.get_annotations(ObjectBase)]


def _may_run_setter(member: object) -> bool:
    return getattr(member, "fset", None) is not None or inspect.isfunction(getattr(type(member), "__set__", None))


def _has_behavior(cls: Any) -> bool:
    return bool(attribute_names(cls)) or issubclass(cls, dict | tuple | Enum)


def _is_called_implicitly(cls: type, name: str, member: Any) -> bool:
    if name[-1] != "_" or _UNREACHABLE_METHODS.fullmatch(name) or not inspect.isroutine(member):
        return False
    if not isinstance(function := getattr(member, "__func__", member), FunctionType):
        return cls.__module__ == "collections"
    return _is_user_code(cls, function)


@lru_cache(maxsize=4096)
def _is_user_code(cls: type, function: FunctionType) -> bool:
    is_generated = dataclasses.is_dataclass(cls) and inspect.unwrap(function).__code__.co_filename == "<string>"
    is_from_named_tuple = issubclass(cls, tuple) and function.__globals__.get("__name__") in (
        "collections",
        f"namedtuple_{cls.__name__}",
    )
    return not (is_generated or is_from_named_tuple or _is_from_library(function))


def _code_of(member: Any) -> object:
    """Return the function that runs if a member of a class is read or called, or else the member itself."""
    module = None if isinstance(member, type) else type(member).__module__
    if module == "quorate.objects.model.object" and getattr(member, "owner", True) is not None:
        return None  # It forwards to the member of a base class.
    if type(member) is property or module in ("quorate.objects.model.object", "enum"):
        member = getattr(member, "fget", None)
    elif type(member) in (staticmethod, classmethod):
        member = member.__func__
    is_undoable = type(member) is FunctionType and member.__globals__.get("__package__") == __package__
    return getattr(member, "__wrapped__", member) if is_undoable else member  # see `undo.undoable`


@lru_cache(maxsize=4096)
def _loaded_names(code: CodeType, end: int, is_constructor: bool = False) -> _Names | None:
    """Return the names that the paths to the instruction at offset `end` load, or None if one of them may write.

    The constructor of an exception or a dataclass may assign to the attributes of the new instance. Any code may add
    to a sum or a container of its own.
    """
    instructions = [*dis.get_instructions(code)]
    for instruction in instructions:  # A loop also runs the instructions that follow, and so may a handler.
        if code.co_exceptiontable or (instruction.opcode in dis.hasjump and instruction.argval <= end):
            end = max(end, instruction.offset)
    global_names: set[str] = set()
    attributes: set[str] = set()
    containers = _own_variables(code, instructions, "BUILD_LIST", "BUILD_SET", "BUILD_MAP")
    sums = containers | _own_variables(code, instructions, "LOAD_CONST", "LOAD_SMALL_INT")
    loaded: str | None = None
    for instruction, following in pairwise([*instructions, instructions[-1]]):
        name, argument = instruction.opname, instruction.argval
        receiver = None if instruction.is_jump_target else loaded
        if instruction.offset > end:
            break
        is_new_instance = name == "STORE_ATTR" and is_constructor and (receiver,) == code.co_varnames[:1]
        if is_new_instance or (name == "LOAD_ATTR" and receiver in containers and not argument.startswith("__")):
            pass
        elif _is_in_place(instruction) and instruction.argrepr != "%=" and _stored_variables(following) & sums:
            attributes |= _IN_PLACE_METHODS  # `__radd__` may have put a record into the variable.
        elif not _READING_INSTRUCTIONS.fullmatch(name) or _is_in_place(instruction):
            return None
        elif name == "BINARY_OP" and instruction.argrepr in ("[]", "%"):
            attributes.add("__missing__")  # It adds a key to a `defaultdict`.
        elif name == "LOAD_GLOBAL":
            global_names.add(argument)
        elif name.startswith(("LOAD_ATTR", "LOAD_SUPER")):
            if not (is_constructor and argument == "__init__"):
                if argument.startswith(("__", "format", "translate")):  # They reach attributes or items by other names.
                    return None
                attributes.add(argument)
        elif isinstance(argument, CodeType):  # a lambda or a comprehension
            if (nested := _loaded_names(argument, sys.maxsize)) is None:
                return None
            global_names |= nested.globals
            attributes |= nested.attributes
        variables = argument if isinstance(argument, tuple) else (argument,)
        loaded = variables[-1] if "LOAD_FAST" in name else None
    return _Names(frozenset(global_names), frozenset(attributes))


def _own_variables(code: CodeType, instructions: list[dis.Instruction], *sources: str) -> set[str]:
    """Return the variables that get their values only from the instructions `sources`, or from operators like `+=`."""
    parameter_count = code.co_argcount + code.co_kwonlyargcount + (code.co_flags & _HAS_VARIADICS).bit_count()
    own = {*code.co_varnames[parameter_count:]} - {*code.co_cellvars}
    for previous, instruction in pairwise(instructions):
        is_new = previous.opname in sources or _is_in_place(previous)
        if instruction.is_jump_target or not is_new or instruction.opname == "STORE_FAST_STORE_FAST":
            own -= _stored_variables(instruction)
    return own


def _is_in_place(instruction: dis.Instruction) -> bool:
    return instruction.opname == "BINARY_OP" and instruction.argrepr.endswith("=")


def _stored_variables(instruction: dis.Instruction) -> set[str]:
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return {*names[: instruction.opname.count("STORE_FAST")]} if "STORE_FAST" in instruction.opname else set()
