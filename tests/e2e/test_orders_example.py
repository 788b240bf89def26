"""Tests the card payments of examples/shop with real processes: in a browser, and with many orders under faults."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page, expect

import quorate
from tests.support.deadlines import scaled
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.e2e.cluster import Cluster, Node, eventually, running
from tests.support.e2e.json_requests import request_json
from tests.support.e2e.shards import change, shard_list, wait_until_healthy
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

SHOP = ROOT / "examples/shop"
TIMEOUT_S = scaled(180)
BUYERS = 16
PRODUCTS = [f"product-{number}" for number in range(50)]
INITIAL_STOCK = 1_000
CARDS = ["hangs", *2 * ["drops"], *5 * ["declines"], *42 * ["works"]]

FIRST_RELEASE = (SHOP / "orders.py").read_text()
SECOND_RELEASE = (
    FIRST_RELEASE.replace('    status: str = "paying"\n', '    status: str = "paying"\n    points: int = 0\n')
    .replace('"paid", receipt\n', '"paid", receipt\n        self.points = self.count\n')
    .replace("attempts=2, timeout=10", "attempts=2, timeout=2")
)
"""Writes a new field. Its charges also time out before their sockets do, so Quorate has to end the attempts."""


@contextmanager
def start(script: str, *arguments: str) -> Iterator[Iterator[str]]:
    """Run a program of the example, and yield the URLs that it prints."""
    with subprocess.Popen([sys.executable, SHOP / script, *arguments], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield (line.split()[0] for line in process.stdout if line.startswith("http"))
        finally:
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(scaled(60))
            process.kill()
    assert process.returncode == 0


def expect_text(page: Page, selector: str, text: str | list[str]) -> None:
    expect(page.locator(selector)).to_contain_text(text, timeout=scaled(60_000))
    if isinstance(text, list):
        expect(page.locator(selector)).to_have_count(len(text), timeout=scaled(60_000))


def buy(page: Page, customer: str, count: int, card: str) -> None:
    page.get_by_label("Customer").fill(customer)
    page.get_by_label("Count").fill(str(count))
    page.get_by_label("Payment server").select_option(card)
    page.get_by_role("button", name="Buy").click()


@pytest.mark.needs("chromium")
def test_page_follows_orders_and_a_late_charge_is_refused(tmp_path: Path) -> None:
    errors: list[object] = []
    with start("orders_demo.py", "--page", "0") as urls, chromium() as browser:
        url, ledger_url, console_url = next(urls), next(urls), next(urls)
        buyer, observer = browser.new_page(), browser.new_page()
        for page in (buyer, observer):
            page.on("pageerror", lambda error: errors.append(error))
            page.goto(url)
            expect_text(page, "#stock", "20 available, 0 reserved, 0 sold")

        buy(buyer, "Ann", 21, "works")
        expect_text(buyer, "#error", "cannot reserve 21 of 20 apples")
        buy(buyer, "Ann", 1, "works")
        expect_text(buyer, "#order", "paid (receipt 1)")
        buy(buyer, "Bob", 2, "declines")
        expect_text(buyer, "#order", "declined (the payment was declined)")
        buy(buyer, "Cat", 3, "drops")
        expect_text(buyer, "#order", "paid (receipt 3)")
        buy(buyer, "Dan", 4, "hangs")
        expect_text(buyer, "#order", "declined (the payment was voided)")

        expect_text(observer, "#stock", "16 available, 0 reserved, 4 sold")
        expect_text(observer, "#paid li", ["Cat: 3 for $4.50", "Ann: 1 for $1.50"])
        expect_text(observer, "#declined li", ["Dan", "Bob"])
        expect_text(observer, "#paying li", [])
        buyer.screenshot(path=tmp_path / "orders.png")
        assert_usable_on_phone(buyer)
        observer.goto(f"{console_url}#/data/objects/stock%2Fapples")
        expect_text(observer, "pre.value", '"sold": 4')

        eventually(lambda: [*request_json(ledger_url).values()][-1]["charge_requests"], "Dan's charge arrives")
        ledger = [(payment["status"], payment["cents"]) for payment in request_json(ledger_url).values()]
        assert ledger == [("charged", 150), ("declined", 0), ("charged", 450), ("voided", 0)]
    assert errors == []


def load(source: str) -> dict[str, Any]:
    namespace: dict[str, Any] = {"__name__": __name__}
    exec(compile(source, "orders.py", "exec", dont_inherit=True), namespace)
    return namespace


class Buyers:
    """Places orders up to a limit, which the test raises for each fault, so that the orders last on any machine."""

    def __init__(self, urls: list[str]) -> None:
        self._urls = urls
        self._check_out = load(FIRST_RELEASE)["check_out"]
        self._started = 0
        self.limit = 0
        self.cards: dict[str, str] = {}
        """The card of each acknowledged order."""

    def run(self, stopping: threading.Event) -> None:
        async def run_buyer(number: int) -> None:
            random = Random(number)
            async with quorate.AsyncObjects(random.sample(self._urls, 3), timeout=TIMEOUT_S) as shop:
                while not stopping.is_set():
                    await asyncio.sleep(0.2)
                    if self._started < self.limit:
                        card = CARDS[self._started % len(CARDS)]
                        self._started += 1
                        purchase = (f"customer-{number}", random.choice(PRODUCTS), random.randint(1, 5), card)
                        self.cards[await shop.run(self._check_out, *purchase)] = card

        async def run_all() -> None:
            await asyncio.gather(*map(run_buyer, range(BUYERS)))

        asyncio.run(run_all())

    def wait_for(self, count: int) -> None:
        eventually(lambda: len(self.cards) >= count, f"{count} orders are placed", TIMEOUT_S)


def children_of(node: Node) -> set[int]:
    return {*map(int, Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split())}


def find_activity_process(cluster: Cluster, payments_url: str) -> tuple[Node, int] | None:
    """Return a node and its child process that has a request to the payment server in flight."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    sockets = {f"socket:[{row[9]}]" for row in rows if row[2].endswith(f":{urlsplit(payments_url).port:04X}")}
    for node in cluster.nodes:
        for pid in children_of(node):
            with suppress(OSError):  # A descriptor was closed, or the process has ended.
                if sockets & {*map(os.readlink, Path(f"/proc/{pid}/fd").iterdir())}:
                    return node, pid
    return None


