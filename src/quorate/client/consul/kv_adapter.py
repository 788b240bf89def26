"""An adapter that exposes Consul's key-value store through the key methods of `AsyncClient`.

A key's leading slashes are ignored, as in `consul kv`. An entry's revision is its ModifyIndex. Writes are transactions,
because only those return the new index. A read is retried on the next server after any failure. A write is retried only
if it certainly had no effect.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator
from http import HTTPStatus
from random import SystemRandom
from typing import Any, Final, NoReturn, Self
from urllib.parse import quote

from quorate.client.shared.values import Change, Entry, Value, encode_value
from quorate.common.addresses import split_url
from quorate.common.duration import Duration
from quorate.common.runtime.random_source import RandomSource
from quorate.common.text import get_logger, split_list
from quorate.errors import Conflict, OutcomeUnknown, Refused, Unavailable
from quorate.net.failover import Failover
from quorate.net.http1.client import ClientResponse, HttpClient, was_sent
from quorate.net.http1.failover import HttpNode, NodeRotation, track_service
from quorate.net.wire.consul import LEADER_PATH, NO_STORAGE_PREFIXES, reports_no_leader

LOG: Final = get_logger("quorate.client.consul")
SCHEME: Final = "consul://"
DEFAULT_PORT: Final = 8500
LOCAL_CLUSTER: Final = "127.0.0.1:8500,127.0.0.1:8501,127.0.0.1:8502"
"""The Consul addresses of the cluster that `quorate up` starts."""
TIMEOUT_S: Final = 10.0
WATCH_WAIT_S: Final = 30
"""The duration of one blocking query."""
NO_LEADER: Final = "No cluster leader"
NOT_CONSUL: Final = "the server does not provide the Consul API"


def parse_address(address: str) -> list[tuple[str, int]]:
    """Return the hosts and ports in `consul://host:port,host:port`. Raises ValueError."""
    hosts = address.removeprefix(SCHEME).rstrip("/")
    if "@" in hosts:
        raise ValueError("a consul:// URL takes no credentials: set CONSUL_HTTP_TOKEN")
    parts = [split_url(f"//{host}") for host in split_list(hosts or LOCAL_CLUSTER) or [""]]
    if any(not part.hostname or part.path or part.query or part.fragment for part in parts):
        raise ValueError(f"expected {SCHEME}HOST:PORT, with commas between several servers and without a path")
    return [(part.hostname or "", part.port or DEFAULT_PORT) for part in parts]


class _Server(HttpNode):
    """A Consul server or agent."""

    async def has_leader(self) -> bool:
        response = await self.get_status(LEADER_PATH, {})
        return response is None or not reports_no_leader(response)


class ConsulKVClient:
    """A Consul client with the key-value methods of `AsyncClient`.

    As with `AsyncClient`, a failed request raises `Refused` or `OutcomeUnknown`.
    """

    def __init__(
        self, address: str, tls: ssl.SSLContext | None = None, token: str = "", *, random: RandomSource | None = None
    ) -> None:
        """Create a client without connecting yet. Raises ValueError if the address or the ACL token is invalid."""
        if not (token.isascii() and token.isprintable()):
            raise ValueError("the Consul token must consist of printable ASCII characters")
        servers = [_Server(HttpClient(host, port, tls)) for host, port in parse_address(address)]
        self._failover = Failover(servers, random or SystemRandom(), LOG)
        self._headers = {"x-consul-token": token} if token else {}

    @property
    def server(self) -> str:
        """The `host:port` of the server in use, or an empty string if none has responded yet."""
        return "" if self._failover.current is None else self._failover.current.name

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await asyncio.gather(*self._failover.close(), return_exceptions=True)
        for server in self._failover.nodes:
            await server.client.close()

    # --- keys --------------------------------------------------------------------------------

    async def get(self, key: str, *, revision: int = 0) -> Entry | None:
        """Return a key's entry, or `None` if it does not exist. A nonzero `revision` raises `Refused`."""
        if revision:
            raise Refused("a Consul key has no history: only its current value can be read")
        return next(iter(_entries(await self._request("GET", _path(key)))), None)

    async def put(self, key: str, value: Value) -> int:
        """Write a key and return its revision, which stays the same if the value does."""
        return await self._write(key, value, {"Verb": "set"}, "")

    async def create(self, key: str, value: Value) -> int:
        """Create a key and return its revision. Raises `Conflict` if it already exists."""
        return await self._write(key, value, {"Verb": "cas", "Index": 0}, f"{key} already exists")

    async def replace(self, entry: Entry, value: Value) -> int:
        """Write a key if it is unchanged since `entry` was read, and return its revision. Raises `Conflict` if not."""
        return await self._write(entry.key, value, {"Verb": "cas", "Index": entry.revision}, f"{entry.key} has changed")

    async def _write(self, key: str, value: Value, operation: dict[str, object], conflict: str) -> int:
        results = await self._transact(key, "index is stale", {**operation, "Value": _base64(encode_value(value))})
        if results is None:
            raise Conflict(conflict)
        return int(results[0]["KV"]["ModifyIndex"])

    async def delete(self, key: str) -> bool:
        """Delete a key and return whether it existed."""
        return await self._transact(key, "doesn't exist", {"Verb": "get"}, {"Verb": "delete"}) is not None

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys with a prefix, and return how many there were just before."""
        if not prefix.lstrip("/"):
            raise Refused("the prefix must not be empty")
        count = len([entry async for entry in self.scan(prefix, keys_only=True)])
        if count:
            await self._request("DELETE", f"{_path(prefix)}?recurse")
        return count

    async def scan(self, prefix: str = "", *, keys_only: bool = False) -> AsyncIterator[Entry]:
        """Yield the entries with a prefix, in the order of their keys. With `keys_only`, the other fields are empty."""
        response = await self._request("GET", f"{_path(prefix)}?{'keys' if keys_only else 'recurse'}")
        for entry in [Entry(key, b"", 0, 0, 0, 0) for key in _decode(response)] if keys_only else _entries(response):
            yield entry

    async def watch(self, key: str, *, prefix: bool = False, revision: int = 0) -> AsyncIterator[Change]:
        """Yield the changes of a key or, with `prefix`, of all keys that start with it.

        The changes are the differences between the results of blocking queries. If a key changes several times in
        quick succession, only the last change may be reported. A deletion has revision 0.
        """
        if revision:
            raise Refused("a Consul key has no history: only future changes can be watched")
        path = f"{_path(key)}?{'recurse&' * prefix}wait={WATCH_WAIT_S}s"
        response = await self._request("GET", path)
        revisions = {entry.key: entry.revision for entry in _entries(response)}
        while True:
            index = response.headers.get("x-consul-index", "1")
            try:
                response = await self._request("GET", f"{path}&index={quote(index)}", WATCH_WAIT_S)
            except Unavailable:
                if self._failover.is_closed:
                    raise
                continue
            entries, previous = _entries(response), revisions
            revisions = {entry.key: entry.revision for entry in entries}
            for deleted in sorted(previous.keys() - revisions.keys()):
                yield Change(deleted, None, 0)
            for entry in sorted(entries, key=lambda entry: entry.revision):
                if entry.revision != previous.get(entry.key):
                    yield Change(entry.key, entry, entry.revision)

    def lock(self, name: str, *, ttl: Duration, timeout: Duration | None = None) -> NoReturn:
        """Raise `Refused`. Consul's locks have no queue of waiters, and their sessions outlive the TTL."""
        raise Refused("locks are not available through the Consul API")

    election = lock

    # --- requests ----------------------------------------------------------------------------

    async def _transact(self, key: str, expected_error: str, *operations: dict[str, object]) -> list[Any] | None:
        """Run operations on one key atomically. Return their results, or None if they fail with `expected_error`."""
        try:
            body = json.dumps(
                [{"KV": {**each, "Key": key.lstrip("/")}} for each in operations], ensure_ascii=False
            ).encode()
        except UnicodeEncodeError:
            raise Refused("a Consul key must be valid UTF-8") from None
        response = await self._request("PUT", "/v1/txn", body=body)
        result = _decode(response)
        if response.status == HTTPStatus.OK:
            return list(result["Results"])
        problem = result["Errors"][0]["What"]
        if expected_error not in problem:
            raise Refused(problem)
        return None

    async def _request(self, method: str, path: str, wait_s: float = 0, body: bytes = b"") -> ClientResponse:
        """Return the first response with the status 200, 404 or 409. `wait_s` is the duration of a blocking query."""
        deadline_s = asyncio.get_running_loop().time() + wait_s + TIMEOUT_S
        rotation, is_read = NodeRotation(self._failover), method == "GET"
        while (server := await rotation.next_node(deadline_s, may_give_up=not self.server)) is not None:
            try:
                async with asyncio.timeout_at(deadline_s):
                    with self._failover.attempt(server, can_repeat=is_read, is_stream=wait_s > 0):
                        request = server.client.request(method, path, self._headers, body)
                        response = await (request if wait_s else track_service(self._failover, server, request))
                return _check_status(response, is_read)
            except Unavailable as error:
                rotation.on_refusal(server, str(error))
                if str(error).startswith(NO_STORAGE_PREFIXES) and rotation.stays_full(server):
                    raise
            except OSError as error:  # includes TimeoutError
                rotation.on_error(server, error)
                if not is_read and was_sent(error):
                    raise OutcomeUnknown(f"{server.name} did not confirm the write; {rotation.describe()}") from error
        raise Unavailable(f"no server could serve the request; {rotation.describe()}")


