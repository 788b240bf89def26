"""Connects the production `AsyncObjects` to a simulated cluster, directly or through an unreliable proxy.

On its own, the client avoids the requests that are most likely to reveal a server's bug: it prefers leaders, leaves
isolated nodes, and rarely has to retry. A `Proxy` does what load balancers and other HTTP clients do in practice. It
runs inside the simulated client, so that it costs no additional hop.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from random import Random
from typing import Final, TypeAlias, Unpack, cast
from urllib.parse import urlencode

import msgspec

from quorate.client.objects.client import AsyncObjects, Consistency, ListPage, ObjectsOptions
from quorate.client.objects.errors import parse_problem
from quorate.client.objects.sender import OwnKey
from quorate.errors import OutcomeUnknown, Refused
from quorate.net.http1.batch import BATCH_PATH, BatchedRequest, BatchedResponse
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.objects.model.deferred_calls import build_path
from quorate.objects.model.eventual_object import EventualObject
from quorate.objects.model.object import Object
from quorate.objects.model.reflection import object_type_of
from quorate.objects.protocol.task_info import TaskInfo, TaskPage
from quorate.simulation.harness.workload import ClientWorld

AnyClass: TypeAlias = type[Object | EventualObject]

RETRY_DELAY_S: Final = 0.1
ROUTE_COUNT: Final = 3
ROUTE: Final = ContextVar[int | None]("route", default=None)
"""Selects one of a balancing proxy's routes for the requests of the current task. By default, each takes any route."""


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """One attempt of a request, or a batch of them."""

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    on_data: Callable[[bytes], object] | None = None


class Proxy:
    """Forwards and counts the attempts of one client. Subclasses disturb the requests and check the responses.

    For two thirds of the clients, it also balances the load: it ignores the node that the client has chosen, and uses
    one of a few *routes*, each of which stays with a node until that fails.
    """

    stay_probability = 0.5
    """The probability that a route stays with a node that reports an outage, so that isolated nodes get requests."""

    def __init__(self, world: ClientWorld) -> None:
        self._world: Final = world
        addresses = [server.split(":") for server in world.servers]
        self._nodes: Final = [HttpClient(host, int(port)) for host, port in addresses]
        self._routes: Final = [world.random.randrange(len(addresses)) for _ in range(ROUTE_COUNT)]

    def close(self) -> None:
        for node in self._nodes:
            node.close_idle()

    def on_response(self, request: HttpRequest, response: ClientResponse) -> None:
        """Called with each response of a node, also with those inside a batch."""
        if response.status != HTTPStatus.OK:
            self._world.coverage[f"problem {parse_problem(response).code}"] += 1

    async def forward(self, chosen: HttpClient, request: HttpRequest) -> ClientResponse:
        """Send a request to the chosen node, or over a route."""
        if self._world.number % 3 == 1:
            return await self._send(chosen, request)
        random = self._world.random
        if (route := ROUTE.get()) is None:
            route = random.randrange(ROUTE_COUNT)
        node, stays = self._routes[route], False
        try:
            response = await self._send(self._nodes[node], request)
            stays = response.status < HTTPStatus.SERVICE_UNAVAILABLE or random.random() < self.stay_probability
            return response
        finally:
            if not stays and self._routes[route] == node:
                self._routes[route] = (node + 1) % len(self._nodes)

    async def _send(self, node: HttpClient, request: HttpRequest) -> ClientResponse:
        on_data = partial(self._on_batch_data, request, bytearray()) if request.path == BATCH_PATH else request.on_data
        response = await HttpClient.request(node, request.method, request.path, request.headers, request.body, on_data)
        self.on_response(request, response)
        return response

    def _on_batch_data(self, batch: HttpRequest, unparsed: bytearray, data: bytes) -> None:
        *lines, unparsed[:] = (unparsed + data).split(b"\n")
        requests = msgspec.json.decode(batch.body, type=list[BatchedRequest])
        for line in lines:
            for part in msgspec.json.decode(line, type=list[BatchedResponse]):
                request = replace(batch, method=requests[part.index].method, path=requests[part.index].path)
                self.on_response(request, ClientResponse(part.status, dict(part.headers), bytes(part.body)))
                self._world.coverage["requests batched"] += 1
        if batch.on_data is not None:
            batch.on_data(data)


