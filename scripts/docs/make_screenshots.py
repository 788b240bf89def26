#!/usr/bin/env python3
"""Generates the screenshots in docs/images from live clusters with sample data.

    python scripts/docs/make_screenshots.py              # all screenshots
    python scripts/docs/make_screenshots.py --only data

The script starts `quorate up` in a temporary directory and runs clients that use locks, elections, queues and keys. It
then kills the leader and captures the console with Chromium. For `shop-partition`, it operates the shop example's CAP
demonstration instead, and for `laboratory` it records an animation of `quorate lab`.
It requires `pip install '.[dev]'` and scripts/install-peers.sh.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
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
from PIL import Image
from playwright.async_api import Page, async_playwright

import quorate
from quorate.lab.server import LabServer

OUTPUT_DIR = Path(__file__).parents[2] / "docs" / "images"
CHROMIUM = "/usr/bin/chromium"
PORTS = {"zookeeper": 12181, "etcd": 12379, "consul": 18500, "dns": 18600, "admin": 14181}
VIEWPORT_SIZE = (1180, 1200)
SCREENSHOTS: dict[str, dict[str, Any]] = {
    "cluster": {"view": "cluster"},
    "cluster-dark": {"view": "cluster", "scheme": "dark"},
    "data": {"view": "data/etcd/config%2Fshop%2Fprices", "size": (1180, 760)},
    "locks": {"view": "locks", "size": (1180, 640)},
}
"""The console view and browser settings of each screenshot, by name."""
SHOP_SCREENSHOT = "shop-partition"
SHOP_DEMO = Path(__file__).parents[2] / "examples" / "shop" / "cap_demo.py"
LAB_ANIMATION = "laboratory"
LAB_LINK = "protocol=raft&nodes=5&seed=0"
LOAD_DURATION_S = 40.0
"""How long to generate load before taking the screenshots."""


@contextlib.contextmanager
def running_cluster(directory: Path) -> Iterator[int]:
    """Run a local cluster, and yield the leader's process ID."""
    options = [text for name, port in PORTS.items() for text in (f"--{name}-port", str(port))]
    output = directory / "up.txt"
    with output.open("w") as file:
        command = [sys.executable, "-m", "quorate", "up", "--data", str(directory / "quorate-data"), *options]
        process = subprocess.Popen(command, stdout=file, stderr=file)
    try:
        while "Ctrl-C" not in (output_text := output.read_text()):
            if process.poll() is not None:
                sys.exit(f"the cluster did not start:\n{output_text}")
            time.sleep(0.1)
        leader = re.search(r"^\d +lead.*? (\d+) +\d", output_text, re.MULTILINE)
        assert leader is not None
        yield int(leader[1])
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


# --- Sample data and load ------------------------------------------------------------------------------


async def load_sample_data(client: quorate.AsyncClient) -> None:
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


async def hold_forever(acquire: Callable[[], Any]) -> None:
    """Hold a lock or similar resource, and reacquire it whenever it is lost."""
    while True:
        with contextlib.suppress(quorate.QuorateError):
            async with acquire():
                await asyncio.Event().wait()


async def generate_load(client: quorate.AsyncClient) -> None:
    """Write and read keys at a rate that rises and falls."""
    started_s = time.monotonic()
    while True:
        intensity = 0.5 + 0.5 * abs(((time.monotonic() - started_s) / 9) % 2 - 1)
        with contextlib.suppress(quorate.QuorateError):  # A node is killed during the run.
            await client.put(f"stock/{random.randrange(90):02}", str(random.randrange(1000)))
            await asyncio.gather(*(client.get(f"stock/{random.randrange(90):02}") for _ in range(3)))
        await asyncio.sleep(random.uniform(0.01, 0.06) / intensity)


