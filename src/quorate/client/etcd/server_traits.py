"""Finds out how a server behaves where Quorate and the releases of etcd differ."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.wire.etcd.etcd_pb2 import StatusResponse
from quorate.net.wire.etcd.extensions import CERTIFICATE_USER_PATH, CHEAP_EMPTINESS_TESTS

STATUS_PATH: Final = "/etcdserverpb.Maintenance/Status"


class ServerTraits(NamedTuple):
    """The kind of server behind a connection. The defaults assume every known defect of etcd."""

    is_quorate: bool = False
    version: tuple[int, ...] = ()
    """The version of etcd, or empty if it is unknown."""
    has_cheap_emptiness_tests: bool = False
    """etcd visits even the deleted keys of a compared range, and earlier Quorate nodes throttle such compares."""

    @property
    def has_reliable_progress(self) -> bool:
        """Whether no earlier event follows the response to a progress request (etcd issues 15220 and 17507)."""
        return self.is_quorate or self.version >= (3, 5, 13) or (3, 4, 31) <= self.version < (3, 5)

    @property
    def keeps_compacted_deletions(self) -> bool:
        """Whether a watch that starts at the compacted revision receives its deletions (etcd issue 18089)."""
        return self.is_quorate or self.version >= (3, 5, 16)


async def read_traits(channel: Channel, timeout_s: float) -> ServerTraits:
    """Ask a server what it is. Raises `GrpcError` if it does not respond."""
    try:
        response = await channel.unary(CERTIFICATE_USER_PATH, b"", timeout_s)
        return ServerTraits(is_quorate=True, has_cheap_emptiness_tests=response.endswith(CHEAP_EMPTINESS_TESTS))
    except GrpcError as error:
        if error.code is not Code.UNIMPLEMENTED:
            raise
    try:
        status = StatusResponse.FromString(await channel.unary(STATUS_PATH, b"", timeout_s))
    except GrpcError as error:
        if error.code not in (Code.PERMISSION_DENIED, Code.UNIMPLEMENTED):
            raise
        return ServerTraits()
    return ServerTraits(version=tuple(map(int, re.findall(r"\d+", status.version)[:3])))
