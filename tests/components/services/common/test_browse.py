"""Tests for each service's data browser, using data written by real clients."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import pytest
from kazoo.client import KazooClient

import quorate
from quorate.services.common.browse import (
    KEY_CHANGED,
    KEY_EXISTS,
    PAGE_SIZE,
    DataBrowser,
    KeyEditor,
    Public,
    WaitQueueView,
    hide_values,
)
from tests.support.console import show_and_delete
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

pytestmark = pytest.mark.integration


T = TypeVar("T")


class Browsers:
    """Gives synchronous access to the data browsers of a server's frontends."""

    def __init__(self, server: quorate.Server) -> None:
        self._server = server

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        thread = self._server._thread
        assert thread is not None
        return thread.call(coroutine)

    def for_service(self, service: str) -> DataBrowser:
        assert self._server._node is not None
        frontends = {group.service_name: group.frontend for group in self._server._node.groups()}
        routers = {hosted.service_name: hosted.router for hosted in self._server._node.routers()}
        browser = (routers.get(service) or frontends[service]).data_browser()
        assert browser is not None
        return browser

    def names(self, service: str, directory: bytes = b"", search: bytes = b"") -> list[tuple[str, int]]:
        """Return the name and descendant count of each entry in a directory, across all pages."""
        result, start = [], b""
        while True:
            page = self.run(self.for_service(service).entries(directory, start, search))
            assert len(page.entries) <= PAGE_SIZE
            result += [(entry.name, entry.descendants) for entry in page.entries]
            start = page.next.encode("latin-1")
            if not start:
                return result


@pytest.fixture
def server() -> Iterator[quorate.Server]:
    with quorate.Server() as server:
        yield server


@pytest.fixture
def client(server: quorate.Server) -> Iterator[quorate.Client]:
    with quorate.Client(server.address, name="ann") as client:
        yield client


def test_keys_are_listed_as_a_paginated_tree(server: quorate.Server, client: quorate.Client) -> None:
    browsers = Browsers(server)
    for number in range(PAGE_SIZE + 30):
        client.put(f"a/{number:03}", "x")
        client.put(f"folders/{number:03}/key", "x")
    for key in ("a", "/registry/pods/web", b"\xff\xff", b"\xff/\xff"):
        client.put(key, "x")
    assert browsers.names("etcd") == [
        ("/", 1),
        ("a", 0),
        ("a/", PAGE_SIZE + 30),
        ("folders/", PAGE_SIZE + 30),
        ("\xff/", 1),
        ("\xff\xff", 0),
    ]
    assert browsers.names("etcd", b"a/") == [(f"{number:03}", 0) for number in range(PAGE_SIZE + 30)]
    assert len(browsers.names("etcd", b"folders/")) == PAGE_SIZE + 30
    assert browsers.names("etcd", b"", b"12") == [
        *((f"a/{number:03}", 0) for number in (12, 112, *range(120, 130))),
        *((f"folders/{number:03}/key", 0) for number in (12, 112, *range(120, 130))),
    ]


def test_key_can_be_viewed_with_its_history_and_deleted(server: quorate.Server, client: quorate.Client) -> None:
    browsers = Browsers(server)
    revisions = [client.put("price", str(number)) for number in range(4)]
    item = browsers.run(browsers.for_service("etcd").item(b"price"))
    assert item is not None and item.value == "3" and item.metadata["version"] == 4
    assert [(version.revision, version.value) for version in item.history] == [*zip(revisions, "0123", strict=True)][
        ::-1
    ]
    assert browsers.run(show_and_delete(browsers.for_service("etcd"), b"price")) is None
    assert client.get("price") is None and browsers.run(browsers.for_service("etcd").item(b"price")) is None


def test_keys_keep_their_times_when_the_log_is_replayed(tmp_path: Path) -> None:
    def times_ms(server: quorate.Server) -> list[int | str]:
        browsers = Browsers(server)
        items = [browsers.run(browsers.for_service("etcd").item(key)) for key in (b"old", b"new")]
        return [item.metadata["modified_ms"] for item in items if item is not None]

    with quorate.Server(tmp_path) as server, quorate.Client(server.address) as client:
        for key in ("old", "new"):
            client.put(key, "")
            server.advance_time(60)
        before = times_ms(server)
    with quorate.Server(tmp_path) as server, quorate.Client(server.address) as client:
        assert client.get("new") is not None
        assert times_ms(server) == before and 0 not in before


