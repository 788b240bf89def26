"""Sends the keep-alives for all of a client's leases over one gRPC stream."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from quorate.client.etcd.errors import OutcomeUnknown
from quorate.client.etcd.watch import REQUIRE_LEADER
from quorate.net.grpc.client.channel import Channel, ClientStream
from quorate.net.wire.etcd.etcd_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse

PATH: Final = "/etcdserverpb.Lease/LeaseKeepAlive"


class KeepAliveStream:
    """Sends all of an etcd client's lease keep-alives on one gRPC stream, and matches responses to their callers."""

    def __init__(self) -> None:
        self._pending: dict[int, deque[asyncio.Future[LeaseKeepAliveResponse]]] = {}
        """Pending keep-alives by lease ID. The server responds to those of one lease in order."""
        self._stream: ClientStream | None = None
        self._has_requests = asyncio.Event()

    async def send(self, lease: int) -> LeaseKeepAliveResponse:
        """Send one keep-alive and return the response, whose TTL is 0 if the lease does not exist.

        Raises:
            OutcomeUnknown: The stream ended before the response arrived.
        """
        future: asyncio.Future[LeaseKeepAliveResponse] = asyncio.get_running_loop().create_future()
        self._pending.setdefault(lease, deque()).append(future)
        self._has_requests.set()
        self._send(lease)
        # A cancelled future stays in the queue, so that its response is not given to the next caller.
        return await future

    def _send(self, lease: int) -> None:
        if self._stream is not None:
            self._stream.send(LeaseKeepAliveRequest(ID=lease).SerializeToString())

    async def serve(self, channel: Channel) -> None:
        """Open the stream once there is a keep-alive to send, and run it until it ends. Raises `GrpcError`."""
        await self._has_requests.wait()
        self._stream = channel.stream(PATH, REQUIRE_LEADER)
        try:
            for lease, futures in self._pending.items():
                for _ in futures:
                    self._send(lease)
            async for message in self._stream:
                self._on_response(LeaseKeepAliveResponse.FromString(message))
        finally:
            self._stream.cancel()
            self._stream = None
            for lease in list(self._pending):
                self._fail_pending(lease)
            # Nothing is resent. The callers were notified that their keep-alives may have been lost.
            self._has_requests.clear()

    def _on_response(self, response: LeaseKeepAliveResponse) -> None:
        futures = self._pending.get(response.ID)
        if not futures:
            return
        future = futures.popleft()
        if not futures:
            del self._pending[response.ID]
        if not future.done():
            future.set_result(response)

    def _fail_pending(self, lease: int) -> None:
        for future in self._pending.pop(lease, ()):
            if not future.done():
                future.set_exception(OutcomeUnknown(f"keep-alive of lease {lease:x}: the connection was lost"))
