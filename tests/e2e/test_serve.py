"""Tests for `quorate serve`, starting with the example session of issue 20 as a user would type it."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import quorate
from quorate.cli.common.ports import BasePorts, reserve_base_port
from quorate.common.security.ca import CertificateAuthority
from quorate.net.port_reservation import PortReservation
from quorate.objects.protocol.messages import POST_TIMEOUT_S
from quorate.services.objects.tasks.activity_runner import MAX_POSTS_PER_HOST
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.json_requests import request_json
from tests.support.e2e.up_command import NODES, UpCommand
from tests.support.marks import soak
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

SHOP = ROOT / "examples/shop/shop.py"


@pytest.fixture
def shop() -> Iterator[ModuleType]:
    """Import shop.py as a client would."""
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
    command = UpCommand(
        tmp_path, ("serve", file), {"objects-port": "objects", "peer-port": "peer", "admin-port": "admin"}
    )
    yield command
    command.stop()


def test_shop_serves_http_and_python_across_failover_and_schema_change(serve: UpCommand, shop: ModuleType) -> None:
    serve.start()
    output = serve.wait_until_ready()
    urls = [f"http://localhost:{serve.ports['objects'] + node}" for node in range(NODES)]
    assert request_json(f"{urls[0]}/stock/apples/add", {"count": 10, "price": 2}) == 10
    assert request_json(f"{urls[0]}/purse/ann/fill", {"amount": 50}) == 50
    key = request_json(f"{urls[0]}/place_order", {"customer": "ann", "product": "apples", "count": 3})
    assert request_json(f"{urls[1]}/order/{key}") == {"customer": "ann", "product": "apples", "count": 3}

    with quorate.Objects(urls[0]) as client:
        assert client.call(shop.Stock.take, "apples", 3) == 6
        second = client.run(shop.place_order, "ann", "apples", 3)
        with pytest.raises(shop.OutOfStock, match="apples"):
            client.run(shop.place_order, "ann", "apples", 3)

        leader = re.search(r"kill -9 ([0-9]+)", output)
        assert leader is not None
        os.kill(int(leader[1]), signal.SIGKILL)
        assert client.call(shop.Stock.add, "apples", 5, price=3) == 6
        third = client.run(shop.place_order, "ann", "apples", 6)
        assert (client.get(shop.Purse, "ann").money, client.get(shop.Stock, "apples").items) == (50 - 6 - 6 - 18, 0)
        assert [order.key for order in client.list(shop.Order)] == [key, second, third]
    assert serve.stop(signal.SIGINT) == 0

    # The data survives a restart, but the cluster starts only if the classes are still compatible with it.
    file = serve.data.parent / "shop.py"
    file.write_text(file.read_text().replace("money: int = 0", "money: float = 0.0"))
    serve.start()
    assert serve.exit_code() == 1
    assert "money changed from int to float" in serve.log_text()
    assert "class Purse(quorate.Object, version=2):" in serve.log_text()
    file.write_text(file.read_text().replace("class Purse(quorate.Object)", "class Purse(quorate.Object, version=2)"))
    serve.start()
    serve.wait_until_ready()
    assert request_json(f"{urls[0]}/purse/ann") == {"money": 20}


INFINITE_LOOP_CODE = """

class Wild(quorate.Object):
    def spin(self) -> None:
        while True:
            pass
