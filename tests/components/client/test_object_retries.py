"""Tests what the objects client reports after a lost response, and callers' own idempotency keys."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import quorate
from quorate import crdt
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.objects.protocol.request_id import named_slot
from quorate.objects.protocol.slots import key_slot
from tests.support.deadlines import scaled
from tests.support.objects.http_api import RawHttpClient


class Overdrawn(quorate.ObjectError):
    pass


class Account(quorate.Object, allow_delete=True):
    balance: int = 0

    def add(self, amount: int, labels: frozenset[str] = frozenset()) -> int:
        if self.balance + amount < 0:
            raise Overdrawn
        self.balance += amount
        return self.balance

    def charge(self, *, idempotency_key: str) -> str:
        self.balance -= 1
        return idempotency_key


class Visits(quorate.EventualObject):
    count: crdt.Counter

    def visit(self) -> None:
        self.count.increment()


@quorate.transaction
async def refund(t: quorate.Transaction, account: str, amount: int) -> int:
    return (await t.get(Account, account)).add(amount)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Account, Visits, refund]) as server:
        yield server


def rejection(status: int, code: str, **fields: object) -> ClientResponse:
    return ClientResponse(status, {}, json.dumps({"code": code, "detail": "rejected", **fields}).encode())


def intercept(monkeypatch: pytest.MonkeyPatch, *steps: ClientResponse | None) -> list[str]:
    """Answer writes with these responses, and return their ids. `None` executes a write and loses its response."""
    send, ids = HttpClient.request, list[str]()

    async def request(
        node: HttpClient, method: str, path: str, headers: Mapping[str, str], body: bytes = b"", *_: object
    ) -> ClientResponse:
        if method != "GET":
            ids.append(headers.get("idempotency-key") or headers["quorate-request-id"])
            if len(ids) <= len(steps):
                if (response := steps[len(ids) - 1]) is not None:
                    return response
                await send(node, method, path, headers, body)
                raise ConnectionResetError
        return await send(node, method, path, headers, body)

    monkeypatch.setattr(HttpClient, "request", request)
    return ids


@pytest.mark.parametrize(
    "code", ["not_found", "unauthorized", "invalid", "too_large", "failed", "conflict", "object_error", "unavailable"]
)
def test_rejected_retry_does_not_hide_the_result(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    ids = intercept(monkeypatch, None, rejection(400, code, shard=1))
    with quorate.Objects(server.objects) as bank:
        assert bank.run(refund, code, 5) == 5
    assert ids == ids[:1] * 3


def test_outcome_is_unknown_unless_the_error_is_recorded(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, quorate.Objects(server.objects) as bank, pytest.raises(Overdrawn):
        intercept(patch, None)
        bank.call(Account.add, "poor", -1)
    intercept(monkeypatch, None, *[rejection(404, "not_found")] * 100)
    with quorate.Objects(server.objects, timeout=0.5) as bank:
        with pytest.raises(quorate.OutcomeUnknown):
            bank.run(refund, "unknown", 5)
        with pytest.raises(quorate.OutcomeUnknown):
            bank.run(refund, "unknown", 5, idempotency_key="delivered-before")


def test_version_mismatch_of_the_first_attempt_is_a_refusal(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = intercept(monkeypatch, rejection(409, "version_mismatch"))
    with quorate.Objects(server.objects) as bank, pytest.raises(quorate.VersionMismatch) as raised:
        bank.call(Account.add, "mismatch", 1)
    assert isinstance(raised.value, quorate.Refused) and len(ids) == 1


def test_own_error_may_have_the_name_of_a_built_in_one() -> None:
    class ObjectNotFound(quorate.ObjectError):
        pass

    class Shelf(quorate.Object):
        def take(self) -> None:
            raise ObjectNotFound

    with (
        quorate.Server(objects=[Shelf]) as server,
        quorate.Objects(server.objects) as shop,
        pytest.raises(ObjectNotFound),
    ):
        shop.call(Shelf.take, "a")


def test_primary_changes_while_no_attempt_was_executed(server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = intercept(monkeypatch, rejection(503, "unavailable", shard=1))
    with quorate.Objects(server.objects) as bank:
        assert bank.run(refund, "moved", 5) == 5
    assert named_slot(ids[0]) == key_slot("moved") != named_slot(ids[1])


def test_eventual_write_avoids_a_proxy_whose_node_is_down(server: quorate.Server) -> None:
    class BadGateway(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            self.transport = transport

        def data_received(self, data: bytes) -> None:
            self.transport.write(b"HTTP/1.1 502 Bad Gateway\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            self.transport.close()

    async def visit() -> None:
        async with (
            await asyncio.get_running_loop().create_server(BadGateway, "127.0.0.1", 0) as proxy,
            quorate.AsyncObjects(f"127.0.0.1:{proxy.sockets[0].getsockname()[1]},{server.objects}") as client,
        ):
            await client.call(Visits.visit, "proxied")

    asyncio.run(visit())


def test_write_in_flight_at_close_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    was_sent = threading.Event()

    async def hang(*request: Any) -> None:
        was_sent.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(HttpClient, "request", hang)
    with ThreadPoolExecutor(1) as pool, quorate.Objects("127.0.0.1:1", timeout=scaled(60)) as bank:
        call = pool.submit(bank.call, Account.add, "closed", 1)
        assert was_sent.wait(scaled(60))
    assert isinstance(call.exception(), quorate.OutcomeUnknown)


def test_own_key_takes_effect_once_across_clients(server: quorate.Server) -> None:
    async def redeliver() -> None:
        async with quorate.AsyncObjects(server.objects) as bank:
            assert await bank.call(Account.add, "own", amount=1, idempotency_key="call") == 1
            assert await bank.run(refund, amount=2, account="own", idempotency_key="run") == 3
            assert await bank.with_options(idempotency_key="run").run(refund, "own", 2) == 3
            await bank.delete(Account, "own", idempotency_key="delete")

    with quorate.Objects(server.objects) as bank:
        bank.delete(Account, "own", idempotency_key="delete")
        assert bank.call(Account.add, "own", 1, idempotency_key="call") == 1
        assert bank.run(refund, "own", 2, idempotency_key="run") == 3
        asyncio.run(redeliver())
        with pytest.raises(
            quorate.InvalidCommand, match=r"already used for a different request\. The first call took effect"
        ):
            bank.run(refund, "own", 9, idempotency_key="run")
        assert bank.get(Account, "own").balance == 3


def test_own_key_does_not_depend_on_the_order_of_a_set(server: quorate.Server) -> None:
    pairs = (("a", str(number)) for number in range(1_000))
    labels = next(pair for pair in pairs if [*frozenset(pair)] != [*frozenset(pair[::-1])])
    with quorate.Objects(server.objects) as bank:
        for order in (labels, labels[::-1]):
            assert bank.call(Account.add, "set", 1, frozenset(order), idempotency_key="set") == 1


def test_parameter_named_idempotency_key_belongs_to_the_method(server: quorate.Server) -> None:
    with quorate.Objects(server.objects) as bank:
        for _ in range(2):
            assert bank.call(Account.charge, "twice", idempotency_key="a") == "a"
            assert bank.with_options(idempotency_key="b").call(Account.charge, "once", idempotency_key="a") == "a"
        assert [bank.get(Account, key).balance for key in ("twice", "once")] == [-2, -1]


def test_own_key_that_cannot_be_enforced_is_rejected(server: quorate.Server) -> None:
    keys: list[Any] = ["", " a", '"a"', "a\r\nb: c", "é", "a" * 256, 17]
    with quorate.Objects(server.objects) as bank:
        for key in keys:
            with pytest.raises(quorate.InvalidCommand, match="idempotency_key"):
                bank.call(Account.add, "invalid", 1, idempotency_key=key)
        with pytest.raises(quorate.InvalidCommand, match="cannot recognize a retry"):
            bank.call(Visits.visit, "home", idempotency_key="a")


@pytest.mark.parametrize("error", ["DiskFull", "OutOfDescriptors"])
def test_storage_shortage_ends_the_retries_unless_the_outcome_is_in_doubt(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch, error: str
) -> None:
    monkeypatch.setattr("quorate.net.http1.failover.FULL_DISK_RETRY_S", 0.001)
    refusals = [rejection(503, "unavailable", error=error)] * 4
    with quorate.Objects(server.objects) as bank:
        with monkeypatch.context() as patch, pytest.raises(quorate.Unavailable):
            intercept(patch, *refusals)
            bank.call(Account.add, error, 1)
        with monkeypatch.context() as patch:
            intercept(patch, refusals[0])
            assert bank.call(Account.add, error, 1) == 1
        intercept(monkeypatch, None, *refusals)
        assert bank.call(Account.add, error, 1) == 2


def test_timeout_of_the_last_attempt_does_not_hide_the_cause(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = [rejection(503, "unavailable", detail="not executed: the request timed out")] * 1000
    intercept(monkeypatch, rejection(503, "unavailable", detail="too many commands are queued"), *timeouts)
    with quorate.Objects(server.objects, timeout=3) as bank, pytest.raises(quorate.Unavailable, match="queued"):
        bank.call(Account.add, "late", 1)


@pytest.mark.parametrize("key", ["4006381333931-20270101", "0000000000001-abcdefgh~7", "key1:a", "x" * 255])
def test_own_key_is_opaque(server: quorate.Server, key: str) -> None:
    with quorate.Objects(server.objects) as bank:
        assert [bank.run(refund, key, 1, idempotency_key=key) for _ in range(2)] == [1, 1]


def test_keys_and_request_ids_have_separate_namespaces(server: quorate.Server) -> None:
    http, key = RawHttpClient(server.objects), f"{time.time_ns() // 1_000_000}-abcdefgh"

    def add(**headers: str) -> Any:
        status, body, _ = http.request("POST", "/account/names/add", '{"amount": 1}', **headers)
        return body if status == 200 else body["code"]

    for _ in range(2):
        assert [add(idempotency_key=key), add(quorate_request_id=key), add(idempotency_key=f'{key}"')] == [1, 2, 3]
    assert add(idempotency_key=f'"{key}"') == 1
    assert add(quorate_request_id="0000000000001-abcdefgh") == "too_old"
    assert add(quorate_request_id=f"key0:{key}") == add(idempotency_key=key, quorate_request_id=key) == "invalid"
    assert add(idempotency_key="") == add(quorate_retry_failed="1") == "invalid"
    assert add(idempotency_key=key, quorate_retry_failed="true") == "invalid"


@pytest.mark.parametrize("key", ["failed-call", "failed-run"])
def test_error_is_replayed_until_it_is_superseded(server: quorate.Server, key: str) -> None:
    def withdraw(retry_failed: bool) -> int:
        if key == "failed-call":
            return bank.call(Account.add, key, -1, idempotency_key=key, retry_failed=retry_failed)
        return bank.with_options(idempotency_key=key, retry_failed=retry_failed).run(refund, key, -1)

    with quorate.Objects(server.objects) as bank:
        for retry_failed in (True, False, True, False):
            with pytest.raises(Overdrawn) as caught:
                withdraw(retry_failed)
            assert caught.value.replayed == ("replayed" in str(caught.value)) == (not retry_failed)
            assert caught.value.args == ()
        bank.call(Account.add, key, 10)
        with pytest.raises(quorate.InvalidCommand, match="different request"):
            bank.call(Account.add, key, -2, idempotency_key=key, retry_failed=True)
        with pytest.raises(quorate.InvalidCommand, match="needs a key"):
            bank.call(Account.add, key, -2, idempotency_key=None, retry_failed=True)
        with ThreadPoolExecutor(4) as pool:
            assert {*pool.map(withdraw, [True] * 8), withdraw(False)} == {9}
        assert bank.get(Account, key).balance == 9
