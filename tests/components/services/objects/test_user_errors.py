"""Tests for common mistakes in object classes and client code.

Each mistake either works or produces a clear error, and it does not affect other callers.
"""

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
from quorate.client.objects import sender
from quorate.net.http1.client import ClientResponse, HttpClient
from quorate.objects.model.deferred_calls import MAX_KEY_BYTES, MAX_TASKS_PER_COMMIT
from quorate.objects.model.loader import UserCode
from quorate.objects.model.reflection import object_type_of
from quorate.objects.model.schema import Schema, incompatible_changes
from tests.support.deadlines import scaled


class Full(quorate.ObjectError):
    """The room has no free bed."""

    def __init__(self, room: str, guests: int) -> None:
        super().__init__(f"{room} has {guests} guests already")


class Mumbled(quorate.ObjectError):
    """An error whose message cannot be encoded as UTF-8."""

    def __str__(self) -> str:
        return "\udc80"


class Room(quorate.Object):
    """An object whose methods contain typical mistakes."""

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

    def schedule_tasks(self, times: int) -> None:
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
async def schedule_in_rooms(t: quorate.Transaction, rooms: int, times: int) -> None:
    for number in range(rooms):
        (await t.get(Room, f"{number}")).schedule_tasks(times)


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
    """Conflict on every attempt, by changing the room through a second client before committing."""
    mine = await t.get(Room, room)
    async with quorate.AsyncObjects(url) as others:
        await others.call(Room.renovate, room)
    mine.renovate()


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(
        objects=[Room, wait_for_guests, doze, furnish, find, schedule_in_rooms, clear, quarrel]
    ) as server:
        yield server


@pytest.fixture
def hotel(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects) as hotel:
        yield hotel


def test_field_may_be_named_kind(hotel: quorate.Objects) -> None:
    assert hotel.run(furnish, "kind", "double") == "kind"
    assert hotel.get(Room, "kind").kind == "double"


def test_reading_a_deleted_object_does_not_recreate_it(hotel: quorate.Objects) -> None:
    hotel.run(furnish, "gone", "double")
    assert hotel.run(clear, "gone") == "single"
    assert "gone" not in [room.key for room in hotel.list(Room)]


