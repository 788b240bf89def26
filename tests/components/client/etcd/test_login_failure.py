"""Tests for how a watch behaves when the preceding login fails."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import cast

import pytest

from quorate.client.etcd.auth import Authenticator
from quorate.client.etcd.watch import NO_WATCH_ID, WatchStream
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import WatchCreateRequest, WatchResponse


class RejectingChannel:
    """A fake channel that fails every login with one error and rejects every watch. It also acts as its own stream."""

    def __init__(self, error: GrpcError) -> None:
        self.metadata: tuple[tuple[str, str], ...] = ()
        self._error = error

    async def unary(self, *request: object) -> bytes:
        raise self._error

    def stream(self, *request: object) -> RejectingChannel:
        return self

    def send(self, message: bytes) -> None: ...

    def cancel(self) -> None: ...

    async def __aiter__(self) -> AsyncIterator[bytes]:
        rejection = WatchResponse(
            watch_id=NO_WATCH_ID, created=True, canceled=True, cancel_reason=EtcdError.NO_USER.reason
        )
        yield rejection.SerializeToString()


@pytest.mark.parametrize(
    ("error", "should_close"),
    [(GrpcError(Code.DEADLINE_EXCEEDED, "no response"), False), (GrpcError(*EtcdError.AUTH_FAILED.value), True)],
    ids=["no response", "wrong password"],
)
def test_watch_closes_only_if_login_is_rejected(error: GrpcError, should_close: bool) -> None:
    async def main() -> bool:
        channel, authenticator = cast(Channel, RejectingChannel(error)), Authenticator("ann", "secret")
        watches = WatchStream(authenticator)
        watch = watches.add(WatchCreateRequest(key=b"k"))
        for _ in range(3):
            with contextlib.suppress(GrpcError):
                await authenticator.log_in(channel, channel.metadata, 1.0)
            with contextlib.suppress(GrpcError):
                await watches.serve(channel)
        return watch.is_closed

    assert asyncio.run(main()) == should_close
