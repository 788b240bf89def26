"""Splits and joins addresses, and keeps their passwords out of errors and logs, even if an address is mistyped.

A parser cannot find the password in an invalid address. `show_address` therefore shows only the text that it recognizes
as harmless. Parsers must also reject an address whose host or port may be a part of a password, because connection
errors repeat those. A password that is itself a valid port, as in `ann:1234`, cannot be recognized.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from itertools import pairwise
from typing import Final
from urllib.parse import SplitResult, urlsplit

from quorate.common.text import split_list

_SCHEME: Final = r"\s*(?:[\w-]+=)?(?:[\w+.-]*:/+)?"
"""Includes the name of an option or a member, as in `--url=https://`."""
_HOST: Final = r"(?:\[[0-9A-Fa-f:.]+(?:%[\w.-]+)?\]|[^:@/,?#=\[\]\uff1a\uff20]*)"
"""Excludes the full-width colon and at sign, which input methods for Chinese and Japanese produce."""
_BARE_IPV6: Final = r"[0-9A-Fa-f]{0,4}(?::[0-9A-Fa-f]{0,4}){2,8}(?:%[\w.-]+)?(?::\d{1,5})?"
_SERVER: Final = rf"(?>{_SCHEME}(?:{_BARE_IPV6}(?=\s*(?:,|\Z))|{_HOST}(?::\d{{1,5}}|:\Z)?)\s*)"
_HARMLESS: Final = rf"(?is)(?!.*(?:pass|password|passwd|pwd)=){_SERVER}(?:,{_SERVER})*(?:[/?][^:@]*+)?"


def show_address(address: str) -> str:
    """Return one or more addresses for a message, with `***` in place of anything that may be a password."""
    start, end = _secret_span(address)
    return address if start == end else f"{address[:start]}***{address[end:]}"


def _secret_span(address: str) -> tuple[int, int]:
    """Return the start and the end of the text to hide."""
    if re.fullmatch(_HARMLESS, address):
        return 0, 0
    credentials, at, servers = address.rpartition("@")
    shown = re.match(_SCHEME if at else f"(?s){_SCHEME}{_HOST}.?", address)
    assert shown is not None
    return shown.end(), len(credentials) if at and re.fullmatch(_HARMLESS, servers) else len(address)


def has_password(text: str) -> bool:
    """Return whether any text, such as a key or a path, looks like an address that may contain a password."""
    return re.search(r"(?s):/|//.*:|^[^:]*:.*@", text) is not None and show_address(text) != text


def hide_passwords(message: str, inputs: Iterable[str]) -> str:
    """Apply `show_address` to each of the inputs that a message repeats, for messages that other code has written."""
    import json

    for text in sorted(filter(has_password, inputs), key=len, reverse=True):
        start, end = _secret_span(text)
        # One delimiter keeps a short password from matching elsewhere.
        before, after = ("", "@") if end < len(text) else (text[start - 1 : start], "")
        secret = before + text[start:end] + after
        quoted = repr(secret)[1:-1], repr(f'"{secret}')[2:-1], json.dumps(secret)[1:-1]
        as_path = re.sub("/+", "/", secret).removesuffix("/")
        for form in secret, *quoted, as_path:
            message = message.replace(form, f"{before}***{after}")
    return message


def split_addresses(text: str) -> list[str]:
    """Split a list like `split_list`, unless a comma may belong to a password. Then the whole text is the only item."""
    items = split_list(text)
    for previous, item in pairwise(items):
        credentials, at, _ = item.rpartition("@")
        may_end_password = at and not item.startswith(("http://", "https://"))
        may_start_password = "@" not in previous and show_address(previous) != previous
        has_first_credentials = items[0].startswith(f"{credentials}@") or f"://{credentials}@" in items[0]
        if may_start_password or (may_end_password and not has_first_credentials):
            return [text]
    return items


def split_host_port(address: str) -> tuple[str, int]:
    """Split `host:port` or `[ipv6]:port` into a socket address. Raise `ValueError` if the host or port is missing."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal():
        raise ValueError(f"expected host:port, found {show_address(address)!r}")
    return host.strip("[]"), int(port)


def join_host_port(host: str, port: int) -> str:
    """Return `host:port`, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_url(url: str) -> SplitResult:
    """Like `urlsplit`, but also validate the port. The `ValueError` does not quote the URL, as those of urllib do."""
    with suppress(ValueError):
        parts = urlsplit(url)
        _ = parts.port
        return parts
    raise ValueError("invalid host or port; special characters in a password must be percent-encoded")


def is_host_ambiguous(url: str) -> bool:
    """Return whether the host or port of a valid URL may be a part of a password that contains `/`, `?` or `#`."""
    return re.match(r"(?s)(?:[\w+]+://)?+[^/?#:@\[]*+[:@][^/?#]*+[/?#].*@", url) is not None
