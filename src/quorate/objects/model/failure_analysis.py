"""Recognizes from its bytecode that a method has only read its state before it raised an exception.

Such a failure needs no savepoint. Without this shortcut, a bulk import that skips a thousand duplicates would copy the
state a thousand times. Any unknown instruction or function counts as a change, so on a later Python the shortcut can
only become rarer. Property getters, operators and the constructors of exceptions are trusted to change no state.
"""

from __future__ import annotations

import builtins
import dis
import re
from collections import defaultdict
from datetime import timedelta
from decimal import Decimal
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any, Final, get_origin

from quorate.objects.model.base import OWNER_ATTR, ObjectBase, now
from quorate.objects.model.reflection import object_type_of, walk_types

_READING_INSTRUCTIONS: Final = re.compile(
    r"(LOAD_(FAST|CONST|SMALL_INT|GLOBAL|ATTR|METHOD|ASSERTION|COMMON)|STORE_FAST|BUILD_|BINARY_|UNARY_|UNPACK_|FORMAT_"
    r"|POP_(JUMP|TOP|ITER)|JUMP_|RETURN_(VALUE|CONST)|(COMPARE|CONTAINS|IS)_OP|(GET|FOR)_ITER|END_FOR|RAISE_VARARGS"
    r"|CONVERT_VALUE|TO_BOOL|KW_NAMES|EXTENDED_ARG|NOT_TAKEN|LIST_EXTEND).*|CALL|CALL_KW|PRECALL|RESUME|NOP|COPY|SWAP"
)
"""`PUSH_NULL` is absent, because it belongs to the call of a variable, which may be any function."""
_READING_FUNCTIONS: Final = (
    *(abs, all, any, enumerate, isinstance, len, max, min, now, range, repr, round, sorted, sum, zip),
    *(bool, Decimal, dict, float, frozenset, int, list, set, str, timedelta, tuple),
)
_READING_METHODS: Final = frozenset(
    {"endswith", "get", "items", "keys", "lower", "startswith", "strip", "upper", "values"}
)
_MAX_DEPTH: Final = 4


def has_only_read(function: Any, args: tuple[Any, ...], error: BaseException) -> bool:
    """Return True only if a method has changed nothing. The caller of the method has just caught `error`."""
    entry = error.__traceback__ and error.__traceback__.tb_next
    if entry is None or entry.tb_frame.f_code is not function.__code__ or not args:
        return False
    if not isinstance(args[0], ObjectBase) or any(map(_changes_when_read, map(type, args))):
        return False
    cls: type = type(args[0])
    return _only_reads(function, cls, entry.tb_lasti, 0)


@lru_cache(maxsize=1024)
def _changes_when_read(cls: type) -> bool:
    """Return whether a class is a `defaultdict` or an object that has one, to which a lookup can add a key."""
    hints = walk_types(object_type_of(cls).hints.values()) if issubclass(cls, ObjectBase) else [cls]
    return any((get_origin(hint) or hint) is defaultdict for hint in hints)


@lru_cache(maxsize=4096)
def _only_reads(function: FunctionType, cls: type | None, end: int, depth: int) -> bool:
    """Return whether all paths to the instruction at offset `end` only read. `cls` is the class of `self`, if any."""
    code, instructions = function.__code__, [*dis.get_instructions(function)]
    if code.co_exceptiontable or depth > _MAX_DEPTH:
        return False
    for instruction in instructions:  # A loop also runs the instructions that follow.
        if instruction.opcode in dis.hasjrel and instruction.argval <= end:
            end = max(end, instruction.offset)
    pending = [instruction for instruction in reversed(instructions) if instruction.offset <= end]
    loaded_self = False
    while pending:
        instruction = pending.pop()
        name, callee, receiver = instruction.opname, None, None
        if not _READING_INSTRUCTIONS.fullmatch(name) or (name == "BINARY_OP" and instruction.argrepr.endswith("=")):
            return False
        is_call = name == "LOAD_METHOD" or (name in ("LOAD_GLOBAL", "LOAD_ATTR") and "NULL" in instruction.argrepr)
        if name == "LOAD_GLOBAL":
            callee = function.__globals__.get(instruction.argval, vars(builtins).get(instruction.argval))
            while pending and pending[-1].opname == "LOAD_ATTR" and "NULL" not in pending[-1].argrepr:
                attribute = pending.pop().argval
                callee = getattr(callee, attribute, None) if isinstance(callee, ModuleType) else None
            if pending and pending[-1].opname == "PUSH_NULL" and callee is not None:  # Python 3.13 puts it last.
                is_call = bool(pending.pop())
        elif is_call and loaded_self:
            callee, receiver = _original_method(cls, instruction.argval), cls
        elif is_call and instruction.argval in _READING_METHODS and not _original_method(cls, instruction.argval):
            is_call = False
        if is_call and not _is_reading_function(callee, receiver, depth):
            return False
        loaded_self = cls is not None and name.startswith("LOAD_FAST") and (instruction.argval,) == code.co_varnames[:1]
    return True


def _original_method(cls: type | None, name: str) -> object:
    """Return the function that `undo.undoable` has wrapped for a method of the class, or None."""
    method = getattr(cls, name, None)
    return getattr(method, "__wrapped__", None) if hasattr(method, OWNER_ATTR) else None


def _is_reading_function(callee: Any, cls: type | None, depth: int) -> bool:
    if any(callee is known for known in _READING_FUNCTIONS):
        return True
    if isinstance(callee, type):
        return issubclass(callee, BaseException)
    return type(callee) is FunctionType and _only_reads(callee, cls, len(callee.__code__.co_code), depth + 1)
