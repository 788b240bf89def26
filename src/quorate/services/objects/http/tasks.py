"""The routes of the objects HTTP API that list, retry and cancel tasks, subject to the classes' access rules.

GET    /-/tasks              ?object=CLASS/KEY&state=pending|failing|overdue|failed&after=ID&limit=100
POST   /-/tasks/ID/retry
DELETE /-/tasks/ID
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, Literal

import msgspec

from quorate.net.http1.messages import Request, Response
from quorate.net.http1.strict_input import NoFields, parse_body, read_json_object, read_query
from quorate.objects.protocol.messages import TIMED_OUT
from quorate.services.objects.execution.result import unavailable
from quorate.services.objects.http.common import (
    MAX_CONCURRENT_LISTS,
    CallOptions,
    RequestError,
    problem_response,
    step_timeout_s,
)
from quorate.services.objects.tasks.task_manager import TaskAccess, TaskManager, TaskQuery, TaskRequestError

TASKS_PATH: Final = "/-/tasks"


class TaskRoutes:
    """Translates HTTP requests for tasks into operations of the `TaskManager`."""

    def __init__(self, manager: TaskManager) -> None:
        self._manager: Final = manager
        self._list_semaphore: Final = asyncio.Semaphore(MAX_CONCURRENT_LISTS)

    def handle(self, request: Request, parts: Sequence[str], access: TaskAccess) -> Awaitable[Response]:
        """Handle a request with these path segments. Raises `RequestError` if there is no such route."""
        options = CallOptions(request)
        match request.method, parts[1:]:
            case "GET" | "HEAD", ["tasks"]:
                return self._list(read_query(request, TaskQuery.__struct_fields__), access, options.timeout_s)
            case "POST", ["tasks", task_id, "retry"]:
                read_query(request)
                parse_body(read_json_object(request), NoFields)
                return self._change("retry", task_id, access, options)
            case "DELETE", ["tasks", task_id]:
                read_query(request)
                return self._change("cancel", task_id, access, options)
        expected = "GET /-/tasks, POST /-/tasks/ID/retry or DELETE /-/tasks/ID"
        raise RequestError("not_found", f"{request.method} {request.path}: expected {expected}")

    async def _list(self, query: Mapping[str, str], access: TaskAccess, timeout_s: float) -> Response:
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        try:
            parsed = TaskQuery.parse(query)
            async with asyncio.timeout_at(deadline_s), self._list_semaphore:
                page = await self._manager.list(parsed, access, step_timeout_s(deadline_s))
        except TaskRequestError as error:
            return problem_response(error.problem)
        except TimeoutError:
            problem = unavailable(TIMED_OUT).problem
            assert problem is not None
            return problem_response(problem)
        return Response(HTTPStatus.OK, "application/json", msgspec.json.encode(page) + b"\n")

    async def _change(
        self, action: Literal["retry", "cancel"], task_id: str, access: TaskAccess, options: CallOptions
    ) -> Response:
        try:
            await self._manager.change(action, task_id, access, options.timeout_s, is_retry=options.is_retry)
        except TaskRequestError as error:
            return problem_response(error.problem)
        return Response(HTTPStatus.OK, "application/json", b"true\n")
