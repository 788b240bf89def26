#!/usr/bin/env python3
"""Make the pictures of the console in docs/pictures, from a cluster that runs and has something to show.

    python scripts/make-screenshots.py              all of them
    python scripts/make-screenshots.py --only data

It starts `quorate up` in a temporary folder, with clients that lock, elect, queue and write.  It kills a node, and
looks at the page with Chromium.  It needs `pip install '.[dev]'` and scripts/install-peers.sh.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from kazoo.client import KazooClient
from playwright.async_api import Page, async_playwright

import quorate

PICTURES = Path(__file__).parents[1] / "docs" / "pictures"
CHROMIUM = "/usr/bin/chromium"
PORTS = {"zookeeper": 12181, "etcd": 12379}
SIZE = (1180, 1160)
SHOTS: dict[str, dict[str, Any]] = {
    "cluster": {"view": "cluster"},
    "cluster-dark": {"view": "cluster", "scheme": "dark"},
    "data": {"view": "data/etcd/config%2Fshop%2Fprices", "size": (1180, 760)},
    "locks": {"view": "locks", "size": (1180, 640)},
}
"""Name -> what is shown, and how."""
LOAD_S = 40.0
"""Of writing and reading, before the pictures are made."""


@contextlib.contextmanager
def running_cluster(folder: Path) -> Iterator[tuple[str, int]]:
    """(the console's address, the process of a node that leads)"""
    options = [text for name, port in PORTS.items() for text in (f"--{name}-port", str(port))]
    output = folder / "up.txt"
    output.touch(0o600)  # what others can read gets no link that logs in
    with output.open("w") as file:
        command = [sys.executable, "-m", "quorate", "up", "--data", str(folder / "shop"), *options]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        while "Ctrl-C" not in (said := output.read_text()):
            if process.poll() is not None:
                sys.exit(f"the cluster did not start:\n{said}")
            time.sleep(0.1)
        url = re.search(r"http\S+#\S+", said)
        leader = re.search(r"^\d +lead.*? (\d+) +127", said, re.MULTILINE)
        assert url is not None and leader is not None
        yield url[0], int(leader[1])
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


# --- what there is to see ------------------------------------------------------------------------------


async def fill(client: quorate.AsyncClient) -> None:
    for number in range(1, 8):
        prices = {"currency": "EUR", "apples": 2 + number / 10, "pears": 3.4, "discounts": [{"from": 10, "percent": 5}]}
        await client.put("config/shop/prices", json.dumps(prices))
        await asyncio.sleep(0.3)
    await client.put("config/shop/open", "true")
    await client.put("config/mail/sender", "shop@example.org")
    orders = {
        f"orders/2026-12/{number:05}": {"customer": f"c{number % 37}", "apples": number % 9} for number in range(400)
    }
    await asyncio.gather(*(client.put(key, json.dumps(order)) for key, order in orders.items()))
    jobs = client.queue("thumbnails")
    await asyncio.gather(*(jobs.put({"image": number}, delay=3600 * (number % 6 == 0)) for number in range(24)))


async def stay(take: Callable[[], Any]) -> None:
    """Hold something, and take it again whenever it is lost."""
    while True:
        with contextlib.suppress(quorate.QuorateError):
            async with take():
                await asyncio.Event().wait()


async def work(client: quorate.AsyncClient) -> None:
    """Writes and reads, more and less of them."""
    began_s = time.monotonic()
    while True:
        share = 0.5 + 0.5 * abs(((time.monotonic() - began_s) / 9) % 2 - 1)
        with contextlib.suppress(quorate.QuorateError):  # a node is killed meanwhile
            await client.put(f"stock/{random.randrange(90):02}", str(random.randrange(1000)))
            await asyncio.gather(*(client.get(f"stock/{random.randrange(90):02}") for _ in range(3)))
        await asyncio.sleep(random.uniform(0.01, 0.06) / share)


@contextlib.asynccontextmanager
async def clients() -> AsyncIterator[None]:
    address = ",".join(f"127.0.0.1:{PORTS['etcd'] + node}" for node in range(3))
    zookeeper = KazooClient(hosts=f"127.0.0.1:{PORTS['zookeeper']}")
    zookeeper.start()
    zookeeper.create("/brokers/ids", makepath=True)
    for number in range(3):
        zookeeper.create(f"/brokers/ids/{number}", json.dumps({"port": 9092 + number}).encode(), ephemeral=True)
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        people = {
            name: await stack.enter_async_context(quorate.AsyncClient(address, name=name))
            for name in ("web-1", "web-2", "web-3", "worker-1", "worker-2", "cron")
        }
        await fill(people["cron"])
        lasting = [
            *(stay(partial(people[name].lock, "invoices")) for name in ("web-2", "web-1", "web-3")),
            stay(partial(people["cron"].lock, "backup")),
            *(stay(partial(people[name].election, "scheduler", value=name)) for name in ("worker-2", "worker-1")),
            *(
                stay(partial(people[name].register, "shop", address=f"10.0.0.{name[-1]}:8000"))
                for name in ("web-1", "web-2")
            ),
            *(stay(people[name].queue("thumbnails").get) for name in ("worker-1", "worker-2")),
            *(work(client) for client in people.values()),
        ]
        running = []
        for each in lasting:
            running.append(tasks.create_task(each))
            await asyncio.sleep(0.15)
        lock = zookeeper.Lock("/locks/ledger", "accounts-1")
        lock.acquire()
        yield
        for task in running:
            task.cancel()
    zookeeper.stop()


# --- pictures ------------------------------------------------------------------------------------------


async def photograph(url: str, names: list[str], folder: Path) -> None:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        context = await browser.new_context(locale="en-GB")
        page = await context.new_page()
        await page.goto(url)
        await page.wait_for_selector(".machine")
        login = await context.storage_state()
        for name in names:
            shot = SHOTS[name]
            width, height = shot.get("size", SIZE)
            context = await browser.new_context(
                storage_state=login,
                viewport={"width": width, "height": height},
                color_scheme=shot.get("scheme", "light"),
                locale="en-GB",
            )
            page = await context.new_page()
            page.on("pageerror", lambda error: print("page:", error, file=sys.stderr))
            page.on("console", lambda message: print("page:", message.text, file=sys.stderr))
            await page.goto(f"{url.partition('#')[0]}#/{shot['view']}")
            await settle(page)
            await page.screenshot(path=folder / f"{name}.png", full_page=shot.get("full", False))
        await browser.close()


async def settle(page: Page) -> None:
    await page.wait_for_selector(".card")
    await page.wait_for_timeout(2500)


async def make(names: list[str], folder: Path, load_s: float) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="quorate-pictures-") as data,
        running_cluster(Path(data)) as (url, leader),
    ):
        async with clients():
            await asyncio.sleep(load_s / 2)
            os.kill(leader, signal.SIGKILL)
            await asyncio.sleep(load_s / 2)
            await photograph(url, names, folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=SHOTS, action="append", help="this picture; may be given more than once")
    parser.add_argument("--folder", type=Path, default=PICTURES)
    parser.add_argument(
        "--seconds", type=float, default=LOAD_S, help="of load before the pictures  [default: %(default)s]"
    )
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    asyncio.run(make(options.only or [*SHOTS], options.folder, options.seconds))


if __name__ == "__main__":
    main()
