"""Tests of watches on a real server, through both clients and as raw server-sent events."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse
from typing import Any

import pytest

import quorate
from quorate import crdt
from quorate.objects.protocol.watch_events import HEARTBEAT, EventParser, WatchEvent
from quorate.services.objects.http import watches
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

ORIGIN = "https://shop.example.com"


class Note(quorate.Object, allow_delete=True):
    """An object whose fields all have defaults."""

    text: str = ""

    def write(self, text: str, times: int = 1) -> None:
        self.text = text * times


class Ticket(quorate.Object, allow_delete=True):
    """An object that must be created."""

    owner: str


class Vault(quorate.Object, allow_read=False):
    """An object that callers cannot read."""


class Likes(quorate.EventualObject):
    """An eventually consistent object."""

    total: crdt.Counter


@quorate.transaction
async def issue(t: quorate.Transaction, key: str) -> None:
    await t.create(Ticket, key, owner="ann")


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(
        objects=[Note, Ticket, Vault, Likes, issue], settings={"objects.cors_origins": [ORIGIN]}
    ) as server:
        yield server


@pytest.fixture
def shop(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects, timeout=scaled(60)) as shop:
        yield shop


def test_watch_follows_creation_changes_and_deletion(shop: quorate.Objects) -> None:
    with shop.watch(Note, "a/b") as watch:
        assert next(watch).revision == 0
        for text in ("one", "two\n\ndata: lines"):
            shop.call(Note.write, "a/b", text)
            note = next(watch)
            assert (note.key, note.text, note.revision) == ("a/b", text, shop.get(Note, "a/b").revision)
        shop.delete(Note, "a/b")
        note = next(watch)
        assert (note.text, note.revision) == ("", 0)
    assert [*watch] == []


def test_object_without_defaults_is_awaited_and_its_deletion_raises(server: quorate.Server) -> None:
    async def main() -> None:
        async with quorate.AsyncObjects(server.objects, timeout=scaled(60)) as shop, shop.watch(Ticket, "1") as watch:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.2)
            await shop.run(issue, "1")
            assert (await anext(watch)).owner == "ann"
            await shop.delete(Ticket, "1")
            with pytest.raises(quorate.ObjectNotFound):
                await anext(watch)

    asyncio.run(main())


def router_of(server: quorate.Server) -> Any:
    assert server._node is not None
    return server._node.routers()[0].router


def wait_until_unwatched(server: quorate.Server) -> None:
    hub = router_of(server).watches
    eventually(lambda: not (hub.watcher_count or hub._objects or hub._polled), "the node has freed all watches")


@contextlib.contextmanager
def open_stream(server: quorate.Server, path: str, last_id: str = "") -> Iterator[HTTPResponse]:
    with contextlib.closing(HTTPConnection(server.objects.removeprefix("http://"), timeout=scaled(60))) as connection:
        connection.request(
            "GET", path, None, {"accept": "text/event-stream", "origin": ORIGIN, "last-event-id": last_id}
        )
        with connection.getresponse() as response:
            yield response


def test_stream_has_cors_headers_and_resumes_after_the_last_event(
    server: quorate.Server, shop: quorate.Objects
) -> None:
    shop.call(Note.write, "raw", "one")
    revision = shop.get(Note, "raw").revision
    with open_stream(server, "/note/raw", str(revision + 1)) as stream:
        assert stream.headers["content-type"] == "text/event-stream"
        assert stream.headers["access-control-allow-origin"] == ORIGIN
        assert stream.readline() == b"version: 1\n"
        assert [stream.readline() for _ in range(3)] == [b"id: %d\n" % revision, b'data: {"text":"one"}\n', b"\n"]
    with open_stream(server, "/note/raw", str(revision)) as stream:
        assert stream.readline() == b": heartbeat\n"
        shop.call(Note.write, "raw", "two")
        assert next(line for line in stream if line.startswith(b"data")) == b'data: {"text":"two"}\n'


@pytest.mark.parametrize(("cls", "message"), [(Vault, "does not allow"), (Likes, "eventually consistent")])
def test_class_that_cannot_be_watched_is_refused(shop: quorate.Objects, cls: Any, message: str) -> None:
    with pytest.raises(quorate.InvalidCommand, match=message):
        next(shop.watch(cls, "a"))


@pytest.mark.integration
def test_watcher_that_never_reads_gets_an_error(
    server: quorate.Server, shop: quorate.Objects, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "STALL_TIMEOUT_S", 0.2)
    with open_stream(server, "/note/large") as stream:
        stream.readline()
        for size in range(900_000, 901_000):
            shop.call(Note.write, "large", "x", size)
            if not router_of(server).watches.watcher_count:
                break
        else:
            pytest.fail("the watch is still open")
        last = EventParser().feed(stream.read())[-1]
    assert (last.kind, json.loads(last.data)["error"]) == ("problem", "WatcherTooSlow")


def test_browser_can_retry_at_the_limit(server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "MAX_CONNECTION_SHARE", 0)
    with open_stream(server, "/note/a") as stream:
        assert stream.status == 200
        assert b"TooManyWatches" in stream.read()


def test_break_and_close_free_the_watch(server: quorate.Server, shop: quorate.Objects) -> None:
    for _ in shop.watch(Note, "idle"):
        server.advance_time(3_600)  # An open watch must not count as unfinished work.
        break
    wait_until_unwatched(server)
    with ThreadPoolExecutor() as pool:
        first, second = shop.watch(Ticket, "never"), shop.watch(Ticket, "never")
        loops = pool.submit(lambda: [*first]), pool.submit(lambda: [*second])
        eventually(lambda: router_of(server).watches.watcher_count == 2, "both loops wait")
        first.close()
        assert loops[0].result() == []
        shop.close()
        assert isinstance(loops[1].exception(), quorate.ClientClosed)
    wait_until_unwatched(server)


def test_events_are_parsed_across_chunk_boundaries() -> None:
    events, parser = [WatchEvent("message", b'{"a": 1}', 7), WatchEvent("problem", b"{}")], EventParser()
    data = HEARTBEAT.join(event.encode() for event in events)
    assert [event for byte in data for event in parser.feed(bytes([byte]))] == events
