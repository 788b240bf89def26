"""`quorate serve`: the session that issue 20 begins with, as its users type it, and what follows."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import quorate
from tests.support.e2e.cluster import PortReservation, eventually
from tests.support.e2e.up_command import NODES, UpCommand, block_of_ports
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

SHOP = ROOT / "examples/shop/shop.py"


@pytest.fixture
def shop() -> Iterator[ModuleType]:
    """shop.py, imported by a client."""
    spec = importlib.util.spec_from_file_location("shop", SHOP)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["shop"] = module
    spec.loader.exec_module(module)
    yield module
    del sys.modules["shop"]


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[UpCommand]:
    file = str(shutil.copy(SHOP, tmp_path))
    command = UpCommand(tmp_path, ("serve", file), {"port": "objects", "peer-port": "peer", "admin-port": "admin"})
    yield command
    command.stop()


def ask(url: str, body: Any = None, **headers: str) -> Any:
    """The answer's JSON; a problem's, too.  A node may start later than the others."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers})

    def look() -> bytes | None:
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                return bytes(answer.read())
        except urllib.error.HTTPError as error:
            return error.read()
        except urllib.error.URLError:
            return None

    return json.loads(eventually(look, f"{url} answers"))


def test_three_commands_then_python_then_a_node_is_killed(serve: UpCommand, shop: ModuleType) -> None:
    serve.start()
    said = serve.what_to_try()
    urls = [f"http://localhost:{serve.ports['objects'] + node}" for node in range(NODES)]
    assert ask(f"{urls[0]}/stock/apples/add", {"count": 10, "price": 2}) == 10
    assert ask(f"{urls[0]}/purse/ann/fill", {"amount": 50}) == 50
    key = ask(f"{urls[0]}/place_order", {"customer": "ann", "product": "apples", "count": 3})
    assert ask(f"{urls[1]}/order/{key}") == {"customer": "ann", "product": "apples", "count": 3}

    with quorate.Objects(urls[0]) as client:
        assert client.call(shop.Stock.take, "apples", 3) == 6
        second = client.run(shop.place_order, "ann", "apples", 3)
        with pytest.raises(shop.OutOfStock, match="apples"):
            client.run(shop.place_order, "ann", "apples", 3)

        leader = re.search(r"kill -9 ([0-9]+)", said)
        assert leader is not None
        os.kill(int(leader[1]), signal.SIGKILL)
        assert client.call(shop.Stock.add, "apples", 5, price=3) == 6
        third = client.run(shop.place_order, "ann", "apples", 6)
        assert (client.get(shop.Purse, "ann").money, client.get(shop.Stock, "apples").items) == (50 - 6 - 6 - 18, 0)
        assert [order.key for order in client.list(shop.Order)] == [key, second, third]
    assert serve.stop(signal.SIGINT) == 0

    # The data stays, but only if the classes still fit it.
    file = serve.data.parent / "shop.py"
    file.write_text(file.read_text().replace("money: int = 0", "money: float = 0.0"))
    serve.start()
    assert serve.exit_code() == 1
    assert "money was int, and is float" in serve.said()
    assert "class Purse(quorate.Object, version=2):" in serve.said()
    file.write_text(file.read_text().replace("class Purse(quorate.Object)", "class Purse(quorate.Object, version=2)"))
    serve.start()
    serve.what_to_try()
    assert ask(f"{urls[0]}/purse/ann") == {"money": 20}


WILD = """

class Wild(quorate.Object):
    def spin(self) -> None:
        while True:
            pass
"""


def test_one_node_with_settings_wants_tokens_and_survives_its_code(tmp_path: Path, shop: ModuleType) -> None:
    ports = PortReservation()
    peer, admin, port = ports.take(3)
    ports.release()
    tokens = tmp_path / "tokens"
    tokens.write_text("ann open-sesame-open\n")
    tokens.chmod(0o600)
    (tmp_path / "wild.py").write_text(SHOP.read_text() + WILD)
    settings = tmp_path / "node.toml"
    settings.write_text(
        f"""
        cluster = "shop"
        node = 0
        data = "data"
        members = {{0 = "127.0.0.1:{peer}"}}
        listen = {{admin = "127.0.0.1:{admin}", objects = "127.0.0.1:{port}"}}
        objects = {{token_file = "tokens", call_timeout_ms = 500}}
        """
    )
    command = [sys.executable, "-m", "quorate", "serve", str(tmp_path / "wild.py"), "--config", str(settings)]
    url = f"http://127.0.0.1:{port}"
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as node, ThreadPoolExecutor() as others:
        with quorate.Objects(url, token="open-sesame-open", timeout=60) as client:
            assert client.call(shop.Stock.add, "apples", 10, 2) == 10
            spinning = others.submit(ask, f"{url}/wild/a/spin", {}, authorization="Bearer open-sesame-open")
            takes = [others.submit(client.call, shop.Stock.take, "apples", 1) for _ in range(8)]
            assert [take.result() for take in takes] == [2] * 8
            assert "it took longer than 0.5 s, and was stopped" in spinning.result()["detail"]
        refused = ask(f"{url}/stock/apples/add", {"count": 1, "price": 2})
        assert (refused["status"], refused["detail"][:20]) == (401, "callers need a token")
        assert ask(f"{url}/stock/apples", authorization="Bearer open-sesame-open") == {"items": 2, "price": 2}
        node.terminate()
    assert node.returncode == 0
    (tmp_path / "wild.py").write_text(SHOP.read_text().replace("price", "cost"))
    changed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert changed.returncode == 78
    assert "price: int is gone" in changed.stderr


@pytest.mark.thorough
def test_the_sums_of_the_example_add_up_only_with_transactions() -> None:
    ports = PortReservation()
    [page] = ports.take(1)
    ports.release()
    command = [sys.executable, str(SHOP.with_name("demo.py")), "--seconds", "15", "--kill-every", "5"]
    options = ["--port", str(block_of_ports(NODES, (0, 1000, 2000))), "--page", str(page)]
    said = subprocess.run([*command, *options], capture_output=True, text=True, timeout=300, check=True).stdout
    together, apart, unasked = re.findall(r"bought [1-9][0-9]*, refused [1-9][0-9]*: (.*)", said)
    assert together == "the sums add up"
    assert "goods are missing" in apart
    assert "goods are missing" in unasked
