"""Creates and parses idempotency keys, which may carry a timestamp so that nodes can reject old requests.

A *timestamped* id contains its creation time, so a node can reject an old one without remembering it:

    1734800000000-f3a9c1...       13 digits of Unix time in milliseconds, "-", and 8 to 64 random characters

A timestamped id that ends with "~" and a number names the primary slot of its transaction (see `slots`).

Any other id, such as a UUID, is *opaque*. Its result is kept for a configured retention time.
"""

from __future__ import annotations

import re
from typing import Final

MAX_TIMEOUT_S: Final = 60.0
"""The longest timeout of a request. After that, a timestamped id is too old for a retry."""
MAX_ID_LENGTH: Final = 255

# Task ids contain a dot, so they are opaque. Outbound requests use them as keys, and are retried for a day.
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
    """Return the timestamp of a request id, or None if the id is opaque.

    Raises:
        ValueError: The text cannot be a request id.
    """
    match = _TIMESTAMPED.fullmatch(request_id)
    if match is not None:
        return int(match[1])
    if not (0 < len(request_id) <= MAX_ID_LENGTH and request_id.isascii() and request_id.isprintable()):
        raise ValueError(
            f"{request_id[:80]!r} is not a valid request id: use 1 to {MAX_ID_LENGTH} printable ASCII characters, "
            "such as a UUID"
        )
    return None
