"""Tests that a claim is withdrawn from a wait queue even if the server rejects the first attempt."""

from __future__ import annotations

import asyncio
from random import Random

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotExecuted
from quorate.client.recipes.wait_queue import Claim
from quorate.client.shared.session import open_session
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest, DeleteRangeResponse, RangeRequest


class FullDiskClient(EtcdClient):
    """A client whose first delete is rejected, as if the server's disk were full."""

    rejections_left = 1

    async def delete_range(self, request: DeleteRangeRequest) -> DeleteRangeResponse:
        if self.rejections_left:
            self.rejections_left -= 1
            raise NotExecuted("no space", EtcdError.NO_SPACE)
        return await super().delete_range(request)


def test_withdraw_retries_rejected_delete(address: str) -> None:
    async def main() -> None:
        async with FullDiskClient([address], Random()) as etcd:
            session = await open_session(etcd, 60, b"me", 10)
            claim = Claim(etcd, session, b"full/1", b"full/", 1)
            assert await claim.enqueue(b"me")
            await claim.withdraw()
            assert not (await etcd.range(RangeRequest(key=b"full/1"))).kvs
            await session.close()

    asyncio.run(main())
