"""Tests for user code that relies on the deferred evaluation of annotations (PEP 649)."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.objects.model.loader import LoadError, UserCode, load
from quorate.statemachine.commands import _MethodCodec

FORWARD_REFERENCES = """
from dataclasses import dataclass
import quorate

@quorate.transaction
async def order(t: quorate.Transaction, line: Line) -> Line:
    return line

class Mixin:
    def add(self, line: Line) -> Line | None:
        self.lines.append(line)
        self.later(1).call(Cart.add, self.key, line)
        return line

class Cart(Mixin, quorate.Object):
    lines: list[Line] = []

class Log(quorate.StateMachine):
    last: Line | None = None

    @quorate.command
    def append(self, line: Line) -> None: ...

    @quorate.command
    def broken(self, line: Missing) -> None: ...

@dataclass(frozen=True)
class Line:
    name: str
    parts: tuple[Line, ...] = ()
"""


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield tmp_path / "deferred_app.py"
    sys.modules.pop("deferred_app", None)


def load_source(file: Path, source: str) -> UserCode:
    file.write_text(source)
    return load(file)


def test_forward_references_need_no_quotes(file: Path) -> None:
    cart_type = load_source(file, FORWARD_REFERENCES).object_types["cart"]
    cart, add = cart_type.cls(key="ann"), cart_type.methods["add"]
    args, _ = add.decode_arguments(b'{"line": {"name": "tea", "parts": []}}')
    assert add.encode_result(add.run(cart, *args)) == b'{"name":"tea","parts":[]}'
    assert cart_type.hints.keys() == {"lines"}


def test_commands_resolve_forward_references_and_report_undefined_names(file: Path) -> None:
    load_source(file, FORWARD_REFERENCES)
    module = sys.modules["deferred_app"]
    assert _MethodCodec("append", module.Log.append).encode([module.Line("tea")], {})
    with pytest.raises(TypeError, match=r"broken: an annotation uses a name that is not defined.*Missing"):
        _MethodCodec("broken", module.Log.broken)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("line: Missing | None = None", "Cart: an annotation uses a name that is not defined"),
        ("def add(self, line: Missing) -> None: ...", "Cart.add: an annotation uses a name that is not defined"),
        ("lines: list[str] = []\n    def list(self) -> None: ...", "hides the builtin"),
    ],
)
def test_unresolvable_annotation_is_explained(file: Path, body: str, message: str) -> None:
    with pytest.raises(LoadError, match=message):
        load_source(file, f"import quorate\nclass Cart(quorate.Object):\n    {body}\n")