@contextlib.asynccontextmanager
async def running_clients() -> AsyncIterator[None]:
    address = ",".join(f"127.0.0.1:{PORTS['etcd'] + node}" for node in range(3))
    zookeeper = KazooClient(hosts=f"127.0.0.1:{PORTS['zookeeper']}")
    zookeeper.start()
    zookeeper.create("/brokers/ids", makepath=True)
    for number in range(3):
        zookeeper.create(f"/brokers/ids/{number}", json.dumps({"port": 9092 + number}).encode(), ephemeral=True)
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        clients = {
            name: await stack.enter_async_context(quorate.AsyncClient(address, name=name))
            for name in ("web-1", "web-2", "web-3", "worker-1", "worker-2", "cron")
        }
        await load_sample_data(clients["cron"])
        coroutines = [
            *(hold_forever(partial(clients[name].lock, "invoices")) for name in ("web-2", "web-1", "web-3")),
            hold_forever(partial(clients["cron"].lock, "backup")),
            *(
                hold_forever(partial(clients[name].election, "scheduler", value=name))
                for name in ("worker-2", "worker-1")
            ),
            *(
                hold_forever(partial(clients[name].register, "shop", address=f"10.0.0.{name[-1]}:8000"))
                for name in ("web-1", "web-2")
            ),
            *(hold_forever(clients[name].queue("thumbnails").get) for name in ("worker-1", "worker-2")),
            *(generate_load(client) for client in clients.values()),
        ]
        running = []
        for coroutine in coroutines:
            running.append(tasks.create_task(coroutine))
            await asyncio.sleep(0.15)
        lock = zookeeper.Lock("/locks/ledger", "accounts-1")
        lock.acquire()
        yield
        for task in running:
            task.cancel()
    zookeeper.stop()


# --- Screenshots ---------------------------------------------------------------------------------------


async def take_screenshots(url: str, names: list[str], directory: Path) -> None:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        context = await browser.new_context(locale="en-GB")
        page = await context.new_page()
        await page.goto(url)
        await page.wait_for_selector(".machine")
        login = await context.storage_state()
        for name in names:
            shot = SCREENSHOTS[name]
            width, height = shot.get("size", VIEWPORT_SIZE)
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
            await wait_for_render(page)
            await page.screenshot(path=directory / f"{name}.png", full_page=shot.get("full", False))
        await browser.close()


async def wait_for_render(page: Page) -> None:
    await page.wait_for_selector(".card")
    await page.wait_for_timeout(2500)


async def take_shop_screenshot(directory: Path) -> None:
    """Capture the shop's CAP demonstration after both sides of a partition have tried to write."""
    demo = await asyncio.create_subprocess_exec(sys.executable, SHOP_DEMO, "--page", "0", stdout=subprocess.PIPE)
    try:
        assert demo.stdout is not None
        url = (await demo.stdout.readuntil(b" shows the shop")).split()[-4].decode()
        async with async_playwright() as playwright:
            browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
            page = await browser.new_page(viewport={"width": 1080, "height": 600})
            await page.goto(url)
            await page.get_by_role("button", name="Partition the network").click()
            await page.get_by_role("button", name="Heal the network").wait_for()
            for place, button in (
                ("#phone", "Buy an apple"),
                ("#laptop", "Buy an apple"),
                ("#phone [data-key=cheese]", "Add"),
                ("#phone [data-key=milk]", "Remove"),
                ("#laptop [data-key=tea]", "Add"),
                ("#laptop [data-key=milk]", "Add again"),
            ):
                await page.locator(place).get_by_role("button", name=button).click()
                await page.wait_for_timeout(500)
            await page.screenshot(path=directory / f"{SHOP_SCREENSHOT}.png", full_page=True)
            await browser.close()
    finally:
        demo.send_signal(signal.SIGINT)
        await demo.wait()


