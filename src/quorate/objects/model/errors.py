"""From what user code raises to what its caller is told."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from quorate.errors import ObjectError, ObjectExists, ObjectNotFound
from quorate.objects.model.reflection import Function, Misfit, TooLarge
from quorate.objects.protocol.messages import UNKNOWN, Problem
from quorate.serialization.type_codecs import Unfit

_log = logging.getLogger(__name__)

_NO_JSON: Final = (TypeError, ValueError, OverflowError, RecursionError)
SEE_LOG: Final = "see the node's log"

_LIBRARIES: Final = (str(Path(os.__file__).parent), str(Path(__file__).parents[2]))
"""Python's, and ours: an author looks for the line of their own that led there."""


def is_own(file: str) -> bool:
    """The author's."""
    return not file.startswith(_LIBRARIES) and "site-packages" not in file


def problem_of(error: BaseException, what: str) -> Problem:
    """Return the response for an exception that `what`, such as `Stock.take`, raised.

    Only an ObjectError is meant for callers. The text and the traceback of any other exception may contain secrets, so
    they belong in the log only.
    """
    name = type(error).__name__
    if isinstance(error, ObjectError):
        codes = {ObjectNotFound: "not_found", ObjectExists: "exists"}
        return Problem(codes.get(type(error), "object_error"), name, _text_of(error), _details_of(error))
    if isinstance(error, TooLarge):
        return Problem("too_large", name, f"{what}: {error}")
    if isinstance(error, Misfit):
        return Problem("failed", name, f"{error.summary}; {SEE_LOG}")
    if isinstance(error, Unfit):
        return Problem("failed", name, f"{what} left a state that its declaration does not allow; {SEE_LOG}")
    if isinstance(error, MemoryError):
        return Problem("failed", name, f"{what} wanted more memory than objects.max_memory_bytes allows")
    return Problem("failed", name, f"{what} raised {name}; {SEE_LOG}")


def invalid(error: Exception, what: str, function: Function) -> Problem:
    """Of arguments that do not fit."""
    return Problem("invalid", type(error).__name__, f"{what} takes a JSON object with {function.parameters()}: {error}")


def unknown(what: str, known: Any) -> Problem:
    """`what` is not there, as "Stock has no method tkae"."""
    return Problem("not_found", UNKNOWN, f"{what}; there are {', '.join(known) or 'none'}")


def _text_of(said: object) -> str:
    """Whatever its `__str__` does, and without what UTF-8 has no form for."""
    try:
        return str(said).encode(errors="replace").decode()
    except Exception as error:
        return f"its text cannot be told, for {type(error).__name__}"


def _details_of(error: ObjectError) -> bytes:
    own = "" if type(error) is ObjectError else vars(type(error)).get("__doc__") or ""
    doc = own.strip().partition("\n")[0]
    details: dict[str, Any] = {"title": doc} if doc else {}
    try:
        details["arguments"] = msgspec.Raw(msgspec.json.encode(error.args))
    except _NO_JSON:
        details["arguments"] = [_text_of(argument) for argument in error.args]
    if attributes := _attributes_of(error):
        details["attributes"] = attributes
    return msgspec.json.encode(details)


def _attributes_of(error: ObjectError) -> dict[str, msgspec.Raw]:
    """Return the instance attributes that have a JSON form, including those in `__slots__`."""
    members = [(name, member) for base in type(error).__mro__ for name, member in vars(base).items()]
    slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    attributes = {}
    for name in [*vars(error), *slots]:
        if not name.startswith("__") and hasattr(error, name):
            try:
                attributes[_text_of(name)] = msgspec.Raw(msgspec.json.encode(getattr(error, name)))
            except _NO_JSON as why:
                _log.warning("%s.%s is not sent to the caller: %s", type(error).__name__, name, why)
    return attributes
