"""A well-behaved client that measures latency and failures while an attack runs.

Usage: `python -m loadgen.bystander SERVICE NAME HOST:PORT`.

It starts 100 calls per second, alternating writes and reads, without waiting for earlier calls. A server that stalls
for a second therefore delays a hundred calls, as it would with a hundred clients. When stdin is closed, it waits for
the remaining responses and prints a `BystanderResult`. Each write creates its own key, so lost writes can be detected.
"""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from typing import Protocol

import grpc
import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException
from kazoo.interfaces import IAsyncResult

from harness.etcd_cluster import CALL_TIMEOUT_S, PUT, RANGE, DoneCallback, UnaryClient
from harness.helper_process import wait_for_start_signal
from quorate.net.wire.etcd import etcd_pb2 as pb

INTERVAL_S = 0.01
VALUE = b"x" * 100
MAX_HTTP_CONCURRENCY = 200
POOLED_CONNECTIONS = 20
"""An HTTP bystander is connected before the attack, like those of the other services, and opens more if needed."""
"""The maximum number of concurrent HTTP calls."""


class BystanderResult(msgspec.Struct):
    """The latencies, failures and acknowledged writes that one bystander client observed."""

    latencies_ms: list[float]
    """The latency of every call, including failed ones."""
    failures: dict[str, int]
    acknowledged: list[int]
    """The sequence numbers of the acknowledged writes."""


class ServiceClient(Protocol):
    """The non-blocking read and write interface that a bystander uses for each service."""

    def write(self, number: int, on_done: DoneCallback) -> None: ...

    def read(self, on_done: DoneCallback) -> None: ...

    def stored_writes(self) -> set[int]:
        """Return the sequence numbers of all stored writes. Raise `OSError` if this node cannot serve the read."""
        ...

    def close(self) -> None: ...


class EtcdClient:
    """A bystander's client for the etcd service, based on grpcio."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._client = UnaryClient(endpoint)
        self._prefix = f"bystander/{name}/".encode()

    def write(self, number: int, on_done: DoneCallback) -> None:
        self._client.start_call(PUT, pb.PutRequest(key=self._prefix + b"%06d" % number, value=VALUE), on_done)

    def read(self, on_done: DoneCallback) -> None:
        self._client.start_call(RANGE, pb.RangeRequest(key=self._prefix + b"%06d" % 0), on_done)

    def stored_writes(self) -> set[int]:
        request = pb.RangeRequest(key=self._prefix, range_end=self._prefix[:-1] + b"0", keys_only=True)
        try:
            response = self._client.call(RANGE, request, pb.RangeResponse)
        except grpc.RpcError as error:
            raise OSError(error.details()) from error
        return {int(pair.key.rpartition(b"/")[2]) for pair in response.kvs}

    def close(self) -> None:
        self._client.__exit__()


class ZooKeeperClient:
    """A bystander's client for the ZooKeeper service, based on kazoo.

    Reads and writes use separate sessions, because requests in one session wait for each other.
    """

    def __init__(self, endpoint: str, name: str) -> None:
        """Open both sessions. Raise `OSError` on timeout."""
        self._write_session, self._read_session = (KazooClient(hosts=endpoint) for _ in range(2))
        self._parent = f"/bystander-{name}"
        for client in (self._write_session, self._read_session):
            try:
                client.start(timeout=CALL_TIMEOUT_S)
            except client.handler.timeout_exception as error:
                raise OSError(f"could not open a session at {endpoint}") from error
        self._write_session.ensure_path(self._parent)

    def write(self, number: int, on_done: DoneCallback) -> None:
        _notify_when_done(self._write_session.create_async(f"{self._parent}/{number}", VALUE), on_done)

    def read(self, on_done: DoneCallback) -> None:
        _notify_when_done(self._read_session.get_async("/"), on_done)

    def stored_writes(self) -> set[int]:
        try:
            self._read_session.sync(self._parent)
            return {int(name) for name in self._read_session.get_children(self._parent)}
        except (KazooException, self._read_session.handler.timeout_exception) as error:
            raise OSError(repr(error)) from error

    def close(self) -> None:
        for client in (self._write_session, self._read_session):
            client.stop()
            client.close()


class HttpClient:
    """The base of the clients for HTTP services, with one HTTP connection per call in flight."""

    probe_path: str
    """A cheap request, which opens a connection."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._endpoint = endpoint
        self._name = name
        self._threads = ThreadPoolExecutor(MAX_HTTP_CONCURRENCY)
        self._thread_local = threading.local()
        barrier = threading.Barrier(POOLED_CONNECTIONS)
        list(self._threads.map(self._connect_thread, [barrier] * POOLED_CONNECTIONS))

    def _connect_thread(self, barrier: threading.Barrier) -> None:
        barrier.wait()
        self._request("GET", self.probe_path)

    def _request(self, method: str, path: str) -> bytes:
        """Send a request on this thread's connection and return the body. Raise `OSError` on failure."""
        connection: HTTPConnection | None = getattr(self._thread_local, "connection", None)
        if connection is None:
            connection = self._thread_local.connection = HTTPConnection(self._endpoint, timeout=CALL_TIMEOUT_S)
        try:
            connection.request(method, path, headers={"Content-Type": "application/json"})
            response = connection.getresponse()
            body = response.read()
        except (OSError, HTTPException) as error:
            connection.close()
            raise OSError(type(error).__name__) from error
        if response.status != 200:
            raise OSError(f"status {response.status}")
        return body

    def _request_and_notify(self, on_done: DoneCallback, method: str, path: str) -> None:
        try:
            self._request(method, path)
        except OSError as error:
            on_done(str(error))
        else:
            on_done(None)

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)


