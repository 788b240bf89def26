"""Tests that the user's code loads as a script, as a file inside a package, and by its module name."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.objects.model.loader import LoadError, load

STOCK = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n"


@pytest.fixture(autouse=True)
def _restore_imports(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    before = {*sys.modules}
    yield
    for name in sys.modules.keys() - before:
        if name.partition(".")[0] in ("depot", "app", "stock"):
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


@pytest.mark.parametrize(
    ("code", "file"),
    [("queue.py", "queue.py"), ("time", "time.py"), ("depot.stock", "queue.py"), ("email.app", "email/app.py")],
)
def test_module_with_a_standard_name_is_refused(tmp_path: Path, code: str, file: str) -> None:
    write(tmp_path, {file: STOCK})
    with pytest.raises(LoadError, match=f"rename {Path(file).parts[0]}, or serve a package"):
        load(tmp_path / code)
    assert str(tmp_path) not in sys.path


@pytest.mark.parametrize("code", ["depot/queue.py", "depot.queue"])
def test_module_of_a_package_may_have_a_standard_name(tmp_path: Path, code: str) -> None:
    write(tmp_path, {"depot/__init__.py": "", "depot/queue.py": f"from queue import Empty\n{STOCK}"})
    assert "stock" in load(tmp_path / code).object_types
