"""Tests that read-only calls are retried after a lost response, so that readers do not notice a leader crash."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from google.protobuf.message import Message

import quorate
from quorate.client.etcd.errors import OutcomeUnknown
from tests.support.deadlines import scaled

M = TypeVar("M", bound=Message)


async def run_all_reads(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        etcd = client._context.etcd
        call, lost = etcd.call, set[str]()
        current_read = ""

        async def drop_first_response(method: str, request: Message, response_type: type[M]) -> M:
            response = await call(method, request, response_type)
            if current_read not in lost:
                lost.add(current_read)
                raise OutcomeUnknown("the connection was lost")
            return response

        etcd.call = drop_first_response  # type: ignore[method-assign]
        reads = {
            "get": client.get("a"),
            "transaction": client.transaction().get("a"),
            "counter": client.counter("a").value(),
            "holders": client.lock("a").holders(),
            "leader": client.election("a").leader(),
            "barrier": client.barrier("a").wait(timeout=scaled(5)),
            "instances": client.service("a").instances(),
            "counts": client.queue("a").counts(),
            "dead letters": client.queue("a").dead_letters(),
        }
        for name, read in reads.items():
            current_read = name
            await read
        assert lost == {*reads}


def test_read_is_retried_after_lost_response(quorate_server: quorate.Server) -> None:
    asyncio.run(run_all_reads(quorate_server.address))