@pytest.mark.parametrize("service", ["etcd", "zookeeper", "consul"])
def test_only_one_of_two_concurrent_edits_succeeds(server: quorate.Server, service: str) -> None:
    browsers = Browsers(server)
    browser, key = browsers.for_service(service), b"/key" if service == "zookeeper" else b"key"

    async def edit() -> None:
        assert isinstance(browser, KeyEditor)
        assert [await browser.create(key, value) for value in (b"0", b"1")] == [None, KEY_EXISTS]
        shown = await browser.item(key)
        assert shown is not None and shown.value == "0"
        edits = [browser.update(key, value, int(shown.revision)) for value in (b"a", b"b")]
        assert {*await asyncio.gather(*edits)} == {None, KEY_CHANGED}
        assert await browser.delete(key, int(shown.revision)) == KEY_CHANGED
        assert await show_and_delete(browser, key) is None
        assert await browser.update(key, b"c", int(shown.revision)) == KEY_CHANGED
        assert await browser.create(key, b"0") is None
        assert await browser.update(key, b"c", int(shown.revision)) == KEY_CHANGED

    browsers.run(edit())


def test_wait_queues_show_holders_and_waiters(server: quorate.Server, client: quorate.Client) -> None:
    browsers = Browsers(server)

    def wait_queues() -> dict[tuple[str, str], WaitQueueView]:
        return {
            (wait_queue.kind, wait_queue.name): wait_queue
            for wait_queue in browsers.run(browsers.for_service("etcd").wait_queues())
        }

    jobs = client.queue("mail/out")
    for number in range(3):
        jobs.put(number, delay=3600 if number == 2 else 0, dedup_id=number)
    with client.lock("printer") as lock, client.election("boss", value="ann:80"), jobs.get(timeout=scaled(5)):
        with quorate.Client(server.address, name="bob") as bob:
            waiter_thread = threading.Thread(target=lambda: bob.lock("printer", timeout=scaled(30)).acquire())
            waiter_thread.start()
            wait_queue = eventually(
                lambda: result if (result := wait_queues()["lock", "printer"]).length == 2 else None, "bob waits"
            )
            assert [claim.owner for claim in wait_queue.claims] == ["ann", "bob"] and wait_queue.holders == 1
            assert wait_queue.claims[0].token == lock.token
            lock.release()
            waiter_thread.join()
            assert [claim.owner for claim in wait_queues()["lock", "printer"].claims] == ["bob"]
        assert wait_queues()["election", "boss"].claims[0].owner == "ann:80"
        assert wait_queues()["queue", "mail/out"].counts == {"waiting": 1, "later": 1, "taken": 1, "dead": 0}
        assert not wait_queues()["queue", "mail/out"].claims, "deduplication IDs are not waiting workers"
        sessions = browsers.run(browsers.for_service("etcd").sessions())
        assert any(key.startswith("quorate/elections/boss/") for session in sessions.sessions for key in session.keys)
    assert {*wait_queues()} == {("queue", "mail/out")}


@quorate.activity
def send_receipt() -> None: ...


