"""Converts the keys of the Python client's recipes, in an etcd snapshot that already has format 26.

Only the clients of formats 3 to 9 stored keys that today's client does not read:

- The first rate limiters kept their hits in `quorate/limits/NAME`, where today's use `quorate/limits/NAME/PER`. The
  window is known from the key's lease, whose TTL was `2 * ceil(PER) + 5` seconds. The hits are copied to the new key in
  the snapshot's last revision, and both keys expire with that lease.
- A setting could contain NaN, which has no counterpart.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from msgspec import Struct, msgpack

from quorate.conversion.source import Source

_LAST_AFFECTED_FORMAT: Final = 9
_LIMITS: Final = b"quorate/limits/"
_CONFIG: Final = b"quorate/config/"
_OLD_LIMITER_KEY: Final = re.compile(rb"quorate/limits/[^/]+")
_HITS: Final = re.compile(rb"\[(\[[\d.e+]+,\d+\],?)+\]")
_LEASE_CHUNK: Final = b"\x92\x02"
_VERSION_CHUNK: Final = b"\x92\x03"
_REVISION, _SIZE_BYTES, _VERSION_COUNT = 2, 6, 8
"""Positions in the snapshot's header."""
_VERSION_OVERHEAD_BYTES: Final = 256
_VERSIONS_PER_CHUNK: Final = 1000


class _Version(Struct, array_like=True, gc=False):
    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Yield the chunks unchanged, except that added keys follow the last one and are counted in the header."""
    if source.format > _LAST_AFFECTED_FORMAT:
        yield from chunks
        return
    windows_s: dict[int, int] = {}
    latest: dict[bytes, _Version] = {}
    pending: deque[bytes] = deque()
    for chunk in chunks:
        pending.append(chunk)
        if chunk.startswith(_LEASE_CHUNK):
            _, leases = msgpack.decode(chunk, type=tuple[int, list[tuple[int, int, int]]])
            windows_s |= {lease: (ttl_s - 5) // 2 for lease, ttl_s, _ in leases if ttl_s > 5 and ttl_s % 2}
        elif chunk.startswith(_VERSION_CHUNK):
            if _LIMITS in chunk or _CONFIG in chunk:
                _, versions = msgpack.decode(chunk, type=tuple[int, list[_Version]])
                latest |= {each.key: each for each in versions if each.key.startswith((_LIMITS, _CONFIG))}
            # Leases precede keys. The header has to wait for the last key only if a limiter may own one of them.
            while pending and not windows_s:
                yield pending.popleft()
    for key, item in latest.items():
        if b"NaN" in item.value and key.startswith(_CONFIG) and _contains_nan(item.value):
            name = key.decode(errors="backslashreplace")
            source.report(f"the setting {name!r} contains NaN, which clients refuse: change it with quorate config set")
    if windows_s:
        header = msgpack.decode(pending[0], type=list[Any])
        copies = [*_limiter_copies(latest, windows_s, header[_REVISION])]
        header[_SIZE_BYTES] += sum(_VERSION_OVERHEAD_BYTES + len(each.key) + len(each.value) for each in copies)
        header[_VERSION_COUNT] += len(copies)
        pending[0] = msgpack.encode(header)
        for start in range(0, len(copies), _VERSIONS_PER_CHUNK):
            pending.append(_VERSION_CHUNK + msgpack.encode(copies[start : start + _VERSIONS_PER_CHUNK]))
    while pending:
        yield pending.popleft()


def _limiter_copies(latest: dict[bytes, _Version], windows_s: dict[int, int], revision: int) -> Iterator[_Version]:
    """Yield the new key of each old limiter, unless a later client has already used that key."""
    for old in latest.values():
        if old.lease in windows_s and _OLD_LIMITER_KEY.fullmatch(old.key) and _HITS.fullmatch(old.value):
            key = b"%b/%d" % (old.key, windows_s[old.lease])
            if key not in latest:
                yield _Version(key, old.value, revision, revision, 1, old.lease)


def _contains_nan(value: bytes) -> bool:
    constants: list[str] = []
    with suppress(ValueError, RecursionError):
        json.loads(value, parse_constant=constants.append)
    return "NaN" in constants
