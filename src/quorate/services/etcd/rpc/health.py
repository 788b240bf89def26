"""The gRPC health checking protocol, which always reports SERVING, even if the cluster has no leader.

Source: github.com/grpc/grpc, doc/health-checking.md. As in etcd 3.4, any node that responds is SERVING. The status does
not depend on whether there is a leader, because a missing leader is no reason to restart a node.
"""

from __future__ import annotations

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd.etcd_pb2 import HealthCheckRequest, HealthCheckResponse
from quorate.services.etcd.pipeline.decode import decode


def check_health(call: Call, message: bytes) -> None:
    """Report SERVING for the whole server, whose service name is empty. Individual services are not reported."""
    request = decode(HealthCheckRequest, call, message)
    if request is None:
        return
    if request.service:
        call.fail(Code.NOT_FOUND, "unknown service")
    else:
        call.reply(HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString())


class HealthWatchStream:
    """Handles a Health/Watch stream. It sends the status once, because it never changes while the server runs."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._has_request = False

    def on_message(self, message: bytes) -> None:
        request = None if self._has_request else decode(HealthCheckRequest, self._call, message)
        self._has_request = True
        if request is not None:
            status = HealthCheckResponse.SERVICE_UNKNOWN if request.service else HealthCheckResponse.SERVING
            self._call.send(HealthCheckResponse(status=status).SerializeToString())

    def on_half_close(self) -> None:
        if not self._has_request:
            self._call.fail(Code.UNKNOWN, "EOF")

    def on_writable(self) -> None: ...

    def on_close(self) -> None: ...
