"""The parts of the objects HTTP API that both consistency models share: request headers, limits and errors."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from functools import lru_cache
from http import HTTPStatus
from types import MappingProxyType
from typing import Final
from urllib.parse import unquote

import msgspec

from quorate._stored_names import error_name
from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.common.text import get_logger
from quorate.net.http1.messages import Request, Response
from quorate.objects.protocol.causal_token import (
    MAX_CONTEXTS_CHARS,
    NO_CLIENT_TOKEN,
    ClientToken,
    has_more_numbers,
    parse_client_token_in_steps,
)
from quorate.objects.protocol.messages import ClassVersions, Problem
from quorate.objects.protocol.request_id import (
    MAX_GENERATION,
    MAX_TIMEOUT_S,
    check_key,
    id_of_key,
    request_timestamp_ms,
)

_log = get_logger(__name__)

DEFAULT_TIMEOUT_S: Final = 10.0
MAX_CONCURRENT_LISTS: Final = 2
"""This limit applies per consistency level, so that strong lists that wait for a leader do not block the others."""
LIST_READ_BATCH_SIZE: Final = 50
"""The number of objects that a list reads in one event loop iteration, which takes about a millisecond."""
MAX_PAGE_JSON_BYTES: Final = 8 << 20
"""A page ends with the object that reaches this size as JSON. A listing of keys already ends at 4 MiB of stored state,
but that state can grow before it is read, and its JSON can be much larger.
"""
LIST_TIME_FRACTION: Final = 0.95
"""The fraction of a list's remaining time that each step may use, so that its error can name the shard."""
MAX_SMALL_TOKEN_NUMBERS: Final = 1_024
"""Parsing a session token of this size takes up to a millisecond. A token has two numbers for each shard, and three for
each writer of eventually consistent objects in a shard.
"""

STATUS_BY_CODE: Final[Mapping[str, HTTPStatus]] = MappingProxyType(
    {
        "object_error": HTTPStatus.CONFLICT,
        "exists": HTTPStatus.CONFLICT,
        "not_found": HTTPStatus.NOT_FOUND,
        "invalid": HTTPStatus.BAD_REQUEST,
        "version_mismatch": HTTPStatus.PRECONDITION_FAILED,
        "too_large": HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
        "too_old": HTTPStatus.BAD_REQUEST,
        "failed": HTTPStatus.INTERNAL_SERVER_ERROR,
        "too_long": HTTPStatus.INTERNAL_SERVER_ERROR,
        "conflict": HTTPStatus.SERVICE_UNAVAILABLE,
        "unavailable": HTTPStatus.SERVICE_UNAVAILABLE,
        "unknown": HTTPStatus.GATEWAY_TIMEOUT,
        "session_lost": HTTPStatus.GONE,
        "unauthorized": HTTPStatus.UNAUTHORIZED,
        "forbidden": HTTPStatus.FORBIDDEN,
        "unsupported": HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        "misdirected": HTTPStatus.MISDIRECTED_REQUEST,
        "method_not_allowed": HTTPStatus.METHOD_NOT_ALLOWED,
    }
)
"""Maps each `Problem.code` to an HTTP status."""

_OWN_HEADERS: Final = (
    "quorate-attempt",
    "quorate-class-versions",
    "quorate-cluster",
    "quorate-consistency",
    "quorate-request-id",
    "quorate-require-leader",
    "quorate-retry-failed",
    "quorate-timeout",
    "quorate-token",
)
_CLASS_VERSION: Final = re.compile(r"((?:[a-z0-9_]|%[0-9A-Fa-f]{2})+)=([0-9]{1,18})")
MAX_CLASS_VERSIONS_CHARS: Final = 2_048
"""Each call of a batch carries its own copy to the leader and the worker."""


class RequestError(Exception):
    """Rejects an HTTP request before it is executed, and carries the problem for the error response."""

    def __init__(self, code: str, message: str, name: str = "BadRequest") -> None:
        super().__init__(message)
        self.problem = Problem(code, name, message)


