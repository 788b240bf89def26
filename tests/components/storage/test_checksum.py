"""Compares the checksum with Google's implementation."""

from __future__ import annotations

from random import Random

import google_crc32c

from quorate.storage.checksum import crc32c


def test_checksum_matches_the_reference_at_every_length() -> None:
    random = Random(0)
    for size in (*range(1100), 65_537, 1 << 20):
        data = random.randbytes(size)
        assert crc32c(data) == google_crc32c.value(data)
        for previous in (0, 0xFFFFFFFF, random.getrandbits(32)):
            assert crc32c(data, previous) == google_crc32c.extend(previous, data)
