"""People buy, nodes are killed, and the sums stay right.  Or not, where the code does it the wrong way.

    python examples/shop/demo.py

starts `quorate serve shop.py` and shows what happens at http://localhost:8080.  People buy in three ways:

    a transaction    place_order: the shelf and the purse change together
    two calls        the same without a transaction: whoever cannot pay leaves a gap on the shelf
    an old read      look whether there is something left, and take it without asking again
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
from importlib.resources import files
from pathlib import Path

from shop import Broke, OutOfStock, Purse, Stock, place_order

import quorate

HERE = Path(__file__).parent
BASE = {"base.css": "text/css", "base.js": "text/javascript"}
"""What all of Quorate's pages stand on."""
PRICE = 2
GOODS = 1_000_000
WAGE = 5
PEOPLE = 4
ROUND_S = 1.0
"""So often everybody waits for a moment while the sums are made."""


@dataclass
class Group:
    """People who buy in one way."""

    way: str
    bought: int = 0
    refused: int = 0
    gap: int = 0
    """Goods that are gone and nobody paid for, or that were sold and never there."""


@dataclass
class Scene:
    """All that the page shows."""

    together: Group = field(default_factory=lambda: Group("run(place_order, ...)"))
    apart: Group = field(default_factory=lambda: Group("call(Stock.take, ...), then call(Purse.pay, ...)"))
    unasked: Group = field(default_factory=lambda: Group("if get(Stock, ...).items > 0, then call(Stock.add, ..., -1)"))
    nodes: list[dict[str, object]] = field(default_factory=list)
    news: list[str] = field(default_factory=list)
    longest_wait_s: float = 0.0

    def groups(self) -> list[Group]:
        return [self.together, self.apart, self.unasked]


class Shop:
    """The people, and the sums."""

    def __init__(self, scene: Scene, client: quorate.AsyncObjects) -> None:
        self._scene = scene
        self._client = client
        self._earned = Counter[str]()
        self._open = asyncio.Event()
        self._open.set()
        self._inside = 0
        self._empty = asyncio.Event()

    async def run(self) -> None:
        """Until it is cancelled."""
        for shelf in ("together", "apart"):
            await self._client.call(Stock.add, shelf, GOODS, PRICE)
        async with asyncio.TaskGroup() as tasks:
            for number in range(PEOPLE):
                tasks.create_task(self._buy(self._scene.together, partial(self._together, f"together-{number}")))
                tasks.create_task(self._buy(self._scene.apart, partial(self._apart, f"apart-{number}")))
                tasks.create_task(self._buy(self._scene.unasked, self._unasked))
            tasks.create_task(self._add_up())

    async def _buy(self, group: Group, buy: Callable[[], Awaitable[None]]) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self._open.wait()
            self._inside += 1
            began_s = loop.time()
            try:
                await buy()
                group.bought += 1
            except (OutOfStock, Broke):
                group.refused += 1
            finally:
                self._inside -= 1
                if not self._inside:
                    self._empty.set()
            self._scene.longest_wait_s = max(self._scene.longest_wait_s, loop.time() - began_s)

    # --- three ways to buy -------------------------------------------------------------------

    async def _together(self, person: str) -> None:
        await self._earn(person)
        await self._client.run(place_order, person, "together", random.randint(1, 5))

    async def _apart(self, person: str) -> None:
        await self._earn(person)
        cost = await self._client.call(Stock.take, "apart", random.randint(1, 5))
        await self._client.call(Purse.pay, person, cost)  # too late to say that there is no money

    async def _unasked(self) -> None:
        shelf = await self._client.get(Stock, "unasked", consistency="eventual")
        if shelf.items <= 0:
            await self._client.call(Stock.add, "unasked", 1, PRICE)
            raise OutOfStock("unasked")
        left = await self._client.call(Stock.add, "unasked", -1, PRICE)  # somebody else may have had it meanwhile
        self._scene.unasked.gap += left < 0

    async def _earn(self, person: str) -> None:
        if random.random() < 0.5:
            await self._client.call(Purse.fill, person, WAGE)
            self._earned[person] += WAGE

    # --- the sums ----------------------------------------------------------------------------

    async def _add_up(self) -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            self._open.clear()
            while self._inside:
                self._empty.clear()
                await self._empty.wait()
            self._scene.together.gap = await self._gap("together")
            self._scene.apart.gap = await self._gap("apart")
            self._open.set()

    async def _gap(self, shelf: str) -> int:
        """What has left the shelf, less what was paid for."""
        paid = 0
        for person in [f"{shelf}-{number}" for number in range(PEOPLE)]:
            paid += self._earned[person] - (await self._client.get(Purse, person)).money
        return GOODS - (await self._client.get(Stock, shelf)).items - paid // PRICE