class LargeTokenError(Exception):
    """Raised, before a request has any effect, if its session token must be parsed by a `LargeTokenGate`."""


class RequestToken(ClientToken, frozen=True, gc=False):
    """The session token of a request."""

    contexts_text: str = ""
    """The text of `contexts`, which a response from a strongly consistent object passes on unchanged."""


NO_REQUEST_TOKEN: Final = RequestToken()


class CallOptions:
    """The request id, retry flag, timeout, consistency level and session token in a request's HTTP headers."""

    __slots__ = ("consistency", "headers", "is_retry", "method", "request_id", "timeout_s", "token")

    def __init__(self, request: Request, batch: CallOptions | None = None, token: RequestToken | None = None) -> None:
        """Parse the headers that a request does not share with its `batch`. Raises `RequestError` if one is invalid.

        Raises `LargeTokenError` if the session token is large, unless the caller provides it as `token`.
        """
        self.method, self.headers = request.method, request.headers
        if batch is None:
            _reject_unsupported_headers(request)
        self.request_id = parse_request_id(request)
        self.is_retry = self.request_id != "" and (
            request.headers.get("quorate-attempt") != "1" or "quorate-retry-failed" in request.headers
        )
        """Whether the id may have been sent before, which is assumed unless the client marks its first attempt."""
        self.timeout_s: float = parse_timeout_s(request) if batch is None else batch.timeout_s
        self.token: RequestToken = (token or _parse_small_token(request)) if batch is None else batch.token
        self.consistency = request.headers.get("quorate-consistency")
        """Not validated yet, because the valid levels depend on the class."""


def step_timeout_s(deadline_s: float) -> float:
    return (deadline_s - asyncio.get_running_loop().time()) * LIST_TIME_FRACTION


def _reject_unsupported_headers(request: Request) -> None:
    """Raise `RequestError` for a header that asks for a guarantee which the request would not get."""
    for name in request.headers:
        if name in _OWN_HEADERS or not name.startswith(("quorate-", "if-")):
            continue
        if name.startswith("quorate-"):
            raise RequestError("invalid", f"{name[:80]}: unknown header; the API has {', '.join(_OWN_HEADERS)}")
        if name in ("if-match", "if-none-match", "if-unmodified-since") and request.method not in ("GET", "HEAD"):
            raise RequestError("invalid", f"{name}: conditional writes are not supported; check the state in a method")
    if (value := request.headers.get("quorate-require-leader", "true")) not in ("true", "false"):
        raise RequestError("invalid", f"quorate-require-leader: {value[:80]}: must be true or false")


def parse_request_id(request: Request) -> str:
    """Return the request id that the headers determine, or an empty string. Raises `RequestError`."""
    headers = request.headers
    if "idempotency-key" in headers:
        return _parse_idempotency_key(headers)
    if "quorate-retry-failed" in headers:
        raise RequestError("invalid", "quorate-retry-failed: needs the idempotency-key of the request that failed")
    request_id = headers.get("quorate-request-id")
    if request_id is not None and request_timestamp_ms(request_id) is None:
        raise RequestError(
            "invalid",
            f"quorate-request-id: {request_id[:80]}: must be Unix milliseconds, `-`, and 8 to 64 random letters or "
            "digits; send any other key as idempotency-key",
        )
    return request_id or ""


def _parse_idempotency_key(headers: Mapping[str, str]) -> str:
    if "quorate-request-id" in headers:
        raise RequestError("invalid", "send either idempotency-key or quorate-request-id, not both")
    key, failure = headers["idempotency-key"], headers.get("quorate-retry-failed", "0")
    if not (failure.isascii() and failure.isdigit() and len(failure) <= len(str(MAX_GENERATION))):
        raise RequestError(
            "invalid", f"quorate-retry-failed: {failure[:80]}: must be the number in `failure` of the replayed error"
        )
    if len(key) > 1 and key[0] == key[-1] == '"':  # The IETF draft requires quotes, but few clients send them.
        key = key[1:-1]
    try:
        return id_of_key(check_key(key), int(failure))
    except ValueError as error:
        raise RequestError("invalid", f"idempotency-key: {error}") from None


