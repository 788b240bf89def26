"""Tests for what an object class exposes to callers: generic operations, private methods and error details."""

from __future__ import annotations

import json
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

import quorate
from tests.support.e2e.cluster import eventually
from tests.support.objects.http_api import RawHttpClient


class Declined(quorate.ObjectError):
    """An error with attributes of several types, one of which cannot be serialized."""

    limit: Decimal

    def __init__(self, amount: Decimal, cards: tuple[str, ...]) -> None:
        super().__init__(f"{amount} is too much")
        self.amount = amount
        self.cards = cards
        self.limit = Decimal("0.10")
        self.reason = {"code": 7}
        self.handle = object()


class Vault(quorate.Object, allow_read=False, allow_delete=False):
    """An object that callers can neither read nor delete."""

    pin: str = "4711"
    resets: int = 0

    def schedule(self) -> None:
        self.later().call(Vault._reset, self.key, 1)
        self.later().run(_reset_twice, self.key)

    def count(self) -> int:
        return self.resets

    def pay(self) -> None:
        raise Declined(Decimal("2.50"), ("visa",))

    def fail(self) -> None:
        raise RuntimeError("hunter2")

    def spoil(self) -> None:
        setattr(self, "hunter2", 1)  # noqa: B010

    def _reset(self, times: int) -> None:
        self.resets += times

    def _helper(self, *untyped):  # type: ignore[no-untyped-def]
        """Private helpers need no type annotations."""


class SmallVault(Vault):
    """A subclass that inherits the access rules of `Vault`."""


class Unlisted(quorate.Object, allow_list=False, allow_delete=True):
    """An object that callers can read but not list."""

    text: str = ""


@quorate.transaction
async def _reset_twice(t: quorate.Transaction, key: str) -> None:
    (await t.get(Vault, key))._reset(2)


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    with quorate.Server(objects=[Vault, SmallVault, Unlisted, _reset_twice]) as server:
        yield server


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/vault/a", 403),
        ("GET", "/vault", 403),
        ("DELETE", "/vault/a", 403),
        ("GET", "/small_vault/a", 403),
        ("GET", "/unlisted", 403),
        ("GET", "/unlisted/a", 200),
        ("DELETE", "/unlisted/a", 200),
        ("POST", "/vault/a/", 404),
        ("POST", "/vault/a/_reset", 404),
        ("POST", "/vault/a/%5Freset", 404),
        ("POST", "/_reset_twice", 404),
        ("POST", "/vault/a/fail", 500),
        ("POST", "/vault/a/spoil", 500),
    ],
)
def test_caller_cannot_bypass_the_class(server: quorate.Server, method: str, path: str, status: int) -> None:
    actual_status, body, _ = RawHttpClient(server.objects).request(method, path, "{}" if method == "POST" else None)
    assert actual_status == status
    assert not any(secret in json.dumps(body) for secret in ("4711", "hunter2", ".py"))


def test_openapi_omits_what_callers_cannot_use(server: quorate.Server) -> None:
    document = RawHttpClient(server.objects).request("GET", "/openapi.json")[1]
    assert "4711" not in json.dumps(document), "default values reveal the state of an object that was never written"
    paths = document["paths"]
    assert not paths.keys() & {"/vault", "/vault/{key}", "/vault/{key}/_reset", "/_reset_twice", "/unlisted"}
    assert "/unlisted/{key}" in paths


def test_allow_list_requires_allow_read() -> None:
    with pytest.raises(TypeError, match="allow_list=True needs allow_read=True"):

        class Leaky(Vault, allow_list=True):
            pass


def test_tasks_can_call_private_methods_and_transactions(server: quorate.Server) -> None:
    with quorate.Objects(server.objects) as client:
        client.call(Vault.schedule, "b")
        eventually(lambda: client.call(Vault.count, "b") == 3, "both tasks have run")
        with pytest.raises(quorate.InvalidCommand, match="only tasks can call private"):
            client.call(Vault._reset, "b", 1)


def test_object_error_keeps_its_attributes_and_advances_the_session(server: quorate.Server) -> None:
    written = int(RawHttpClient(server.objects).request("DELETE", "/unlisted/a")[2]["quorate-token"])
    with quorate.Objects(server.objects) as client:
        with pytest.raises(Declined, match=r"2\.50 is too much") as caught:
            client.call(Vault.pay, "a")
        assert client._wrapped._sender._session_token.index_of(0) >= written > 0
    expected = {"amount": Decimal("2.50"), "cards": ("visa",), "limit": Decimal("0.10"), "reason": {"code": 7}}
    assert vars(caught.value) == expected


def test_error_of_upgrade_is_only_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Lamp(quorate.Object):
        is_on: bool = False

        def press(self) -> None:
            self.is_on = True

    with quorate.Server(tmp_path, objects=[Lamp]) as server, quorate.Objects(server.objects) as client:
        client.call(Lamp.press, "desk")

    class Lamp(quorate.Object, version=2):  # type: ignore[no-redef]
        @classmethod
        def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
            raise RuntimeError("hunter2")

    with quorate.Server(tmp_path, objects=[Lamp]) as server:
        status, body, _ = RawHttpClient(server.objects).request("GET", "/lamp/desk")
    assert (status, body["detail"]) == (500, "Lamp desk could not be upgraded from version 1; see the node's log")
    assert "hunter2" in caplog.text
