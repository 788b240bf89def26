"""What people get wrong in their first classes: each is told, or simply works, and nobody else feels it."""

from __future__ import annotations

import asyncio
import dataclasses
import http.client
import json
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlsplit

import pytest

import quorate
from quorate.client import objects
from quorate.net.http1.client import HttpClient, Response
from quorate.objects.model.deferred_calls import MAX_KEY_BYTES, MAX_LATER
from quorate.objects.model.loader import Code
from quorate.objects.model.reflection import kind_of
from quorate.objects.model.schema import Offer, changes, offer_of


class Full(quorate.ObjectError):
    """There is no free bed."""

    def __init__(self, room: str, guests: int) -> None:
        super().__init__(f"{room} has {guests} guests already")


class Mumbled(quorate.ObjectError):
    def __str__(self) -> str:
        return "\udc80"


class Room(quorate.Object):
    kind: str = "single"
    guests: int = 0
    plan: bytes = b""

    def enter(self) -> int:
        self.guests += 1
        return None  # type: ignore[return-value]

    def refuse(self) -> None:
        raise Full(self.key, 2)

    def mumble(self) -> None:
        raise Mumbled("\udc80", 10**30)

    def draw(self, size: int) -> None:
        self.plan = bytes(size)

    def ask(self, times: int) -> None:
        for _ in range(times):
            self.later(1e6, name="").call(Room.draw, self.key, 1)

    def name_wrongly(self) -> None:
        self.later(name=cast(Any, 5)).call(Room.draw, self.key, 1)

    def post_oddly(self) -> None:
        self.later().post("http://127.0.0.1:9/", None, {"x-name": "\udc80"})

    def renovate(self) -> int:
        self.guests += 1
        return self.guests


@quorate.transaction
async def furnish(t: quorate.Transaction, room: str, kind: str) -> str:
    return (await t.create(Room, room, kind=kind)).key


@quorate.transaction
async def find(t: quorate.Transaction, room: int | str) -> int:
    return (await t.get(Room, cast(str, room))).guests


@quorate.transaction
async def ask_all(t: quorate.Transaction, rooms: int, times: int) -> None:
    for number in range(rooms):
        (await t.get(Room, f"{number}")).ask(times)


@quorate.transaction
async def wait_for_guests(t: quorate.Transaction, room: str) -> None:
    (await t.get(Room, room)).guests += 1
    await asyncio.sleep(60)


@quorate.transaction
async def doze(t: quorate.Transaction, room: str, for_s: float) -> int:
    (await t.get(Room, room)).guests += 1
    await asyncio.sleep(for_s)
    return (await t.get(Room, room)).guests


@quorate.transaction
async def clear(t: quorate.Transaction, room: str) -> str:
    t.delete(await t.get(Room, room))
    return (await t.get(Room, room)).kind


@quorate.transaction
async def quarrel(t: quorate.Transaction, room: str, url: str) -> None:
    """Somebody always changes the room meanwhile."""
    mine = await t.get(Room, room)
    async with quorate.AsyncObjects(url) as others:
        await others.call(Room.renovate, room)
    mine.renovate()


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Room, wait_for_guests, doze, furnish, find, ask_all, clear, quarrel]) as server:
        yield server