@lru_cache(maxsize=256)
def parse_class_versions(text: str) -> ClassVersions:
    """Parse the value of the `quorate-class-versions` header. Raises `RequestError` if it is invalid."""
    matches = [_CLASS_VERSION.fullmatch(item.strip()) for item in text[:MAX_CLASS_VERSIONS_CHARS].split(",")]
    if len(text) > MAX_CLASS_VERSIONS_CHARS or not all(matches):
        expected = f"a list such as `gift_card=2, stock=1`, of at most {MAX_CLASS_VERSIONS_CHARS} characters"
        raise RequestError("invalid", f"quorate-class-versions: {text[:80]}: must be {expected}")
    return tuple((unquote(match[1]), int(match[2])) for match in matches if match)


def parse_timeout_s(request: Request) -> float:
    """Return the request's timeout in seconds. Raises `RequestError` if the header is invalid."""
    text = request.headers.get("quorate-timeout")
    return DEFAULT_TIMEOUT_S if text is None else parse_seconds("quorate-timeout", text, MAX_TIMEOUT_S)


def _parse_small_token(request: Request) -> RequestToken:
    text = request.headers.get("quorate-token")
    if text is None:
        return NO_REQUEST_TOKEN
    if ("_" in text or len(text) > MAX_SMALL_TOKEN_NUMBERS) and has_more_numbers(text, MAX_SMALL_TOKEN_NUMBERS):
        raise LargeTokenError
    return run_to_completion(parse_request_token(text))


def parse_request_token(text: str) -> Steps[RequestToken]:
    """Parse the value of the `quorate-token` header. Raises `RequestError` if it is invalid."""
    _, separator, contexts_text = text.partition("~")
    if (length := len(contexts_text)) > MAX_CONTEXTS_CHARS:
        raise RequestError(
            "invalid",
            f"quorate-token: the part for eventually consistent objects has {length} characters, and at most "
            f"{MAX_CONTEXTS_CHARS} are allowed; start a new session, or keep one token per object",
        )
    try:
        token = yield from parse_client_token_in_steps(text)
        return RequestToken(token.strong, token.contexts, separator + contexts_text)
    except ValueError:
        raise RequestError(
            "invalid", f"quorate-token: {text[:80]}: must be the token from a previous response"
        ) from None


def parse_seconds(name: str, text: str, max_s: float) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value <= max_s:
        raise RequestError("invalid", f"{name}: {text}: must be a number of seconds from 0 to {max_s:g}")
    return value


def encoding_failure_response(result: object, error: Exception) -> Response:
    """Log that a result could not be encoded, and return an error. The request may have taken effect."""
    _log.error("cannot build a response for %r", result, exc_info=error)
    return problem_response(
        Problem("unknown", error_name(type(error)), "cannot build the response; see the node's log")
    )


def problem_response(problem: Problem, token: str = "") -> Response:
    """Return an RFC 9457 error response. An error that is based on stored state has that state's session token."""
    status = STATUS_BY_CODE.get(problem.code, HTTPStatus.INTERNAL_SERVER_ERROR)
    document = {
        "type": f"urn:quorate:problem:{problem.code}",
        "title": status.phrase,
        "status": status.value,
        "detail": problem.message,
        "code": problem.code,
        "error": problem.name,
        **msgspec.json.decode(problem.details),
    }
    headers: tuple[tuple[str, str], ...] = (
        (("quorate-token", token),) if token not in ("", str(NO_CLIENT_TOKEN)) else ()
    )
    if status is HTTPStatus.UNAUTHORIZED:
        headers += (("www-authenticate", "Bearer"),)
    return Response(status, "application/problem+json", msgspec.json.encode(document) + b"\n", headers)
