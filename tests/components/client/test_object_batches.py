"""Tests that concurrent requests of the objects client share HTTP requests, and behave as they do one at a time."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import httpx
import pytest

import quorate
from quorate.crdt.context import CausalContext
from quorate.net.http1.batch import BATCH_PATH
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.objects.protocol.causal_token import ClientToken
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.objects.http import batches
from tests.support.deadlines import scaled

RELEASED = threading.Event()


class Account(quorate.Object):
    balance: int = 0
    text: str = ""

    def add(self, amount: int, text: str = "", repeats: int = 1) -> int:
        if amount < 0:
            raise quorate.ObjectError("negative\n")
        self.balance, self.text = self.balance + amount, text * repeats
        return self.balance

    def _reset(self) -> None:
        self.balance = 0


class Vault(quorate.Object, allow_read=False):
    pin: str = ""


@quorate.transaction
async def deposit(t: quorate.Transaction, key: str, is_slow: bool = False) -> int:
    if is_slow:
        await asyncio.to_thread(RELEASED.wait, 60)
    return (await t.get(Account, key)).add(1)


@pytest.fixture
def server() -> Iterator[quorate.Server]:
    RELEASED.clear()
    with quorate.Server(objects=[Account, Vault, deposit]) as server:
        yield server


class Network:
    """Counts batches, and can lose their responses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.batch_count = 0
        self.failure: ClientResponse | OSError | None = None
        send = HttpClient.request

        async def request(node: HttpClient, method: str, path: str, *args: Any) -> ClientResponse:
            self.batch_count += path == BATCH_PATH
            if path != BATCH_PATH or self.failure is None:
                return await send(node, method, path, *args)
            await send(node, method, path, *args[:2])
            if isinstance(self.failure, OSError):
                raise self.failure
            return self.failure

        monkeypatch.setattr(HttpClient, "request", request)


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    return Network(monkeypatch)


def run(server: quorate.Server, scenario: Callable[[quorate.AsyncObjects], Coroutine[Any, Any, Any]]) -> Any:
    async def main() -> Any:
        async with quorate.AsyncObjects(server.objects, timeout=scaled(60)) as bank:
            return await scenario(bank)

    return asyncio.run(main())


@pytest.mark.integration
def test_batched_requests_have_the_results_of_single_ones(server: quorate.Server, network: Network) -> None:
    async def session(bank: quorate.AsyncObjects, key: str, number: int) -> list[object]:
        outcomes: list[object] = []
        for request in (
            bank.call(Account.add, key, number - 1, '"\n\\é', 100_000 if number % 9 == 2 else 1),
            bank.get(Account, key, consistency="session"),
            bank.run(deposit, key, idempotency_key=key.encode().hex()),
            bank.run(deposit, key, idempotency_key=key.encode().hex()),
            bank.call(Account._reset, key),
            bank.get(Vault, key),
        ):
            try:
                result = await request
                outcomes.append((vars(result), result.revision > 0) if isinstance(result, Account) else result)
            except (quorate.QuorateError, quorate.ObjectError) as error:
                outcomes.append(repr(error))
        return outcomes

    async def scenario(bank: quorate.AsyncObjects) -> None:
        expected = [await session(bank, f"a/?é {number}", number) for number in range(40)]
        assert not network.batch_count
        assert await asyncio.gather(*[session(bank, f"b/?é {number}", number) for number in range(40)]) == expected
        assert network.batch_count

    run(server, scenario)


def test_slow_and_cancelled_requests_do_not_hold_up_their_batch(server: quorate.Server, network: Network) -> None:
    async def scenario(bank: quorate.AsyncObjects) -> None:
        tasks = [asyncio.create_task(bank.run(deposit, key, key == "slow")) for key in ("a", "slow", "b", "cancelled")]
        await asyncio.sleep(0)
        tasks.pop().cancel()
        assert await tasks[2] == 1 and not tasks[1].done()
        RELEASED.set()
        assert await asyncio.gather(*tasks) == [1, 1, 1] and network.batch_count == 1
        assert (await bank.get(Account, "cancelled")).balance == 0

    run(server, scenario)


@pytest.mark.parametrize("cancelled_count", [1, 2])
def test_late_response_to_a_cancelled_request_reaches_no_other_caller(
    server: quorate.Server, network: Network, cancelled_count: int
) -> None:
    """redis/redis-py#2624: after a sent request was cancelled, each caller got the previous caller's response."""

    async def scenario(bank: quorate.AsyncObjects) -> None:
        for number in range(4):
            await bank.call(Account.add, str(number), 10 * number)
        tasks = [asyncio.create_task(bank.run(deposit, str(number), number in (1, 2))) for number in range(4)]
        assert [await tasks[0], await tasks[3], network.batch_count] == [1, 31, 1]
        assert all(task.cancel() for task in tasks[1 : 1 + cancelled_count])
        await asyncio.wait([tasks[1]])
        RELEASED.set()
        assert cancelled_count == 2 or await tasks[2] == 21
        amounts = [*range(100, 108)]
        assert await asyncio.gather(*[bank.call(Account.add, str(amount), amount) for amount in amounts]) == amounts

    run(server, scenario)


