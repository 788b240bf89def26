"""Converts the error responses of the objects HTTP API to exceptions."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from http import HTTPStatus
from types import MappingProxyType
from typing import (
    Any,
    Final,
    get_type_hints,
)

import msgspec

from quorate._stored_names import error_name
from quorate.errors import (
    CallFailed,
    Conflict,
    InvalidCommand,
    ObjectError,
    ObjectExists,
    ObjectNotFound,
    OutcomeUnknown,
    QuorateError,
    SessionLost,
    Unavailable,
    VersionRefused,
)
from quorate.net.http1.client import ClientResponse
from quorate.net.http1.messages import is_connection_refusal
from quorate.objects.debugging import find_exception
from quorate.objects.model.json_values.undeclared import describe_classes, restore_classes
from quorate.objects.model.reflection import result_decoder
from quorate.objects.protocol.messages import REPLAY_NOTICE
from quorate.objects.protocol.task_info import TASK_NOT_FOUND

ERROR_TYPES_BY_CODE: Final[Mapping[str, type[QuorateError]]] = MappingProxyType(
    {
        "not_found": InvalidCommand,
        "exists": ObjectExists,
        "failed": CallFailed,
        "too_long": CallFailed,
        "conflict": Conflict,
        "unavailable": Unavailable,
        "unknown": OutcomeUnknown,
        "session_lost": SessionLost,
        "version_mismatch": VersionRefused,
    }
)
"""The exception for each problem code. Any other code is the caller's mistake and raises `InvalidCommand`."""

CALLED_MODULE: Final = ContextVar("quorate_called_module", default="")
"""The module of the function that this task has called last. Responses name an error without its module."""


class ProblemBody(msgspec.Struct):
    """The JSON body of an error response from the HTTP API for replicated objects."""

    code: str
    detail: str
    error: str = ""
    arguments: list[Any] = []
    attributes: dict[str, msgspec.Raw] = {}
    classes: dict[str, Any] = {}
    """The result of `describe_classes` for `args` and for each attribute that needs it."""
    exception_id: str = ""
    """Set only by `quorate.Server`. See `quorate.objects.debugging`."""
    now_ms: int = 0
    shard: int | None = None
    recorded: bool = False
    """Whether the error is the request's cached result. Any other error describes only one attempt."""
    replayed: bool = False
    failure: int = 0
    """The number with which a request can supersede this replayed error, or 0."""


class TaskNotFound(QuorateError):
    """The cluster has no task with the requested id."""


def parse_problem(response: ClientResponse) -> ProblemBody:
    try:
        return msgspec.json.decode(response.body, type=ProblemBody)
    except msgspec.DecodeError:
        if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return ProblemBody("too_large", response.body.decode(errors="replace").strip())
        is_nginx_limit = response.status == HTTPStatus.BAD_REQUEST and b"Header Or Cookie Too Large" in response.body
        if is_nginx_limit or response.status == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
            return ProblemBody(
                "invalid",
                "the request's headers are too large for the node or a proxy; a session token can need 16 KiB, so "
                "raise the proxy's limit (`large_client_header_buffers` in nginx), or list without a session",
            )
        # A proxy also returns 503 when it loses a node that has already received the request.
        may_have_executed = response.status >= 500 and not is_connection_refusal(response.status, response.body)
        return ProblemBody(
            "unknown" if may_have_executed else "unavailable",
            f"HTTP status {response.status} without a Quorate error body",
        )


def error_from_problem(problem: ProblemBody) -> QuorateError:
    """Return the exception to raise for an error response. An `ObjectError` is rebuilt with its original class."""
    error = _build_error(problem)
    if problem.replayed:
        attributes = vars(error)  # The application's class may be frozen, or have its own `replayed`.
        attributes.setdefault("replayed", True)
        if REPLAY_NOTICE not in str(error.args):
            if type(error).__str__ is ObjectError.__str__:
                attributes["__replay_notice__"] = REPLAY_NOTICE
            else:
                attributes.setdefault("__notes__", []).append(REPLAY_NOTICE.strip())
    return error


def _build_error(problem: ProblemBody) -> QuorateError:
    if problem.code == "not_found" and problem.error == error_name(ObjectNotFound):
        return ObjectNotFound(*problem.arguments)
    if problem.code == "not_found" and problem.error == TASK_NOT_FOUND:
        return TaskNotFound(problem.detail)
    if problem.code != "object_error":
        failure = ERROR_TYPES_BY_CODE.get(problem.code, InvalidCommand)(problem.detail)
        if (original := find_exception(problem.exception_id)) is not None:
            failure.__cause__ = original
        return failure
    # If several modules define a class with this name, the called function means the one that its module knows.
    known = getattr(sys.modules.get(CALLED_MODULE.get()), problem.error, None)
    for error_type in sorted(_all_subclasses(ObjectError), key=lambda error_type: error_type is not known):
        if error_name(error_type) == problem.error:
            values = {name: msgspec.json.decode(data) for name, data in problem.attributes.items()}
            values["args"], notes = problem.arguments, []
            for name, classes in problem.classes.items():
                try:
                    values[name] = restore_classes(values[name], classes, error_type.__module__)
                except ValueError as reason:  # The caller must still learn that the call was rejected.
                    notes.append(f"`{name}` may have its JSON form: {reason}")
            error = _rebuild_error(error_type, values["args"])
            _restore_attributes(error, problem.attributes, values)
            if notes:
                vars(error).setdefault("__notes__", []).extend(notes)
            return error
    return ObjectError(f"{problem.error}: {problem.detail}")


def _rebuild_error(error_type: type[ObjectError], arguments: Sequence[Any]) -> ObjectError:
    with contextlib.suppress(Exception):
        error = error_type(*arguments)
        if [*error.args] == arguments:
            return error
    # The class's `__init__` transforms its arguments, for example into a message, so bypass it.
    return error_type.__new__(error_type, *arguments)


def _restore_attributes(error: ObjectError, attributes: Mapping[str, msgspec.Raw], values: Mapping[str, Any]) -> None:
    """Set the attributes that the error had on the server, with their declared types where possible."""
    hints: dict[str, Any] = {}
    for declaration in [*(base.__init__ for base in reversed(type(error).__mro__)), type(error)]:  # type: ignore[misc]
        with contextlib.suppress(NameError, TypeError):
            hints.update(get_type_hints(declaration))
    for name, data in attributes.items():
        if name.startswith("__"):
            continue
        value = values[name]
        try:
            value = result_decoder(hints[name]).decode(bytes(data))
        except KeyError, TypeError, msgspec.DecodeError:
            with contextlib.suppress(KeyError, TypeError, ValueError):
                if not describe_classes(value) and msgspec.json.encode(vars(error)[name]) == bytes(data):
                    continue  # the constructor has rebuilt it, with its original type
        with contextlib.suppress(AttributeError):  # a read-only property in this version of the class
            object.__setattr__(error, name, value)


def _all_subclasses(error_type: type[ObjectError]) -> list[type[ObjectError]]:
    """Return all direct and indirect subclasses, most recently defined first."""
    return [
        subclass for child in reversed(error_type.__subclasses__()) for subclass in [*_all_subclasses(child), child]
    ]