def kill_children(node: Node, pids: set[int]) -> None:
    log_size = len(node.log_text())
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    node.wait_for_log("a worker process ended unexpectedly (SIGKILL)", log_size)


def start_reshard(node: Node) -> bool:
    return bool(request_json(f"http://{node.config.listen.admin}/shards/reshard", {"shards": 4}).get("done"))


@pytest.mark.timeout(scaled(900))
@pytest.mark.parametrize("total", [1_000, *soak(2_000)])
def test_orders_stock_and_ledger_agree_after_faults(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, total: int
) -> None:
    (new_path := tmp_path / "orders.py").write_text(SECOND_RELEASE)
    code = load(SECOND_RELEASE)
    cluster = make_cluster(3, {"objects": {"code": str(SHOP / "orders.py")}}, services=["objects"])
    urls = [f"http://{node.config.listen['objects']}" for node in cluster.nodes]
    buyers = Buyers(urls)

    def keys_with(**where: str) -> set[str]:
        return {order.key for order in shop.list(code["Order"], where=where)}

    @contextmanager
    def orders_in_flight(count: int) -> Iterator[tuple[Node, int]]:
        """Place `count` more orders. Meanwhile, yield a node and its activity process in the middle of a payment."""
        buyers.limit += count
        buyers.wait_for(buyers.limit - count + BUYERS)
        yield eventually(lambda: find_activity_process(cluster, payments_url), "a payment is in flight")
        buyers.wait_for(buyers.limit)

    def restart(node: Node) -> None:
        cluster.start_node(node)
        wait_until_healthy(cluster)

    with start("payments.py", "0") as printed, quorate.Objects(urls, timeout=TIMEOUT_S) as shop:
        monkeypatch.setenv("PAYMENTS_URL", payments_url := next(printed))
        change(cluster.start(), "shard", "reshard", "--shards", "2")
        for price, product in enumerate(PRODUCTS, 100):
            shop.call(code["Stock"].add, product, INITIAL_STOCK, price)

        with running(buyers.run):
            with orders_in_flight(total // 10) as (node, activity_pid):
                kill_children(node, children_of(node) - {activity_pid})  # the workers that run methods
            with orders_in_flight(total // 10) as (node, activity_pid):
                kill_children(node, {activity_pid})
            with orders_in_flight(total * 3 // 20) as (node, _):
                assert node.stop(signal.SIGKILL) == -signal.SIGKILL
            restart(node)
            with orders_in_flight(total // 4) as (node, _):
                # The command could take longer to start than these orders last, so it only waits for the end.
                eventually(lambda: any(map(start_reshard, cluster.nodes)), "the leader accepts the reshard")
                eventually(lambda: len(node.require_status().raw["groups"]) > 3, "a new shard exists")
                assert keys_with(status="paying")
                change(cluster, "shard", "reshard", "--shards", "4")
            for node, number in zip(cluster.nodes, (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL), strict=True):
                with orders_in_flight(total // 10):
                    assert node.stop(number) == (0 if number == signal.SIGTERM else -number)
                    config = node.config_path.read_text()
                    node.config_path.write_text(config.replace(str(SHOP / "orders.py"), str(new_path)))
                    restart(node)
            with orders_in_flight(total // 10) as (node, _):
                assert node.stop(signal.SIGKILL) == -signal.SIGKILL
                restart(node)

        eventually(lambda: not keys_with(status="paying"), "every order has ended", TIMEOUT_S, every_s=0.5)
        eventually(lambda: not [*shop.tasks()], "no task or dead letter remains", TIMEOUT_S, every_s=0.5)
        orders = {order.key: order for order in shop.list(code["Order"])}
        paid = {key: order for key, order in orders.items() if order.status == "paid"}
        assert len(orders) == total and orders.keys() == buyers.cards.keys()
        assert {order.status for order in orders.values()} == {"paid", "declined"}
        assert (keys_with(status="paid"), keys_with(status="declined")) == ({*paid}, orders.keys() - paid)
        assert keys_with(customer="customer-1") == {key for key in orders if orders[key].customer == "customer-1"}
        for product in PRODUCTS:
            stock = shop.get(code["Stock"], product)
            sold = sum(order.count for order in paid.values() if order.product == product)
            assert (stock.available, stock.reserved, stock.sold) == (INITIAL_STOCK - sold, 0, sold)
        ledger = request_json(f"{payments_url}/ledger")

    assert ledger.keys() == orders.keys()
    charges = {key: (entry["cents"], entry["receipt"]) for key, entry in ledger.items() if entry["status"] == "charged"}
    assert charges == {key: (order.cents, order.detail) for key, order in paid.items()}

    assert {order.points > 0 for order in paid.values()} == {False, True}, "both releases have completed orders"
    check_faults_happened(cluster, buyers.cards, ledger)


def check_faults_happened(cluster: Cluster, cards: dict[str, str], ledger: dict[str, Any]) -> None:
    # A voided key with a charge request is a charge that arrived too late. Crashes can void an order with any card.
    outcomes = Counter((cards[key], entry["status"]) for key, entry in ledger.items() if entry["charge_requests"])
    assert outcomes.keys() >= {("declines", "declined"), ("drops", "charged"), ("hangs", "voided")}
    assert outcomes["works", "charged"] > len(cards) / 2
    assert len(shard_list(cluster)["shards"]) == 4
    logs = "".join(node.log_text() for node in cluster.nodes)
    for cause in ("charge timed out after 2 s", "RemoteDisconnected"):
        assert cause in logs, "no attempt has failed in this way"
    assert [line for line in re.findall(r"(.+)\n +Traceback", logs) if "of the activity" not in line] == []
