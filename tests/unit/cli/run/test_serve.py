"""Tests for the checks that `quorate serve` runs before it starts any node."""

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
from quorate.cli.common.cluster_dir import node_directory
from quorate.cli.common.errors import CliError
from quorate.cli.main import main
from quorate.cli.run.serve import _check_schema_compatibility
from quorate.objects.model.loader import UserCode


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "shop.py"
    file.write_text("import quorate\n\n\nclass Stock(quorate.Object):\n    items: int = 0\n")
    return file


def serve(*arguments: object) -> Result:
    return CliRunner().invoke(main, ["serve", *map(str, arguments)])


def test_port_in_use_is_reported_with_its_option(file: Path) -> None:
    with closing(socket.create_server(("127.0.0.1", 0))) as server:
        port = server.getsockname()[1]
        result = serve(file, "--nodes", 1, "--port", port, "--data", file.parent / "data")
    assert f"port {port} (--port, node 0) is in use by another program" in result.output


def test_removed_class_is_checked_for_compatibility_when_it_returns(tmp_path: Path) -> None:
    def check(name: str, field: str, **attributes: Any) -> None:
        body = {"__annotations__": {field: int}, field: 0, **attributes}
        object_class = types.new_class(
            name, (quorate.Object,), {"version": 2 if attributes else 1}, lambda namespace: namespace.update(body)
        )
        _check_schema_compatibility(Path("shop.py"), tmp_path, UserCode([object_class]).schema, "")

    check("Stock", "items")
    check("Shelf", "items")
    with pytest.raises(CliError, match="The fields of Stock have changed, and its version has not"):
        check("Stock", "count")
    with pytest.raises(CliError, match=r"The fields of Stock have changed, and it has no upgrade\(\)"):
        check("Stock", "count", LIMIT=1)
    check("Stock", "count", upgrade=classmethod(lambda cls, state, version: None))


@pytest.mark.parametrize("option", [("--port", "8100"), ("--data", "elsewhere"), ("--fresh",)])
def test_local_cluster_options_are_rejected_with_config(file: Path, option: tuple[str, ...]) -> None:
    result = serve(file, "--config", file.parent / "node.toml", *option)
    assert result.exit_code == 2
    assert f"{option[0]} only applies to a local cluster" in result.output


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("objects.secret_dir=x", "secrets_dir"),
        ("objects.code=other.py", "FILE names the code"),
        ("listen.admin=127.0.0.1:1", "must be in one of [objects]"),
    ],
)
def test_invalid_setting_is_rejected_before_data_is_deleted(file: Path, setting: str, message: str) -> None:
    result = serve(file, "--set", setting, "--fresh", "--data", file.parent / "data")
    assert result.exit_code != 0 and message in result.output
    assert not (file.parent / "data").exists()


STOCK = "import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n    def add(self) -> None: self.items += 1\n"


@pytest.mark.parametrize(
    "release",
    [
        STOCK + "    note: str = ''\n",
        pytest.param(STOCK.replace("Object", "Object, version=2"), marks=pytest.mark.integration),
    ],
    ids=["new field", "new version"],
)
def test_release_can_be_rolled_back_until_it_changes_an_object(tmp_path: Path, release: str) -> None:
    file, data = tmp_path / "shop.py", tmp_path / "data"
    data.mkdir()

    def deploy(source: str, use: Callable[[quorate.Objects, Any], object]) -> None:
        file.write_text(source)
        namespace: dict[str, Any] = {}
        exec(source, namespace)
        _check_schema_compatibility(file, data, UserCode([namespace["Stock"]]).schema, "")
        with (
            quorate.Server(node_directory(data, 0) / "data", objects=[namespace["Stock"]]) as server,
            quorate.Objects(server.objects) as shop,
        ):
            use(shop, namespace["Stock"])

    deploy(STOCK, lambda shop, stock: shop.call(stock.add, "a"))
    deploy(release, lambda shop, stock: shop.get(stock, "a"))
    deploy(STOCK, lambda shop, stock: shop.get(stock, "a"))
    deploy(release, lambda shop, stock: shop.call(stock.add, "b"))
    with pytest.raises(CliError, match=r"For example: Stock b was (stored|written)"):
        deploy(STOCK, lambda shop, stock: None)
