"""Tests that run the code and HTTP requests in `docs/guides/objects.md`, in order, against an in-process server."""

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
CLASSES, FIRST_CALLS, MORE_CLASSES, CALLS, REMINDER, ACCOUNT, READS, UPGRADED_CLASS, TEST = re.findall(
    r"```python\n(.*?)```", TEXT, re.DOTALL
)
CURL_EXAMPLES = re.findall(r"^\$ (curl .*)\n(.*)\n", TEXT, re.MULTILINE)


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The `shop.py` module that the page defines."""
    (tmp_path / "shop.py").write_text(CLASSES + MORE_CLASSES, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "shop", raising=False)
    yield importlib.import_module("shop")
    monkeypatch.delitem(sys.modules, "shop")


def curl(command: str, address: str) -> str:
    """Send the request of a curl command to `address` and return the response body."""
    _, url, _, header, _, data = shlex.split(command)
    name, value = header.split(": ")
    request = urllib.request.Request(f"{address}{url.removeprefix('localhost:8000')}", data.encode(), {name: value})
    try:
        with urllib.request.urlopen(request) as response:
            return str(response.read().decode())
    except urllib.error.HTTPError as error:
        return error.read().decode()


def run(code: str, namespace: dict[str, Any]) -> None:
    exec(compile(code, str(PAGE), "exec"), namespace)


def test_examples_run_and_print_the_documented_output(
    shop: ModuleType, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with quorate.Server(objects=[*vars(shop).values()]) as server:
        *successful, rejected = CURL_EXAMPLES
        assert (
            [curl(command, server.objects) for command, _ in successful]
            == ["10\n", "7\n"]
            == [f"{out}\n" for _, out in successful]
        )

        namespace = {**vars(shop), "pytest": pytest}
        monkeypatch.setenv("QUORATE_OBJECTS_URL", server.objects)
        run(FIRST_CALLS.replace('"http://localhost:8000"', ""), namespace)
        assert f"```\n{capsys.readouterr().out}```" in TEXT
        run(CALLS, namespace)
        assert capsys.readouterr().out == "apples 44\nann 3\n"
        run(READS, namespace)
        assert json.loads(curl(rejected[0], server.objects)) == json.loads(rejected[1])
    run(TEST, namespace)
    namespace["test_order_fails_when_out_of_stock"]()
    run(REMINDER, namespace)
    run(ACCOUNT, namespace)
    run(UPGRADED_CLASS, namespace)
    UserCode([namespace["Reminder"], namespace["Account"], namespace["Stock"]])
