"""`quorate serve`: what it says before anything starts."""

from __future__ import annotations

import socket
import types
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import quorate
from quorate.cli.common.cluster_dir import node_folder
from quorate.cli.common.errors import CommandError
from quorate.cli.main import main
from quorate.cli.run.serve import _check_fields
from quorate.objects.model.loader import Code
from quorate.objects.model.schema import offer_of


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "shop.py"
    file.write_text("import quorate\n\n\nclass Stock(quorate.Object):\n    items: int = 0\n")
    return file


def serve(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["serve", *map(str, arguments)])


def test_a_port_in_use_is_named_with_the_option_that_changes_it(file: Path) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
        result = serve(file, "--nodes", 1, "--port", port, "--data", file.parent / "data")
    assert f"port {port} (--port, node 0) is in use by another program" in result.output


def test_classes_that_were_gone_for_a_while_are_checked_when_they_are_back(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def check(name: str, field: str, **more: Any) -> None:
        body = {"__annotations__": {field: int}, field: 0, **more}
        made = types.new_class(name, (quorate.Object,), {"version": 2 if more else 1}, lambda names: names.update(body))
        _check_fields(Path("shop.py"), tmp_path, offer_of(Code([made])), "")

    check("Stock", "items")
    check("Shelf", "items")
    assert capsys.readouterr().err == "shop.py has no class Stock any more: its objects stay, out of reach.\n"
    with pytest.raises(CommandError, match="The fields of Stock have changed, and its version has not"):
        check("Stock", "count")
    with pytest.raises(CommandError, match=r"The fields of Stock have changed, and it has no upgrade\(\)"):
        check("Stock", "count", LIMIT=1)
    check("Stock", "count", upgrade=classmethod(lambda cls, state, version: None))


@pytest.mark.parametrize("option", [("--port", "8100"), ("--data", "elsewhere"), ("--fresh",)])
def test_what_the_settings_say_is_not_said_beside_them(file: Path, option: tuple[str, ...]) -> None:
    result = serve(file, "--config", file.parent / "node.toml", *option)
    assert result.exit_code == 2
    assert f"{option[0]} is for nodes that all run here" in result.output


STOCK = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n    def add(self) -> None: self.items += 1\n"


@pytest.mark.parametrize(
    "release",
    [
        STOCK + "    note: str = ''\n",
        pytest.param(STOCK.replace("Object", "Object, version=2"), marks=pytest.mark.thorough),
    ],
    ids=["new field", "new version"],
)
def test_release_can_be_rolled_back_until_it_changes_an_object(tmp_path: Path, release: str) -> None:
    file, data = tmp_path / "shop.py", tmp_path / "data"
    data.mkdir()

    def deploy(source: str, use: Callable[[quorate.Objects, Any], object]) -> None:
        file.write_text(source)
        names: dict[str, Any] = {}
        exec(source, names)
        _check_fields(file, data, offer_of(Code([names["Stock"]])), "")
        with (
            quorate.Server(node_folder(data, 0) / "data", objects=[names["Stock"]]) as server,
            quorate.Objects(server.objects) as shop,
        ):
            use(shop, names["Stock"])

    deploy(STOCK, lambda shop, stock: shop.call(stock.add, "a"))
    deploy(release, lambda shop, stock: shop.get(stock, "a"))
    deploy(STOCK, lambda shop, stock: shop.get(stock, "a"))
    deploy(release, lambda shop, stock: shop.call(stock.add, "b"))
    with pytest.raises(CommandError, match="For example: Stock b was written"):
        deploy(STOCK, lambda shop, stock: None)
