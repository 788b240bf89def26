"""What only reads is asked again where its answer was lost: a leader that dies is no error of whoever looks."""

from __future__ import annotations

import asyncio
from typing import TypeVar

import quorate
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.wire.etcd.protobuf import Message

M = TypeVar("M", bound=Message)


async def look_at_everything(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        etcd = client._core.etcd
        call, lost = etcd.call, set[str]()
        looking = ""

        async def lose_the_first(method: str, request: Message, kind: type[M]) -> M:
            answer = await call(method, request, kind)
            if looking not in lost:
                lost.add(looking)
                raise OutcomeUnknown("the connection was lost")
            return answer

        etcd.call = lose_the_first  # type: ignore[method-assign]
        looks = {
            "get": client.get("a"),
            "transaction": client.transaction().get("a"),
            "counter": client.counter("a").value(),
            "holders": client.lock("a").holders(),
            "leader": client.election("a").leader(),
            "barrier": client.barrier("a").wait(timeout=5),
            "instances": client.service("a").instances(),
            "counts": client.queue("a").counts(),
            "dead letters": client.queue("a").dead_letters(),
        }
        for name, look in looks.items():
            looking = name
            await look
        assert lost == {*looks}


def test_a_read_whose_answer_was_lost_is_asked_again(quorate_server: quorate.Server) -> None:
    asyncio.run(look_at_everything(quorate_server.address))
