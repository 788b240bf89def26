"""Keys and values on a terminal, in a pipe, and as JSON."""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorate.client.shared.values import Entry


def write(data: bytes) -> None:
    """As it is.  Only a terminal gets a newline behind it."""
    out = sys.stdout.buffer
    out.write(data + b"\n" if sys.stdout.isatty() and not data.endswith(b"\n") else data)
    out.flush()


def write_line(text: str, *, flush: bool = False) -> None:
    """A key that is no UTF-8 is written as it is."""
    sys.stdout.buffer.write(text.encode("utf-8", "surrogateescape") + b"\n")
    if flush:
        sys.stdout.buffer.flush()


def as_json(entry: Entry) -> dict[str, object]:
    """For programs.  A value that is no UTF-8 is `value_base64`, and such a key `key_base64`."""
    data: dict[str, object] = {**text_or_base64("key", key_of(entry.key)), **text_or_base64("value", entry.value)}
    data |= {"revision": entry.revision, "create_revision": entry.create_revision, "version": entry.version}
    return data | ({"lease": f"{entry.lease:x}"} if entry.lease else {})


def key_of(key: str) -> bytes:
    return key.encode("utf-8", "surrogateescape")


def text_or_base64(name: str, data: bytes) -> dict[str, object]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(data).decode()}


def dump(data: dict[str, object]) -> str:
    return json.dumps(data, ensure_ascii=False)


def one_line(data: bytes) -> str:
    """Text whose line breaks and other control characters are written as in Python: `\\n`."""
    text = data.decode(errors="backslashreplace")
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
