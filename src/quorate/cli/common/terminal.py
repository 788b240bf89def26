"""Detects what an output stream can display."""

from __future__ import annotations

from typing import TextIO


def supports_unicode(stream: TextIO) -> bool:
    """Return whether the stream can print box-drawing characters and arrows."""
    return (stream.encoding or "").lower().replace("-", "") == "utf8"
