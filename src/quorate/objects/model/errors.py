"""Converts exceptions raised by user code into the error responses that callers receive."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from pathlib import Path
from types import MemberDescriptorType
from typing import Any, Final

import msgspec

from quorate._stored_names import error_name, stored_as
from quorate.common.text import get_logger
from quorate.crdt import CounterOverflowError, TypeMismatchError
from quorate.errors import ObjectError, ObjectExists, ObjectNotFound
from quorate.objects.debugging import KEEPS_EXCEPTIONS, keep_exception
from quorate.objects.model.base import TASK_LABEL, InvalidSchedule, UnsupportedOperation
from quorate.objects.model.deferred_calls import result_classes
from quorate.objects.model.json_values.encoder import has_hidden_values
from quorate.objects.model.json_values.undeclared import describe_classes
from quorate.objects.model.reflection import ObjectType, RemoteFunction, encode_output
from quorate.objects.model.stored_state import NewerSchema, SchemaMismatchError, TooLarge
from quorate.objects.protocol.messages import NEWER_SCHEMA, UNKNOWN_TARGET, VERSION_MISMATCH, ClassVersions, Problem
from quorate.values.type_codecs import SerializationError

_log = get_logger(__name__)

_JSON_ENCODE_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
SEE_LOG: Final = "see the node's log"
MAX_CAUSE_CHARS: Final = 500
MAX_TRACEBACK_BYTES: Final = 4 << 10

_LIBRARY_DIRS: Final = (str(Path(os.__file__).parent), str(Path(__file__).parents[2]))
"""The directories of the standard library and of Quorate, which contain no user code."""


@stored_as("VersionRefused")
class FieldReset(Exception):
    """Discards a call that would lose a field's value, because its caller declares a record differently."""


def is_user_file(file: str) -> bool:
    """Return whether the file is user code, as opposed to the standard library, Quorate or an installed package."""
    return not file.startswith(_LIBRARY_DIRS) and "site-packages" not in file and "dist-packages" not in file


def problem_from_exception(error: BaseException, label: str) -> Problem:
    """Return the response for an exception raised by the function named `label`, such as `Stock.take`.

    Only an `ObjectError` is meant for callers. The message and traceback of any other exception may contain secrets, so
    they go only to the log and, for a task, to `Problem.cause`.
    """
    problem = _describe_exception(error, label)
    if problem.code == "failed" and TASK_LABEL.get():
        problem = msgspec.structs.replace(problem, cause=describe_cause(error))
    if problem.code == "failed" and KEEPS_EXCEPTIONS.get():
        return msgspec.structs.replace(problem, details=msgspec.json.encode({"exception_id": keep_exception(error)}))
    return problem


def describe_cause(error: BaseException) -> str:
    """Return an exception's message as one short line, for `Problem.cause`."""
    if isinstance(error, BaseExceptionGroup):  # The message of a `TaskGroup` has only the number of errors.
        first = error.exceptions[0]
        return f"{type(first).__name__}: {describe_cause(first)}"[:MAX_CAUSE_CHARS]
    return " ".join(_safe_str(error)[:MAX_CAUSE_CHARS].split())


def describe_traceback(error: BaseException) -> str:
    """Return the end of an exception's traceback, without Quorate's own frames."""
    try:
        pending = [report := traceback.TracebackException.from_exception(error)]
        for each in pending:
            each.stack[:] = [frame for frame in each.stack if not frame.filename.startswith(_LIBRARY_DIRS[1] + os.sep)]
            pending += filter(None, [each.__cause__, each.__context__, *(each.exceptions or ())])
        # A long message must not push out the frames.
        text = "".join(part if len(part) < 1000 else f"{part[:1000]}...\n" for part in report.format())
    except Exception:  # Formatting runs user code, and needs memory.
        return ""
    return text.encode(errors="replace")[-MAX_TRACEBACK_BYTES:].decode(errors="ignore")


def _describe_exception(error: BaseException, label: str) -> Problem:
    name = error_name(type(error))
    if isinstance(error, ObjectError):
        codes = {ObjectNotFound: "not_found", ObjectExists: "exists"}
        return Problem(codes.get(type(error), "object_error"), name, _safe_str(error), _encode_details(error))
    if isinstance(error, NewerSchema):
        return Problem(NEWER_SCHEMA, name, f"not executed: {error}; use a node that has the newer code")
    if isinstance(error, FieldReset):
        return Problem(VERSION_MISMATCH, name, f"not executed: {label}: {error}")
    if isinstance(error, TooLarge | CounterOverflowError):
        return Problem("too_large", name, f"{label}: {error}")
    if isinstance(error, UnsupportedOperation | InvalidSchedule):
        return Problem("failed", name, f"{label}: {error}")
    if isinstance(error, TypeMismatchError):
        return Problem("failed", name, f"{error}: restore the field's type, and give the new type to a new field")
    if isinstance(error, SchemaMismatchError):
        return Problem("failed", name, f"{error.summary}; {SEE_LOG}")
    if isinstance(error, SerializationError):
        return Problem("failed", name, f"{label} produced a state that does not match the declared fields; {SEE_LOG}")
    if isinstance(error, MemoryError):
        return Problem("failed", name, f"{label} needed more memory than objects.max_memory_bytes allows")
    return Problem("failed", name, f"{label} raised {name}; {SEE_LOG}")