def test_queue_counts_include_function_jobs_and_need_no_worker(
    server: quorate.Server, client: quorate.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    browsers, jobs = Browsers(server), client.queue("mail")
    jobs.put("orphan")
    jobs.get()
    server.expire_sessions()
    client.put("quorate/queues/mail/later/000000000000001/099/due", "{}")
    jobs.submit(send_receipt)
    jobs.options(delay=3600, dedup_id="a").submit(send_receipt)
    for _ in range(5):
        assert jobs.submit(send_receipt).cancel()
    monkeypatch.setattr("quorate.services.etcd.browse.MAX_CLAIMS", 5)
    with quorate.Client(server.address) as newer_client, newer_client.lock("printer"):
        lock, queue = browsers.run(browsers.for_service("etcd").wait_queues())
    assert lock.name == "printer", "the outcomes of jobs do not use up the limit on claims"
    assert (queue.counts, queue.claims) == ({"waiting": 3, "later": 1, "taken": 0, "dead": 0}, [])


def test_znodes_and_their_locks_can_be_browsed(server: quorate.Server) -> None:
    browsers = Browsers(server)
    zookeeper = KazooClient(server.zookeeper)
    zookeeper.start()
    try:
        for number in range(PAGE_SIZE + 5):
            zookeeper.create(f"/shop/{number:03}", b"x", makepath=True)
        zookeeper.create("/shop/000/inner", json.dumps({"a": 1}).encode())
        assert ("shop", PAGE_SIZE + 5) in browsers.names("zookeeper")
        assert browsers.names("zookeeper", b"/shop/")[:2] == [("000", 1), ("001", 0)]
        assert len(browsers.names("zookeeper", b"/shop/")) == PAGE_SIZE + 5
        assert browsers.names("zookeeper", b"", b"inn") == [("shop/000/inner", 0)]
        browser = browsers.for_service("zookeeper")
        item = browsers.run(browser.item(b"/shop/000/inner"))
        assert item is not None and item.value == '{"a": 1}'
        with zookeeper.Lock("/locks/ledger", "accounts"):
            [wait_queue] = browsers.run(browser.wait_queues())
            assert (wait_queue.kind, wait_queue.path, wait_queue.claims[0].owner) == (
                "lock",
                "/locks/ledger",
                "accounts",
            )
            [session] = browsers.run(browser.sessions()).sessions
            assert session.count == 1
        assert browsers.run(show_and_delete(browser, b"/shop/000")) == "not empty"
        assert browsers.run(show_and_delete(browser, b"/shop/000/inner")) is None
        assert zookeeper.exists("/shop/000/inner") is None
        assert len(browsers.run(browser.sessions()).sessions) == 1, "the deletion must not leave a session behind"
    finally:
        zookeeper.stop()
        zookeeper.close()


class Stock(quorate.Object):
    """A minimal object class to browse."""

    items: int = 0

    def add(self, count: int) -> None:
        self.items += count


def test_pages_of_a_search_contain_every_matching_znode(server: quorate.Server) -> None:
    paths = [f"{parent}/hit{number:03}" for parent in ("a", "a-b", "b") for number in range(PAGE_SIZE + 5)]
    zookeeper = KazooClient(server.zookeeper)
    zookeeper.start()
    try:
        for result in [zookeeper.create_async(path) for path in ("/a", "/a-b", "/b", *paths)]:
            result.get()
    finally:
        zookeeper.stop()
        zookeeper.close()
    assert [name for name, _ in Browsers(server).names("zookeeper", b"", b"hit")] == sorted(paths)


def test_objects_are_listed_under_their_class() -> None:
    with quorate.Server(objects=[Stock]) as server:
        browsers = Browsers(server)
        with quorate.Objects(server.objects) as objects:
            for number in range(PAGE_SIZE + 5):
                objects.call(Stock.add, f"{number:03}", number + 1)
        assert browsers.names("objects") == [("stock/", 0)]
        assert browsers.names("objects", b"stock/") == [(f"{number:03}", 0) for number in range(PAGE_SIZE + 5)]
        assert browsers.names("objects", b"", b"/10") == [(f"stock/{number}", 0) for number in range(100, 105)]
        browser = browsers.for_service("objects")
        item = browsers.run(browser.item(b"stock/007"))
        assert item is not None and item.value is not None and json.loads(item.value)["items"] == 8
        assert browsers.run(browser.delete(b"stock/007", int(item.revision) + 1)) == KEY_CHANGED
        assert browsers.names("objects", b"", b"stock/") == [
            (f"stock/{number:03}", 0) for number in range(PAGE_SIZE + 5)
        ]
        assert browsers.run(show_and_delete(browser, b"stock/007")) is None
        assert browsers.run(browser.item(b"stock/007")) is None


class NewView(msgspec.Struct):
    """A view whose author has thought only about the name."""

    name: Public[str]
    count: int
    text: str = "value"
    texts: list[str] = msgspec.field(default_factory=lambda: ["value"])
    table: dict[str, int] = msgspec.field(default_factory=lambda: {"value": 1})
    children: list[NewView] = []


def test_fields_of_a_new_view_are_hidden_unless_declared_public() -> None:
    hidden: dict[str, object] = {"text": None, "texts": [], "table": None}
    assert msgspec.to_builtins(hide_values([NewView("a", 1, children=[NewView("b", 2)])])) == [
        {"name": "a", "count": 1, **hidden, "children": [{"name": "b", "count": 2, **hidden, "children": []}]}
    ]
    assert hide_values({"name": "value"}) is None
