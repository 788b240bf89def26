"""The admin API's routes that show, change and scan objects. All of them require an operator, and are audited.

`quorate.objects.protocol.repair_messages` defines their bodies and responses.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Protocol, runtime_checkable

import msgspec

from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import parse_body
from quorate.node.admin.server import Body, Handler, Route
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.objects.protocol.repair_messages import (
    DeleteRequest,
    RepairRefused,
    RepairUnavailable,
    ScanRequest,
    ShowRequest,
    WriteRequest,
)


@runtime_checkable
class EditableRouter(Protocol):
    """The objects router, whose editor has a method for each route. A node without objects does not import it."""

    editor: Any


def object_routes(routers: Mapping[int, HostedRouter]) -> dict[Route, Handler]:
    """Return the `/objects` routes."""
    requests = {"show": ShowRequest, "write": WriteRequest, "delete": DeleteRequest, "scan": ScanRequest}
    return {("POST", f"/objects/{name}"): partial(_handle, routers, name, body) for name, body in requests.items()}


async def _handle(routers: Mapping[int, HostedRouter], name: str, request_type: Any, body: Body) -> Response:
    request = parse_body(body, request_type)
    router = next((hosted.router for hosted in routers.values() if isinstance(hosted.router, EditableRouter)), None)
    if router is None:
        return json_response({"problem": "this node does not serve objects"}, HTTPStatus.BAD_REQUEST)
    try:
        result = await getattr(router.editor, name)(request)
        return Response(
            HTTPStatus.OK, "application/json", msgspec.json.encode(result)
        )  # A state is too large to indent.
    except RepairRefused as error:
        return json_response({"problem": str(error)}, HTTPStatus.BAD_REQUEST)
    except RepairUnavailable as error:
        return json_response({"problem": str(error)}, HTTPStatus.SERVICE_UNAVAILABLE)