@pytest.mark.parametrize(
    ("action", "message"),
    [
        (lambda hotel: hotel.run(find, 7), r"the key of a Room must be a string: use '7', not 7"),
        (lambda hotel: hotel.run(find, ""), "the key of a Room must be 1 to 1024 bytes long"),
        (lambda hotel: hotel.get(Room, 7), "the key of a Room must be a string: use '7', not 7"),
        (lambda hotel: hotel.call(Room.draw, "k" * (MAX_KEY_BYTES + 1), 1), "must be 1 to 1024 bytes long, not 1025"),
        (lambda hotel: hotel.call(Room().draw, "a", 1), r"draw is bound to an instance: pass Room\.draw instead"),
        (lambda hotel: hotel.get(Room, "\udc80"), r"must be encodable as UTF-8, got '\\udc80'"),
        (lambda hotel: hotel.run(furnish, "a", "x" * 20_000_000), "the body is larger than 1048576 bytes"),
        (
            lambda hotel: hotel.call(Room.enter, "a"),
            "does not match the declared return type: Expected `int`, got `null`",
        ),
        (
            lambda hotel: hotel.call(Room.schedule_tasks, "a", MAX_TASKS_PER_COMMIT + 1),
            "can schedule at most 1000 tasks",
        ),
        (lambda hotel: hotel.run(schedule_in_rooms, 2, 501), "a transaction can schedule at most 1000 tasks"),
        (lambda hotel: hotel.call(Room.post_oddly, "a"), "printable ASCII"),
        (lambda hotel: hotel.call(Room.name_wrongly, "a"), "the name must be a string"),
    ],
)
def test_user_mistake_is_reported_and_changes_nothing(
    hotel: quorate.Objects, action: Callable[[quorate.Objects], object], message: str, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises((quorate.CallFailed, quorate.InvalidCommand)) as caught:
        action(hotel)
    assert re.search(message, caplog.text if caught.type is quorate.CallFailed else str(caught.value))
    assert hotel.get(Room, "a").revision == 0


def define_older_room() -> Any:
    class Room(quorate.Object):
        kind: int = 0

        def draw(self, size: int) -> int:
            return size

    return Room


def test_client_with_different_class_definitions_gets_an_error(hotel: quorate.Objects) -> None:
    older = define_older_room()
    for action in (
        lambda: hotel.call(older.draw, "older", 1),
        lambda: hotel.get(older, "older"),
        lambda: [*hotel.list(older)],
    ):
        with pytest.raises(
            quorate.QuorateError, match="does not match the type declarations in this program: Expected `int`"
        ):
            action()


def test_object_error_keeps_its_class_despite_a_custom_constructor(hotel: quorate.Objects) -> None:
    with pytest.raises(Full, match=r"^a has 2 guests already$"):
        hotel.call(Room.refuse, "a")
    with pytest.raises(Mumbled) as caught:
        hotel.call(Room.mumble, "a")
    assert [str(argument) for argument in caught.value.args] == ["?", str(10**30)]


def test_long_client_timeout_is_accepted(server: quorate.Server) -> None:
    with quorate.Objects(server.objects, timeout=scaled(300)) as hotel:
        assert hotel.run(find, "a") == 0


def test_transaction_that_times_out_raises_refused(server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "MIN_DEADLINE_MARGIN_S", 2.0)
    raises_timeout = pytest.raises(quorate.Refused, match="the request timed out")
    with quorate.Objects(server.objects, timeout=4) as hotel, raises_timeout:
        hotel.run(wait_for_guests, "empty")


def test_call_that_was_never_sent_raises_refused(server: quorate.Server) -> None:
    https_url = server.objects.replace("http:", "https:")
    with quorate.Objects(https_url, timeout=0.5) as hotel, pytest.raises(quorate.Refused, match="cannot connect"):
        hotel.call(Room.draw, "a", 1)


def test_timeout_while_connecting_raises_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait_forever(*address: object, **options: object) -> None:
        await asyncio.sleep(60)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", wait_forever)
    with quorate.Objects("127.0.0.1:1", timeout=0.1) as hotel, pytest.raises(quorate.Refused, match="no response"):
        hotel.call(Room.enter, "a")


@pytest.fixture
def healthy_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def probe(client: HttpClient, *request: object) -> ClientResponse:
        client.last_received_s = asyncio.get_running_loop().time()
        return ClientResponse(200, {}, b"")

    monkeypatch.setattr(HttpClient, "probe", probe)


@pytest.mark.usefixtures("healthy_probes")
def test_stopped_node_does_not_hide_the_outage_that_another_node_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    responses = [ClientResponse(503, {}, b'{"code": "unavailable", "detail": "shard 1 has no leader"}')]

    async def respond_once(node: HttpClient, method: str, path: str, *request: object) -> ClientResponse:
        if responses:
            return responses.pop()
        raise ConnectionRefusedError("cannot connect")

    monkeypatch.setattr(HttpClient, "request", respond_once)
    raises_outage = pytest.raises(quorate.Unavailable, match=r"shard 1 has no leader; tried .*cannot connect")
    with quorate.Objects("127.0.0.1:1,127.0.0.1:2", timeout=0.3) as hotel, raises_outage:
        hotel.get(Room, "a")


@pytest.mark.integration
@pytest.mark.parametrize("is_lost_first", [False, True])
@pytest.mark.usefixtures("healthy_probes")
def test_unknown_outcome_does_not_claim_that_nothing_was_executed(
    is_lost_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []

    async def respond(node: HttpClient, method: str, path: str, *request: object) -> ClientResponse:
        if method == "POST":
            calls.append(path)
            if (len(calls) == 1) == is_lost_first:
                raise ConnectionResetError("connection lost")
        return ClientResponse(503, {}, b'{"code": "unavailable", "detail": "not executed: shard 1 has no leader"}')

    monkeypatch.setattr(HttpClient, "request", respond)
    raises_unknown = pytest.raises(quorate.OutcomeUnknown, match=r"s \(shard 1 has no leader")
    with quorate.Objects("127.0.0.1:1,127.0.0.1:2", timeout=0.3) as hotel, raises_unknown:
        hotel.call(Room.enter, "a")


def test_auth_token_may_end_with_a_newline(server: quorate.Server) -> None:
    with quorate.Objects(server.objects, token="secret\n") as hotel:
        assert hotel.get(Room, "a").guests == 0


def test_error_names_the_unresponsive_node() -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        address = "127.0.0.1:{1}".format(*silent.getsockname())
        with quorate.Objects(address, timeout=2) as hotel:
            with pytest.raises(quorate.OutcomeUnknown, match=rf"no response within 2 s .*{address} \(no response\)"):
                hotel.call(Room.enter, "a")
            with pytest.raises(TypeError, match="'Room' is not a subclass of"):
                hotel.get(cast(Any, "Room"), "a")


@pytest.mark.parametrize(
    "third_outcome",
    [
        ConnectionResetError(),
        ClientResponse(502, {}, b"<html>Bad Gateway</html>"),
        pytest.param(ClientResponse(503, {}, b"upstream reset"), marks=pytest.mark.integration),
    ],
)
@pytest.mark.usefixtures("healthy_probes")
def test_request_that_was_not_executed_does_not_count_as_an_attempt(
    monkeypatch: pytest.MonkeyPatch, third_outcome: Any
) -> None:
    """The count matters because a node that cannot execute a previously attempted request must report "unknown"."""
    attempts = []

    async def reject(node: HttpClient, method: str, path: str, headers: dict[str, str], *_: object) -> ClientResponse:
        attempts.append(headers["quorate-attempt"])
        if len(attempts) == 3:
            if isinstance(third_outcome, ClientResponse):
                return third_outcome
            raise third_outcome
        return ClientResponse(503, {}, b'{"code": "unavailable", "detail": "nobody leads"}')

    monkeypatch.setattr(HttpClient, "request", reject)
    with quorate.Objects("127.0.0.1:1", timeout=2) as hotel, pytest.raises(quorate.OutcomeUnknown):
        hotel.call(Room.enter, "a")
    assert attempts[:4] == ["1", "1", "1", "2"]


def test_empty_address_list_is_rejected() -> None:
    with pytest.raises(ValueError, match="no address: expected a URL"):
        quorate.Objects([])


def test_client_abandons_a_stalled_node_but_waits_for_a_slow_call(server: quorate.Server) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as silent:
        address = "127.0.0.1:{1}".format(*silent.getsockname())
        with quorate.Objects([address, server.objects], timeout=scaled(30)) as hotel:
            assert hotel.run(doze, "a", 0.0) == 1
            assert hotel.run(doze, "b", 1.5) == 1, "the transaction took effect exactly once"


def test_conflict_error_names_the_contended_object(server: quorate.Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "MIN_DEADLINE_MARGIN_S", 2.0)
    with quorate.Objects(server.objects, timeout=4) as hotel, pytest.raises(quorate.Conflict, match="/room/hot"):
        hotel.run(quarrel, "hot", server.objects)


def test_page_of_large_objects_is_limited_by_size(server: quorate.Server, hotel: quorate.Objects) -> None:
    for number in range(6):
        hotel.call(Room.draw, f"large-{number}", 1_000_000)
    connection = http.client.HTTPConnection(urlsplit(server.objects).netloc)
    connection.request("GET", "/room?after=large")
    page = json.loads(connection.getresponse().read())
    connection.close()
    assert [item["key"] for item in page["objects"]] == [f"large-{number}" for number in range(5)]
    assert page["next"] == f"/room?cursor={page['cursor']}"


def test_listing_fails_instead_of_omitting_unreadable_objects(tmp_path: Path) -> None:
    class Lamp(quorate.Object):
        is_on: bool = False

        def press(self) -> None:
            self.is_on = not self.is_on

    with quorate.Server(tmp_path, objects=[Lamp]) as server, quorate.Objects(server.objects) as lamps:
        lamps.call(Lamp.press, "desk")

    class Lamp(quorate.Object, version=2):  # type: ignore[no-redef]
        is_on: bool = False

        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            del state["missing"]

    with (
        quorate.Server(tmp_path, objects=[Lamp]) as server,
        quorate.Objects(server.objects) as lamps,
        pytest.raises(quorate.CallFailed, match="Lamp desk could not be upgraded from version 1"),
    ):
        [*lamps.list(Lamp)]


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ([("title", str), ("pages", int)], [("title", str)], "Book.pages: int was removed"),
        ([("title", str)], [("title", str), ("pages", int)], "Book.pages: int is new and has no default"),
        ([("title", str)], [("title", int)], "Book.title changed from str to int"),
        ([("title", str)], [("title", str), ("pages", int, dataclasses.field(default=0))], ""),
        (None, [("title", str)], ""),
    ],
)
def test_schema_check_covers_fields_of_nested_dataclasses(before: Any, after: Any, message: str) -> None:
    def build_schema(fields: Any) -> Schema:
        body: dict[str, Any] = {"__annotations__": {"count": int}, "count": 0}
        if fields is not None:
            body["__annotations__"]["books"] = dict[str, dataclasses.make_dataclass("Book", fields)]  # type: ignore[misc]
            body["books"] = {}
        return UserCode([type("Shelf", (quorate.Object,), body)]).schema

    report = "".join(change.message for change in incompatible_changes([build_schema(before)], build_schema(after)))
    assert message in report
    assert bool(report) == bool(message)


@pytest.mark.parametrize("as_dataclass", [True, False])
def test_dataclass_decorator_and_field_are_rejected_on_objects(as_dataclass: bool) -> None:
    def define_class() -> type[quorate.Object]:
        class Shelf(quorate.Object):
            books: list[str] = [] if as_dataclass else dataclasses.field(default_factory=list)

        return dataclasses.dataclass(Shelf) if as_dataclass else Shelf

    message = "remove @dataclass|mutable default" if as_dataclass else r"Shelf.books: .* write `= \[\]`"
    with pytest.raises((TypeError, ValueError), match=message):
        object_type_of(define_class())
