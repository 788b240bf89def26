"""Tests `quorate export` with a real server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
from quorate import crdt
from quorate.cli.main import main
from quorate.client.objects.sender import RequestSender
from tests.support.deadlines import scaled

KEYS = [f"é/{number:04}" for number in range(1_100)]


class GiftCard(quorate.Object):
    """A class with more than one page of objects."""

    text: str = ""


class Likes(quorate.EventualObject):
    """An eventually consistent class."""

    names: crdt.Set[str]

    def add(self, name: str) -> None:
        self.names.add(name)


class Vault(quorate.Object, allow_read=False, allow_delete=False):
    """A class without any HTTP route."""


@quorate.transaction
async def issue(t: quorate.Transaction, keys: list[str]) -> None:
    for key in keys:
        await t.create(GiftCard, key, text="two\nlines")


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with (
        quorate.Server(objects=[GiftCard, Likes, issue]) as server,
        quorate.Objects(server.objects, timeout=scaled(60)) as shop,
    ):
        for start in range(0, len(KEYS), 100):
            shop.run(issue, KEYS[start : start + 100])
        shop.call(Likes.add, "page", "ann")
        yield server


def export(server: quorate.Server, *arguments: str) -> Result:
    return CliRunner().invoke(main, ["export", "--url", server.objects, *arguments], catch_exceptions=False)


@pytest.mark.integration
def test_all_pages_of_all_classes_are_exported(server: quorate.Server, tmp_path: Path) -> None:
    file = tmp_path / "all.jsonl"
    assert "exported 1,101 objects" in export(server, "-o", str(file)).stderr
    *cards, likes = map(json.loads, file.read_bytes().splitlines())
    assert [card["key"] for card in cards] == KEYS
    assert (cards[0]["class"], cards[0]["state"]) == ("GiftCard", {"text": "two\nlines"})
    assert likes["state"] == {"names": ["ann"]}
    assert json.loads(export(server, "Likes", "likes").stdout) == likes
    assert "already exists" in export(server, "-o", str(file)).stderr


@pytest.mark.parametrize(("error", "status"), [(quorate.Unavailable("no quorum"), 69), (KeyboardInterrupt(), 130)])
def test_failure_after_the_first_page_keeps_the_old_file(
    server: quorate.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, status: int
) -> None:
    read, file = RequestSender.read, tmp_path / "old.jsonl"

    def read_first_page(sender: RequestSender, path: str, key: str, level: str) -> Any:
        if "cursor=" in path:
            raise error
        return read(sender, path, key, level)

    monkeypatch.setattr(RequestSender, "read", read_first_page)
    file.write_text("old")
    assert export(server, "-o", str(file), "--force").exit_code == status
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_no_class_is_silently_omitted() -> None:
    with quorate.Server(objects=[GiftCard, Vault]) as server:
        assert "Vault does not allow callers to list" in export(server).stderr
        assert "no class Card; available: GiftCard" in export(server, "Card", "GiftCard").stderr
        assert export(server, "gift_card").exit_code == 0
