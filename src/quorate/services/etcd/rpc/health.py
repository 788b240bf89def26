"""The gRPC health checking protocol, which reports SERVING unless the node's disk is hung.

Source: github.com/grpc/grpc, doc/health-checking.md. As in etcd 3.4, the status does not depend on whether there is a
leader, because a missing leader is no reason to restart a node.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.etcd_pb2 import HealthCheckRequest, HealthCheckResponse
from quorate.services.etcd.pipeline.decode import decode


class HealthServer:
    """Reports the status of the whole server, whose service name is empty. Individual services are not reported."""

    def __init__(self, is_disk_hung: Callable[[], bool]) -> None:
        self._is_disk_hung = is_disk_hung
        self._is_serving = True
        self.watchers: dict[Call, None] = {}
        """The Watch calls that receive each change of the status."""

    def encode_status(self) -> bytes:
        status = HealthCheckResponse.SERVING if self._is_serving else HealthCheckResponse.NOT_SERVING
        return HealthCheckResponse(status=status).SerializeToString()

    def check(self, call: Call, message: bytes) -> None:
        request = decode(HealthCheckRequest, call, message)
        if request is None:
            return
        if request.service:
            call.fail(Code.NOT_FOUND, "unknown service")
        else:
            self.tick()
            call.reply(self.encode_status())

    def open_watch(self, call: Call) -> HealthWatchStream:
        return HealthWatchStream(self, call)

    def tick(self) -> None:
        """Notify the watchers if the status has changed."""
        if self._is_serving == self._is_disk_hung():
            self._is_serving = not self._is_serving
            for call in [*self.watchers]:
                if not call.is_done:
                    call.send(self.encode_status())


class HealthWatchStream:
    """Handles a Health/Watch stream, which receives the current status and then each change."""

    def __init__(self, server: HealthServer, call: Call) -> None:
        self._server = server
        self._call = call
        self._has_request = False

    def on_message(self, message: bytes) -> None:
        request = None if self._has_request else decode(HealthCheckRequest, self._call, message)
        self._has_request = True
        if request is None:
            return
        if request.service:
            self._call.send(HealthCheckResponse(status=HealthCheckResponse.SERVICE_UNKNOWN).SerializeToString())
        else:
            self._server.watchers[self._call] = None
            self._call.send(self._server.encode_status())

    def on_half_close(self) -> None:
        if not self._has_request:
            self._call.fail(Code.UNKNOWN, "EOF")

    def on_writable(self) -> None: ...

    def on_close(self) -> None:
        self._server.watchers.pop(self._call, None)
