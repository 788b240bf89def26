"""Maps object keys and requests to slots, the units in which objects are distributed over shards.

A key's slot is computed as in Redis Cluster: the CRC16 (XMODEM) of the key, modulo 16,384. If the key contains a *hash
tag* such as `{ann}`, only the tag is hashed, so that related objects can share a slot. The class is not hashed.
"""

from __future__ import annotations

import re
from binascii import crc_hqx
from functools import cache
from itertools import product
from typing import Final

import msgspec

SLOT_COUNT: Final = 16_384

_NEXT_STRING_WITH_BRACE: Final = re.compile(
    rb'(?>(?:[^"]++|"(?>(?:[^"\\{]++|\\[^u]|\\u(?!007[bB]))*)")*)("(?>(?:[^"\\]++|\\.)*)")', re.DOTALL
)
"""Skips JSON text up to the next string that contains an opening brace, and captures that string.

It uses atomic groups, because Python before 3.11.5 mismatches possessive groups, and all nodes must find the same slot.
"""
MAX_TAG_CANDIDATES: Final = 100
"""Only this many strings with an opening brace are decoded in the search for a hash tag."""
MAX_TAG_SEARCH_BYTES: Final = 16 << 10
"""Only this much of a transaction's arguments is searched for a hash tag, to bound the time that routing takes."""


def hash_tag(key: str) -> str:
    """Return the text between the first `{` and the next `}`, or an empty string if there is none."""
    start = key.find("{")
    end = -1 if start < 0 else key.find("}", start)
    return "" if end < 0 else key[start + 1 : end]


def key_slot(key: str) -> int:
    """Return the slot of an object's key, or of a task's name."""
    return crc_hqx((hash_tag(key) or key).encode(), 0) % SLOT_COUNT


def primary_slot(arguments: bytes, request_id: str) -> int:
    """Return the slot whose shard decides a transaction and caches its result.

    It is the slot of the first hash tag in a string of the JSON arguments, and otherwise that of the request id. It
    depends only on the request, because a retry may touch other objects and must still find the first attempt's result.
    """
    if arguments.find(b"{", 1) > 0 or b"\\u007" in arguments:
        position = 0
        for _ in range(MAX_TAG_CANDIDATES):
            if (match := _NEXT_STRING_WITH_BRACE.match(arguments, position, MAX_TAG_SEARCH_BYTES)) is None:
                break
            position = match.end()
            try:
                if hash_tag(text := msgspec.json.decode(match[1], type=str)):
                    return key_slot(text)
            except (msgspec.DecodeError, UnicodeDecodeError):
                break  # The worker reports invalid arguments.
    return key_slot(request_id)


def extend_to_slot(prefix: str, slot: int) -> str:
    """Return `prefix`, which must have no hash tag, with four more letters or digits that put it in a slot.

    A CRC is linear, so the last two characters can be looked up once the first two are chosen.
    """
    pairs = _pairs_by_slot()
    for first in pairs.values():
        if (second := pairs.get(slot ^ key_slot(f"{prefix}{first}\0\0"))) is not None:
            return prefix + first + second
    raise AssertionError(f"no suffix leads to slot {slot}")


@cache
def _pairs_by_slot() -> dict[int, str]:
    return {key_slot(pair): pair for pair in map("".join, product("0123456789abcdefghijklmnopqrstuvwxyz", repeat=2))}