@pytest.mark.parametrize("failure", [None, ConnectionResetError(), *(ClientResponse(n, {}, b"") for n in (200, 502))])
def test_calls_take_effect_once_if_their_batch_is_refused_or_its_response_is_lost(
    server: quorate.Server, network: Network, monkeypatch: pytest.MonkeyPatch, failure: Any
) -> None:
    network.failure = failure
    if failure is None:
        monkeypatch.setattr(batches, "MAX_IN_FLIGHT", 1)

    async def scenario(bank: quorate.AsyncObjects) -> None:
        assert sorted(await asyncio.gather(*[bank.call(Account.add, "a", 1) for _ in range(5)])) == [1, 2, 3, 4, 5]
        assert network.batch_count == 1

    run(server, scenario)


@pytest.mark.integration
def test_invalid_batch_executes_nothing(server: quorate.Server) -> None:
    valid = ["POST", "/account/a/add", "", '{"amount": 1}']
    routes = "POST /-/batch", "GET /-/tasks", "GET /account", "GET /account/a?x", "GET /account/\n", "DELETE /account/a"
    with httpx.Client(base_url=server.objects) as http:
        for body in [], {}, [valid] * 33, *([valid, [*route.split(" "), "", ""]] for route in routes):
            assert http.post(BATCH_PATH, json=body).status_code == 400, body
        for header in {"accept": "text/event-stream"}, {"idempotency-key": "k"}, {"content-type": "text/plain"}:
            assert http.post(BATCH_PATH, json=[valid], headers=header).status_code in (400, 415)
        [[index, status, _, balance]] = json.loads(http.post(BATCH_PATH, json=[valid]).text)
    assert (index, status, balance) == (0, 200, 1)


def test_batch_that_waits_for_a_connection_is_not_sent_if_its_callers_give_up(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.net.http1.client.MAX_CONNECTIONS", 1)

    async def scenario(bank: quorate.AsyncObjects) -> None:
        first, *others = [asyncio.create_task(bank.call(Account.add, "a", 1)) for _ in range(3)]
        for _ in range(3):
            await asyncio.sleep(0)
        for task in others:
            task.cancel()
        assert [await first, await bank.call(Account.add, "a", 1)] == [1, 2]

    run(server, scenario)


def test_client_survives_the_cancellation_of_all_tasks(server: quorate.Server) -> None:
    async def scenario(bank: quorate.AsyncObjects) -> None:
        reads = asyncio.gather(*[bank.get(Account, "a") for _ in range(3)], return_exceptions=True)
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await reads
        await asyncio.wait_for(asyncio.gather(*[bank.get(Account, "a") for _ in range(3)]), scaled(60))

    run(server, scenario)


def test_only_part_of_a_burst_is_batched(
    server: quorate.Server, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.client.objects.batcher.MAX_BATCHED_PER_NODE", 32)

    async def scenario(bank: quorate.AsyncObjects) -> None:
        for count in 1, 2:
            await asyncio.gather(*[bank.get(Account, "a") for _ in range(40)])
            assert network.batch_count == count

    run(server, scenario)


def test_request_that_nothing_joins_is_not_sent_as_a_batch(server: quorate.Server, network: Network) -> None:
    async def scenario(bank: quorate.AsyncObjects) -> None:
        # The first request of a burst leaves at once, unless the previous burst had a batch.
        for size, batch_count in (1, 0), (2, 0), (5, 1), (1, 1), (1, 1):
            await asyncio.gather(*[bank.get(Account, "a") for _ in range(size)])
            assert network.batch_count == batch_count

    run(server, scenario)


def test_batching_pauses_after_a_refusal(
    server: quorate.Server, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.client.objects.batcher.REFUSAL_PAUSE_S", 3600)
    network.failure = ClientResponse(403, {}, b"")

    async def scenario(bank: quorate.AsyncObjects) -> None:
        for _ in range(3):
            await asyncio.gather(*[bank.get(Account, "a") for _ in range(5)])
            assert network.batch_count == 1

    run(server, scenario)


def test_retries_cannot_leave_the_test_server(server: quorate.Server) -> None:
    """It must not advertise the default port, on which a development server may be listening."""
    assert dict(server._make_config().advertised_addresses(["objects"])) == {"objects": server.objects.split("//")[1]}


def test_batch_cannot_multiply_the_work_for_a_large_token(server: quorate.Server) -> None:
    contexts = tuple(SlotContext(2 * n, 2 * n + 1, CausalContext({"a": (0, 1), "b": (0, 1)})) for n in range(2_048))
    with httpx.Client(base_url=server.objects, timeout=scaled(60)) as http:
        for count, status in (20, 200), (len(contexts), 429):
            headers = {"quorate-token": str(ClientToken(contexts=contexts[:count]))}
            body = [["POST", "/account/a/add", "", '{"amount": 1}']] * 32
            assert http.post(BATCH_PATH, json=body, headers=headers).status_code == status
