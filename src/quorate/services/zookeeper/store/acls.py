"""Validates and deduplicates the access control lists (ACLs) of znodes, which are stored but not enforced.

A znode stores its ACL as an encoded Jute vector, ready for a getACL reply. Many znodes use the same few ACLs, so equal
ACLs share one object. The table of shared objects is only a cache, and clearing it does not change the replicated
state.

`auth` entries are stored as given. ZooKeeper replaces them with the identities of the connection, which only the
frontend knows. A frontend that authenticates clients must do that before it proposes the command.
"""

from __future__ import annotations

import ipaddress
from typing import Final

from quorate.wire.zookeeper.jute import JuteReader
from quorate.wire.zookeeper.protocol import OPEN_ACL_UNSAFE, AclEntry, pack_acl, read_acl

_MAX_CACHED_ACLS: Final = 4096
_MAX_CACHED_ACL_BYTES: Final = 1024

OPEN_ACL: Final = pack_acl(OPEN_ACL_UNSAFE)
READ_ONLY_ACL: Final = pack_acl((AclEntry(1, b"world", b"anyone"),))


class AclCache:
    """Maps the encoded ACLs that clients send to validated, deduplicated copies that znodes share."""

    __slots__ = ("_cache",)

    def __init__(self) -> None:
        self._cache: dict[bytes, bytes] = {}

    def lookup(self, raw: bytes) -> bytes | None:
        """Return the interned ACL for an encoded vector, or `None` if it is not cached."""
        return self._cache.get(raw)

    def read(self, reader: JuteReader) -> bytes | None:
        """Read and validate an ACL.

        Return the interned copy, or `None` for INVALID_ACL. Raise `JuteError` if malformed.
        """
        start = reader.offset
        entries = read_acl(reader)
        if not entries or not all(map(_is_valid, entries)):
            return None
        return self._insert(reader.data[start : reader.offset], pack_acl(tuple(dict.fromkeys(entries))))

    def intern(self, validated: bytes) -> bytes:
        """Return the shared copy of an ACL that has already been validated."""
        return self._cache.get(validated) or self._insert(validated, validated)

    def _insert(self, raw: bytes, validated: bytes) -> bytes:
        interned = self._cache.get(validated, validated)
        if len(raw) <= _MAX_CACHED_ACL_BYTES:
            if len(self._cache) >= _MAX_CACHED_ACLS:
                self._cache.clear()
            self._cache[raw] = self._cache[interned] = interned
        return interned


def _is_valid(entry: AclEntry) -> bool:
    """Validate an entry as `PrepRequestProcessor.fixupACL` does, with ZooKeeper's default schemes."""
    match entry.scheme:
        case b"world":
            return entry.identity == b"anyone"
        case b"auth":
            return True
        case b"digest":
            # Java's `String.split` drops trailing empty parts, so `user:` has only one part.
            return len(entry.identity.rstrip(b":").split(b":")) == 2
        case b"ip":
            return _is_ip_or_cidr(entry.identity)
        case _:
            return False


def _is_ip_or_cidr(identity: bytes) -> bool:
    """Return whether `identity` is an IP address with an optional prefix length, such as 10.0.0.0/8."""
    address, slash, bits = identity.partition(b"/")
    try:
        parsed = ipaddress.ip_address(address.decode("ascii"))
        return not slash or 0 <= int(bits.decode("ascii")) <= parsed.max_prefixlen
    except ValueError:
        return False
