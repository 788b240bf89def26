"""Starts Chromium for the tests of web pages, and checks a page at phone width."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager

from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.support.accessibility import assert_accessible
from tests.support.e2e.cluster import READY_TIMEOUT_S
from tests.support.programs import require_program


@contextmanager
def chromium(*options: str) -> Iterator[Browser]:
    """Run Chromium, preferring the headless shell. The full browser spends seconds on the toolbar of each window."""
    program = shutil.which("chromium-headless-shell") or require_program("chromium")
    expect.set_options(timeout=1000 * READY_TIMEOUT_S)
    with (
        sync_playwright() as driver,
        closing(driver.chromium.launch(executable_path=program, args=["--disable-gpu", *options])) as browser,
    ):
        yield browser


def assert_usable_on_phone(page: Page) -> None:
    """Fail unless the page fits a phone's width and is accessible there, where its tables also have to scroll."""
    original = page.viewport_size
    assert original is not None
    page.set_viewport_size({"width": 390, "height": 844})
    try:
        assert_accessible(page)
        assert page.evaluate("document.documentElement.scrollWidth - innerWidth") <= 0, f"{page.url} is too wide"
    finally:
        page.set_viewport_size(original)
