"""HTTP client helpers for etcd's JSON gateway, and a differential test server that uses the gateway."""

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
from quorate.services.etcd.gateway.gateway import HTTP_STATUS_BY_CODE
from quorate.services.etcd.gateway.routes import make_routes
from tests.support.deadlines import scaled
from tests.support.etcd.auth_client import method_for
from tests.support.etcd.differential import METHODS, Server

CALL_TIMEOUT_S: Final = scaled(20.0)
PATHS: Final = {route.method: path for path, route in reversed([*make_routes().items()])}


def send_request(
    endpoint: str,
    path: str,
    body: str | bytes | None = None,
    connection: HTTPConnection | None = None,
    headers: Mapping[str, str] = MappingProxyType({}),
) -> HTTPResponse:
    """Send a POST request, or a GET request if there is no body, and return the response."""
    connection = connection or HTTPConnection(endpoint, timeout=CALL_TIMEOUT_S)
    connection.request("GET" if body is None else "POST", path, body, headers)
    return connection.getresponse()


def fetch(endpoint: str, path: str, body: str | bytes | None = None, **headers: str) -> tuple[int, Any]:
    """Send a request and return the status and the body, which is parsed if it is JSON."""
    response = send_request(endpoint, path, body, headers=headers)
    payload = response.read()
    is_json = response.headers["content-type"] == "application/json"
    return response.status, json.loads(payload) if is_json else payload.decode()


def read_results(response: HTTPResponse, count: int) -> list[Any]:
    """Read and parse the next `count` lines of a streaming response."""
    return [json.loads(response.readline()) for _ in range(count)]


class JsonError(grpc.RpcError):
    """An error response from the gateway, with the interface of a gRPC error."""

    def __init__(self, payload: dict[str, Any]) -> None:
        self._payload = payload

    def code(self) -> grpc.StatusCode:
        return next(code for code in grpc.StatusCode if code.value[0] == self._payload["code"])

    def details(self) -> str:
        return str(self._payload["message"])


class JsonServer(Server):
    """A differential test server whose unary calls use JSON. Its watches still use gRPC."""

    def __init__(self, name: str, endpoint: str) -> None:
        super().__init__(name, endpoint)
        self._connection = HTTPConnection(endpoint, timeout=CALL_TIMEOUT_S)
        self._thread = ThreadPoolExecutor(1)
        self._random = random.Random(1)

    def __exit__(self, *reason: object) -> None:
        self._thread.shutdown()
        self._connection.close()
        super().__exit__(*reason)

    def start(self, request: Message, token: str = "") -> Any:
        return self._thread.submit(self._call_json, request, token)

    def _call_json(self, request: Message, token: str) -> Message:
        """Send `request` as JSON and return the parsed response. Raises `JsonError` for an error response."""
        method, response_type = METHODS.get(type(request)) or method_for(request)
        # Clients may use either spelling of field names, and either names or numbers for enums.
        request_json: dict[str, Any] = json_format.MessageToDict(
            request,
            preserving_proto_field_name=self._random.random() < 0.5,
            use_integers_for_enums=self._random.random() < 0.5,
        )
        response = send_request(
            "", PATHS[method], json.dumps(request_json), self._connection, {"authorization": token} if token else {}
        )
        payload = json.loads(response.read())
        if response.status != 200:
            assert payload["error"] == payload["message"] and payload.keys() == {"error", "message", "code"}, payload
            status = HTTP_STATUS_BY_CODE.get(Code(payload["code"]), HTTPStatus.INTERNAL_SERVER_ERROR)
            # etcd 3.4 returns status 412 for FAILED_PRECONDITION.
            assert response.status in (status, HTTPStatus.PRECONDITION_FAILED)
            raise JsonError(payload)
        message = response_type()
        json_format.ParseDict(payload, message)
        canonical_json = json_format.MessageToDict(message, preserving_proto_field_name=True)
        assert payload == canonical_json, f"{self.name} returned non-canonical JSON: {payload}"
        return message
