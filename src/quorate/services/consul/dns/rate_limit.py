"""Limits the rate of large UDP responses, so that queries with a forged source address cannot flood another host.

This is response rate limiting as in BIND, with `slip 1`: a response beyond the limit is replaced by an empty one with
the TC flag, which is no larger than the query. A real client then asks over TCP, where its address cannot be forged.
A low limit on the size of every response is no alternative, because HAProxy needs a whole service in one datagram.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from ipaddress import ip_address
from typing import Final

from quorate.common.runtime.token_bucket import TokenBucket
from quorate.services.consul.dns.messages import PLAIN_UDP_BYTES, Query

NAME_BYTES_PER_S: Final = 64 << 10
"""The limit for one host and name. HAProxy asks once a second, which this allows even for the largest response."""
NETWORK_BYTES_PER_S: Final = 1 << 20
"""The limit for all names and a /24 or /56 network, because an attacker can vary both the name and the address."""
BURST_S: Final = 2
MAX_BUCKETS: Final = 10_000


class ResponseRateLimiter:
    """Accounts for the UDP responses of one listener that are larger than `PLAIN_UDP_BYTES`."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()
        """The least recently used bucket comes first."""

    def admit(self, host: str, query: Query, size_bytes: int, now_s: float) -> bool:
        """Return whether a response may be sent to an IP address, and count it if so."""
        if query.is_tcp or size_bytes <= PLAIN_UDP_BYTES:
            return True
        address = ip_address(host)
        buckets = (
            self._refill((host, query.name), NAME_BYTES_PER_S, now_s),
            self._refill(address.packed[: 3 if address.version == 4 else 7], NETWORK_BYTES_PER_S, now_s),
        )
        if any(bucket.tokens < size_bytes for bucket in buckets):
            return False
        for bucket in buckets:
            bucket.consume(size_bytes)
        return True

    def _refill(self, key: Hashable, bytes_per_s: int, now_s: float) -> TokenBucket:
        bucket = self._buckets.setdefault(key, TokenBucket(BURST_S * bytes_per_s, bytes_per_s))
        self._buckets.move_to_end(key)
        if len(self._buckets) > MAX_BUCKETS:
            self._buckets.popitem(last=False)
        bucket.refill(now_s)
        return bucket
