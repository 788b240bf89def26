"""The admin API's routes for the schemas of object code. All of them require an operator.

    POST /schemas/check   {"schema": "..."}, which returns {"compatible": ..., "number": ..., "problems": [...]}
    POST /schemas/rollback   {"number": 1}, which returns {"done": ..., "changed": ..., "problem": ...}
    POST /schemas/confirm-access   {}, with the same response

The schema is the JSON text that `quorate schema check` derives from the code. A check changes nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final, Protocol, runtime_checkable

import msgspec

from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import NoFields, parse_body
from quorate.net.wire.admin import ChangeResponse, SchemaCheck
from quorate.node.admin.server import Body
from quorate.node.sharding.hosted_router import HostedRouter

_NO_RESPONSE: Final = "the cluster group or a shard did not respond in time"
TIMEOUT_S: Final = 20.0


@runtime_checkable
class SchemaOperator(Protocol):
    """The part of the objects router that these routes need."""

    async def check_schema(self, schema_json: str) -> SchemaCheck | None: ...

    async def roll_back_schema(self, number: int) -> ChangeResponse: ...

    async def confirm_access(self) -> ChangeResponse: ...


class _RollbackRequest(msgspec.Struct, forbid_unknown_fields=True):
    number: int


class _CheckRequest(msgspec.Struct, forbid_unknown_fields=True):
    schema: str


async def check_schema(routers: Mapping[int, HostedRouter], body: Body) -> Response:
    """Handle `POST /schemas/check`."""
    schema_json = parse_body(body, _CheckRequest).schema
    router = _find_router(routers)
    if router is None:
        return json_response({"problem": "this node does not serve objects"}, HTTPStatus.BAD_REQUEST)
    with contextlib.suppress(TimeoutError):
        try:
            async with asyncio.timeout(TIMEOUT_S):
                result = await router.check_schema(schema_json)
        except ValueError as error:
            return json_response({"problem": f"invalid schema: {error}"}, HTTPStatus.BAD_REQUEST)
        if result is not None:
            return json_response(result)
    problem = "the cluster group or a shard has no leader; see `quorate status`"
    return json_response({"problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE)


async def roll_back_schema(routers: Mapping[int, HostedRouter], body: Body) -> Response:
    """Handle `POST /schemas/rollback`."""
    number = parse_body(body, _RollbackRequest).number
    return await _change(routers, lambda router: router.roll_back_schema(number))


async def confirm_access(routers: Mapping[int, HostedRouter], body: Body) -> Response:
    """Handle `POST /schemas/confirm-access`."""
    parse_body(body, NoFields)
    cause = f"{_NO_RESPONSE}, or an automatic rollback needs a member that is down (see `quorate schema list`)"
    return await _change(routers, lambda router: router.confirm_access(), cause)


async def _change(
    routers: Mapping[int, HostedRouter],
    change: Callable[[SchemaOperator], Awaitable[ChangeResponse]],
    timeout_cause: str = _NO_RESPONSE,
) -> Response:
    if (router := _find_router(routers)) is None:
        return json_response(ChangeResponse(problem="this node does not serve objects"))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return json_response(await change(router))
    except TimeoutError:
        problem = f"{timeout_cause}; the command can safely be repeated"
        return json_response(ChangeResponse(problem=problem), HTTPStatus.SERVICE_UNAVAILABLE)


def _find_router(routers: Mapping[int, HostedRouter]) -> SchemaOperator | None:
    return next((hosted.router for hosted in routers.values() if isinstance(hosted.router, SchemaOperator)), None)
