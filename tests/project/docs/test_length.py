"""Tests that the manual stays short enough to read and to keep correct."""

from __future__ import annotations

from tests.support.paths import DOCS

MAX_WORDS = 130_000


def test_english_manual_is_within_its_word_limit() -> None:
    pages = [page for page in DOCS.rglob("*.md") if not page.is_relative_to(DOCS / "zh")]
    words = sum(len(page.read_text(encoding="utf-8").split()) for page in pages)
    assert 0 < words <= MAX_WORDS, "to add text to the manual, delete text that is repeated or less useful"
