"""Tests of watches on a real server, through both clients and as raw server-sent events."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate

ORIGIN = "https://shop.example.com"


class Note(quorate.Object):
    """An object whose fields all have defaults."""

    text: str = ""

    def write(self, text: str, times: int = 1) -> None:
        self.text = text * times


class Ticket(quorate.Object):
    """An object that must be created."""

    owner: str


@quorate.transaction
async def issue(t: quorate.Transaction, key: str) -> None:
    await t.create(Ticket, key, owner="ann")


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Note, Ticket, issue]) as server:
        yield server


@pytest.fixture
def shop(server: quorate.Server) -> Iterator[quorate.Objects]:
    with quorate.Objects(server.objects, timeout=60) as shop:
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
        async with quorate.AsyncObjects(server.objects, timeout=60) as shop, shop.watch(Ticket, "1") as watch:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(watch), 0.2)
            await shop.run(issue, "1")
            assert (await anext(watch)).owner == "ann"
            await shop.delete(Ticket, "1")
            with pytest.raises(quorate.ObjectNotFound):
                await anext(watch)

    asyncio.run(main())