class _ProxiedHttpClient(HttpClient):
    """Passes all requests for one node to a `Proxy`. Probes and watches still go directly to the node."""

    def __init__(self, proxy: Proxy, host: str, port: int, tls: ssl.SSLContext | None) -> None:
        super().__init__(host, port, tls)
        self._proxy = proxy

    async def request(
        self,
        method: str,
        path: str,
        headers: Mapping[str, str],
        body: bytes = b"",
        on_data: Callable[[bytes], object] | None = None,
    ) -> ClientResponse:
        return await self._proxy.forward(self, HttpRequest(method, path, headers, body, on_data))


class SimulatedObjects(AsyncObjects):
    """The production client, with access to the parts of the HTTP API that its typed methods do not expose."""

    def __init__(
        self, servers: Sequence[str], seeds: Random, proxy: Proxy | None = None, **options: Unpack[ObjectsOptions]
    ) -> None:
        self._proxy = proxy
        if proxy is not None:
            self._create_http_client = partial(_ProxiedHttpClient, proxy)
        options["random"] = Random(seeds.getrandbits(64))
        super().__init__(seeds.sample(servers, len(servers)), **options)

    async def close(self) -> None:
        await super().close()
        if self._proxy is not None:
            self._proxy.close()

    async def get_response(
        self, cls: AnyClass, key: str, level: str = "strong", max_age_s: float | None = None
    ) -> ClientResponse:
        """Like `get`, but return the response, which has the age of the state and the fields of any release."""
        return await self._read(
            cls, build_path(object_type_of(cls).name, key), key, cast(Consistency, level), max_age_s
        )

    async def delete_existing(
        self, cls: AnyClass, key: str, level: str | None = None, idempotency_key: str | None = None
    ) -> bool:
        """Like `delete`, but return whether the object existed."""
        path = build_path(object_type_of(cls).name, key)
        response = await self._write(
            cls, "DELETE", path, key, b"", level, OwnKey(idempotency_key) if idempotency_key else None
        )
        return msgspec.json.decode(response.body, type=bool)

    async def keys(self, cls: AnyClass, query: Mapping[str, object], level: str = "strong") -> Sequence[str]:
        """Like `list`, but return only the keys, and take a query whose `limit` is the size of a page."""
        keys: list[str] = []
        path: str | None = f"{build_path(object_type_of(cls).name)}?{urlencode(query)}"
        while path is not None and len(keys) == len({*keys}):  # A repeated page could repeat forever.
            response = await self._read(cls, path, "", cast(Consistency, level), 0 if level == "bounded" else None)
            page = msgspec.json.decode(response.body, type=ListPage)
            keys, path = keys + [item.key for item in page.objects], page.next
        return keys

    async def post(self, path: str, key: str, arguments: Mapping[str, object]) -> bytes:
        """Like `call`, or like `run` if `key` is empty, but take the arguments of any release, and return JSON."""
        return (await self._sender.request("POST", path, key, {}, msgspec.json.encode(arguments))).body

    async def first_tasks(self, query: Mapping[str, object]) -> Sequence[TaskInfo]:
        """Return the first page of tasks, whose size the query may limit."""
        response = await self._sender.request("GET", f"/-/tasks?{urlencode(query)}", "", {}, b"")
        return msgspec.json.decode(response.body, type=TaskPage).tasks

    async def all_tasks(self) -> Sequence[TaskInfo]:
        return [task async for task in self.tasks()]


def connect(world: ClientWorld, proxy: Proxy | None = None, **options: Unpack[ObjectsOptions]) -> SimulatedObjects:
    """Return a client that takes its addresses, randomness and time from a simulated run."""
    options["wall_clock"] = world.wall_clock
    return SimulatedObjects(world.servers, world.random, proxy, **options)


async def until_done[T](request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request until it succeeds."""
    while True:
        with suppress(Refused, OutcomeUnknown):
            return await request()
        await asyncio.sleep(RETRY_DELAY_S)
