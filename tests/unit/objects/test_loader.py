"""Tests that the user's code loads as a script, as a file inside a package, and by its module name."""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.objects.model.import_root import USER_PACKAGE
from quorate.objects.model.loader import LoadError, load

STOCK = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n"


@pytest.fixture(autouse=True)
def _restore_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(builtins, "__import__", builtins.__import__)
    before = {*sys.modules}
    yield
    for name in sys.modules.keys() - before:
        if name.partition(".")[0] in ("depot", "app", "stock", USER_PACKAGE):
            del sys.modules[name]


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in {"depot/stock.py": STOCK, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize("code", ["depot/api/app.py", "depot.api.app"])
@pytest.mark.parametrize("statement", ["from depot.stock import Stock", "from ..stock import Stock"])
@pytest.mark.parametrize("packages", [["depot", "depot/api"], ["depot"], []])
def test_module_of_a_package_loads(tmp_path: Path, code: str, statement: str, packages: list[str]) -> None:
    write(tmp_path, {"depot/api/app.py": statement, **{f"{package}/__init__.py": "" for package in packages}})
    assert load(tmp_path / code).object_types["stock"].cls.__module__ == "depot.stock"


@pytest.mark.parametrize("code", ["depot", "depot/__init__.py", "depot/stock.py"])
def test_package_that_imports_its_modules_loads(tmp_path: Path, code: str) -> None:
    write(tmp_path, {"depot/__init__.py": "from .stock import Stock"})
    assert load(tmp_path / code).object_types["stock"].cls is sys.modules["depot"].Stock


@pytest.mark.parametrize("files", [{}, {"depot/__init__.py": ""}])
def test_file_can_import_its_neighbors_like_a_script(tmp_path: Path, files: dict[str, str]) -> None:
    write(tmp_path, {"depot/app.py": "from stock import Stock", **files})
    assert "stock" in load(tmp_path / "depot/app.py").object_types


def test_installed_module_loads(tmp_path: Path) -> None:
    write(tmp_path / "installed", {"depot/__init__.py": ""})
    sys.path.append(str(tmp_path / "installed"))
    assert "stock" in load(tmp_path / "depot.stock").object_types


def test_given_source_is_used_even_if_the_package_imports_the_module(tmp_path: Path) -> None:
    write(tmp_path, {"depot/__init__.py": "from . import stock"})
    assert [*load(tmp_path / "depot.stock", STOCK.replace("Stock", "Old").encode()).object_types] == ["old"]


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("depot.missing", "there is no module depot.missing"),
        ("depot.api.app:app", "give only its name: depot.api.app"),
        ("depot.api.app", r"depot/rules.py:2: FileNotFoundError"),
    ],
)
def test_error_says_what_is_wrong(tmp_path: Path, code: str, message: str) -> None:
    write(tmp_path, {"depot/api/app.py": "from .. import rules", "depot/rules.py": "\nopen('missing')"})
    with pytest.raises(LoadError, match=message):
        load(tmp_path / code)


@pytest.mark.parametrize("code", ["queue.py", "queue", "time.py", "email.app", "email/app.py"])
def test_module_with_a_standard_name_loads(tmp_path: Path, code: str) -> None:
    files = {
        "queue.py": f"import queue\nclass Queue: ...\nqueue.Queue().put(1)\n{STOCK}",
        "time.py": f"from time import sleep\n{STOCK}",
        "email/__init__.py": "",
        "email/app.py": "from email import utils\nfrom .utils import Stock\nassert utils.Stock is Stock",
        "email/utils.py": STOCK,
    }
    write(tmp_path, files)
    standard = {name: __import__(name) for name in ("queue", "time", "email")}
    assert "stock" in load(tmp_path / code).object_types
    assert standard.items() <= sys.modules.items()


def test_only_user_files_import_neighbors_with_standard_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = """
import email.message, queue, sched
from email.utils import quote
from types import SimpleNamespace, Stock
assert queue.Queue == email.SENDER == "mine" and email.message.Message and sched.heapq.heappush
"""
    neighbors = {"queue.py": "Queue = 'mine'", "email.py": "SENDER = 'mine'", "types.py": STOCK, "heapq.py": "1 / 0"}
    write(tmp_path, {"app.py": app, **neighbors})
    for name in ("sched", "heapq"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    assert "stock" in load(tmp_path / "app.py").object_types
