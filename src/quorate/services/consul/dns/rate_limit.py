"""Limits the rate of large UDP responses, so that queries with a forged source address cannot flood another host.

This is response rate limiting as in BIND, with `slip 1`: a response beyond the limit is replaced by an empty one with
the TC flag, which is no larger than the query. A real client then asks over TCP, where its address cannot be forged.
"""

from __future__ import annotations

from collections import OrderedDict
from ipaddress import ip_address
from typing import Final

from quorate.common.runtime.token_bucket import TokenBucket
from quorate.services.consul.dns_settings import PLAIN_UDP_BYTES

NETWORK_BYTES_PER_S: Final = 1 << 20
"""The limit for all names and a /24 or /56 network, because an attacker can vary both the name and the address."""
BURST_S: Final = 2
MAX_BUCKETS: Final = 10_000


class ResponseRateLimiter:
    """Accounts for the UDP responses of one listener that are larger than `PLAIN_UDP_BYTES`."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[bytes, TokenBucket] = OrderedDict()
        """The least recently used bucket comes first."""

    def admit(self, host: str, size_bytes: int, now_s: float) -> bool:
        """Return whether a response may be sent to an IP address, and count it if so."""
        if size_bytes <= PLAIN_UDP_BYTES:
            return True
        address = ip_address(host)
        network = address.packed[: 3 if address.version == 4 else 7]
        bucket = self._buckets.setdefault(network, TokenBucket(BURST_S * NETWORK_BYTES_PER_S, NETWORK_BYTES_PER_S))
        self._buckets.move_to_end(network)
        if len(self._buckets) > MAX_BUCKETS:
            self._buckets.popitem(last=False)
        bucket.refill(now_s)
        if bucket.tokens < size_bytes:
            return False
        bucket.consume(size_bytes)
        return True
