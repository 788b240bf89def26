"""Prints keys and values as raw bytes, escaped text or JSON."""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorate.client.shared.values import Entry


def write_value(data: bytes) -> None:
    """Write raw bytes to stdout, adding a final newline only on a terminal."""
    out = sys.stdout.buffer
    out.write(data + b"\n" if sys.stdout.isatty() and not data.endswith(b"\n") else data)
    out.flush()


def write_line(text: str, *, flush: bool = False) -> None:
    """Write a line to stdout, preserving the original bytes of keys that are not valid UTF-8."""
    sys.stdout.buffer.write(text.encode("utf-8", "surrogateescape") + b"\n")
    if flush:
        sys.stdout.buffer.flush()


def entry_to_dict(entry: Entry) -> dict[str, object]:
    """Convert an entry to a JSON object. Data that is not valid UTF-8 goes into `key_base64` or `value_base64`."""
    data: dict[str, object] = {**text_or_base64("key", encode_key(entry.key)), **text_or_base64("value", entry.value)}
    data |= {"revision": entry.revision, "create_revision": entry.create_revision, "version": entry.version}
    return data | ({"lease": f"{entry.lease:x}"} if entry.lease else {})


def encode_key(key: str) -> bytes:
    """Return the original bytes of a key, even if they are not valid UTF-8."""
    return key.encode("utf-8", "surrogateescape")


def text_or_base64(name: str, data: bytes) -> dict[str, object]:
    """Return a JSON field `name` with `data` as text, or with the suffix "_base64" if it is not valid UTF-8."""
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": b64encode(data).decode()}


def to_json(data: dict[str, object]) -> str:
    return json.dumps(data, ensure_ascii=False)


def escape_line(data: bytes) -> str:
    """Decode `data` to a single line, writing line breaks and other control characters as Python escape sequences."""
    text = data.decode(errors="backslashreplace")
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
