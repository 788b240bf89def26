"""A grpcio client for etcd's Watch stream."""

from __future__ import annotations

import queue
import threading

import grpc

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.deadlines import scaled
from tests.support.etcd.frontend_cluster import ClusterHarness
from tests.support.etcd.watch_harness import create_request, events_of

TIMEOUT_S = scaled(20)


class WatchCall:
    """A Watch call whose responses are collected by a background thread.

    With `lazy`, nothing is read until `start_reading` is called.
    """

    def __init__(self, frontends: ClusterHarness, node: int = 0, lazy: bool = False, token: str = "") -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[pb.WatchResponse | grpc.RpcError] = queue.SimpleQueue()
        open_call: grpc.StreamStreamMultiCallable[bytes, pb.WatchResponse] = frontends.channel(node).stream_stream(
            "/etcdserverpb.Watch/Watch", response_deserializer=pb.WatchResponse.FromString
        )
        self._call = open_call(iter(self._requests.get, None), metadata=(("token", token),) if token else None)
        if not lazy:
            self.start_reading()

    def start_reading(self) -> None:
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
        except grpc.RpcError as error:
            self._responses.put(error)

    def send(self, request: pb.WatchRequest) -> None:
        self._requests.put(request.SerializeToString())

    def create(self, key: bytes, count: int = 1, **fields: object) -> None:
        """Create `count` watches and wait until the server has confirmed them."""
        for _ in range(count):
            self.send(create_request(key, **fields))
        for _ in range(count):
            assert self.response().created

    def response(self) -> pb.WatchResponse:
        response = self._responses.get(timeout=TIMEOUT_S)
        if isinstance(response, grpc.RpcError):
            raise response
        return response

    def events(self, count: int) -> list[tuple[int, bytes, bytes]]:
        events: list[tuple[int, bytes, bytes]] = []
        while len(events) < count:
            events += events_of(self.response())
        return events

    def cancel(self) -> None:
        self._call.cancel()
