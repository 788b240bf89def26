"""The gRPC health protocol, by which Kubernetes and load balancers ask whether a server lives.

Source: github.com/grpc/grpc, doc/health-checking.md.  A node that answers is SERVING, as in etcd 3.4: whether its group
has a leader is another question, and nobody should start a node again for that.
"""

from __future__ import annotations

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.services.etcd.pipeline.decode import decode
from quorate.wire.etcd.etcd_pb2 import HealthCheckRequest, HealthCheckResponse


def check_health(call: Call, message: bytes) -> None:
    """The server as a whole is called ''; of its services nothing is told by itself."""
    request = decode(HealthCheckRequest, call, message)
    if request is None:
        return
    if request.service:
        call.fail(Code.NOT_FOUND, "unknown service")
    else:
        call.reply(HealthCheckResponse(status=HealthCheckResponse.SERVING).SerializeToString())


class HealthWatch:
    """A call that wants to hear of changes: there are none while anybody can hear."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._was_asked = False

    def message(self, message: bytes) -> None:
        request = None if self._was_asked else decode(HealthCheckRequest, self._call, message)
        self._was_asked = True
        if request is not None:
            status = HealthCheckResponse.SERVICE_UNKNOWN if request.service else HealthCheckResponse.SERVING
            self._call.send(HealthCheckResponse(status=status).SerializeToString())

    def half_closed(self) -> None:
        if not self._was_asked:
            self._call.fail(Code.UNKNOWN, "EOF")

    def writable(self) -> None: ...

    def closed(self) -> None: ...