def invalid_arguments(error: Exception, label: str, function: RemoteFunction) -> Problem:
    """Return the response for arguments that do not match the function's parameters."""
    return Problem(
        "invalid",
        error_name(type(error)),
        f"{label} takes a JSON object with {function.describe_parameters()}: {error}",
    )


def version_refusal(function: Callable[..., Any], versions: ClassVersions) -> Problem | None:
    """Return the error for a caller with these versions, or None if it can read the function's result.

    The worker decides this, because during a rollout only it knows which release runs a call. The node treats the
    refusal like any other error: a recorded result takes precedence, and the refusal of a retry is recorded.
    """
    for name, version in versions:
        if (cls := result_classes(function).get(name)) is not None and cls._quorate_version != version:
            message = (
                f"not executed: {function.__name__} returns version {cls._quorate_version} of {cls.__name__}, but this "
                f"program has version {version}; deploy the same version to the clients and the nodes"
            )
            return Problem(VERSION_MISMATCH, "VersionRefused", message)
    return None


def unknown_target(message: str, available: Any) -> Problem:
    """Return the response for a class, method or transaction that does not exist, with a list of those that do."""
    return Problem("not_found", UNKNOWN_TARGET, f"{message}; available: {', '.join(available) or 'none'}")


def wrong_base_class(object_type: ObjectType[Any]) -> Problem:
    """Return the response for a call that treats an eventually consistent class as a strong one, or the reverse."""
    expected, actual = ("Object", "EventualObject") if object_type.is_eventual else ("EventualObject", "Object")
    return Problem(
        "failed",
        error_name(SchemaMismatchError),
        f"{object_type.cls.__name__} was called as a quorate.{expected}, but is a quorate.{actual} on this node: run "
        "the same code on all nodes",
    )


def _safe_str(value: object) -> str:
    """Return `str(value)` as valid UTF-8 and without hidden values, or a placeholder if that raises an exception."""
    try:
        shown = value.args if isinstance(value, ObjectError) and type(value).__str__ is ObjectError.__str__ else value
        if has_hidden_values(shown):  # The text of a model has its excluded fields.
            return "the message is hidden, because it contains a secret or a type that Quorate does not accept"
        return str(value).encode(errors="replace").decode()
    except Exception as error:
        return f"the message is unavailable because str() raised {type(error).__name__}"


def _encode_details(error: ObjectError) -> bytes:
    """Encode the title, arguments and attributes from which a client reconstructs the exception."""
    docstring = "" if type(error) is ObjectError else vars(type(error)).get("__doc__") or ""
    title = docstring.strip().partition("\n")[0]
    details: dict[str, Any] = {"title": title} if title else {}
    values: dict[str, Any] = {}
    try:
        details["arguments"] = msgspec.Raw(encode_output(error.args))
        values["args"] = error.args
    except _JSON_ENCODE_ERRORS:
        details["arguments"] = [_safe_str(argument) for argument in error.args]
    if attributes := _encode_attributes(error):
        details["attributes"] = attributes
        values |= {name: getattr(error, name, None) for name in attributes}
    if classes := {name: described for name, value in values.items() if (described := describe_classes(value))}:
        details["classes"] = classes
    return msgspec.json.encode(details)


def _encode_attributes(error: ObjectError) -> dict[str, msgspec.Raw]:
    """Return the instance attributes that can be encoded as JSON, including those in `__slots__`."""
    members = [(name, member) for base in type(error).__mro__ for name, member in vars(base).items()]
    slots = [name for name, member in members if isinstance(member, MemberDescriptorType)]
    attributes = {}
    for name in [*vars(error), *slots]:
        if not name.startswith("__") and hasattr(error, name):
            try:
                attributes[_safe_str(name)] = msgspec.Raw(encode_output(getattr(error, name)))
            except _JSON_ENCODE_ERRORS as encode_error:
                _log.warning("%s.%s is not sent to the caller: %s", type(error).__name__, name, encode_error)
    return attributes
