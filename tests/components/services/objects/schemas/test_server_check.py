"""Tests that `quorate.Server` checks its objects against the stored data, as a node does."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import quorate

pytestmark = pytest.mark.integration


STOCK = """import quorate
class Stock(quorate.Object, allow_delete=True):
    items: int = 0
    def add(self) -> None: self.items += 1
"""


def deploy(data: Path, source: str, use: Callable[[quorate.Objects, Any], object] = lambda shop, stock: None) -> None:
    namespace: dict[str, Any] = {}
    exec(source, namespace)
    served = namespace.get("Stock") or namespace["Shelf"]
    with quorate.Server(data, objects=[served]) as server, quorate.Objects(server.objects) as shop:
        use(shop, served)


@pytest.mark.parametrize(
    "release",
    [
        STOCK.replace("self.items += 1", "self.note = 'set'") + "    note: str = ''\n",
        STOCK.replace("Object", "Object, version=2"),
    ],
    ids=["new field", "new version"],
)
def test_release_can_be_rolled_back_until_it_changes_an_object(tmp_path: Path, release: str) -> None:
    deploy(tmp_path, STOCK, lambda shop, stock: shop.call(stock.add, "a"))
    deploy(tmp_path, release, lambda shop, stock: shop.get(stock, "a"))
    deploy(tmp_path, STOCK, lambda shop, stock: shop.get(stock, "a"))
    deploy(tmp_path, release, lambda shop, stock: shop.call(stock.add, "b"))
    with pytest.raises(quorate.CannotStart, match="deploy the older logic with the newer fields"):
        deploy(tmp_path, STOCK)
    deploy(tmp_path, release)


def test_class_can_be_removed_only_without_objects(tmp_path: Path) -> None:
    deploy(tmp_path, STOCK, lambda shop, stock: shop.call(stock.add, "a"))
    with pytest.raises(quorate.CannotStart, match="Stock was removed"):
        deploy(tmp_path, STOCK.replace("Stock", "Shelf"))
    deploy(tmp_path, STOCK, lambda shop, stock: shop.delete(stock, "a"))
    deploy(tmp_path, STOCK.replace("Stock", "Shelf"))
