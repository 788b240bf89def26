"""Tests how the etcd client matches watches with responses that a real proxy cannot be made to send on demand."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import pytest

from quorate.client.etcd.watch import NO_WATCH_ID, WatchStream
from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd.etcd_pb2 import WatchCreateRequest, WatchRequest, WatchResponse


class ScriptedChannel:
    """A fake channel and stream that confirms the given watch IDs. Without any, it stays silent."""

    def __init__(self, *watch_ids: int) -> None:
        self._watch_ids = watch_ids
        self.keys: list[bytes] = []

    def stream(self, *request: object) -> ScriptedChannel:
        return self

    def send(self, message: bytes) -> None:
        self.keys.append(WatchRequest.FromString(message).create_request.key)

    def cancel(self) -> None: ...

    async def __aiter__(self) -> AsyncIterator[bytes]:
        if not self._watch_ids:
            await asyncio.Event().wait()
        for watch_id in self._watch_ids:
            yield WatchResponse(watch_id=watch_id, created=True, canceled=watch_id == NO_WATCH_ID).SerializeToString()


def test_rejection_may_overtake_a_confirmation() -> None:
    stream = WatchStream()
    watches = [stream.add(WatchCreateRequest(key=b"k")) for _ in range(4)]
    asyncio.run(stream.serve(cast(Channel, ScriptedChannel(1, NO_WATCH_ID, 4, 2))))
    assert [watch.is_closed for watch in watches] == [False, False, True, False]


def test_unanswered_request_does_not_block_other_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.client.etcd.watch.CREATE_TIMEOUT_S", 0)
    stream, channel = WatchStream(), ScriptedChannel()
    for key in (b"unanswered", b"other"):
        stream.add(WatchCreateRequest(key=key))
    for _ in range(2):
        asyncio.run(stream.serve(cast(Channel, channel)))
    assert channel.keys == [b"unanswered", b"other"]
