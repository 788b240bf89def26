"""Tests that a late response to an earlier attempt of a request is not taken for the response to the current one."""

from __future__ import annotations

import asyncio
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.objects.protocol.messages import Call
from quorate.services.objects.execution.result import RequestResult, refused, unavailable
from quorate.services.objects.routing.leader_forwarder import LeaderForwarder
from quorate.services.objects.routing.messages import ForwardResponse, ReleaseObjects, ShardResponse, Vote
from quorate.services.objects.routing.shard_client import RequestLost, ShardClient
from tests.support.objects_cluster import APPLES
from tests.support.zookeeper.frontend_cluster import on_simulated_loop


class Router:
    """The `RouterHost`, `ShardLocator` and `PeerMessenger` of a node that leads no shard."""

    node_id, is_all_local = 0, True
    map = SimpleNamespace(version=0)

    def __init__(self) -> None:
        self.random, self.leader = Random(0), 1
        self.listeners: list[Any] = []
        self.sent: list[Any] = []
        self.find_leader = self.known_leader = lambda _: self.leader
        self.is_reachable = lambda _: True
        self.is_dropped = self.query = lambda _: False
        self.send = lambda _, message: self.sent.append(message)
        self.now_ms = lambda: int(asyncio.get_running_loop().time() * 1000)

    def change_leader(self) -> None:
        self.leader += 1
        for listener in self.listeners:
            listener(0)


@pytest.mark.parametrize("round_trip_s", [0.8, 1.5, 3])
def test_call_succeeds_if_the_round_trip_to_the_leader_exceeds_the_resend_interval(round_trip_s: float) -> None:
    async def scenario() -> None:
        router: Any = Router()
        forwarder, results = LeaderForwarder(router, router, router), list[RequestResult]()
        router.is_leading = lambda _: False
        router.send = lambda _, request: asyncio.get_running_loop().call_later(
            round_trip_s, forwarder.on_response, ForwardResponse(request.call_id, b"1", None, 0, request.attempt)
        )
        forwarder.submit(APPLES, Call("add", b"{}", "request-id"), 10, results.append)
        while not results:
            await asyncio.sleep(0.05)
            forwarder.tick(router.now_ms())
        assert results[0].problem is None

    on_simulated_loop(scenario)


def test_call_with_an_unanswered_attempt_has_an_unknown_outcome() -> None:
    """One of two attempts may have been executed, however often the other one is reported to have failed."""

    async def scenario() -> None:
        for answered, failures in product((0, 1), product((refused(), unavailable("overloaded")), repeat=2)):
            router: Any = Router()
            forwarder, results = LeaderForwarder(router, router, router), list[RequestResult]()
            forwarder.submit(APPLES, Call("add", b"{}", "request-id"), 1, results.append)
            router.change_leader()
            request = router.sent[answered]
            for failure in failures:
                forwarder.on_response(ForwardResponse(request.call_id, b"", failure.problem, 0, request.attempt))
            assert answered == 1 or not results
            await asyncio.sleep(2)
            assert [result.problem and result.problem.code for result in results] == ["unknown"]

    on_simulated_loop(scenario)


def test_late_responses_neither_complete_nor_repeat_a_request_that_must_run_once() -> None:
    async def scenario() -> None:
        router: Any = Router()
        late: list[ShardResponse] = []
        first_process, second_process = ShardClient(router, router, router), ShardClient(router, router, router)
        for client in (first_process, first_process, second_process):
            router.sent.clear()
            request = asyncio.create_task(client.request(0, ReleaseObjects(1), resend=False))
            await asyncio.sleep(0.001)
            former_leader, call_id = router.leader, router.sent[0].call_id
            refusal = ShardResponse(call_id, None, was_refused=True)
            client.on_response(former_leader, refusal)
            router.change_leader()
            await asyncio.sleep(0.001)
            client.on_response(former_leader, refusal)
            for response in late:
                client.on_response(router.leader, response)
            with pytest.raises(RequestLost):
                await asyncio.wait_for(request, 60)
            assert len(router.sent) == 2
            late += [refusal, ShardResponse(call_id, Vote())]

    on_simulated_loop(scenario)
