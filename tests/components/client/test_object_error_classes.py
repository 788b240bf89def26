"""Tests that the client raises an application's error with the class that the called function has used."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

import quorate

SOURCE = """
import quorate

class NotPossible(quorate.ObjectError):
    pass

class {name}(quorate.Object):
    def start(self) -> None:
        raise NotPossible(self.key)
"""


def test_errors_with_the_same_name_keep_their_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    modules = {name: ModuleType(f"same_error_{name.lower()}") for name in ("Billing", "Shipping")}
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(SOURCE.format(name=name), vars(module))
    classes = [getattr(module, name) for name, module in modules.items()]
    with quorate.Server(objects=classes) as server, quorate.Objects(server.objects) as objects:
        for cls, module in zip(classes, modules.values(), strict=True):
            with pytest.raises(module.NotPossible):
                objects.call(cls.start, "order")
