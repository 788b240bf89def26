"""Requests as most programs send them, and their answers, without h11: it takes four times as long.

A request or an answer is plain if it has come whole and alone, in one piece, and there is nothing about it that anybody
else could understand differently.  Every other one is h11's.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from http import HTTPStatus
from typing import Final

from quorate.net.http1.messages import Answer

_FIELDS: Final = re.compile(rb"(?:\r\n[!#$%&'*+.^_`|~0-9A-Za-z-]+:[ -~]*)+")
_REQUEST: Final = re.compile(rb"(GET|POST|PUT|DELETE) ([!-~]+) HTTP/1\.1")
_ANSWER: Final = re.compile(rb"HTTP/1\.1 ([2-5][0-9][0-9]) [ -~]*")
_SPECIAL: Final = frozenset({"connection", "expect", "te", "trailer", "transfer-encoding", "upgrade"})
"""Headers that say something about the connection or the form of the body."""
_LENGTH: Final = re.compile(r"[0-9]{1,9}")


class PlainReader:
    """Reads the requests of one connection.  Most clients send the same headers every time: these are read once.

    All connections that send the same get the same mapping, so who reads it can know it again.
    """

    def __init__(self, max_head_bytes: int) -> None:
        self._max_head_bytes = max_head_bytes
        self._fields = b""
        self._headers: Mapping[str, str] = {}
        self._length = 0

    def read(self, data: bytes) -> tuple[str, str, Mapping[str, str], bytes] | None:
        """(method, target, headers by names in lower case, body) of a request; None where it is not plain."""
        end = data.find(b"\r\n\r\n", 0, self._max_head_bytes)
        start = data.find(b"\r\n", 0, end + 2)
        found = _REQUEST.fullmatch(data, 0, start) if 0 <= start < end else None
        if found is None:
            return None
        fields = data[start:end]
        if fields != self._fields:
            headers = _read_fields(fields)
            if headers is None or "host" not in headers:
                return None
            self._fields, self._headers, self._length = fields, headers, int(headers.get("content-length", "0"))
        if self._length != len(data) - end - 4:
            return None
        method, target = found.groups()
        return method.decode("ascii"), target.decode("ascii"), self._headers, data[end + 4 :]


def read_plain_answer(data: bytes) -> tuple[int, Mapping[str, str], bytes] | None:
    """(status, headers by names in lower case, body); None where it is not plain."""
    end = data.find(b"\r\n\r\n")
    start = data.find(b"\r\n", 0, end + 2)
    found = _ANSWER.fullmatch(data, 0, start) if 0 <= start < end else None
    headers = _read_fields(data[start:end]) if found is not None else None
    if found is None or headers is None or headers.get("content-length") != str(len(data) - end - 4):
        return None
    return int(found[1]), headers, data[end + 4 :]


@lru_cache(maxsize=64)
def _read_fields(fields: bytes) -> Mapping[str, str] | None:
    """Lines, each behind its line break.  None where one of them is not plain, or is there twice."""
    if _FIELDS.fullmatch(fields) is None:
        return None
    lines = fields.decode("ascii").split("\r\n")[1:]
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip(" ")
    is_plain = len(headers) == len(lines) and headers.keys().isdisjoint(_SPECIAL)
    return headers if is_plain and _LENGTH.fullmatch(headers.get("content-length", "0")) is not None else None


def write_head(first: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """Raises ValueError where a header has more than one line."""
    lines = [first, *(f"{name}: {value}" for name, value in headers)]
    head = "\r\n".join(lines)
    if head.count("\n") >= len(lines) or head.count("\r") >= len(lines):
        names = [line.partition(":")[0] for line in lines if "\n" in line or "\r" in line]
        raise ValueError(f"a line of a head has a line break in it: {names}")  # their values may be secret
    return f"{head}\r\n\r\n".encode("latin-1")


def write_plain(answer: Answer) -> bytes:
    """The connection is kept."""
    start = _start_of(answer.status, answer.content_type, answer.headers)
    return b"%b%d\r\n\r\n%b" % (start, len(answer.body), answer.body)


@lru_cache(maxsize=256)
def _start_of(status: HTTPStatus, content_type: str, more: tuple[tuple[str, str], ...]) -> bytes:
    """Of an answer's head, up to its length.  Many answers have the same.  Raises ValueError."""
    headers = (("content-type", content_type), *more, ("content-length", ""))
    return write_head(f"HTTP/1.1 {status.value} {status.phrase}", headers).removesuffix(b"\r\n\r\n")
