"""Starts Chromium for the tests of web pages."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager

from playwright.sync_api import Browser, expect, sync_playwright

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
