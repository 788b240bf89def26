"""What becomes of a watch when the login before it fails."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import cast

import pytest

from quorate.client.etcd.auth import User
from quorate.client.etcd.watch import NO_WATCH, Watches
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import WatchCreateRequest, WatchResponse


class Refusing:
    """A channel on which each login fails in one way, and so each watch is refused.  It is its own stream."""

    def __init__(self, error: GrpcError) -> None:
        self.metadata: tuple[tuple[str, str], ...] = ()
        self._error = error

    async def unary(self, *request: object) -> bytes:
        raise self._error

    def stream(self, *request: object) -> Refusing:
        return self

    def send(self, message: bytes) -> None: ...

    def cancel(self) -> None: ...

    async def __aiter__(self) -> AsyncIterator[bytes]:
        refusal = WatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=EtcdError.NO_USER.reason)
        yield refusal.SerializeToString()


@pytest.mark.parametrize(
    ("error", "ends"),
    [(GrpcError(Code.DEADLINE_EXCEEDED, "no answer"), False), (GrpcError(*EtcdError.AUTH_FAILED.value), True)],
    ids=["no answer", "wrong password"],
)
def test_a_watch_ends_only_if_the_login_was_refused(error: GrpcError, ends: bool) -> None:
    async def work() -> bool:
        channel, user = cast(Channel, Refusing(error)), User("ann", "secret")
        watches = Watches(user)
        watch = watches.add(WatchCreateRequest(key=b"k"))
        for _ in range(3):
            with contextlib.suppress(GrpcError):
                await user.log_in(channel, channel.metadata, 1.0)
            with contextlib.suppress(GrpcError):
                await watches.serve(channel)
        return watch.is_over

    assert asyncio.run(work()) == ends
