"""Tests which files and circumstances determine the identity of a release."""

from __future__ import annotations

import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from quorate.objects.model.loader import load

APPLICATION = {
    "bakery/__init__.py": "",
    "bakery/app.py": """
import os
import quorate
from . import prices
if "BAKERY_COMPAT" in os.environ:
    import bakery.compat

class Order(quorate.Object):
    def total(self) -> int:
        from bakery.rules.tax import RATE
        return RATE
""",
    "bakery/prices.py": "import bakery_common, bakery_library\n",
    "bakery/compat.py": "",
    "bakery/rules/tax.py": "from ..rates import RATE\n",
    "bakery/rates.py": "RATE = 1\n",
    "../common/bakery_common.py": "",
}
OTHER_FILES = {"bakery/web.py": "", "../vendor/bakery_library.py": "", "../vendor/bakery_library.dist-info/RECORD": ""}


def identify(root: Path, edited: str = "", newline: str = "\n") -> str:
    for name, source in (APPLICATION | OTHER_FILES).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(source + ("EDITED = True\n" if name == edited else ""), newline=newline)
    try:
        with patch.object(sys, "path", [*sys.path, str(root.parent / "common"), str(root.parent / "vendor")]):
            code = load(root / "bakery.app")
    finally:
        for name in [name for name in sys.modules if name.startswith("bakery")]:
            del sys.modules[name]
    return code.schema.release_id(code.catalogue.digest)


@pytest.mark.parametrize("edited", APPLICATION | OTHER_FILES)
def test_identity_covers_the_imported_modules_of_the_application(tmp_path: Path, edited: str) -> None:
    assert (identify(tmp_path / "a/src") != identify(tmp_path / "b/src", edited)) == (edited in APPLICATION)


def test_identity_does_not_depend_on_the_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = identify(tmp_path / "a/src")
    monkeypatch.setenv("BAKERY_COMPAT", "1")
    assert identify(tmp_path / "b/site-packages", newline="\r\n") == first


def test_identity_is_equal_in_every_python_version(tmp_path: Path) -> None:
    """After an upgrade of Quorate that changed this value, a stale image would count as a new release."""
    assert identify(tmp_path / "src") == "6d336d8163c21a1e"


def test_release_has_the_activities_in_the_module_of_a_class(tmp_path: Path) -> None:
    source = "import quorate\nclass Order(quorate.Object): ...\n@quorate.activity\ndef charge() -> None: ..."
    (tmp_path / "deli_orders.py").write_text(source)
    (tmp_path / "deli.py").write_text("from deli_orders import Order")
    with patch.object(sys, "path", [*sys.path]):
        assert [*load(tmp_path / "deli.py").activities] == ["charge"]
