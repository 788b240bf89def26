"""A keep-alive client and fault injection for lease tests on in-process frontends."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import grpc

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.deadlines import scaled
from tests.support.etcd.frontend_cluster import ClusterHarness

LEASE = "/etcdserverpb.Lease/"


class KeepAliveStream:
    """A LeaseKeepAlive call whose responses are collected by a background thread."""

    def __init__(self, frontends: ClusterHarness, node: int = 0, **metadata: str) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[tuple[int, int] | grpc.RpcError | None] = queue.SimpleQueue()
        open_call: grpc.StreamStreamMultiCallable[bytes, pb.LeaseKeepAliveResponse] = frontends.channel(
            node
        ).stream_stream(f"{LEASE}LeaseKeepAlive", response_deserializer=pb.LeaseKeepAliveResponse.FromString)
        self._call = open_call(iter(self._requests.get, None), metadata=tuple(metadata.items()))
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        try:
            for response in self._call:
                self._responses.put((response.ID, response.TTL))
            self._responses.put(None)
        except grpc.RpcError as error:
            self._responses.put(error)

    def send(self, *lease_ids: int) -> None:
        for lease in lease_ids:
            self._requests.put(pb.LeaseKeepAliveRequest(ID=lease).SerializeToString())

    def send_raw(self, message: bytes) -> None:
        self._requests.put(message)

    def half_close(self) -> None:
        self._requests.put(None)

    def next_response(self) -> tuple[int, int] | None:
        """Return the next (lease ID, TTL), or `None` if the call ended normally.

        Raises:
            grpc.RpcError: The call ended with an error.
        """
        response = self._responses.get(timeout=scaled(20))
        if isinstance(response, grpc.RpcError):
            raise response
        return response

    def next_responses(self, count: int) -> list[tuple[int, int] | None]:
        return [self.next_response() for _ in range(count)]

    def has_no_response(self) -> bool:
        return self._responses.empty()

    def close(self) -> None:
        self._call.cancel()


def wait_some_ticks(frontends: ClusterHarness) -> None:
    """Sleep several times on the event loop, because a stalled loop can let any time pass without a tick."""
    for _ in range(4):
        frontends.run(asyncio.sleep(0.05))


@contextmanager
def leader_isolated(frontends: ClusterHarness) -> Iterator[None]:
    """Isolate the leader within the block, so that followers receive no confirmations."""
    frontends.run_on_loop(frontends.cluster.isolated.add, 0)
    try:
        yield
    finally:
        frontends.run_on_loop(frontends.cluster.isolated.clear)
