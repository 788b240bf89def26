"""Helpers for the tests of the web console's data browsers."""

from __future__ import annotations

from quorate.services.common.browse import DataBrowser


async def show_and_delete(browser: DataBrowser, path: bytes) -> str | None:
    """Delete an item at the revision that the browser shows. Return None, or the reason for a failure."""
    item = await browser.item(path)
    assert item is not None
    return await browser.delete(path, int(item.revision))
