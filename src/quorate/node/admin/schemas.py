"""The admin API's route that checks object code against the stored data. It requires an operator.

    POST /schemas/check   {"schema": "..."}, which returns {"compatible": ..., "number": ..., "problems": [...]}

The schema is the JSON text that `quorate schema check` derives from the code. Nothing is changed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, Protocol, runtime_checkable

import msgspec

from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import parse_body
from quorate.net.wire.admin import SchemaCheck
from quorate.node.admin.server import Body
from quorate.node.sharding.hosted_router import HostedRouter

TIMEOUT_S: Final = 20.0


@runtime_checkable
class SchemaChecker(Protocol):
    """The part of the objects router that this route needs."""

    async def check_schema(self, schema_json: str) -> SchemaCheck | None: ...


class _CheckRequest(msgspec.Struct, forbid_unknown_fields=True):
    schema: str


async def check_schema(routers: Mapping[int, HostedRouter], body: Body) -> Response:
    """Handle `POST /schemas/check`."""
    schema_json = parse_body(body, _CheckRequest).schema
    router = next((hosted.router for hosted in routers.values() if isinstance(hosted.router, SchemaChecker)), None)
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
