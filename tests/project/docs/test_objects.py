"""docs/objects.md says what is so: its code and its requests run, in their order, against a server in this process."""

from __future__ import annotations

import importlib
import json
import re
import shlex
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import quorate
from quorate.objects.model.loader import UserCode
from tests.support.paths import DOCS

PAGE = DOCS / "objects.md"
TEXT = PAGE.read_text(encoding="utf-8")
CLASSES, FIRST_CALLS, MORE_CLASSES, CALLS, REMINDER, ACCOUNT, READS, NEWER, TEST = re.findall(
    r"```python\n(.*?)```", TEXT, re.DOTALL
)
CURL = re.findall(r"^\$ (curl .*)\n(.*)\n", TEXT, re.MULTILINE)


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The page's shop.py."""
    (tmp_path / "shop.py").write_text(CLASSES + MORE_CLASSES, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "shop", raising=False)
    yield importlib.import_module("shop")
    monkeypatch.delitem(sys.modules, "shop")


def curl(command: str, address: str) -> str:
    """What curl would print."""
    _, url, _, header, _, data = shlex.split(command)
    name, value = header.split(": ")
    request = urllib.request.Request(f"{address}{url.removeprefix('localhost:8000')}", data.encode(), {name: value})
    try:
        with urllib.request.urlopen(request) as answer:
            return str(answer.read().decode())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def run(code: str, names: dict[str, Any]) -> None:
    exec(compile(code, str(PAGE), "exec"), names)


def test_the_page(shop: ModuleType, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    with quorate.Server(objects=[*vars(shop).values()]) as server:
        *first, refused = CURL
        assert (
            [curl(command, server.objects) for command, _ in first]
            == ["10\n", "7\n"]
            == [f"{out}\n" for _, out in first]
        )

        names = {**vars(shop), "pytest": pytest}
        monkeypatch.setenv("QUORATE_OBJECTS_URL", server.objects)
        run(FIRST_CALLS.replace('"http://localhost:8000"', ""), names)
        assert f"```\n{capsys.readouterr().out}```" in TEXT
        run(CALLS, names)
        assert capsys.readouterr().out == "apples 44\nann 3\n"
        run(READS, names)
        assert json.loads(curl(refused[0], server.objects)) == json.loads(refused[1])
    run(TEST, names)
    names["test_nobody_gets_what_is_not_there"]()
    run(REMINDER, names)
    run(ACCOUNT, names)
    run(NEWER, names)
    UserCode([names["Reminder"], names["Account"], names["Stock"]])
