"""Decides whether a znode's access control list (ACL) grants a permission to a client.

The frontend checks reads, and the store checks writes when it applies them. Both call `Identities.allows`, which
depends only on its arguments. The caches in this module never change a result.

Source: ZooKeeperServer.checkACL and the authentication providers of ZooKeeper 3.8. Unlike in ZooKeeper, `ip` entries
may be IPv6, and a SASL user named "super" has no special rights.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from zlib import crc32

from quorate.net.wire.zookeeper.jute import JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import OPEN_ACL_UNSAFE, pack_acl

OPEN_ACL: Final = pack_acl(OPEN_ACL_UNSAFE)
MAX_IDENTITIES_BYTES: Final = 4096
"""The frontend must keep `Identities.encoded` within this size, because every write of the connection carries it."""

_SUPER: Final = (b"super", b"")
_AUTHENTICATED_SCHEMES: Final = (b"digest", b"sasl", b"x509")
_MAX_SHORT_ACL_BYTES: Final = 1024
_DECIMAL: Final = re.compile(rb"\+?0*([0-9]{1,3})|-0+")


class Permission:
    """The permission bits of an ACL entry. They are plain integers because `enum.Flag` is slow."""

    READ: Final = 1
    WRITE: Final = 2
    CREATE: Final = 4
    DELETE: Final = 8
    ADMIN: Final = 16
    ALL: Final = 31


class Identities:
    """The immutable (scheme, id) pairs of a ZooKeeper connection, in the order in which it acquired them.

    A `digest` id is `user:base64-sha1`, which is a secret, so `repr` shows only the schemes. An `ip` id is an address.
    """

    __slots__ = ("_addresses", "_last_acl", "_last_permissions", "authenticated", "encoded", "is_superuser", "pairs")

    def __init__(self, pairs: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self.pairs: Final = tuple(dict.fromkeys(pairs))
        self.encoded: Final = b"".join([pack_buffer(scheme) + pack_buffer(name) for scheme, name in self.pairs])
        """The form in which the identities travel in a command."""
        self.is_superuser: Final = _SUPER in self.pairs
        self.authenticated: Final = tuple([pair for pair in self.pairs if pair[0] in _AUTHENTICATED_SCHEMES])
        """The pairs that the client has proved, and that replace an `auth` entry. An IP address is not one of them."""
        networks = [parse_network(name) for scheme, name in self.pairs if scheme == b"ip"]
        self._addresses: Final = tuple([network[0] for network in networks if network is not None])
        self._last_acl: bytes | None = None
        """The ACL of the previous check, which granted `_last_permissions`. A client's znodes usually share one."""
        self._last_permissions = 0

    @staticmethod
    def decode(encoded: bytes) -> Identities:
        """Return the identities whose `encoded` form is given. Raise `JuteError` if it is malformed."""
        reader = JuteReader(encoded)
        pairs: list[tuple[bytes, bytes]] = []
        while reader.remaining():
            pairs.append((reader.string("scheme"), reader.string("id")))
        return Identities(pairs)

    def with_identity(self, scheme: bytes, name: bytes) -> Identities:
        """Return these identities and one more."""
        return self if (scheme, name) in self.pairs else Identities((*self.pairs, (scheme, name)))

    def allows(self, acl: bytes, permission: int) -> bool:
        """Return whether a znode's encoded ACL grants at least one of the bits in `permission`."""
        if acl == OPEN_ACL or self.is_superuser:
            return True
        if acl is not self._last_acl:
            self._last_acl, self._last_permissions = acl, self._permissions_in(acl)
        return self._last_permissions & permission != 0

    def _permissions_in(self, acl: bytes) -> int:
        grants = _short_acl_grants(acl) if len(acl) <= _MAX_SHORT_ACL_BYTES else _long_acl_grants(acl)
        granted = grants.anyone
        for pair in self.authenticated:
            granted |= grants.by_identity.get(pair, 0)
        for network, host_bits, permissions in grants.networks:
            for address in self._addresses:
                if address >> host_bits == network >> host_bits:
                    granted |= permissions
        return granted

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identities) and self.encoded == other.encoded

    def __hash__(self) -> int:
        return crc32(self.encoded)

    def __repr__(self) -> str:
        return f"<Identities {[scheme for scheme, _ in self.pairs]}>"


class _Grants:
    """The permission bits that one ACL grants, indexed so that a check does not visit every entry."""

    __slots__ = ("anyone", "by_identity", "networks")

    def __init__(self, acl: bytes) -> None:
        reader = JuteReader(acl)
        count = reader.count("acl", 12)
        # As in ZooKeeper, an empty ACL restricts nothing. Clients cannot set one.
        self.anyone: int = 0 if count else Permission.ALL
        self.by_identity: dict[tuple[bytes, bytes], int] = {}
        self.networks: list[tuple[int, int, int]] = []
        """(address, number of host bits, permissions)"""
        for _ in range(count):
            permissions = reader.int32("perms")
            scheme, name = reader.buffer("scheme") or b"", reader.buffer("id") or b""
            if scheme == b"world" and name == b"anyone":
                self.anyone |= permissions
            elif scheme != b"ip":
                self.by_identity[scheme, name] = self.by_identity.get((scheme, name), 0) | permissions
            elif (network := parse_network(name)) is not None:
                address, host_bits = network
                self.networks.append((address, host_bits, permissions))


# Long ACLs have their own small cache, because each can be as large as a request.
_short_acl_grants: Final = lru_cache(maxsize=2048)(_Grants)
_long_acl_grants: Final = lru_cache(maxsize=16)(_Grants)


def parse_network(text: bytes) -> tuple[int, int] | None:
    """Parse an IP address with an optional prefix length, such as 10.0.0.0/8.

    Return the address and the number of host bits, or `None` if `text` is invalid. An IPv6 address has bit 128 set, so
    that no network of one family contains an address of the other.
    """
    address, slash, prefix = text.partition(b"/")
    try:
        if b":" not in address:
            address = b".".join([b"%d" % _parse_decimal(part) for part in address.split(b".", 3)])
        parsed = ipaddress.ip_address(address.decode("ascii"))
        host_bits = parsed.max_prefixlen - _parse_decimal(prefix) if slash else 0
    except ValueError:
        return None
    if not 0 <= host_bits <= parsed.max_prefixlen:
        return None
    return int(parsed) | (1 << 128 if parsed.version == 6 else 0), host_bits


def _parse_decimal(text: bytes) -> int:
    """Parse a number from 0 to 999. As in ZooKeeper, a sign and leading zeros are allowed, and spaces are not."""
    match = _DECIMAL.fullmatch(text)
    if match is None:
        raise ValueError("not a decimal number from 0 to 999")
    return int(match[1] or b"0")


NO_IDENTITIES: Final = Identities()
"""Matches only `world:anyone`."""
SUPERUSER: Final = Identities((_SUPER,))
