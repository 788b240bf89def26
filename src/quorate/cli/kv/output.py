"""Prints keys and values as raw bytes, escaped text or JSON."""

from __future__ import annotations

import json
import sys
from base64 import b64encode
from typing import TYPE_CHECKING, Final

from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from quorate.client.shared.values import Entry

_encode_json: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode
"""`json.dumps` would create an encoder for each line of a listing."""


def write_value(data: bytes) -> None:
    """Write raw bytes to stdout. A terminal gets them with control characters escaped, and a final newline."""
    if sys.stdout.isatty():
        text = escape_controls(data.decode(errors="backslashreplace"), keep="\n\t")
        data = text.removesuffix("\n").encode() + b"\n"
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def write_line(text: str, *, flush: bool = False) -> None:
    """Write a line to stdout. A pipe or a file gets the original bytes of a key, and a terminal gets them escaped."""
    data = encode_key(text)
    sys.stdout.buffer.write((escape_line(data).encode() if sys.stdout.isatty() else data) + b"\n")
    if flush:
        sys.stdout.buffer.flush()


def entry_to_dict(entry: Entry) -> dict[str, object]:
    """Convert an entry to a JSON object. Data that is not valid UTF-8 goes into `key_base64` or `value_base64`."""
    data = text_or_base64("key", encode_key(entry.key)) | text_or_base64("value", entry.value)
    data["revision"], data["create_revision"], data["version"] = entry.revision, entry.create_revision, entry.version
    if entry.lease:
        data["lease"] = f"{entry.lease:x}"
    return data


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
    return escape_controls(_encode_json(data))


def escape_line(data: bytes) -> str:
    """Decode `data` to a single line, writing line breaks and other control characters as Python escape sequences."""
    return escape_controls(data.decode(errors="backslashreplace"))
