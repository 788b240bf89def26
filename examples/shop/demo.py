"""Demo: a shop whose books stay balanced while nodes are killed, but only if it uses transactions.

    python examples/shop/demo.py

This starts `quorate serve shop.py` and shows a live view at http://localhost:8080. Buyers use three methods:

    transaction    place_order updates the stock and the purse atomically
    two calls      the same without a transaction: if the payment fails, the items are already gone
    stale read     check the stock with an eventually consistent read, then take an item unconditionally

cap_demo.py shows the same shop during a network partition.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import re
import signal
import sys
import tempfile
import threading
import urllib.request
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from shop import Broke, OutOfStock, Purse, Stock, place_order

import quorate

HERE = Path(__file__).parent
SHARED_ASSETS = {"base.css": "text/css", "base.js": "text/javascript"}
"""Content types of the static files that all of Quorate's web pages share."""
PRICE = 2
INITIAL_STOCK = 1_000_000
WAGE = 5
BUYERS_PER_GROUP = 4
AUDIT_INTERVAL_S = 1.0
"""The interval at which buyers are paused so that stock and payments can be compared."""


@dataclass
class BuyerGroup:
    """Statistics for the buyers that use one purchase method. `page.html` reads these fields."""

    way: str
    bought: int = 0
    refused: int = 0
    gap: int = 0
    """The number of items that were taken without payment, or sold while out of stock."""


@dataclass
class DemoState:
    """The statistics and cluster status that the demo page displays."""

    transactional: BuyerGroup = field(default_factory=lambda: BuyerGroup("run(place_order, ...)"))
    two_calls: BuyerGroup = field(
        default_factory=lambda: BuyerGroup("call(Stock.take, ...), then call(Purse.pay, ...)")
    )
    stale_read: BuyerGroup = field(
        default_factory=lambda: BuyerGroup("if get(Stock, ...).items > 0, then call(Stock.add, ..., -1)")
    )
    nodes: list[dict[str, object]] = field(default_factory=list)
    news: list[str] = field(default_factory=list)
    longest_wait_s: float = 0.0

    def groups(self) -> list[BuyerGroup]:
        return [self.transactional, self.two_calls, self.stale_read]


class Shop:
    """Runs the simulated buyers and periodically checks that stock and payments match."""

    def __init__(self, state: DemoState, client: quorate.AsyncObjects) -> None:
        self._state = state
        self._client = client
        self._earned = Counter[str]()
        self._may_buy = asyncio.Event()
        self._may_buy.set()
        self._in_flight = 0
        self._idle = asyncio.Event()

    async def run(self) -> None:
        """Fill the stock, then run the buyers and the audit until cancelled."""
        for shelf in ("together", "apart"):
            await self._client.call(Stock.add, shelf, INITIAL_STOCK, PRICE)
        async with asyncio.TaskGroup() as tasks:
            for number in range(BUYERS_PER_GROUP):
                tasks.create_task(
                    self._run_buyer(self._state.transactional, partial(self._buy_in_transaction, f"together-{number}"))
                )
                tasks.create_task(
                    self._run_buyer(self._state.two_calls, partial(self._buy_with_two_calls, f"apart-{number}"))
                )
                tasks.create_task(self._run_buyer(self._state.stale_read, self._buy_after_stale_read))
            tasks.create_task(self._audit())

    async def _run_buyer(self, group: BuyerGroup, buy: Callable[[], Awaitable[None]]) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._may_buy.wait()
            self._in_flight += 1
            started_s = loop.time()
            try:
                await buy()
                group.bought += 1
            except OutOfStock, Broke:
                group.refused += 1
            finally:
                self._in_flight -= 1
                if not self._in_flight:
                    self._idle.set()
            self._state.longest_wait_s = max(self._state.longest_wait_s, loop.time() - started_s)

    # --- Three ways to buy -------------------------------------------------------------------

    async def _buy_in_transaction(self, buyer: str) -> None:
        await self._earn(buyer)
        await self._client.run(place_order, buyer, "together", random.randint(1, 5))

    async def _buy_with_two_calls(self, buyer: str) -> None:
        await self._earn(buyer)
        cost = await self._client.call(Stock.take, "apart", random.randint(1, 5))
        await self._client.call(Purse.pay, buyer, cost)  # If this fails, the items are already gone.

    async def _buy_after_stale_read(self) -> None:
        shelf = await self._client.get(Stock, "unasked", consistency="eventual")
        if shelf.items <= 0:
            await self._client.call(Stock.add, "unasked", 1, PRICE)
            raise OutOfStock("unasked")
        remaining = await self._client.call(Stock.add, "unasked", -1, PRICE)  # Another buyer may have been faster.
        self._state.stale_read.gap += remaining < 0

    async def _earn(self, buyer: str) -> None:
        if random.random() < 0.5:
            await self._client.call(Purse.fill, buyer, WAGE)
            self._earned[buyer] += WAGE

    # --- Audit -------------------------------------------------------------------------------

    async def _audit(self) -> None:
        while True:
            await asyncio.sleep(AUDIT_INTERVAL_S)
            self._may_buy.clear()
            while self._in_flight:
                self._idle.clear()
                await self._idle.wait()
            self._state.transactional.gap = await self._count_unpaid_items("together")
            self._state.two_calls.gap = await self._count_unpaid_items("apart")
            self._may_buy.set()

    async def _count_unpaid_items(self, shelf: str) -> int:
        """Return the number of items removed from stock minus the number paid for."""
        paid = 0
        for buyer in [f"{shelf}-{number}" for number in range(BUYERS_PER_GROUP)]:
            paid += self._earned[buyer] - (await self._client.get(Purse, buyer)).money
        return INITIAL_STOCK - (await self._client.get(Stock, shelf)).items - paid // PRICE


