"""Tests that `assert_accessible`, on which the tests of all pages rely, can fail."""

from __future__ import annotations

import pytest

from tests.support.accessibility import assert_accessible
from tests.support.e2e.browser import chromium

UNREADABLE_IN_THE_DARK = """<!doctype html><html lang="en"><title>Test</title>
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<style>:root { color-scheme: light dark } p { background: white; color: light-dark(black, silver); transition: 999s }
</style><p>Some text</p>"""


@pytest.mark.needs("chromium")
def test_finding_in_one_theme_is_reported_although_the_page_forbids_scripts() -> None:
    with chromium() as browser:
        page = browser.new_page()
        page.set_content(UNREADABLE_IN_THE_DARK)
        with pytest.raises(AssertionError, match="dark theme, color-contrast") as failure:
            assert_accessible(page)
    assert "light theme" not in str(failure.value)