class ObjectsClient(HttpClient):
    """A bystander's client for the objects service."""

    probe_path = "/mark?limit=1"

    def write(self, number: int, on_done: DoneCallback) -> None:
        self._threads.submit(self._request_and_notify, on_done, "POST", f"/mark/{self._name}-{number:06}/set")

    def read(self, on_done: DoneCallback) -> None:
        self._threads.submit(self._request_and_notify, on_done, "GET", f"/mark/{self._name}-000000")

    def stored_writes(self) -> set[int]:
        numbers: set[int] = set()
        path = f"/mark?after={self._name}-&limit=1000"
        while path and len(numbers) % 1000 == 0:
            page = msgspec.json.decode(self._request("GET", path))
            names = [item["key"].rpartition("-") for item in page["objects"]]
            numbers.update(int(number) for name, _, number in names if name == self._name)
            path = page["next"]
        return numbers


class ConsulClient(HttpClient):
    """A bystander's client for the Consul service."""

    probe_path = "/v1/status/leader"

    def write(self, number: int, on_done: DoneCallback) -> None:
        self._threads.submit(self._request_and_notify, on_done, "PUT", f"/v1/kv/bystander/{self._name}/{number:06}")

    def read(self, on_done: DoneCallback) -> None:
        self._threads.submit(self._request_and_notify, on_done, "GET", "/v1/kv/key/000000")

    def stored_writes(self) -> set[int]:
        keys = msgspec.json.decode(self._request("GET", f"/v1/kv/bystander/{self._name}/?keys"))
        return {int(key.rpartition("/")[2]) for key in keys}


def _notify_when_done(call: IAsyncResult, on_done: DoneCallback) -> None:
    call.rawlink(lambda call: on_done(None if call.exception is None else type(call.exception).__name__))


CLIENTS: dict[str, Callable[[str, str], ServiceClient]] = {
    "etcd": EtcdClient,
    "zookeeper": ZooKeeperClient,
    "objects": ObjectsClient,
    "consul": ConsulClient,
}


def connect(service: str, endpoint: str, name: str) -> ServiceClient:
    return CLIENTS[service](endpoint, name)


class Bystander:
    """Starts reads and writes at a fixed rate, and records the latency and result of each."""

    def __init__(self, client: ServiceClient) -> None:
        self._client = client
        self._latencies_ms: list[float] = []
        self._failures: Counter[str] = Counter()
        self._acknowledged: list[int] = []
        self._in_flight: dict[int, float] = {}
        """The start time of each call in flight, by sequence number."""

    def run(self, stop: threading.Event) -> BystanderResult:
        number, next_s = 0, time.monotonic()
        while not stop.wait(max(0.0, next_s - time.monotonic())):
            self._start_call(number)
            number += 1
            next_s = max(next_s + INTERVAL_S, time.monotonic() - INTERVAL_S)
        deadline_s = time.monotonic() + CALL_TIMEOUT_S
        while self._in_flight and time.monotonic() < deadline_s:
            time.sleep(INTERVAL_S)
        for call in list(self._in_flight):
            self._on_call_done(call, "no response")
        return BystanderResult(self._latencies_ms, dict(self._failures), self._acknowledged)

    def _start_call(self, number: int) -> None:
        self._in_flight[number] = time.monotonic()
        if number % 2:
            self._client.read(lambda error: self._on_call_done(number, error))
        else:
            self._client.write(number, lambda error: self._on_call_done(number, error))

    def _on_call_done(self, number: int, error: str | None) -> None:
        """Record the result of a call. This runs on the client library's threads."""
        started_s = self._in_flight.pop(number, None)
        if started_s is None:
            return
        self._latencies_ms.append((time.monotonic() - started_s) * 1000)
        if error is not None:
            self._failures[error] += 1
        elif number % 2 == 0:
            self._acknowledged.append(number)


def main() -> None:
    service, name, endpoint = sys.argv[1:]
    logging.disable()
    client = connect(service, endpoint, name)
    stop = threading.Event()
    wait_for_start_signal(stop.set)
    print(msgspec.json.encode(Bystander(client).run(stop)).decode(), flush=True)
    client.close()


if __name__ == "__main__":
    main()
