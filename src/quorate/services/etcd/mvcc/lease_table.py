"""The replicated state of etcd leases: their TTLs and the keys attached to them.

This module reads no clock. The leader's frontend decides when a lease expires, and proposes a command to remove it.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from quorate.services.common.quota import shrink

MIN_TTL_S: Final = 2
"""A shorter TTL is rounded up to this, as etcd does with its default election timeout."""
MAX_TTL_S: Final = 9_000_000_000
LEASE_OVERHEAD_BYTES: Final = 512
"""The bytes that a lease counts against the quota: about 400 in the store, plus the frontend's state for it."""


class WritePermission(Protocol):
    """The interface for checking whether an etcd user may write the keys that are attached to a lease."""

    def may_write(self, key: bytes) -> bool: ...


class Lease:
    """The replicated record of an active etcd lease: its TTL and the keys attached to it."""

    __slots__ = ("epoch", "keys", "lease_id", "ttl_s", "unwritable_keys")

    def __init__(self, lease_id: int, ttl_s: int, epoch: int) -> None:
        self.lease_id: Final = lease_id
        self.ttl_s: Final = ttl_s
        self.epoch: Final = epoch
        """The sequence number of the grant. It distinguishes this lease from an earlier one with the same ID."""
        self.keys: set[bytes] = set()
        """The attached keys. This may include lazily deleted keys, which `Keyspace.lease_keys` filters out."""
        self.unwritable_keys: dict[WritePermission, bytes | None] = {}
        """Cache for `Keyspace.has_unwritable_key`. It maps a writer to one key that it may not write, or to None if it
        may write them all.
        """

    def attach(self, key: bytes) -> None:
        self.keys.add(key)
        for writer, unwritable_key in self.unwritable_keys.items():
            if unwritable_key is None and not writer.may_write(key):
                self.unwritable_keys[writer] = key

    def detach(self, key: bytes) -> None:
        self.keys.discard(key)
        shrink(self.keys)


class LeaseChange(NamedTuple):
    """Records that a lease was granted or has ended."""

    lease: Lease
    granted: bool
    """False if the lease was revoked or has expired."""
