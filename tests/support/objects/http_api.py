"""A sample class and a raw client for tests of the HTTP API on a simulated cluster."""

from __future__ import annotations

import http.client
import json
from typing import Any
from urllib.parse import urlsplit

import quorate
from quorate.objects.model.stored_state import MAX_STATE_BYTES
from quorate.objects.protocol.task_info import TaskPage
from quorate.services.objects.router import ObjectsRouter
from tests.support.deadlines import scaled


class Empty(quorate.ObjectError):
    """The jar has too few cookies."""

    def __init__(self, key: str, wanted: int) -> None:
        super().__init__(key, wanted)
        self.wanted = wanted


class Jar(quorate.Object, allow_delete=True):
    """Holds cookies."""

    cookies: int = 0

    def put(self, count: int) -> int:
        self.cookies += count
        return self.cookies

    def take(self, count: int = 1) -> Jar:
        if self.cookies < count:
            raise Empty(self.key, count)
        self.cookies -= count
        return self

    def smash(self) -> None:
        self.cookies = 0
        raise RuntimeError("in a thousand pieces")

    def swell(self) -> None:
        self.cookies = 1 << (MAX_STATE_BYTES * 8)

    def fill(self) -> None:
        self.note = "x"

    def put_later(self, count: int) -> None:
        self.later(0.01).call(Jar.put, self.key, count)

    def notify(self, url: str) -> None:
        self.later().post(url, {"jar": self.key})


class RawHttpClient:
    """Sends plain HTTP requests over one connection, as curl would."""

    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=scaled(30))

    def request(
        self, method: str, path: str, body: str | None = None, **headers: str
    ) -> tuple[int, Any, dict[str, str]]:
        request_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if body is not None:
            request_headers.setdefault("content-type", "application/json")
        self._connection.request(method, path, body, request_headers)
        response = self._connection.getresponse()
        data = response.read()
        is_json = "json" in (response.getheader("content-type") or "")
        return response.status, json.loads(data) if is_json else data.decode(), dict(response.getheaders())


def operator_tasks(server: quorate.Server, **query: str) -> list[quorate.TaskInfo]:
    """Return the tasks as `quorate task list` shows them. A `Server` has no admin listener for that command."""
    assert server._node is not None and server._thread is not None
    [router] = [hosted.router for hosted in server._node.routers() if isinstance(hosted.router, ObjectsRouter)]
    page = server._thread.call(router.list_tasks(query, scaled(10)))
    assert isinstance(page, TaskPage), page
    return page.tasks
