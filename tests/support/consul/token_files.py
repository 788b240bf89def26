"""Writes the token files that the `[consul]` section refers to."""

from __future__ import annotations

from pathlib import Path


def write_token(file: Path, token: str) -> str:
    """Write a token to a private file, and return the path as the value of a setting."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    file.write_text(f"{token}\n")
    return str(file)
