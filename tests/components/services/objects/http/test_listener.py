"""Tests for the HTTP API of the objects service, used both directly and through `quorate.Objects`."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

import quorate
from quorate.objects.protocol.request_id import make_request_id
from quorate.services.objects.execution.read_gate import ReadGate
from quorate.services.objects.http.gathering import RequestGatherer
from tests.support.deadlines import scaled
from tests.support.objects.http_api import Empty, Jar, RawHttpClient


class Note(quorate.Object, allow_delete=True):
    """An object with a required field, which must be created explicitly."""

    text: str


@quorate.transaction
async def pour(t: quorate.Transaction, source: str, target: str, count: int) -> dict[str, int]:
    jars = [await t.get(Jar, source), await t.get(Jar, target)]
    jars[0].take(count)
    jars[1].put(count)
    return {jar.key: jar.cookies for jar in jars}


@quorate.transaction
async def write(t: quorate.Transaction, key: str, text: str) -> None:
    await t.create(Note, key, text=text)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Jar, Note, pour, write], capture_outbound=False) as server:
        yield server


@pytest.fixture
def client(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as client:
        yield client


@pytest.fixture
def raw_client(server: quorate.Server) -> RawHttpClient:
    return RawHttpClient(server.objects)


@pytest.mark.parametrize(
    ("method", "path", "body", "headers", "status", "message"),
    [
        (
            "POST",
            "/jar/a/put",
            '{"count": "1"}',
            {},
            400,
            "Jar.put takes a JSON object with count: Expected `int`, got `str`",
        ),
        ("POST", "/jar/a/put", '{"count": 1', {}, 400, "Jar.put takes a JSON object with count: "),
        ("POST", "/jar/a/put", "[1]", {}, 400, "Expected `object`, got `array`"),
        (
            "POST",
            "/jar/a/putt",
            "{}",
            {},
            404,
            "Jar has no method putt; available: fill, notify, put, put_later, smash, swell, take",
        ),
        ("POST", "/jug/a/put", "{}", {}, 404, "there is no class jug; available: jar, note"),
        ("POST", "/purr", "{}", {}, 404, "there is no transaction purr; available: pour, write"),
        ("POST", "/jar/a", "{}", {}, 405, "POST /jar/a is not supported: use GET or HEAD or DELETE"),
        ("POST", "/jar//put", "{}", {}, 404, "an object of jar needs a key: /jar/KEY"),
        ("POST", "/jar/%ff/put", "{}", {}, 400, "percent-encoded bytes must be valid UTF-8"),
        ("POST", "/jar/a/put", "count=1", {"content_type": "text/plain"}, 415, "-H 'content-type: application/json'"),
        (
            "POST",
            "/jar/a/put",
            '{"count":1}',
            {"host": "evil.example"},
            421,
            "add the name to objects.allowed_hosts",
        ),
        ("POST", "/jar/a/put", '{"count":1}', {"idempotency_key": "7" * 256}, 400, "1 to 255 printable ASCII"),
        (
            "POST",
            "/jar/a/put",
            '{"count":1}',
            {"quorate_timeout": "-1"},
            400,
            "quorate-timeout: -1: must be a number of seconds",
        ),
        ("POST", "/jar/a/smash", "{}", {}, 500, "Jar.smash raised RuntimeError; see the node's log"),
        ("POST", "/jar/a/fill", "{}", {}, 500, "produced a state that does not match the declared fields"),
        ("POST", "/jar/a/swell", "{}", {}, 413, "Jar.swell: the state would be"),
        ("PUT", "/jar/a", "{}", {}, 405, "PUT /jar/a is not supported: use GET or HEAD or DELETE"),
        ("GET", "/jar/a/put", None, {}, 405, "GET /jar/a/put is not supported: use POST"),
        ("GET", "/pour", None, {}, 405, "GET /pour is not supported: use POST"),
        ("GET", "/jar?limit=0", None, {}, 400, "limit=0: must be from 1 to 1000"),
        ("GET", f"/jar?limit={'9' * 5000}", None, {}, 400, "must be from 1 to 1000"),
        ("GET", "/jar?status=x", None, {}, 400, "`status`: GET /jar takes the query parameters after, limit"),
        ("GET", "/jar?limit=1&limit=2", None, {}, 400, "repeated query parameter `limit`"),
        ("GET", "/jar", '{"status": "x"}', {}, 400, "unexpected body"),
        ("GET", "/jar/a?stale", None, {}, 400, "GET /jar/a takes no query parameters"),
        ("GET", "/-/shards?x=1", None, {}, 400, "unknown query parameter `x`"),
        ("GET", "/-/tasks?state=failed&state=pending", None, {}, 400, "repeated query parameter `state`"),
        ("POST", "/-/tasks/1/retry", '{"delay": 1}', {}, 400, "this request takes no fields"),
        ("DELETE", "/-/tasks/1?dry_run=1", None, {}, 400, "unknown query parameter `dry_run`"),
        ("DELETE", "/jar/a?revision=1", None, {}, 400, "unknown query parameter `revision`"),
        ("DELETE", "/jar/a", '{"revision": 1}', {}, 400, "unexpected body"),
        ("DELETE", "/jar/a", None, {"if_match": '"1"'}, 400, "conditional writes are not supported"),
        ("POST", "/jar/a/put?count=2", '{"count":1}', {}, 400, "send its input as a JSON object in the body"),
        ("POST", "/jar/a/put", '{"count":1,"c\\u006funt":2}', {}, 400, "`count` more than once"),
        ("POST", "/write", '{"key":"a","key":"b","text":""}', {}, 400, "`key` more than once"),
        ("POST", "/jar/a/put", '{"count":1}', {"quorate_timout": "1"}, 400, "quorate-timout: unknown header"),
        ("POST", "/jar/a/put", '{"count":1}', {"quorate_consistency": "weak"}, 400, "must be one of strong"),
        ("GET", "/jar/a", None, {"quorate_consistency": "eventual; max-age=1"}, 400, "eventual takes no options"),
        ("GET", "/jar/a", None, {"quorate_require_leader": "1"}, 400, "must be true or false"),
        ("GET", "/note/a", None, {}, 404, "Note a"),
        (
            "GET",
            "/jar/a",
            None,
            {"quorate_consistency": "weak"},
            400,
            "weak: must be one of strong, bounded, session, eventual",
        ),
        ("GET", "/jar/a", None, {"quorate_consistency": "bounded"}, 400, "bounded needs a maximum age"),
        (
            "GET",
            "/jar/a",
            None,
            {"quorate_token": "x"},
            400,
            "quorate-token: x: must be the token from a previous response",
        ),
    ],
)
def test_invalid_request_gets_a_helpful_error_and_changes_nothing(
    raw_client: RawHttpClient,
    method: str,
    path: str,
    body: str | None,
    headers: dict[str, str],
    status: int,
    message: str,
) -> None:
    actual_status, problem, response_headers = raw_client.request(method, path, body, **headers)
    assert message in problem["detail"]
    assert (actual_status, problem["status"], response_headers["content-type"]) == (
        status,
        status,
        "application/problem+json",
    )
    assert raw_client.request("GET", "/jar/a")[1] == {"cookies": 0}


def test_object_error_keeps_its_class_and_arguments(raw_client: RawHttpClient, client: quorate.Objects) -> None:
    status, problem, _ = raw_client.request("POST", "/jar/empty/take", '{"count": 2}')
    assert (status, problem["title"], problem["error"]) == (409, "The jar has too few cookies.", "Empty")
    assert (problem["code"], problem["arguments"]) == ("object_error", ["empty", 2])
    with pytest.raises(Empty) as caught:
        client.call(Jar.take, "empty", 2)
    assert caught.value.wanted == 2


def test_repeating_a_request_takes_effect_once(raw_client: RawHttpClient) -> None:
    key = make_request_id(_now_ms(), 4711)
    responses = [raw_client.request("POST", "/jar/once/put", '{"count": 3}', idempotency_key=key)[1] for _ in range(3)]
    assert responses == [3, 3, 3]
    key = make_request_id(_now_ms(), 4712)
    body = '{"source": "once", "target": "more", "count": 1}'
    poured = [raw_client.request("POST", "/pour", body, idempotency_key=key)[1] for _ in range(3)]
    assert poured == [{"once": 2, "more": 1}] * 3


def test_idempotency_key_of_another_request_is_rejected(raw_client: RawHttpClient) -> None:
    key = make_request_id(_now_ms(), 4713)
    assert raw_client.request("POST", "/jar/mine/put", '{"count": 3}', idempotency_key=key)[1] == 3
    others = [("/jar/yours/put", '{"count": 3}'), ("/jar/mine/put", '{"count": 4}'), ("/write", '{"key":"","text":""}')]
    for path, body in others:
        status, problem, _ = raw_client.request("POST", path, body, idempotency_key=key)
        assert (status, problem["error"]) == (400, "RequestReused")
    assert raw_client.request("DELETE", "/jar/mine", idempotency_key=key)[0] == 400
    assert raw_client.request("GET", "/jar/mine")[1] == {"cookies": 3}


def test_response_reports_its_consistency_level(raw_client: RawHttpClient) -> None:
    token = raw_client.request("POST", "/jar/fresh/put", '{"count": 1}')[2]["quorate-token"]
    levels = {}
    for level in ("strong", "bounded; max-age=5", "session", "eventual"):
        _, state, headers = raw_client.request("GET", "/jar/fresh", quorate_consistency=level, quorate_token=token)
        assert state == {"cookies": 1}
        assert int(headers["quorate-token"]) >= int(token)
        levels[level] = headers["quorate-consistency"].partition(";")[0]
    assert levels == {"strong": "strong", "bounded; max-age=5": "bounded", "session": "session", "eventual": "eventual"}


def test_object_listing_is_paginated(raw_client: RawHttpClient, client: quorate.Objects) -> None:
    keys = ["a/b", "c", "d?e", "ü"]
    for key in keys:
        client.run(write, key, f"of {key}")
    with pytest.raises(quorate.ObjectExists, match="Note c"):
        client.run(write, "c", "again")
    listed, path = [], "/note?limit=3"
    while path:
        page = raw_client.request("GET", path)[1]
        listed += [(item["key"], item["state"]["text"]) for item in page["objects"]]
        path = page["next"]
    assert listed == [(key, f"of {key}") for key in keys]
    assert [(note.key, note.text) for note in client.list(Note)] == listed
    for key in keys:
        client.delete(Note, key)
    assert not [*client.list(Note)]
    with pytest.raises(quorate.ObjectNotFound, match="Note c"):
        client.get(Note, "c")


@pytest.mark.integration
def test_page_of_large_objects_ends_early(raw_client: RawHttpClient, client: quorate.Objects) -> None:
    keys = [f"large{number}" for number in range(7)]
    for key in keys:
        client.run(write, key, "x" * 900_000)
    assert len(raw_client.request("GET", "/note")[1]["objects"]) == 5
    assert [note.key for note in client.list(Note)] == keys
    for key in keys:
        client.delete(Note, key)


def test_listing_respects_the_request_timeout(
    server: quorate.Server, raw_client: RawHttpClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ReadGate, "wait", lambda gate, read_options: asyncio.sleep(0))
    start_s = time.monotonic()
    status, problem, _ = raw_client.request("GET", "/jar", quorate_timeout="0.1")
    assert (status, problem["code"]) == (503, "unavailable") and time.monotonic() - start_s < 5


def test_only_requests_that_need_consensus_are_gathered(
    client: quorate.Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[asyncio.Future[None]] = []

    def hold(_gatherer: RequestGatherer, _caller: object) -> asyncio.Future[None]:
        loop = asyncio.get_running_loop()
        turns.append(loop.create_future())
        loop.call_later(0.001, turns[-1].set_result, None)
        return turns[-1]

    monkeypatch.setattr(RequestGatherer, "add", hold)
    assert client.call(Jar.put, "gathered", 3) == 3
    assert client.run(pour, "gathered", "gathered too", 1) == {"gathered": 2, "gathered too": 1}
    assert client.get(Jar, "gathered").cookies == client.get(Jar, "gathered", consistency="eventual").cookies == 2
    assert [turn.done() for turn in turns] == [True] * 3


def test_web_page_and_openapi_document_are_served(raw_client: RawHttpClient) -> None:
    status, page, _ = raw_client.request("GET", "/")
    assert status == 200
    assert "/-/page.js" in page
    assert raw_client.request("GET", "/-/page.js")[0] == raw_client.request("GET", "/-/style.css")[0] == 200
    api = raw_client.request("GET", "/openapi.json")[1]
    assert (api["openapi"], api["components"]["schemas"]["Jar"]["description"]) == ("3.1.0", "Holds cookies.")


def test_python_client_returns_typed_values_and_errors(client: quorate.Objects) -> None:
    assert client.call(Jar.put, "typed", count=3) == 3
    jar = client.call(Jar.take, "typed")
    assert isinstance(jar, Jar)
    assert jar.cookies == 2
    assert client.run(pour, "typed", "other", 2) == {"typed": 0, "other": 2}
    fetched = client.get(Jar, "other", max_age=1)
    assert fetched.cookies == 2
    assert fetched.revision == next(item.revision for item in client.list(Jar) if item.key == "other") > 0
    assert client.get(Jar, "untouched").revision == 0
    with pytest.raises(quorate.CallFailed, match=r"Jar\.smash raised RuntimeError"):
        client.call(Jar.smash, "other")
    with pytest.raises(quorate.InvalidCommand, match=r"Jar.put: missing a required argument: 'count'"):
        client.call(Jar.put, "other")  # type: ignore[call-overload]
    with pytest.raises(quorate.InvalidCommand, match=r"Expected `int`, got `str`"):
        client.call(Jar.put, "other", "many")  # type: ignore[call-overload]


def test_scheduled_call_is_executed(client: quorate.Objects) -> None:
    client.call(Jar.put_later, "slow", 5)
    never_set = threading.Event()
    while client.get(Jar, "slow").cookies < 5:
        never_set.wait(0.01)


def test_outbound_request_is_retried_with_the_same_idempotency_key(client: quorate.Objects) -> None:
    received: list[tuple[str | None, bytes]] = []
    done = threading.Event()

    class Receiver(BaseHTTPRequestHandler):
        """Records each request, and responds with 503 to the first and 200 to the rest."""

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            received.append((self.headers["idempotency-key"], body))
            self.send_response(503 if len(received) == 1 else 200)
            self.end_headers()
            if len(received) == 2:
                done.set()

        def log_message(self, *_: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        client.call(Jar.notify, "loud", f"http://127.0.0.1:{server.server_port}/")
        assert done.wait(scaled(60))
        server.shutdown()
    assert received[0][0] is not None
    assert received == [(received[0][0], b'{"jar":"loud"}')] * 2


def test_async_client_runs_transactions_concurrently(server: quorate.Server) -> None:
    async def scenario() -> None:
        async with quorate.AsyncObjects(server.objects) as jars:
            await jars.call(Jar.put, "left", 50)
            await asyncio.gather(*(jars.run(pour, "left", "right", 1) for _ in range(20)))
            both = await asyncio.gather(jars.get(Jar, "left"), jars.get(Jar, "right"))
            assert [jar.cookies for jar in both] == [30, 20]
            assert [jar.key async for jar in jars.list(Jar) if jar.key in ("left", "right")] == ["left", "right"]

    asyncio.run(scenario())


def test_unreachable_server_and_invalid_url_raise_errors(server: quorate.Server) -> None:
    with (
        quorate.Objects("localhost:1", timeout=0.1) as unreachable,
        pytest.raises(quorate.Refused, match="localhost:1"),
    ):
        unreachable.call(Jar.put, "a", 1)
    with pytest.raises(ValueError, match="expected a URL like"):
        quorate.Objects("ftp://localhost")


def _now_ms() -> int:

    return time.time_ns() // 1_000_000


def test_write_is_validated_after_a_read_with_identical_headers(server: quorate.Server) -> None:
    headers = {"content-type": "application/json", "content-length": "0", "if-match": '"1"'}
    with closing(HTTPConnection(server.objects.removeprefix("http://"), timeout=scaled(10))) as connection:
        connection.request("GET", "/jar/conditional", headers=headers)
        assert b"cookies" in connection.getresponse().read()
        connection.request("POST", "/jar/conditional/smash", headers=headers)
        assert b"conditional writes are not supported" in connection.getresponse().read()