"""


def test_configured_node_requires_tokens_and_survives_infinite_loop(tmp_path: Path, shop: ModuleType) -> None:
    ports = PortReservation()  # Lasts until the test returns.
    peer, admin, port = ports.take(3)
    tokens = tmp_path / "tokens"
    tokens.write_text("ann open-sesame-open\n")
    tokens.chmod(0o600)
    (tmp_path / "wild.py").write_text(SHOP.read_text() + INFINITE_LOOP_CODE)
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
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as node, ThreadPoolExecutor() as executor:
        with quorate.Objects(url, token="open-sesame-open", timeout=scaled(60)) as client:
            assert client.call(shop.Stock.add, "apples", 10, 2) == 10
            spinning = executor.submit(request_json, f"{url}/wild/a/spin", {}, authorization="Bearer open-sesame-open")
            takes = [executor.submit(client.call, shop.Stock.take, "apples", 1) for _ in range(8)]
            assert [take.result() for take in takes] == [2] * 8
            assert "the call ran for more than 0.5 s and was stopped" in spinning.result()["detail"]
        rejection = request_json(f"{url}/stock/apples/add", {"count": 1, "price": 2})
        assert (rejection["status"], rejection["detail"][:25]) == (401, "a valid token is required")
        assert request_json(f"{url}/stock/apples", authorization="Bearer open-sesame-open") == {"items": 2, "price": 2}
        node.terminate()
    assert node.returncode == 0
    (tmp_path / "wild.py").write_text(SHOP.read_text().replace("price", "cost"))
    changed = subprocess.run(command, capture_output=True, text=True, timeout=scaled(60), check=False)
    assert changed.returncode == 78
    assert "price: int was removed" in changed.stderr


def test_shop_demo_totals_are_consistent_only_with_transactions(request: pytest.FixtureRequest) -> None:
    ports = PortReservation()
    [page] = ports.take(1)
    request.addfinalizer(ports.release)
    command = [sys.executable, str(SHOP.with_name("demo.py")), "--seconds", "15", "--kill-every", "5"]
    options = ["--port", str(ports.take_block(NODES, (0, 1000, 2000))), "--page", str(page)]
    output = subprocess.run(
        [*command, *options], capture_output=True, text=True, timeout=scaled(300), check=True
    ).stdout
    with_transactions, second_verdict, third_verdict = re.findall(
        r"bought [1-9][0-9]*, refused [1-9][0-9]*: (.*)", output
    )
    assert with_transactions == "the sums add up"
    assert re.search(r"http://\S+#\S+ is the cluster's console", output)
    assert "goods are missing" in second_verdict
    assert "goods are missing" in third_verdict


RELOADED_CODE = """
import quorate
from rules import step

class Counter(quorate.Object):
    n: int = 0

    def add(self) -> int:
        self.n += step.STEP
        return self.n
"""


def test_reload_follows_imports_keeps_data_and_survives_errors(serve: UpCommand, tmp_path: Path) -> None:
    file, step = tmp_path / "shop.py", tmp_path / "rules/step.py"
    url = f"http://localhost:{serve.ports['objects']}/counter/a/add"

    def edit(path: Path, text: str, expected: str) -> None:
        start = len(serve.log_text())
        path.write_text(text)
        eventually(lambda: expected in serve.log_text()[start:], f"the output has {expected!r}")

    step.parent.mkdir()
    file.write_text(RELOADED_CODE)
    step.write_text("STEP = (")
    serve.start("--reload", "--nodes", "1", "--fresh", "--cors-origin", "http://localhost:5173")
    eventually(lambda: "step.py:1: " in serve.log_text(), "the syntax error is reported")
    edit(step, "STEP = 1", "Serving Counter")
    assert request_json(url, {}) == 1
    edit(step, "STEP = (", "step.py:1: ")
    assert request_json(url, {}) == 2
    edit(step, "while True: pass", "changed")
    edit(step, "STEP = 5", "Serving Counter")
    assert request_json(url, {}) == 7
    edit(file, RELOADED_CODE.replace("n: int = 0", "n: str = ''"), "The nodes are stopped")
    edit(file, RELOADED_CODE, "Serving Counter")
    assert request_json(url, {}) == 12
    preflight = {"origin": "http://localhost:5173", "access-control-request-method": "POST"}
    with urllib.request.urlopen(urllib.request.Request(url, None, preflight, method="OPTIONS")) as response:
        assert response.headers["access-control-allow-origin"] == preflight["origin"]
    assert serve.stop(signal.SIGINT) == 0


@pytest.mark.parametrize("options", [["--reload", "--nodes=1"], *soak(["--reload"], ["--nodes=3"])])
def test_undone_access_rule_is_lifted_by_the_printed_command(
    serve: UpCommand, tmp_path: Path, options: list[str]
) -> None:
    url = f"http://localhost:{serve.ports['objects']}/note/a"

    def can_read() -> bool:
        response = request_json(url)
        assert "n" in response or response["status"] == 403, response
        return "n" in response

    def deploy(is_open: bool, count: int) -> None:
        code = f"import quorate\nclass Note(quorate.Object, allow_read={is_open}): n: int = 0"
        (tmp_path / "shop.py").write_text(code)
        if count > 1 and "--reload" in options:
            eventually(lambda: serve.log_text().count("Serving Note") == count, "the code is reloaded")
        else:
            if count > 1:
                serve.stop()
            serve.start(*options)
            serve.wait_until_ready()

    for count, is_open in enumerate([True, False, True], 1):
        deploy(is_open, count)
        assert can_read() == (count == 1)
    commands = eventually(lambda: re.findall(r".* schema confirm-access.*", serve.log_text()), "the command is printed")
    subprocess.run(commands[-1], shell=True, check=True, timeout=scaled(60))
    eventually(can_read, "the rule is lifted")


HOOK_CODE = """
import quorate