class Cluster:
    """Starts `quorate serve shop.py` as a subprocess, monitors its nodes and kills them on request."""

    def __init__(self, state: DemoState, port: int, data_dir: Path) -> None:
        self._state = state
        self._port = port
        self._data_dir = data_dir
        self._process: asyncio.subprocess.Process | None = None
        self.console = ""

    async def start(self) -> None:
        command = (sys.executable, "-m", "quorate", "serve", str(HERE / "shop.py"))
        options = ("--objects-port", str(self._port), "--data", str(self._data_dir))
        self._process = await asyncio.create_subprocess_exec(*command, *options, stdout=asyncio.subprocess.PIPE)
        while "Ctrl-C stops" not in (line := await self._read_line()):
            if not line:
                sys.exit("the cluster did not start")
            if line.startswith("Console: "):
                self.console = line.split()[1]

    async def monitor(self) -> None:
        """Collect the cluster's output and poll the status of its nodes, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._collect_events())
            while True:
                self._state.nodes = await asyncio.gather(
                    *(asyncio.to_thread(self._fetch_status, node) for node in range(3))
                )
                await asyncio.sleep(0.5)

    async def _collect_events(self) -> None:
        while line := await self._read_line():
            if re.match("node [0-9]", line):
                self._state.news = [line.strip(), *self._state.news][:8]

    async def _read_line(self) -> str:
        """Return the next output line including its newline, or an empty string at EOF."""
        assert self._process is not None
        assert self._process.stdout is not None
        return (await self._process.stdout.readline()).decode()

    def _fetch_status(self, node: int) -> dict[str, object]:
        url = f"http://127.0.0.1:{self._port + 2000 + node}/status"
        try:
            token = (self._data_dir / "observers").read_text().split()[-1]
            request = urllib.request.Request(url, headers={"authorization": f"Bearer {token}"})
            with urllib.request.urlopen(request, timeout=1) as response:
                status = json.load(response)
            return {"node": node, "role": status["role"], "process": status["pid"]}
        except OSError, ValueError, LookupError:
            return {"node": node, "role": "down", "process": 0}

    def kill(self, role: str) -> None:
        """Kill one node that has the given role, `leader` or `follower`."""
        for node in self._state.nodes:
            if node["role"] == role:
                with suppress(ProcessLookupError):
                    os.kill(int(str(node["process"])), signal.SIGKILL)
                return

    async def stop(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            await self._process.wait()


def serve_page(state: DemoState, cluster: Cluster, port: int) -> ThreadingHTTPServer:
    class PageHandler(BaseHTTPRequestHandler):
        """Serves the demo page and its state, and handles requests to kill a node."""

        def do_GET(self) -> None:
            if self.path == "/":
                self._send("text/html; charset=utf-8", (HERE / "page.html").read_bytes())
            elif (asset := self.path.removeprefix("/")) in SHARED_ASSETS:
                self._send(SHARED_ASSETS[asset], Path(__file__).with_name(asset).read_bytes())
            else:
                payload = {**asdict(state), "groups": [asdict(group) for group in state.groups()]}
                self._send("application/json", json.dumps(payload).encode())

        def do_POST(self) -> None:
            cluster.kill(self.path.removeprefix("/kill/"))
            self._send("application/json", b"null")

        def _send(self, content_type: str, body: bytes) -> None:
            self.send_response(200)
            self.send_header("content-type", content_type)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", port), PageHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


async def kill_leaders(cluster: Cluster, interval_s: float) -> None:
    while interval_s:
        await asyncio.sleep(interval_s)
        cluster.kill("leader")


async def run_demo(state: DemoState, options: argparse.Namespace, data_dir: Path) -> None:
    cluster = Cluster(state, options.port, data_dir)
    await cluster.start()
    server = serve_page(state, cluster, options.page)
    print(f"http://localhost:{options.page} shows the shop. Press Ctrl-C to stop.")
    print(f"{cluster.console} is the cluster's console.", flush=True)
    try:
        async with quorate.AsyncObjects(f"http://localhost:{options.port}", timeout=30) as client:
            with suppress(TimeoutError):
                async with asyncio.timeout(options.seconds), asyncio.TaskGroup() as tasks:
                    tasks.create_task(Shop(state, client).run())
                    tasks.create_task(cluster.monitor())
                    tasks.create_task(kill_leaders(cluster, options.kill_every))
    finally:
        server.shutdown()
        await cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=8000, help="port of the cluster")
    parser.add_argument("--page", type=int, default=8080, help="port of the demo page")
    parser.add_argument(
        "--kill-every", type=float, default=10.0, metavar="S", help="kill the leader every S seconds; 0 disables this"
    )
    parser.add_argument("--seconds", type=float, help="exit after this many seconds")
    options = parser.parse_args()
    state = DemoState()
    with tempfile.TemporaryDirectory() as temp_dir, suppress(KeyboardInterrupt):
        asyncio.run(run_demo(state, options, Path(temp_dir) / "data"))
    for group in state.groups():
        verdict = f"{group.gap} goods are missing" if group.gap else "the sums add up"
        print(f"{group.way}\n    bought {group.bought}, refused {group.refused}: {verdict}")
    print(f"longest wait: {state.longest_wait_s:.1f} s")


if __name__ == "__main__":
    main()
