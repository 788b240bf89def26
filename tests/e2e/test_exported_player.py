"""Tests for the self-contained page that plays a recording, in a real browser."""

from __future__ import annotations

from urllib.request import urlopen

import pytest
from playwright.sync_api import expect

from quorate.lab.demos.api import load_demo
from quorate.player.frames import Recording
from quorate.player.page import render_page
from quorate.services.web import LOGO
from tests.support.accessibility import assert_accessible
from tests.support.e2e.browser import chromium


@pytest.mark.needs("chromium")
@pytest.mark.parametrize(("locale", "language"), [("zh-CN", "zh"), ("de-DE", "en")])
def test_page_declares_the_language_of_its_player_and_has_the_logo(locale: str, language: str) -> None:
    outcome = load_demo("leases").run(True)
    with chromium() as browser:
        page = browser.new_page(locale=locale)
        page.set_content(render_page(Recording("Leases", outcome.frames, outcome.conclusion)))
        expect(page.locator("html")).to_have_attribute("lang", language)
        expect(page).to_have_title("Leases")
        with urlopen(page.locator("link[rel=icon]").evaluate("link => link.href")) as icon:
            assert icon.read() == LOGO.read_bytes()
        assert_accessible(page)
