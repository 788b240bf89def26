"""What services show people of their data, with real clients who make it."""

from __future__ import annotations

import json
import threading
from collections.abc import Coroutine, Iterator
from typing import Any, TypeVar

import pytest
from kazoo.client import KazooClient

import quorate
from quorate.services.common.browse import PAGE, Line, Showcase
from tests.support.e2e.cluster import eventually

T = TypeVar("T")


class Shown:
    """A server, and what its doors show."""

    def __init__(self, server: quorate.Server) -> None:
        self._server = server

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        thread = self._server._thread
        assert thread is not None
        return thread.call(work)

    def of(self, service: str) -> Showcase:
        assert self._server._node is not None
        doors = {group.service_name: group.door for group in self._server._node.groups()}
        case = doors[service].showcase()
        assert case is not None
        return case

    def names(self, service: str, folder: bytes = b"", search: bytes = b"") -> list[tuple[str, int]]:
        """All pages of a folder."""
        found, start = [], b""
        while True:
            page = self.run(self.of(service).entries(folder, start, search))
            assert len(page.entries) <= PAGE
            found += [(entry.name, entry.descendants) for entry in page.entries]
            start = page.next.encode("latin-1")
            if not start:
                return found


@pytest.fixture
def server() -> Iterator[quorate.Server]:
    with quorate.Server() as server:
        yield server


@pytest.fixture
def client(server: quorate.Server) -> Iterator[quorate.Client]:
    with quorate.Client(server.address, name="ann") as client:
        yield client


def test_keys_are_a_tree_in_pages(server: quorate.Server, client: quorate.Client) -> None:
    shown = Shown(server)
    for number in range(PAGE + 30):
        client.put(f"a/{number:03}", "x")
        client.put(f"folders/{number:03}/key", "x")
    for key in ("a", "/registry/pods/web", b"\xff\xff", b"\xff/\xff"):
        client.put(key, "x")
    assert shown.names("etcd") == [
        ("/", 1),
        ("a", 0),
        ("a/", PAGE + 30),
        ("folders/", PAGE + 30),
        ("\xff/", 1),
        ("\xff\xff", 0),
    ]
    assert shown.names("etcd", b"a/") == [(f"{number:03}", 0) for number in range(PAGE + 30)]
    assert len(shown.names("etcd", b"folders/")) == PAGE + 30
    assert shown.names("etcd", b"", b"12") == [
        *((f"a/{number:03}", 0) for number in (12, 112, *range(120, 130))),
        *((f"folders/{number:03}/key", 0) for number in (12, 112, *range(120, 130))),
    ]


def test_a_key_has_a_history_until_it_is_compacted(server: quorate.Server, client: quorate.Client) -> None:
    shown = Shown(server)
    revisions = [client.put("price", str(number)) for number in range(4)]
    item = shown.run(shown.of("etcd").item(b"price", True))
    assert item is not None and item.value == "3" and item.metadata["version"] == 4
    assert [(former.revision, former.value) for former in item.history] == [*zip(revisions, "0123", strict=True)][::-1]
    hidden = shown.run(shown.of("etcd").item(b"price", False))
    assert hidden is not None and hidden.value is None and {former.value for former in hidden.history} == {None}
    assert shown.run(shown.of("etcd").delete(b"price")) is None
    assert client.get("price") is None and shown.run(shown.of("etcd").item(b"price", True)) is None


def test_who_holds_and_who_waits(server: quorate.Server, client: quorate.Client) -> None:
    shown = Shown(server)

    def lines() -> dict[tuple[str, str], Line]:
        return {(line.kind, line.name): line for line in shown.run(shown.of("etcd").lines())}

    jobs = client.queue("mail/out")
    for number in range(3):
        jobs.put(number, delay=3600 if number == 2 else 0)
    with client.lock("printer") as lock, client.election("boss", value="ann:80"), jobs.get(timeout=5):
        with quorate.Client(server.address, name="bob") as bob:
            waiting = threading.Thread(target=lambda: bob.lock("printer", timeout=30).acquire())
            waiting.start()
            line = eventually(lambda: found if (found := lines()["lock", "printer"]).length == 2 else None, "bob waits")
            assert [place.owner for place in line.claims] == ["ann", "bob"] and line.holders == 1
            assert line.claims[0].token == lock.token
            lock.release()
            waiting.join()
            assert [place.owner for place in lines()["lock", "printer"].claims] == ["bob"]
        assert lines()["election", "boss"].claims[0].owner == "ann:80"
        assert lines()["queue", "mail/out"].counts == {"waiting": 1, "later": 1, "taken": 1, "dead": 0}
        sessions = shown.run(shown.of("etcd").sessions())
        assert any(key.startswith("quorate/elections/boss/") for each in sessions.sessions for key in each.keys)
    assert {*lines()} == {("queue", "mail/out")}


def test_znodes_and_their_locks(server: quorate.Server) -> None:
    shown = Shown(server)
    zookeeper = KazooClient(server.zookeeper)
    zookeeper.start()
    try:
        for number in range(PAGE + 5):
            zookeeper.create(f"/shop/{number:03}", b"x", makepath=True)
        zookeeper.create("/shop/000/inner", json.dumps({"a": 1}).encode())
        assert ("shop", PAGE + 5) in shown.names("zookeeper")
        assert shown.names("zookeeper", b"/shop/")[:2] == [("000", 1), ("001", 0)]
        assert len(shown.names("zookeeper", b"/shop/")) == PAGE + 5
        assert shown.names("zookeeper", b"", b"inn") == [("shop/000/inner", 0)]
        case = shown.of("zookeeper")
        item = shown.run(case.item(b"/shop/000/inner", True))
        assert item is not None and item.value == '{"a": 1}'
        with zookeeper.Lock("/locks/ledger", "accounts"):
            [line] = shown.run(case.lines())
            assert (line.kind, line.path, line.claims[0].owner) == ("lock", "/locks/ledger", "accounts")
            [session] = shown.run(case.sessions()).sessions
            assert session.count == 1
        assert shown.run(case.delete(b"/shop/000")) == "not empty"
        assert shown.run(case.delete(b"/shop/000/inner")) is None
        assert zookeeper.exists("/shop/000/inner") is None
        assert len(shown.run(case.sessions()).sessions) == 1, "the deletion has left no session"
    finally:
        zookeeper.stop()
        zookeeper.close()


class Stock(quorate.Object):
    items: int = 0

    def add(self, count: int) -> None:
        self.items += count


def test_objects_are_in_the_folders_of_their_classes() -> None:
    with quorate.Server(objects=[Stock]) as server:
        shown = Shown(server)
        with quorate.Objects(server.objects) as objects:
            for number in range(PAGE + 5):
                objects.call(Stock.add, f"{number:03}", number + 1)
        assert shown.names("objects") == [("stock/", 0)]
        assert shown.names("objects", b"stock/") == [(f"{number:03}", 0) for number in range(PAGE + 5)]
        assert shown.names("objects", b"", b"/10") == [(f"stock/{number}", 0) for number in range(100, 105)]
        case = shown.of("objects")
        item = shown.run(case.item(b"stock/007", True))
        assert item is not None and item.value is not None and json.loads(item.value)["items"] == 8
        assert shown.run(case.delete(b"stock/007")) is None
        assert shown.run(case.item(b"stock/007", True)) is None
