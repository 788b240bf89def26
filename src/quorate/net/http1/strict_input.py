"""Reads the query and the body of a request to one of Quorate's own APIs, which never ignore input.

Every function raises `BadRequestError`, with a message that says what is accepted. The etcd and Consul APIs do not use
this module, because they follow the rules of the systems that they emulate.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from quorate.net.http1.messages import BadRequestError, Request
from quorate.values.json_members import reject_repeated_members


class NoFields(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a POST that takes no input: nothing, or `{}`."""


def read_query(request: Request, accepted: Sequence[str] = ()) -> dict[str, str]:
    """Return the query parameters, each of which must be in `accepted`.

    Only a POST may also have a body. `{}` counts as none, because some HTTP clients send it with every request.
    """
    if request.method != "POST" and request.body not in (b"", b"{}"):
        raise BadRequestError(f"unexpected body: {_describe_route(request, accepted)}, and no body")
    parameters: dict[str, str] = {}
    if not request.query:
        return parameters
    for name, value in parse_qsl(request.query, keep_blank_values=True):
        if name not in accepted:
            advice = "; send its input as a JSON object in the body" if request.method == "POST" else ""
            raise BadRequestError(
                f"unknown query parameter `{name[:100]}`: {_describe_route(request, accepted)}{advice}"
            )
        if name in parameters:
            raise BadRequestError(f"repeated query parameter `{name}`: {_describe_route(request, accepted)}, once each")
        parameters[name] = value
    return parameters


def _describe_route(request: Request, accepted: Sequence[str]) -> str:
    parameters = f"the query parameters {', '.join(accepted)}" if accepted else "no query parameters"
    return f"{request.method} {request.path[:200]} takes {parameters}"


def read_json_object(request: Request, decode: Callable[[bytes], Any] = msgspec.json.decode) -> dict[str, Any] | None:
    """Return the JSON object in the body, or None if the body is empty."""
    if not request.body.strip():
        return None
    try:
        content = decode(request.body)
        reject_repeated_members(request.body)
    except msgspec.ValidationError as error:
        raise BadRequestError(str(error)) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequestError(f"the body is not JSON: {error}") from error
    if not isinstance(content, dict):
        raise BadRequestError("the body is JSON but not an object: it must look like {...}")
    return content


def parse_body[T: msgspec.Struct](body: Mapping[str, Any] | None, request_type: type[T]) -> T:
    """Convert the result of `read_json_object` to a struct, which must have `forbid_unknown_fields`."""
    assert request_type.__struct_config__.forbid_unknown_fields
    try:
        return msgspec.convert(body or {}, request_type)
    except msgspec.ValidationError as error:
        names = ", ".join(request_type.__struct_fields__)
        raise BadRequestError(
            f"{error}; this request takes {f'the fields {names}' if names else 'no fields'}"
        ) from error