class Cluster:
    """`quorate serve shop.py`, and who leads it."""

    def __init__(self, scene: Scene, port: int, data: Path) -> None:
        self._scene = scene
        self._port = port
        self._data = data
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        command = (sys.executable, "-m", "quorate", "serve", str(HERE / "shop.py"))
        options = ("--port", str(self._port), "--data", str(self._data))
        self._process = await asyncio.create_subprocess_exec(*command, *options, stdout=asyncio.subprocess.PIPE)
        while "Ctrl-C stops" not in (line := await self._read()):
            if not line:
                sys.exit("the cluster did not start")

    async def follow(self) -> None:
        """What it says, and how its nodes are."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow_news())
            while True:
                self._scene.nodes = await asyncio.gather(*(asyncio.to_thread(self._ask, node) for node in range(3)))
                await asyncio.sleep(0.5)

    async def _follow_news(self) -> None:
        while line := await self._read():
            if re.match("node [0-9]", line):
                self._scene.news = [line.strip(), *self._scene.news][:8]

    async def _read(self) -> str:
        """A line, with its end; empty where there are no more."""
        assert self._process is not None
        assert self._process.stdout is not None
        return (await self._process.stdout.readline()).decode()

    def _ask(self, node: int) -> dict[str, object]:
        url = f"http://127.0.0.1:{self._port + 2000 + node}/status"
        try:
            token = (self._data / "observers").read_text().split()[-1]
            request = urllib.request.Request(url, headers={"authorization": f"Bearer {token}"})
            with urllib.request.urlopen(request, timeout=1) as answer:
                status = json.load(answer)
            return {"node": node, "role": status["role"], "process": status["pid"]}
        except (OSError, ValueError, LookupError):
            return {"node": node, "role": "down", "process": 0}

    def kill(self, who: str) -> None:
        """`leader` or `follower`."""
        for node in self._scene.nodes:
            if node["role"] == who:
                with suppress(ProcessLookupError):
                    os.kill(int(str(node["process"])), signal.SIGKILL)
                return

    async def stop(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            await self._process.wait()


def serve_page(scene: Scene, cluster: Cluster, port: int) -> ThreadingHTTPServer:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if self.path == "/":
                self._send("text/html; charset=utf-8", (HERE / "page.html").read_bytes())
            elif (base := self.path.removeprefix("/")) in BASE:
                self._send(BASE[base], files("quorate.web").joinpath("base", base).read_bytes())
            else:
                shown = {**asdict(scene), "groups": [asdict(group) for group in scene.groups()]}
                self._send("application/json", json.dumps(shown).encode())

        def do_POST(self) -> None:
            cluster.kill(self.path.removeprefix("/kill/"))
            self._send("application/json", b"null")

        def _send(self, kind: str, body: bytes) -> None:
            self.send_response(200)
            self.send_header("content-type", kind)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


async def kill_leaders(cluster: Cluster, every_s: float) -> None:
    while every_s:
        await asyncio.sleep(every_s)
        cluster.kill("leader")


async def play(scene: Scene, options: argparse.Namespace, data: Path) -> None:
    cluster = Cluster(scene, options.port, data)
    await cluster.start()
    server = serve_page(scene, cluster, options.page)
    print(f"http://localhost:{options.page} shows the shop. Ctrl-C ends it.", flush=True)
    try:
        async with quorate.AsyncObjects(f"http://localhost:{options.port}", timeout=30) as client:
            with suppress(TimeoutError):
                async with asyncio.timeout(options.seconds), asyncio.TaskGroup() as tasks:
                    tasks.create_task(Shop(scene, client).run())
                    tasks.create_task(cluster.follow())
                    tasks.create_task(kill_leaders(cluster, options.kill_every))
    finally:
        server.shutdown()
        await cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--port", type=int, default=8000, help="of the cluster")
    parser.add_argument("--page", type=int, default=8080, help="port of the page")
    parser.add_argument("--kill-every", type=float, default=10.0, metavar="S", help="0: only who uses the page kills")
    parser.add_argument("--seconds", type=float, help="end by itself after so long")
    options = parser.parse_args()
    scene = Scene()
    with tempfile.TemporaryDirectory() as folder, suppress(KeyboardInterrupt):
        asyncio.run(play(scene, options, Path(folder) / "data"))
    for group in scene.groups():
        verdict = f"{group.gap} goods are missing" if group.gap else "the sums add up"
        print(f"{group.way}\n    bought {group.bought}, refused {group.refused}: {verdict}")
    print(f"longest wait: {scene.longest_wait_s:.1f} s")


if __name__ == "__main__":
    main()
