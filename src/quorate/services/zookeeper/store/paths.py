"""Validates znode paths and names by ZooKeeper's rules.

Paths in the tree were validated when they were created, so only new names and paths that were not found need these
functions.

Source: PathUtils.validatePath of ZooKeeper 3.8. It examines UTF-16 code units and rejects surrogates, so characters
outside the Basic Multilingual Plane are invalid.
"""

from __future__ import annotations

import re
from typing import Final

MAX_PATH_BYTES: Final = 4_096
"""ZooKeeper limits only the request size, but a path with half a million components would be slow to traverse."""

_PLAIN_NAME: Final = re.compile(rb"(?!\.\.?\Z)[ -.0-~]+")
"""Matches printable ASCII without `/`, except for the names `.` and `..`."""

_INVALID_CHARACTER: Final = re.compile("[\0-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff\U00010000-\U0010ffff]")


def is_valid_name(name: bytes) -> bool:
    """Return whether a path component, which has no slashes, is a valid znode name."""
    return _PLAIN_NAME.fullmatch(name) is not None or (name not in (b"", b".", b"..") and _has_valid_characters(name))


def is_valid_path(path: bytes) -> bool:
    """Return whether `path` is a valid absolute znode path."""
    if path == b"/":
        return True
    # This is much faster than validating each component.
    if not path.startswith(b"/") or path.endswith((b"/", b"/.", b"/..")) or len(path) > MAX_PATH_BYTES:
        return False
    return not (b"//" in path or b"/./" in path or b"/../" in path) and _has_valid_characters(path)


def _has_valid_characters(text: bytes) -> bool:
    try:
        decoded = text.decode()
    except UnicodeDecodeError:
        return False
    return (decoded.isascii() and decoded.isprintable()) or _INVALID_CHARACTER.search(decoded) is None