class Hook(quorate.Object):
    def send(self, urls: list[str]) -> None:
        for url in urls:
            self.later().post(url, {})
"""


def test_receivers_that_hang_do_not_delay_another_host(serve: UpCommand, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(HOOK_CODE)
    serve.start("--nodes", "1", "--shards", "8", "--set", "timing.election_timeout_ms=3000")
    serve.wait_until_ready()
    with ExitStack() as stack:
        healthy, *hanging = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(11)]

        def send(key: int, servers: list[socket.socket]) -> None:
            urls = [f"http://127.0.0.1:{server.getsockname()[1]}/" for server in servers]
            request_json(f"http://localhost:{serve.ports['objects']}/hook/{key}/send", {"urls": urls})

        def accept(server: socket.socket) -> socket.socket:
            server.settimeout(POST_TIMEOUT_S)
            return stack.enter_context(server.accept()[0])

        for key in range(24):
            send(key, hanging * 6)
        first, *_ = [accept(server) for server in hanging for _ in range(MAX_POSTS_PER_HOST)]
        send(0, [healthy])
        accept(healthy)
        first.setblocking(False)
        with pytest.raises(BlockingIOError):  # No attempt had to time out, which would close its connection.
            while first.recv(1 << 16):
                pass


def test_module_of_a_package_is_served_and_reloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (package := tmp_path / "depot").mkdir()
    (package / "__init__.py").touch()
    (package / "app.py").write_text(RELOADED_CODE.replace("from rules", "from .rules"))
    (package / "rules").mkdir()
    (package / "rules/step.py").write_text("STEP = 1")
    monkeypatch.chdir(tmp_path)
    serve = UpCommand(
        tmp_path, ("serve", "depot.app"), {"objects-port": "objects", "peer-port": "peer", "admin-port": "admin"}
    )
    url = f"http://localhost:{serve.ports['objects']}/counter/a/add"
    try:
        serve.start("--reload", "--nodes", "1")
        serve.wait_until_ready()
        assert request_json(url, {}) == 1
        (package / "rules/step.py").write_text("STEP = 20")
        eventually(lambda: serve.log_text().count("Serving Counter") == 2, "the code is reloaded")
        assert request_json(url, {}) == 21
    finally:
        serve.stop()


def test_locks_and_queues_move_to_a_free_port_and_survive_a_reload(tmp_path: Path) -> None:
    (file := tmp_path / "door.py").write_text(CALLER_CODE)
    serve = UpCommand(
        tmp_path, ("serve", str(file)), {"objects-port": "objects", "peer-port": "peer", "admin-port": "admin"}
    )
    serve.data = tmp_path / "door-data"
    with ExitStack() as stack:
        stack.enter_context(reserve_base_port("etcd", BasePorts({}, 1, 2), 1))  # as another `quorate serve` would
        taken = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        serve.start("--etcd-port", str(taken))
        stack.callback(serve.stop)
        assert serve.exit_code() == 1 and f"port {taken} (--etcd-port, node 0)" in serve.log_text()

        serve.start("--reload", "--nodes", "1")
        [url] = re.findall(r"export QUORATE_URL=(\S+)", serve.wait_until_ready())
        client = stack.enter_context(quorate.Client(url))
        with client.lock("printer", ttl=120):
            client.queue("mail").put("hello")
            file.write_text(CALLER_CODE + "# edited")
            eventually(lambda: serve.log_text().count("Serving Door") == 2, "the code is reloaded")
            keys = subprocess.check_output([sys.executable, "-m", "quorate", "ls", "quorate/"], cwd=tmp_path, text=True)
            assert "locks" in keys and "queues" in keys


CALLER_CODE = """
import quorate

