"""The HTTP server of `quorate lab`.

    GET  /, /-/NAME    the files of `page`
    POST /-/view       a `ViewRequest`, to which the response is a `View`, or 400 with the reason in each language
    GET  /docs, /src   the lessons and source files below these paths (see `reading`)

The server keeps only a cache, because every request carries the whole link (see `laboratory`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Final

from quorate.lab.interactive.actions import InvalidLink
from quorate.lab.interactive.link import (
    MAX_LINK_LENGTH,
)
from quorate.lab.laboratory import Laboratory, ViewRequest
from quorate.lab.page import page_files
from quorate.lab.reading import read_page
from quorate.net.http1.messages import BadRequestError, HandlerResult, Request, Response, text_response
from quorate.net.http1.rebinding import HostPolicy
from quorate.net.http1.server import HttpOptions, HttpServer
from quorate.net.http1.strict_input import parse_body, read_json_object, read_query
from quorate.player.text import to_json
from quorate.services.web import CONTENT_TYPES, RESPONSE_HEADERS

HOST: Final = "127.0.0.1"


class LabServer:
    """Serves the laboratory on the loopback address, to its own page only."""

    def __init__(self, allowed_hosts: Sequence[str] = ()) -> None:
        self._hosts = HostPolicy("--allowed-host", allowed_hosts)
        self._laboratory = Laboratory()
        # Some demos run the simulator, which needs a thread without an event loop, and one run at a time.
        self._thread = ThreadPoolExecutor(1)
        self._pages = {
            f"/{path}".removesuffix("index.html"): _response(path.rpartition(".")[2], content)
            for path, content in page_files().items()
        }
        options = HttpOptions(max_connections=64, max_body_bytes=4 * MAX_LINK_LENGTH, keep_alive_s=60)
        self._server = HttpServer(self._handle, options)

    async def start(self, port: int) -> str:
        """Listen on a port, or on any free one for 0, and return the page's URL. Raises `OSError`."""
        await self._server.listener.bind(HOST, port)
        return f"http://{HOST}:{self._server.listener.port}/"

    async def stop(self) -> None:
        await self._server.stop()
        self._laboratory.close()
        self._thread.shutdown(cancel_futures=True)

    def _handle(self, request: Request) -> HandlerResult:
        if problem := self._hosts.host_problem(request):
            return text_response(f"{problem}\n", HTTPStatus.MISDIRECTED_REQUEST)
        if problem := self._hosts.origin_problem(request):
            return text_response(f"{problem}\n", HTTPStatus.FORBIDDEN)
        try:
            read_query(request, ("lang",) if request.path == "/" else ())
            if request.method in ("GET", "HEAD") and request.path in self._pages:
                return self._pages[request.path]
            if request.method in ("GET", "HEAD") and request.path.startswith(("/docs/", "/src/")):
                return asyncio.get_running_loop().run_in_executor(self._thread, read_page, request.path)
            if (request.method, request.path) != ("POST", "/-/view"):
                return text_response("not found: the laboratory is at /\n", HTTPStatus.NOT_FOUND)
            if request.headers.get("content-type", "").partition(";")[0] != "application/json":
                return text_response("the content type must be application/json\n", HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
            body = parse_body(read_json_object(request), ViewRequest)
        except BadRequestError as error:
            return text_response(f"{error}\n", HTTPStatus.BAD_REQUEST)
        return asyncio.get_running_loop().run_in_executor(self._thread, self._respond, body)

    def _respond(self, request: ViewRequest) -> Response:
        try:
            return _response("json", self._laboratory.respond(request))
        except InvalidLink as error:
            return _response("json", to_json(error.text), HTTPStatus.BAD_REQUEST)


def _response(extension: str, content: bytes, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return Response(status, CONTENT_TYPES[extension], content, RESPONSE_HEADERS)