@pytest.fixture
def hotel(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as hotel:
        yield hotel


def test_a_field_may_be_called_kind(hotel: quorate.Objects) -> None:
    assert hotel.run(furnish, "kind", "double") == "kind"
    assert hotel.get(Room, "kind").kind == "double"


def test_an_object_that_was_deleted_and_looked_at_is_gone(hotel: quorate.Objects) -> None:
    hotel.run(furnish, "gone", "double")
    assert hotel.run(clear, "gone") == "single"
    assert "gone" not in [room.key for room in hotel.list(Room)]


@pytest.mark.parametrize(
    ("ask", "told"),
    [
        (lambda hotel: hotel.run(find, 7), r"the key of a Room is text: '7', not 7"),
        (lambda hotel: hotel.run(find, ""), "the key of a Room has from 1 to 1024 bytes"),
        (lambda hotel: hotel.get(Room, 7), "the key of a Room is text: '7', not 7"),
        (lambda hotel: hotel.call(Room.draw, "k" * (MAX_KEY_BYTES + 1), 1), "has from 1 to 1024 bytes, not 1025"),
        (lambda hotel: hotel.call(Room().draw, "a", 1), r"draw of one instance was given: call it as Room\.draw"),
        (lambda hotel: hotel.get(Room, "\udc80"), r"text that has a form in UTF-8, not '\\udc80'"),
        (lambda hotel: hotel.run(furnish, "a", "x" * 20_000_000), "the body is larger than 1048576 bytes"),
        (lambda hotel: hotel.call(Room.enter, "a"), "not what it declares: Expected `int`, got `null`"),
        (lambda hotel: hotel.call(Room.ask, "a", MAX_LATER + 1), "at most 1000 things can be asked for at once"),
        (lambda hotel: hotel.run(ask_all, 2, 501), "asks for at most 1000 things at a later time"),
        (lambda hotel: hotel.call(Room.post_oddly, "a"), "surrogates not allowed"),
        (lambda hotel: hotel.call(Room.name_wrongly, "a"), "a name is text"),
    ],
)
def test_a_slip_is_told_and_changes_nothing(
    hotel: quorate.Objects, ask: Callable[[quorate.Objects], object], told: str, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises((quorate.CallFailed, quorate.InvalidCommand)) as caught:
        ask(hotel)
    assert re.search(told, caplog.text if caught.type is quorate.CallFailed else str(caught.value))
    assert hotel.get(Room, "a").revision == 0


def older_room() -> Any:
    class Room(quorate.Object):
        kind: int = 0

        def draw(self, size: int) -> int:
            return size

    return Room


def test_who_has_other_code_than_the_cluster_is_told(hotel: quorate.Objects) -> None:
    older = older_room()
    for ask in (
        lambda: hotel.call(older.draw, "older", 1),
        lambda: hotel.get(older, "older"),
        lambda: [*hotel.list(older)],
    ):
        with pytest.raises(quorate.QuorateError, match="does not fit the code that this program has: Expected `int`"):
            ask()


def test_a_refusal_keeps_its_class_whatever_its_constructor_wants(hotel: quorate.Objects) -> None:
    with pytest.raises(Full, match=r"^a has 2 guests already$"):
        hotel.call(Room.refuse, "a")
    with pytest.raises(Mumbled) as caught:
        hotel.call(Room.mumble, "a")
    assert [str(argument) for argument in caught.value.args] == ["?", str(10**30)]


def test_a_long_time_limit_is_no_mistake(server: quorate.Server) -> None:
    with quorate.Objects(server.objects, timeout=300) as hotel:
        assert hotel.run(find, "a") == 0


def test_a_transaction_without_end_is_certainly_not_done(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "MARGIN_S", 2.0)
    told = pytest.raises(quorate.Refused, match="the deadline came first")
    with quorate.Objects(server.objects, timeout=4) as hotel, told:
        hotel.run(wait_for_guests, "empty")


def test_a_call_that_was_never_sent_is_refused(server: quorate.Server) -> None:
    wrong = server.objects.replace("http:", "https:")
    with quorate.Objects(wrong, timeout=0.5) as hotel, pytest.raises(quorate.Refused, match="no connection"):
        hotel.call(Room.draw, "a", 1)


def test_who_had_no_connection_in_time_has_asked_for_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait_for_ever(*address: object, **options: object) -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr(asyncio, "open_connection", wait_for_ever)
    with quorate.Objects("127.0.0.1:1", timeout=0.1) as hotel, pytest.raises(quorate.Refused, match="no answer"):
        hotel.call(Room.enter, "a")


def test_a_token_may_end_with_the_line_that_it_was_read_from(server: quorate.Server) -> None:
    with quorate.Objects(server.objects, token="secret\n") as hotel:
        assert hotel.get(Room, "a").guests == 0


def test_a_node_that_says_nothing_is_named() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        address = "127.0.0.1:{1}".format(*silent.getsockname())
        with quorate.Objects(address, timeout=2) as hotel:
            with pytest.raises(quorate.OutcomeUnknown, match=rf"no answer within 2 s \({address}: no answer\)"):
                hotel.call(Room.enter, "a")
            with pytest.raises(TypeError, match="'Room' is not derived from"):
                hotel.get(cast(Any, "Room"), "a")


@pytest.mark.parametrize(
    "third",
    [ConnectionResetError(), Response(502, {}, b"<html>Bad Gateway</html>"), Response(503, {}, b"upstream reset")],
)
def test_what_a_node_has_certainly_not_done_is_no_attempt(monkeypatch: pytest.MonkeyPatch, third: Any) -> None:
    """Of what was attempted before, a node that cannot do it says "unknown"."""
    attempts = []

    async def refuse(node: HttpClient, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        attempts.append(headers["quorate-attempt"])
        if len(attempts) == 3:
            if isinstance(third, Response):
                return third
            raise third
        return Response(503, {}, b'{"code": "unavailable", "detail": "nobody leads"}')

    monkeypatch.setattr(HttpClient, "request", refuse)
    with quorate.Objects("127.0.0.1:1", timeout=2) as hotel, pytest.raises(quorate.OutcomeUnknown):
        hotel.call(Room.enter, "a")
    assert attempts[:4] == ["1", "1", "1", "2"]


def test_who_names_no_node_is_told() -> None:
    with pytest.raises(ValueError, match="no address: expected a URL"):
        quorate.Objects([])


def test_a_node_that_stands_still_is_given_up_and_one_that_works_is_not(
    server: quorate.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "SILENCE_S", 0.5)
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        address = "127.0.0.1:{1}".format(*silent.getsockname())
        with quorate.Objects([address, server.objects], timeout=30) as hotel:
            assert hotel.run(doze, "a", 0.0) == 1
            assert hotel.run(doze, "b", 1.5) == 1, "it took effect once"


def test_who_never_gets_an_object_is_told_which(server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(objects, "MARGIN_S", 2.0)
    with quorate.Objects(server.objects, timeout=4) as hotel, pytest.raises(quorate.Conflict, match="/room/hot"):
        hotel.run(quarrel, "hot", server.objects)


def test_a_page_of_large_objects_is_short(server: quorate.Server, hotel: quorate.Objects) -> None:
    for number in range(6):
        hotel.call(Room.draw, f"large-{number}", 1_000_000)
    connection = http.client.HTTPConnection(urlsplit(server.objects).netloc)
    connection.request("GET", "/room?after=large")
    page = json.loads(connection.getresponse().read())
    connection.close()
    assert [each["key"] for each in page["objects"]] == [f"large-{number}" for number in range(5)]
    assert page["next"] == "/room?after=large-4&limit=100"


def test_a_list_leaves_nothing_out(tmp_path: Path) -> None:
    class Lamp(quorate.Object, version=2):
        is_on: bool = False

        def press(self) -> None:
            self.is_on = not self.is_on

    with quorate.Server(tmp_path, objects=[Lamp]) as server, quorate.Objects(server.objects) as lamps:
        lamps.call(Lamp.press, "desk")

    class Lamp(quorate.Object):  # type: ignore[no-redef]
        is_on: bool = False

    with (
        quorate.Server(tmp_path, objects=[Lamp]) as server,
        quorate.Objects(server.objects) as lamps,
        pytest.raises(quorate.CallFailed, match="Lamp desk was written by version 2 of the class"),
    ):
        [*lamps.list(Lamp)]


@pytest.mark.parametrize(
    ("before", "now", "told"),
    [
        ([("title", str), ("pages", int)], [("title", str)], "Book.pages: int is gone"),
        ([("title", str)], [("title", str), ("pages", int)], "Book.pages: int is new, and has no default"),
        ([("title", str)], [("title", int)], "Book.title was str, and is int"),
        ([("title", str)], [("title", str), ("pages", int, dataclasses.field(default=0))], ""),
        (None, [("title", str)], ""),
    ],
)
def test_fields_of_dataclasses_change_too(before: Any, now: Any, told: str) -> None:
    def offer(fields: Any) -> Offer:
        book = str if fields is None else dataclasses.make_dataclass("Book", fields)
        name = "notes" if fields is None else "books"
        body = {"__annotations__": {"count": int, name: dict[str, book]}, "count": 0, name: {}}  # type: ignore[valid-type]
        return offer_of(Code([type("Shelf", (quorate.Object,), body)]))

    was = offer(before)
    if before is None:
        was.classes["shelf"].fields.pop("notes")
    found = "".join(text for _, text in changes(was, offer(now)))
    assert told in found
    assert bool(found) == bool(told)


@pytest.mark.parametrize("as_dataclass", [True, False])
def test_dataclasses_are_other_classes(as_dataclass: bool) -> None:
    def made() -> type[quorate.Object]:
        class Shelf(quorate.Object):
            books: list[str] = [] if as_dataclass else dataclasses.field(default_factory=list)

        return dataclasses.dataclass(Shelf) if as_dataclass else Shelf

    told = "leave out @dataclass|mutable default" if as_dataclass else r"Shelf.books: .* write `= \[\]`"
    with pytest.raises((TypeError, ValueError), match=told):
        kind_of(made())