class Door(quorate.Object):
    def who(self) -> str | None:
        return self.caller

    def ring(self, url: str) -> None:
        self.later().post(url, None, {"authorization": quorate.Secret("bell", prefix="Bearer ")})

@quorate.transaction
async def who(t: quorate.Transaction) -> str | None:
    return t.caller
"""


def test_caller_comes_from_token_or_certificate_and_secret_is_not_stored(
    tmp_path: Path,
    receiver: tuple[int, list[str | None]],
) -> None:
    ports = PortReservation()  # Lasts until the test returns.
    peer, admin, port = ports.take(3)
    authority = CertificateAuthority.create(tmp_path / "certs", "shop", 1)
    authority.issue("node", "0", ["127.0.0.1"], 1)
    staging = CertificateAuthority.create(tmp_path / "staging", "staging", 1)
    (tmp_path / "both.pem").write_text(
        "".join((tmp_path / name / "ca.pem").read_text() for name in ("certs", "staging"))
    )
    named, unnamed = "1" * 16, "2" * 16
    for name, text in (("tokens", f"eve {named}\n{unnamed}\n"), ("bell", "hunter2\n"), ("door.py", CALLER_CODE)):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    (tmp_path / "node.toml").write_text(
        f"""
        cluster = "shop"
        node = 0
        data = "data"
        members = {{0 = "127.0.0.1:{peer}"}}
        listen = {{admin = "127.0.0.1:{admin}", objects = "127.0.0.1:{port}"}}
        objects = {{token_file = "tokens", secrets_dir = ".", outbound_allow_list = ["localhost", "127.0.0.1"]}}
        tls = {{cert = "certs/node-0.pem", key = "certs/node-0.key", ca = "certs/ca.pem", client_ca = "both.pem"}}
        """
    )

    certificates = {name: authority.issue("client", name, [], 1) for name in ("ann", "bob")}
    certificates |= {"staging": staging.issue("client", "ann", [], 1), "node": tmp_path / "certs/node-0.pem"}

    def post(client: str, token: str, path: str, claim: str = "", **arguments: str) -> Any:
        context = ssl.create_default_context(cafile=tmp_path / "certs/ca.pem")
        certificate = certificates[client]
        context.load_cert_chain(certificate, certificate.with_suffix(".key"))
        headers = {"content-type": "application/json", "authorization": f"Bearer {token}"}
        if claim:
            headers["quorate-caller"] = claim
        request = urllib.request.Request(f"https://127.0.0.1:{port}{path}", json.dumps(arguments).encode(), headers)
        with (
            suppress(urllib.error.URLError),
            urllib.request.urlopen(request, timeout=scaled(60), context=context) as response,
        ):
            return json.load(response)

    command = [sys.executable, "-m", "quorate", "serve", "door.py", "--config", "node.toml"]
    with (tmp_path / "log").open("w") as log, subprocess.Popen(command, cwd=tmp_path, stderr=log) as node:
        try:
            eventually(lambda: post("ann", unnamed, "/who"), "the node responds")
            assert post("ann", unnamed, "/who", claim="root") is None, "a client must not name its caller"
            for path in ("/door/a/who", "/who"):
                callers = [post("ann", unnamed, path), post("bob", unnamed, path), post("bob", named, path)]
                assert callers == ["ann", "bob", "eve"]
                assert post("staging", unnamed, path) == "quorate://staging/client/ann"
                assert post("node", unnamed, path) == "quorate://shop/node/0"
            post("ann", named, "/door/a/ring", url=f"http://localhost:{receiver[0]}/")
            assert eventually(lambda: receiver[1], "the request arrives") == ["Bearer hunter2"]
        finally:
            node.terminate()
    stored = b"".join(path.read_bytes() for path in [tmp_path / "log", *tmp_path.glob("data/**/*")] if path.is_file())
    assert b"authorization:bell" in stored
    assert b"hunter2" not in stored
