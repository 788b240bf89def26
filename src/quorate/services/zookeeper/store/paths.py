"""Which paths ZooKeeper accepts.

Source: PathUtils.validatePath of ZooKeeper 3.8, which looks at UTF-16 units: so a
character beyond the basic plane is refused, as its surrogates are.

A path found in the tree is valid, since it was checked when it was created.  So only new
names and paths that were not found need these functions.
"""

from __future__ import annotations

import re
from typing import Final

PATH_BYTES_MOST: Final = 4_096
"""ZooKeeper has no limit but that of a request.  Half a million names in a path take long to go through."""

_PLAIN_NAME: Final = re.compile(rb"(?!\.\.?\Z)[ -.0-~]+")
"""Printable ASCII without `/`; not `.` or `..`."""

_REFUSED_CHARACTER: Final = re.compile("[\0-\x1f\x7f-\x9f\ud800-\uf8ff\ufff0-\uffff\U00010000-\U0010ffff]")


def is_name(name: bytes) -> bool:
    """Whether one part of a path, without slashes, may name a znode."""
    return _PLAIN_NAME.fullmatch(name) is not None or (name not in (b"", b".", b"..") and _has_only_accepted(name))


def is_path(path: bytes) -> bool:
    """Whether a whole path is one that a znode could have."""
    if path == b"/":
        return True
    # Faster than a look at each part by far.
    if not path.startswith(b"/") or path.endswith((b"/", b"/.", b"/..")) or len(path) > PATH_BYTES_MOST:
        return False
    return not (b"//" in path or b"/./" in path or b"/../" in path) and _has_only_accepted(path)


def _has_only_accepted(text: bytes) -> bool:
    try:
        decoded = text.decode()
    except UnicodeDecodeError:
        return False
    return (decoded.isascii() and decoded.isprintable()) or _REFUSED_CHARACTER.search(decoded) is None
