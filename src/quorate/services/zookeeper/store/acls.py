"""Validates, expands and deduplicates the access control lists (ACLs) in requests. `permissions` enforces them.

A znode stores its ACL as an encoded Jute vector, ready for a getACL reply. Many znodes use the same few ACLs, so equal
ACLs share one object. The tables in this module are only caches, and clearing them does not change the replicated
state.

An `auth` entry is replaced with one entry for each authenticated identity of the client.

Source: PrepRequestProcessor.fixupACL of ZooKeeper 3.8.
"""

from __future__ import annotations

import re
from typing import Final

from quorate.net.wire.zookeeper.jute import JuteError, JuteReader
from quorate.net.wire.zookeeper.protocol import MAX_ACL_ENTRIES, AclEntry, pack_acl, read_acl_count
from quorate.services.zookeeper.store.permissions import MAX_IDENTITIES_BYTES, Identities, parse_network

MAX_EXPANSION_BYTES: Final = 16 << 10
"""An ACL is invalid if its `auth` entries expand to more than this, so that a small request cannot use much memory."""
MAX_CACHED_ACL_BYTES: Final = 1024
_MAX_CACHED_ACLS: Final = 4096
_SCHEMES_WITH_ID: Final = (b"world", b"digest", b"ip", b"sasl", b"x509")
_KERBEROS_NAME: Final = re.compile(rb"[^@]*|[^/@]*(?:/[^/@]*)?@[^/@]*")
_X500_ATTRIBUTE: Final = (
    rb" *(?:CN|C|L|ST?|OU?|T|IP|STREET|DC|DNQ(?:UALIFIER)?|SURNAME|GIVENNAME|INITIALS|GENERATION|EMAIL(?:ADDRESS)?|UID"
    rb'|SERIALNUMBER|(?:OID\.)?\d+(?:\.\d+)+) *=(?: *"(?:[^"\\]|\\.)*" *|(?:[^,;+<>"\\]|\\.)*)'
)
_X500_NAME: Final = re.compile(rb"(?:%b(?:[,;+]%b)*)?" % (_X500_ATTRIBUTE, _X500_ATTRIBUTE), re.IGNORECASE)
"""A distinguished name as in RFC 1779 or RFC 2253, with the attribute names that Java knows."""

READ_ONLY_ACL: Final = pack_acl((AclEntry(1, b"world", b"anyone"),))


class AclCache:
    """Maps the encoded ACLs that clients send to validated, deduplicated copies that znodes share."""

    __slots__ = ("_requested", "_shared")

    def __init__(self) -> None:
        self._requested: dict[bytes | tuple[bytes, bytes], bytes] = {}
        """Results of `read` by the request's bytes, and also by the client's identities if `auth` was expanded."""
        self._shared: dict[bytes, bytes] = {}
        """Stored ACLs. They are kept apart, because `read` would change one that has duplicates or `auth` entries."""

    def lookup(self, raw: bytes, identities: Identities) -> bytes | None:
        """Return the result of `read` for an encoded vector, or `None` if it is not cached."""
        acl = self._requested.get(raw)
        if acl is None:
            return self._requested.get((raw, identities.encoded))
        return acl

    def read(self, reader: JuteReader, identities: Identities) -> bytes | None:
        """Read and validate an ACL, and expand its `auth` entries.

        Return the interned copy, or `None` for INVALID_ACL. Raise `JuteError` if malformed.
        """
        start = reader.offset
        requested = [
            (reader.int32("perms"), reader.buffer("scheme"), reader.buffer("id")) for _ in range(read_acl_count(reader))
        ]
        entries: list[AclEntry] = []
        has_auth, expansion_bytes = False, 0
        # As in ZooKeeper, duplicates that result from the expansion are kept.
        for permissions, scheme, name in dict.fromkeys(requested):
            if scheme == b"auth":
                has_auth = True
                expansion_bytes += sum([12 + len(pair[0]) + len(pair[1]) for pair in identities.authenticated])
                if not identities.authenticated or expansion_bytes > MAX_EXPANSION_BYTES:
                    return None
                entries += [AclEntry(permissions, *pair) for pair in identities.authenticated]
            elif name is None and scheme in _SCHEMES_WITH_ID:
                raise JuteError("id: expected a string, found null")
            elif scheme is None or name is None or not _is_valid(scheme, name):
                return None
            else:
                entries.append(AclEntry(permissions, scheme, name))
            if len(entries) > MAX_ACL_ENTRIES:
                return None
        if not entries:
            return None
        acl = self.intern(pack_acl(tuple(entries)))
        raw = reader.data[start : reader.offset]
        if not has_auth:
            self._remember(raw, len(raw), acl)
        else:
            self._remember((raw, identities.encoded), len(raw) + len(identities.encoded), acl)
        return acl

    def intern(self, validated: bytes) -> bytes:
        """Return the shared copy of an ACL that has already been validated."""
        if len(validated) > MAX_CACHED_ACL_BYTES:
            return validated
        if len(self._shared) >= _MAX_CACHED_ACLS:
            self._shared.clear()
        return self._shared.setdefault(validated, validated)

    def _remember(self, key: bytes | tuple[bytes, bytes], key_bytes: int, acl: bytes) -> None:
        if max(key_bytes, len(acl)) <= MAX_CACHED_ACL_BYTES:
            if len(self._requested) >= _MAX_CACHED_ACLS:
                self._requested.clear()
            self._requested[key] = acl


def _is_valid(scheme: bytes, name: bytes) -> bool:
    """Return whether `name` is a valid id in `scheme`."""
    match scheme:
        case b"world":
            return name == b"anyone"
        case b"digest":
            # Java's `String.split` drops trailing empty parts, so `user:` has only one part.
            return name.rstrip(b":").count(b":") == 1
        case b"ip":
            return parse_network(name) is not None
        case b"sasl" | b"x509":
            pattern = _KERBEROS_NAME if scheme == b"sasl" else _X500_NAME
            return len(name) <= MAX_IDENTITIES_BYTES and pattern.fullmatch(name) is not None
        case _:
            return False
