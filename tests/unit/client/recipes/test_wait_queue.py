"""A place in a line is given up, whatever the server says to it."""

from __future__ import annotations

import asyncio
from random import Random

from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotDone
from quorate.client.recipes.wait_queue import Claim
from quorate.client.shared.session import open_session
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import DeleteRangeRequest, DeleteRangeResponse, RangeRequest


class Full(EtcdClient):
    """The first deletion is refused, as by a server without room on its disk."""

    refusals = 1

    async def delete_range(self, request: DeleteRangeRequest) -> DeleteRangeResponse:
        if self.refusals:
            self.refusals -= 1
            raise NotDone("no room", EtcdError.NO_SPACE)
        return await super().delete_range(request)


def test_a_refused_deletion_is_tried_again(address: str) -> None:
    async def main() -> None:
        async with Full([address], Random()) as etcd:
            session = await open_session(etcd, 60, b"me", 10)
            claim = Claim(etcd, session, b"full/1", b"full/", 1)
            assert await claim.enter(b"me")
            await claim.leave()
            assert not (await etcd.range(RangeRequest(key=b"full/1"))).kvs
            await session.close()

    asyncio.run(main())
