"""Creates and parses request ids, by which nodes recognize a retry.

Clients and nodes generate *timestamped* ids, so a node can reject an old one without remembering it:

    1734800000000-f3a9c1...       13 digits of Unix time in milliseconds, "-", and 8 to 64 random characters

A timestamped id that ends with "~" and a number names the primary slot of its transaction (see `slots`).

Any other id is *opaque*, and its result is kept for a configured retention time. A caller's idempotency key becomes an
opaque id by getting a prefix, so no key can pass for a timestamped id or for the id of a task:

    key0:refund-17                the key `refund-17`
    key1:refund-17                the same key, in a request that supersedes its first recorded failure

The number is the *generation*. All generations of a key share one cached result (`CachedResult.yields_to`).
"""

from __future__ import annotations

import re
from typing import Final

MAX_TIMEOUT_S: Final = 60.0
"""The longest timeout of a request. After that, a timestamped id is too old for a retry."""
MAX_KEY_LENGTH: Final = 255
MAX_GENERATION: Final = 999_999_999

_KEY_PREFIX: Final = re.compile(r"key([0-9]+):", re.ASCII)
_TIMESTAMPED: Final = re.compile(r"([0-9]{13})-[A-Za-z0-9_~-]{8,64}", re.ASCII)
_NAMES_SLOT: Final = re.compile(r"[0-9]{13}-[A-Za-z0-9_-]{8,58}~([0-9]{1,5})", re.ASCII)


def make_request_id(now_ms: int, random_bits: int, slot: int | None = None) -> str:
    """Return a timestamped id made from the time and 64 random bits, which may name a transaction's primary slot."""
    request_id = f"{now_ms:013}-{random_bits:016x}"
    return request_id if slot is None else naming_slot(request_id, slot)


def naming_slot(request_id: str, slot: int) -> str:
    """Extend a new timestamped id so that it names a primary slot."""
    return f"{request_id}~{slot}"


def named_slot(request_id: str) -> int | None:
    """Return the primary slot that a request id names, if any."""
    match = _NAMES_SLOT.fullmatch(request_id)
    return None if match is None else int(match[1])


def request_timestamp_ms(request_id: str) -> int | None:
    """Return the timestamp of a request id, or None if the id is opaque."""
    match = _TIMESTAMPED.fullmatch(request_id)
    return None if match is None else int(match[1])


def check_key(key: str) -> str:
    """Return a caller's idempotency key unchanged. Raises `ValueError` if it is invalid."""
    if not (0 < len(key) <= MAX_KEY_LENGTH and key.isascii() and key.isprintable()):
        raise ValueError(
            f"{key[:80]!r} is not a valid key: use 1 to {MAX_KEY_LENGTH} printable ASCII characters, such as a UUID"
        )
    return key


def id_of_key(key: str, generation: int = 0) -> str:
    """Return the opaque id of a request with a caller's idempotency key."""
    return f"key{generation}:{key}"


def key_of(request_id: str) -> str:
    """Return the idempotency key in a request id, or the id itself if it has none."""
    match = _KEY_PREFIX.match(request_id)
    return request_id if match is None else request_id[match.end() :]


def generation_of(request_id: str) -> int:
    """Return the number of the recorded failure that a request supersedes, or 0."""
    match = _KEY_PREFIX.match(request_id)
    return 0 if match is None else int(match[1])
