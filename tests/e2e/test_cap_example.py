"""Tests for the CAP demonstration in examples/shop, with real nodes and a real browser."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.deadlines import scaled
from tests.support.e2e.browser import assert_usable_on_phone, chromium
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes


def expect_text(page: Page, selector: str, text: str | list[str]) -> None:
    expect(page.locator(selector)).to_contain_text(text)


def expect_cart(page: Page, device: str, products: list[str]) -> None:
    names = page.locator(f"#{device} .product:not(.absent) .name")
    expect(names).to_have_text([f"● {product}" for product in products])


def change_cart(page: Page, device: str, button: str, product: str) -> None:
    with page.expect_response(f"**/cart/ann/{button.lower()}") as response:
        page.locator(f"#{device} [data-key={product}]").get_by_role("button", name=button).click()
    assert response.value.status == 200


def shop_during_partition(page: Page) -> None:
    expect_cart(page, "laptop", ["bread", "milk"])
    page.get_by_role("button", name="Partition the network").click()
    expect_text(page, "#switch", "Heal the network")

    for device in ("phone", "laptop"):
        page.locator(f"#{device}").get_by_role("button", name="Buy an apple").click()
    expect_text(page, "#phone .count", "19")
    expect_text(page, "#laptop .stock .response", "503 Service Unavailable not executed")
    expect_text(page, "#laptop .stock", "20 apples may be stale")

    # The remove comes last, so the add cannot win merely by being the latest write.
    change_cart(page, "laptop", "Add", "milk")
    change_cart(page, "phone", "Remove", "milk")
    change_cart(page, "phone", "Add", "cheese")
    change_cart(page, "laptop", "Remove", "bread")
    expect_cart(page, "phone", ["bread", "cheese"])
    expect_cart(page, "laptop", ["milk"])

    page.get_by_role("button", name="Heal the network").click()
    for device in ("phone", "laptop"):
        expect_cart(page, device, ["cheese", "milk"])
        expect_text(page, f"#{device} .count", "19")
    expect_text(page, "#merge [data-key=milk]", "The add wins")


@pytest.mark.needs("chromium")
def test_minority_rejects_purchases_and_carts_merge_after_healing(tmp_path: Path) -> None:
    command = [sys.executable, str(ROOT / "examples/shop/cap_demo.py"), "--page", "0"]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    errors: list[object] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment) as demo:
        try:
            assert demo.stdout is not None
            url = next(line for line in demo.stdout if "Ctrl-C" in line).split()[0]
            assert "console" in demo.stdout.readline()
            with chromium() as browser:
                page = browser.new_page()
                page.on("pageerror", lambda error: errors.append(error))
                page.goto(url)
                shop_during_partition(page)
                assert_usable_on_phone(page)
                page.get_by_role("button", name="Partition the network").click()
                expect_text(page, "#switch", "Heal the network")
                demo.send_signal(signal.SIGINT)
                assert demo.communicate(timeout=scaled(60)) == ("", "")
                expect_text(page, "#hint", "The demonstration has ended.")
        finally:
            demo.kill()
    assert (demo.returncode, errors) == (0, [])
    assert not list(tmp_path.iterdir())