def _check_status(response: ClientResponse, is_read: bool) -> ClientResponse:
    """Return a response or raise its error, which is `Unavailable` if it is safe to try another server."""
    if response.status == HTTPStatus.NOT_FOUND and "x-consul-index" not in response.headers:
        raise Refused(NOT_CONSUL)  # Otherwise a wrong port would look like a missing key.
    if response.status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
        return response
    problem = response.body[:500].decode(errors="replace").strip() or f"status {response.status}"
    if (
        problem == NO_LEADER
        or problem.startswith(NO_STORAGE_PREFIXES)
        or response.status == HTTPStatus.TOO_MANY_REQUESTS
    ):
        raise Unavailable(problem)
    if response.status == HTTPStatus.INSUFFICIENT_STORAGE:
        raise Refused(f"{problem}; delete some keys, or raise the quota")
    if response.status < HTTPStatus.INTERNAL_SERVER_ERROR:
        raise Refused(problem)
    raise (Unavailable if is_read else OutcomeUnknown)(problem)


def _path(key: str) -> str:
    return f"/v1/kv/{quote(key.lstrip('/'), errors='surrogateescape')}"


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _decode(response: ClientResponse) -> Any:
    """Return the JSON in a response, or an empty list if the keys were not found."""
    try:
        return [] if response.status == HTTPStatus.NOT_FOUND else json.loads(response.body)
    except ValueError:
        raise Refused(NOT_CONSUL) from None


def _entries(response: ClientResponse) -> list[Entry]:
    """Return the entries in a response. Consul does not count a key's versions, so `version` is 0."""
    return [
        Entry(item["Key"], b64decode(item["Value"] or ""), item["ModifyIndex"], item["CreateIndex"], 0, 0)
        for item in _decode(response)
    ]
