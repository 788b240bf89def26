"""Tests that ordinary words can name classes, fields, methods and parameters, and that equal names never collide."""
# mypy: disable-error-code="assignment, override, call-arg, arg-type, comparison-overlap"

from __future__ import annotations

from typing import Any

import pytest

import quorate
from quorate import crdt
from quorate.objects.model.loader import UserCode


class Song(quorate.Object, indexes=["key"]):
    key: str
    revision: str = "A"
    _key: int = 0
    _revision: int = 0
    mro: int

    def upgrade(self, key: str, method: str, timeout: int) -> tuple[str, int]:
        self.key, self.revision, self._key, self._revision = key, method, timeout, timeout
        built_in = quorate.meta(self)
        built_in.later().call(Song.later, built_in.key, name="!").then(Song.caller)
        return built_in.key, built_in.revision

    def later(self, name: str) -> str:
        return name

    def caller(self, text: str) -> None:
        self.revision += text

    def fail(self) -> None:
        raise quorate.ObjectError

    def itself(self) -> Song:
        return self


class Votes(quorate.EventualObject):
    key: crdt.Counter
    revision: crdt.Counter
    upgrade: crdt.Counter

    def later(self) -> str:
        self.key += 1
        return quorate.meta(self).key


@quorate.transaction
async def batch(t: quorate.Transaction, function: list[str], key: str) -> None:
    await t.create(Song, *function, key=key, mro=1)


def test_fields_and_methods_replace_built_in_attributes() -> None:
    with quorate.Server(objects=[Song, Votes, batch]) as server, quorate.Objects(server.objects) as songs:
        for key in "ab":
            songs.run(batch, function=[key], key="C")
        with pytest.raises(quorate.CallFailed, match="own key by position"):
            songs.run(batch, [], "C")
        with pytest.raises(quorate.ObjectError):
            songs.call(Song.fail, "a")
        revision = quorate.meta(songs.get(Song, "a")).revision
        assert songs.call(Song.upgrade, "a", key="D", method="B", timeout=7) == ("a", revision)
        server.advance_time(0)
        for song in songs.get(Song, "a"), songs.call(Song.itself, "a"):
            assert (song.key, song.revision, song._key, song._revision) == ("D", "B!", 7, 7)
        assert [quorate.meta(song).key for song in songs.list(Song, order_by="key")] == ["b", "a"]
        assert songs.call(Votes.later, "a") == "a" and songs.get(Votes, "a").key == 1
    assert Song(key="C", mro=1).key == "C"


def test_class_and_field_names_that_quorate_also_uses() -> None:
    names = "Problem", "TaskInfo", "TaskPage", "Tasks", "Batch", "Nodes", "Openapi", "Page", "Health", "Object"
    body = {"__annotations__": {"self": int, "cls": int}, "self": 1, "cls": 2}
    classes: list[Any] = [type(name, (quorate.Object,), body) for name in names]
    with quorate.Server(objects=classes) as server, quorate.Objects(server.objects) as objects:
        for cls in classes:
            assert vars(objects.get(cls, "a")) == vars(cls(self=1, cls=2)) and [*objects.list(cls)] == []


@pytest.mark.parametrize("name", ["upgrade", "__upgrade__"])
def test_migration_is_never_ignored(name: str) -> None:
    mixin = type("Mixin", (), {name: classmethod(lambda cls, fields, old: None)})
    with pytest.raises(TypeError, match="__upgrade__"):
        type("Stock", (quorate.Object, mixin), {}, version=2)


def test_equal_function_names_never_collide() -> None:
    def define(name: str | None = None) -> tuple[Any, Any]:
        @quorate.activity(name=name)
        def send() -> None: ...

        @quorate.transaction
        async def move(t: quorate.Transaction) -> None: ...

        return send, move

    for first, second in zip(define(), define(), strict=True):
        with pytest.raises(TypeError, match="both have"):
            UserCode([first, second])
    assert UserCode([define()[0], define("sms.send")[0]]).activities.keys() == {"send", "sms.send"}
    with pytest.raises(ValueError, match="name="):
        define("a/b")


def test_deletion_by_clients_is_opt_in() -> None:
    with quorate.Server(objects=[Song, Votes]) as server, quorate.Objects(server.objects) as objects:
        for cls in Song, Votes:
            with pytest.raises(quorate.InvalidCommand, match="allow_delete=True"):
                objects.delete(cls, "a")
