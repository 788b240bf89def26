"""A client that speaks JSON, and the differential test's server asked in JSON."""

from __future__ import annotations

import json
import random
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from types import MappingProxyType
from typing import Any, Final

import grpc
from google.protobuf import json_format
from google.protobuf.message import Message

from quorate.net.grpc.status import Code
from quorate.services.etcd.gateway.gateway import STATUSES
from quorate.services.etcd.gateway.routes import make_routes
from tests.support.etcd.auth_client import path_of
from tests.support.etcd.differential import METHODS, Server

CALL_S: Final = 20.0
PATHS: Final = {route.method: path for path, route in reversed([*make_routes().items()])}


def ask(
    endpoint: str,
    path: str,
    body: str | bytes | None = None,
    connection: HTTPConnection | None = None,
    headers: Mapping[str, str] = MappingProxyType({}),
) -> HTTPResponse:
    """GET without a body, else POST."""
    connection = connection or HTTPConnection(endpoint, timeout=CALL_S)
    connection.request("GET" if body is None else "POST", path, body, headers)
    return connection.getresponse()


def answer(endpoint: str, path: str, body: str | bytes | None = None, **headers: str) -> tuple[int, Any]:
    """The status, and what was said: JSON, or text."""
    response = ask(endpoint, path, body, headers=headers)
    said = response.read()
    is_json = response.headers["content-type"] == "application/json"
    return response.status, json.loads(said) if is_json else said.decode()


def results(response: HTTPResponse, count: int) -> list[Any]:
    """The next lines of a stream."""
    return [json.loads(response.readline()) for _ in range(count)]


class JsonError(grpc.RpcError):
    """An error that the gateway has answered with."""

    def __init__(self, said: dict[str, Any]) -> None:
        self._said = said

    def code(self) -> grpc.StatusCode:
        return next(code for code in grpc.StatusCode if code.value[0] == self._said["code"])

    def details(self) -> str:
        return str(self._said["message"])


class JsonServer(Server):
    """One of the two that are compared: calls are JSON, watches are gRPC."""

    def __init__(self, name: str, endpoint: str) -> None:
        super().__init__(name, endpoint)
        self._connection = HTTPConnection(endpoint, timeout=CALL_S)
        self._thread = ThreadPoolExecutor(1)
        self._chance = random.Random(1)

    def __exit__(self, *reason: object) -> None:
        self._thread.shutdown()
        self._connection.close()
        super().__exit__(*reason)

    def start(self, request: Message, token: str = "") -> Any:
        return self._thread.submit(self._ask, request, token)

    def _ask(self, request: Message, token: str) -> Message:
        """Raises JsonError."""
        method, kind = METHODS.get(type(request)) or path_of(request)
        # Clients write names and enumerations in either way.
        form: dict[str, Any] = json_format.MessageToDict(
            request,
            preserving_proto_field_name=self._chance.random() < 0.5,
            use_integers_for_enums=self._chance.random() < 0.5,
        )
        response = ask("", PATHS[method], json.dumps(form), self._connection, {"authorization": token} if token else {})
        said = json.loads(response.read())
        if response.status != 200:
            assert said["error"] == said["message"] and said.keys() == {"error", "message", "code"}, said
            status = STATUSES.get(Code(said["code"]), HTTPStatus.INTERNAL_SERVER_ERROR)
            # etcd 3.4 has 412 for FAILED_PRECONDITION.
            assert response.status in (status, HTTPStatus.PRECONDITION_FAILED)
            raise JsonError(said)
        answered = kind()
        json_format.ParseDict(said, answered)
        form_of_protobuf = json_format.MessageToDict(answered, preserving_proto_field_name=True)
        assert said == form_of_protobuf, f"{self.name} writes {said}"
        return answered
