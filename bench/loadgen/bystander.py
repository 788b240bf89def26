"""A client that has nothing to do with an attack: `python -m loadgen.bystander SERVICE NAME HOST:PORT`.

100 times a second it begins a call, a write and a read in turn, whatever has become of those before: so a server that
stands still for a second lets a hundred calls wait, as it would with a hundred clients.  Once its stdin has ended it
waits for its last answers and prints a `Record`.  Each write makes a key of its own, so that a lost one is missed.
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

from harness.etcd_cluster import CALL_SECONDS, PUT, RANGE, Calls, Done
from harness.helper_process import wait_for_begin
from quorate.wire.etcd import etcd_pb2 as pb

INTERVAL_S = 0.01
VALUE = b"x" * 100
MOST_AT_ONCE = 200
"""Calls that go over HTTP."""


class Record(msgspec.Struct):
    """What one bystander lived through."""

    waits_ms: list[float]
    """Of each call, failed ones too."""
    failures: dict[str, int]
    acknowledged: list[int]
    """The numbers of the writes that were."""


class Client(Protocol):
    def write(self, number: int, done: Done) -> None: ...

    def read(self, done: Done) -> None: ...

    def written(self) -> set[int]:
        """The numbers of all writes that the cluster holds.  Raises OSError where this node cannot say."""
        ...

    def close(self) -> None: ...


class EtcdClient:
    """By grpcio."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._calls = Calls(endpoint)
        self._prefix = f"bystander/{name}/".encode()

    def write(self, number: int, done: Done) -> None:
        self._calls.begin(PUT, pb.PutRequest(key=self._prefix + b"%06d" % number, value=VALUE), done)

    def read(self, done: Done) -> None:
        self._calls.begin(RANGE, pb.RangeRequest(key=self._prefix + b"%06d" % 0), done)

    def written(self) -> set[int]:
        everything = pb.RangeRequest(key=self._prefix, range_end=self._prefix[:-1] + b"0", keys_only=True)
        try:
            answer = self._calls.call(RANGE, everything, pb.RangeResponse)
        except grpc.RpcError as error:
            raise OSError(error.details()) from error
        return {int(pair.key.rpartition(b"/")[2]) for pair in answer.kvs}

    def close(self) -> None:
        self._calls.__exit__()


class ZooKeeperClient:
    """By kazoo, with a session for writes and one for reads: in one session each would wait for the one before."""

    def __init__(self, endpoint: str, name: str) -> None:
        """Raises OSError."""
        self._writing, self._reading = (KazooClient(hosts=endpoint) for _ in range(2))
        self._parent = f"/bystander-{name}"
        for client in (self._writing, self._reading):
            try:
                client.start(timeout=CALL_SECONDS)
            except client.handler.timeout_exception as error:
                raise OSError(f"no session at {endpoint}") from error
        self._writing.ensure_path(self._parent)

    def write(self, number: int, done: Done) -> None:
        _tell(self._writing.create_async(f"{self._parent}/{number}", VALUE), done)

    def read(self, done: Done) -> None:
        _tell(self._reading.get_async("/"), done)

    def written(self) -> set[int]:
        try:
            self._reading.sync(self._parent)
            return {int(name) for name in self._reading.get_children(self._parent)}
        except (KazooException, self._reading.handler.timeout_exception) as error:
            raise OSError(repr(error)) from error

    def close(self) -> None:
        for client in (self._writing, self._reading):
            client.stop()
            client.close()


class ObjectsClient:
    """Over HTTP, with a connection for each call that is under way."""

    def __init__(self, endpoint: str, name: str) -> None:
        self._endpoint = endpoint
        self._name = name
        self._threads = ThreadPoolExecutor(MOST_AT_ONCE)
        self._own = threading.local()

    def write(self, number: int, done: Done) -> None:
        self._threads.submit(self._tell, done, "POST", f"/mark/{self._name}-{number:06}/set")

    def read(self, done: Done) -> None:
        self._threads.submit(self._tell, done, "GET", f"/mark/{self._name}-000000")

    def written(self) -> set[int]:
        found: set[int] = set()
        path = f"/mark?after={self._name}-&limit=1000"
        while path and len(found) % 1000 == 0:
            page = msgspec.json.decode(self._ask("GET", path))
            names = [each["key"].rpartition("-") for each in page["objects"]]
            found.update(int(number) for name, _, number in names if name == self._name)
            path = page["next"]
        return found

    def _ask(self, method: str, path: str) -> bytes:
        """Raises OSError."""
        connection: HTTPConnection | None = getattr(self._own, "connection", None)
        if connection is None:
            connection = self._own.connection = HTTPConnection(self._endpoint, timeout=CALL_SECONDS)
        try:
            connection.request(method, path, headers={"Content-Type": "application/json"})
            answer = connection.getresponse()
            body = answer.read()
        except (OSError, HTTPException) as error:
            connection.close()
            raise OSError(type(error).__name__) from error
        if answer.status != 200:
            raise OSError(f"status {answer.status}")
        return body

    def _tell(self, done: Done, method: str, path: str) -> None:
        try:
            self._ask(method, path)
        except OSError as error:
            done(str(error))
        else:
            done(None)

    def close(self) -> None:
        self._threads.shutdown(cancel_futures=True)


def _tell(call: IAsyncResult, done: Done) -> None:
    call.rawlink(lambda call: done(None if call.exception is None else type(call.exception).__name__))


CLIENTS: dict[str, Callable[[str, str], Client]] = {
    "etcd": EtcdClient,
    "zookeeper": ZooKeeperClient,
    "objects": ObjectsClient,
}


def connect(service: str, endpoint: str, name: str) -> Client:
    return CLIENTS[service](endpoint, name)


class Bystander:
    """Begins calls and notes how long each takes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._waits_ms: list[float] = []
        self._failures: Counter[str] = Counter()
        self._acknowledged: list[int] = []
        self._begun: dict[int, float] = {}
        """Call -> when, of those that are not answered."""

    def run(self, stop: threading.Event) -> Record:
        number, next_s = 0, time.monotonic()
        while not stop.wait(max(0.0, next_s - time.monotonic())):
            self._call(number)
            number += 1
            next_s = max(next_s + INTERVAL_S, time.monotonic() - INTERVAL_S)
        give_up_s = time.monotonic() + CALL_SECONDS
        while self._begun and time.monotonic() < give_up_s:
            time.sleep(INTERVAL_S)
        for call in list(self._begun):
            self._done(call, "no answer")
        return Record(self._waits_ms, dict(self._failures), self._acknowledged)

    def _call(self, number: int) -> None:
        self._begun[number] = time.monotonic()
        if number % 2:
            self._client.read(lambda error: self._done(number, error))
        else:
            self._client.write(number, lambda error: self._done(number, error))

    def _done(self, number: int, error: str | None) -> None:
        """Called by threads of the client's library."""
        begun_s = self._begun.pop(number, None)
        if begun_s is None:
            return
        self._waits_ms.append((time.monotonic() - begun_s) * 1000)
        if error is not None:
            self._failures[error] += 1
        elif number % 2 == 0:
            self._acknowledged.append(number)


def main() -> None:
    service, name, endpoint = sys.argv[1:]
    logging.disable()
    client = connect(service, endpoint, name)
    stop = threading.Event()
    wait_for_begin(stop.set)
    print(msgspec.json.encode(Bystander(client).run(stop)).decode(), flush=True)
    client.close()


if __name__ == "__main__":
    main()