class Animation:
    """Operates the laboratory, and collects pictures of it for a GIF."""

    PICTURE_MS = 110
    PRESS = """async (name) => {
      const count = () => document.querySelectorAll(".qp-message:not([inert]) > svg:not(.qp-heartbeat)").length;
      const now = () => parseInt(document.querySelector(".qp-time").textContent.replace(",", ""));
      document.getAnimations().forEach((each) => each.finish());
      const [countBefore, before] = [count(), now()];
      [...document.querySelectorAll("button")].find((each) => (each.ariaLabel ?? each.textContent) === name).click();
      while (document.querySelector("main").ariaBusy === "true") await new Promise((done) => setTimeout(done, 10));
      if (count() > countBefore + 1) return [600];
      return !count() || now() === before ? [] : now() > before + 3 ? [220, 300, 380, 600] : [600];
    }"""
    """Presses a button, and returns the times in its animation that are worth a picture. Heartbeats get none."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._pictures: list[Image.Image] = []
        self._durations_ms: list[int] = []

    async def press(self, button: str, hold_ms: int = 0) -> None:
        for time_ms in await self._page.evaluate(self.PRESS, button):
            await self._capture(self.PICTURE_MS, time_ms)
        if hold_ms:
            await self._capture(hold_ms)

    async def step_until(self, selector: str, count: int = 1, hold_ms: int = 1600) -> None:
        while await self._page.locator(selector).count() < count:
            await self.press("Step")
        await self._capture(hold_ms)

    async def _capture(self, duration_ms: int, time_ms: int = 600) -> None:
        area = await self._page.evaluate(
            """ms => {
              document.getAnimations().forEach((each) => (each.currentTime = ms));
              return document.querySelector("#runs").getBoundingClientRect().toJSON();
            }""",
            time_ms,
        )
        self._pictures.append(Image.open(io.BytesIO(await self._page.screenshot(clip=area))).convert("RGB"))
        self._durations_ms.append(duration_ms)

    def save(self, path: Path) -> None:
        """Write the GIF. With one palette and no dithering, it stores only the pixels that change."""
        samples = self._pictures[::10]
        width, height = samples[0].size
        sheet = Image.new("RGB", (width, height * len(samples)))
        for index, picture in enumerate(samples):
            sheet.paste(picture, (0, index * height))
        palette = sheet.quantize(63, Image.Quantize.MAXCOVERAGE)
        first, *others = (each.quantize(palette=palette, dither=Image.Dither.NONE) for each in self._pictures)
        first.save(path, save_all=True, append_images=others, duration=self._durations_ms, loop=0, optimize=True)


async def record_laboratory(directory: Path) -> None:
    """Record an election, a write, the crash of the leader and the next election."""
    server, leader = LabServer(), ".qp-disc.qp-leader"
    url = await server.start(0)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=["--no-sandbox", "--disable-gpu", "--disable-lcd-text"]
        )
        page = await browser.new_page(viewport={"width": 940, "height": 760}, locale="en-GB", bypass_csp=True)
        await page.goto(f"{url}#{LAB_LINK}")
        await page.wait_for_selector("#digest")
        await page.add_style_tag(
            content="#runs { padding: 6px 12px 12px; } "
            "#panels, .reading, .qp-message[inert] { display: none !important; }"
        )
        # Stop the animation clock, so that the pictures do not depend on the speed of this machine.
        await (await page.context.new_cdp_session(page)).send("Animation.setPlaybackRate", {"playbackRate": 0})
        animation = Animation(page)
        await animation.step_until(leader)
        await animation.step_until(".qp-logs .qp-committed", hold_ms=300)
        await animation.press("Submit a write", hold_ms=1400)
        await animation.step_until(".qp-logs .qp-committed:has(b:text-is('A'))", count=5)
        await animation.press(f"Crash node {await page.inner_text(leader)}", hold_ms=1800)
        await animation.step_until(leader, hold_ms=3000)
        await browser.close()
    await server.stop()
    animation.save(directory / f"{LAB_ANIMATION}.gif")


async def run(names: list[str], directory: Path, load_s: float) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="quorate-pictures-") as temp_dir,
        running_cluster(Path(temp_dir)) as leader,
    ):
        async with running_clients():
            await asyncio.sleep(load_s / 2)
            os.kill(leader, signal.SIGKILL)
            await asyncio.sleep(load_s / 2)
            # A link is valid only until its node restarts, so it is created after the kill.
            command = [sys.executable, "-m", "quorate", "console", "--endpoint", f"127.0.0.1:{PORTS['admin']}"]
            url = await asyncio.to_thread(subprocess.check_output, command, cwd=temp_dir, text=True)
            await take_screenshots(url.strip(), names, directory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    all_names = [*SCREENSHOTS, SHOP_SCREENSHOT, LAB_ANIMATION]
    parser.add_argument("--only", choices=all_names, action="append", help="take only this screenshot; may be repeated")
    parser.add_argument("--dir", type=Path, default=OUTPUT_DIR)
    parser.add_argument(
        "--seconds",
        type=float,
        default=LOAD_DURATION_S,
        help="seconds of load before the screenshots  [default: %(default)s]",
    )
    options = parser.parse_args()
    options.dir.mkdir(parents=True, exist_ok=True)
    names = options.only or all_names
    if console_names := [name for name in names if name in SCREENSHOTS]:
        asyncio.run(run(console_names, options.dir, options.seconds))
    if SHOP_SCREENSHOT in names:
        asyncio.run(take_shop_screenshot(options.dir))
    if LAB_ANIMATION in names:
        asyncio.run(record_laboratory(options.dir))


if __name__ == "__main__":
    main()
