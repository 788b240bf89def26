"""Validates the URL and headers of an outbound request when it is scheduled, and defines `quorate.Secret`.

A task stores a secret's name and never its value, so the value cannot reach the WAL, a snapshot, a backup or a listing.
A header with a secret is stored as the pair `("HEADER:SECRET", prefix)`. No real header name has a colon, so a header
value from a client cannot pose as a secret.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NoReturn
from urllib.parse import urlsplit

MAX_HEADER_BYTES: Final = 16 << 10
"""The maximum total size of a request's headers, and of a secret."""
HEADER_VALUE: Final = re.compile(r"[\t\x20-\x7e]*")

_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_SECRET_NAME: Final = re.compile(r"\w[\w.-]{0,127}", re.ASCII)
_URL: Final = re.compile(r"https?://([\w.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?([/?#][\x21-\x7e]*)?", re.ASCII)
"""Only URLs on whose host all parsers agree. Otherwise the policy could check one host while another is used."""
_RESERVED_HEADERS: Final = frozenset({"connection", "content-length", "host", "transfer-encoding"})


@dataclass(frozen=True, slots=True)
class Secret:
    """A header value for `TaskBuilder.post` that the leader reads from a file each time that it sends the request.

    Attributes:
        name: The name of a file in the directory `objects.secrets_dir`. Whitespace around its content is ignored.
        prefix: Text to send before the content.

    Example:
        ```python
        self.later().post(url, body, {"Authorization": quorate.Secret("payments", prefix="Bearer ")})
        ```
    """

    name: str
    prefix: str = ""

    def __post_init__(self) -> None:
        if not isinstance(self.name, str) or not _SECRET_NAME.fullmatch(self.name):
            raise ValueError("the name of a Secret must be a file name of letters, digits, `_`, `-` and `.`")

    def __format__(self, format_spec: str) -> NoReturn:
        raise TypeError(f"a Secret cannot be part of a string: use Secret({self.name!r}, prefix=...) as a header value")


def host_of(url: str) -> str:
    """Return the host of an outbound request. Raises `ValueError` without quoting the URL, which may be secret."""
    if not url.startswith(("http://", "https://")):
        raise ValueError("post: the URL must start with http:// or https://")
    if not _URL.fullmatch(url):
        raise ValueError("post: the URL needs a host and no user name, and special characters must be percent-encoded")
    parts = urlsplit(url)
    if parts.port == 0:  # Reading the port raises `ValueError` if it is too large.
        raise ValueError("post: the port must be from 1 to 65535")
    return parts.hostname or ""


def encode_headers(headers: Mapping[str, str | Secret]) -> tuple[tuple[str, str], ...]:
    """Return the headers as a task stores them. Raises `TypeError` or `ValueError` without quoting a value."""
    encoded: dict[str, tuple[str, str]] = {}
    for name, value in headers.items():
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise ValueError("post: a header name may have only letters, digits and characters such as `-`")
        if name.lower() in _RESERVED_HEADERS:
            raise ValueError(f"post: the header {name} is set by Quorate")
        if name.lower() in encoded:
            raise ValueError(f"post: the header {name} is given twice")
        stored_name, text = (f"{name}:{value.name}", value.prefix) if isinstance(value, Secret) else (name, value)
        if not isinstance(text, str):
            raise TypeError(f"post: the header {name} must be a string or a quorate.Secret, not {type(text).__name__}")
        if not HEADER_VALUE.fullmatch(text):
            raise ValueError(f"post: the header {name} may have only printable ASCII characters")
        encoded[name.lower()] = stored_name, text
    if (size_bytes := sum(len(name) + len(text) for name, text in encoded.values())) > MAX_HEADER_BYTES:
        raise ValueError(f"post: the headers have {size_bytes} bytes, but the limit is {MAX_HEADER_BYTES}")
    return tuple(encoded.values())


def decode_headers(stored: Iterable[tuple[str, str]]) -> dict[str, str | Secret]:
    """Return the headers that were passed to `encode_headers`."""
    headers: dict[str, str | Secret] = {}
    for stored_name, text in stored:
        name, _, secret_name = stored_name.partition(":")
        if _SECRET_NAME.fullmatch(secret_name):
            headers[name] = Secret(secret_name, text)
        else:
            headers[stored_name] = text
    return headers
