"""Handlers for the admin API's routes for the tasks and dead letters of objects. All of them require an operator.

    GET  /tasks          ?object=CLASS/KEY&state=failed&after=ID&limit=100 returns {"tasks": [...], "next": ID | null}
    POST /tasks/retry    {"id": "1766348326123-0000002a.0"}
    POST /tasks/cancel   {"id": "1766348326123-0000002a.0"}

A change responds with {"done": ..., "problem": ...}. Status 503 means that its outcome is unknown.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, Literal, Protocol, runtime_checkable

import msgspec

from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import parse_body
from quorate.net.wire.admin import ChangeResponse
from quorate.node.admin.server import Body, Handler, Route
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.objects.protocol.messages import Problem
from quorate.objects.protocol.task_info import TaskPage, TaskState

TIMEOUT_S: Final = 5.0
_NO_OBJECTS: Final = Problem("invalid", "BadRequest", "this node does not serve objects, so it has no tasks")


@runtime_checkable
class TaskOperator(Protocol):
    """The part of the objects router that these routes need. A node without objects does not import the router."""

    async def list_tasks(self, parameters: Mapping[str, str], timeout_s: float) -> TaskPage | Problem: ...

    async def change_task(
        self, action: Literal["retry", "cancel"], task_id: str, timeout_s: float, state: TaskState | None
    ) -> Problem | None: ...


class _TaskRequest(msgspec.Struct, forbid_unknown_fields=True):
    id: str
    state: TaskState | None = None
    """If set, the request fails unless the task is still in this state."""


class TaskRoutes:
    """Serves the admin API's `/tasks` routes."""

    def __init__(self, routers: Mapping[int, HostedRouter]) -> None:
        self._routers = routers

    def routes(self) -> dict[Route, Handler]:
        return {
            ("GET", "/tasks"): self._list,
            ("POST", "/tasks/retry"): partial(self._change, "retry"),
            ("POST", "/tasks/cancel"): partial(self._change, "cancel"),
        }

    def _router(self) -> TaskOperator | None:
        return next(
            (hosted.router for hosted in self._routers.values() if isinstance(hosted.router, TaskOperator)), None
        )

    async def _list(self, query: Body) -> Response:
        router = self._router()
        result = _NO_OBJECTS if router is None else await router.list_tasks(query or {}, TIMEOUT_S)
        if not isinstance(result, Problem):
            return json_response(result)
        status = HTTPStatus.BAD_REQUEST if result.code == "invalid" else HTTPStatus.SERVICE_UNAVAILABLE
        return json_response({"problem": result.message}, status)

    async def _change(self, action: Literal["retry", "cancel"], body: Body) -> Response:
        request, router = parse_body(body, _TaskRequest), self._router()
        problem = (
            _NO_OBJECTS if router is None else await router.change_task(action, request.id, TIMEOUT_S, request.state)
        )
        if problem is None:
            return json_response(ChangeResponse(done=True, changed=True))
        status = HTTPStatus.SERVICE_UNAVAILABLE if problem.code == "unknown" else HTTPStatus.OK
        return json_response(ChangeResponse(problem=problem.message), status)
