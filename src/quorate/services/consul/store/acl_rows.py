"""The rows of Consul's ACL system (tokens, policies and roles), their keys, and functions that read them.

The anonymous token and the global-management policy exist from the start. They have no row until they are changed.
Tokens and roles link to policies and roles by ID. A link to a deleted row stays in place and is ignored.
"""

from __future__ import annotations

import enum
import hashlib
from typing import Final, Protocol

import msgspec

from quorate.services.common.table import Row
from quorate.services.consul.store.state import State

RESERVED_ID_PREFIX: Final = "00000000-0000-0000-0000-0000000000"
MANAGEMENT_POLICY_ID: Final = RESERVED_ID_PREFIX + "01"
ANONYMOUS_ID: Final = RESERVED_ID_PREFIX + "02"
ANONYMOUS_SECRET: Final = "anonymous"

TOKENS: Final = b"at"
POLICIES: Final = b"ap"
ROLES: Final = b"ar"
SECRETS: Final = b"as"
"""Maps the SHA-256 of a secret to its token's ID. Keys appear in diagnostics, and so must not contain the secret."""
POLICY_NAMES: Final = b"aP"
ROLE_NAMES: Final = b"aR"
EXPIRATIONS: Final = b"ax"
"""One row for each token that expires, ordered by time."""
BOOTSTRAP: Final = b"ab"
"""An empty row with the index of the bootstrap."""
MODES: Final = b"am"
"""The `Mode` of each node on which ACLs are enabled."""
VERSIONS: Final = b"av"
"""One empty row each for `TOKENS`, `POLICIES` and `ROLES`, with the index of the last change to a row of that kind."""


class RowReader(Protocol):
    """The store, or a view of it."""

    def get(self, key: bytes) -> Row | None: ...


class Mode(enum.IntEnum):
    """The policy for requests that no rule covers, from the most permissive setting to the strictest."""

    DISABLED = 0
    ALLOW = 1
    DENY = 2


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """One rule of a policy. A resource without names, such as `operator`, has a rule for the empty prefix."""

    resource: str
    name: str
    is_prefix: bool
    access: str


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """A service identity or node identity, which stands for the rules that such a service or node needs."""

    name: str
    datacenters: tuple[str, ...] = ()
    """If this is not empty, the identity is valid only in these datacenters."""


class Policy(msgspec.Struct, frozen=True, array_like=True):
    """A named set of rules."""

    id: str
    name: str
    description: str = ""
    source: str = ""
    rules: tuple[Rule, ...] = ()
    datacenters: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class Role(msgspec.Struct, frozen=True, array_like=True):
    """A named set of policies and identities."""

    id: str
    name: str
    description: str = ""
    policies: tuple[str, ...] = ()
    services: tuple[Identity, ...] = ()
    nodes: tuple[Identity, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class Token(msgspec.Struct, frozen=True, array_like=True):
    """A secret and the permissions that it grants. The ID is what Consul calls the accessor ID, and is not secret."""

    id: str
    secret: str
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    services: tuple[Identity, ...] = ()
    nodes: tuple[Identity, ...] = ()
    is_local: bool = False
    expires_ms: int = 0
    """A Unix time, or 0 if the token does not expire."""
    created_ms: int = 0
    create_index: int = 0
    modify_index: int = 0

    def __repr__(self) -> str:
        return f"Token({self.id!r})"

    def is_expired(self, time_ms: int) -> bool:
        return 0 < self.expires_ms <= time_ms


_NAMED: Final = ("agent", "event", "key", "node", "query", "service", "session")
_SINGLE: Final = ("acl", "keyring", "operator")
MANAGEMENT_POLICY: Final = Policy(
    MANAGEMENT_POLICY_ID,
    "global-management",
    "Builtin Policy that grants unlimited access",
    "".join(f'{resource} = "write"\n' for resource in _SINGLE)
    + "".join(f'{resource}_prefix "" {{\n\tpolicy = "write"\n}}\n' for resource in _NAMED),
    tuple(Rule(resource, "", True, "write") for resource in _SINGLE + _NAMED),
    create_index=1,
    modify_index=1,
)
ANONYMOUS_TOKEN: Final = Token(ANONYMOUS_ID, ANONYMOUS_SECRET, "Anonymous Token", create_index=1, modify_index=1)

_decode_token: Final = msgspec.msgpack.Decoder(Token).decode
_decode_policy: Final = msgspec.msgpack.Decoder(Policy).decode
_decode_role: Final = msgspec.msgpack.Decoder(Role).decode
_decode_modes: Final = msgspec.msgpack.Decoder(dict[int, Mode]).decode


def key_of(prefix: bytes, name: str) -> bytes:
    """Return the key for an ID or a name. Both are case-insensitive."""
    return prefix + name.lower().encode()


def secret_key(secret: str) -> bytes:
    return SECRETS + hashlib.sha256(secret.encode(errors="replace")).digest()


def expiration_key(token: Token) -> bytes:
    return key_of(EXPIRATIONS + token.expires_ms.to_bytes(8, "big"), token.id)


def get_token(rows: RowReader, token_id: str) -> Token | None:
    row = rows.get(key_of(TOKENS, token_id))
    return _decode_token(row[1]) if row else ANONYMOUS_TOKEN if token_id == ANONYMOUS_ID else None


def get_policy(rows: RowReader, policy_id: str) -> Policy | None:
    row = rows.get(key_of(POLICIES, policy_id))
    return _decode_policy(row[1]) if row else MANAGEMENT_POLICY if policy_id == MANAGEMENT_POLICY_ID else None


def get_role(rows: RowReader, role_id: str) -> Role | None:
    row = rows.get(key_of(ROLES, role_id))
    return _decode_role(row[1]) if row else None


def token_by_secret(rows: RowReader, secret: str) -> Token | None:
    if secret == ANONYMOUS_SECRET:
        return get_token(rows, ANONYMOUS_ID)
    row = rows.get(secret_key(secret))
    return get_token(rows, row[1].decode()) if row else None


def policy_by_name(rows: RowReader, name: str) -> Policy | None:
    row = rows.get(key_of(POLICY_NAMES, name))
    policy = get_policy(rows, row[1].decode() if row else MANAGEMENT_POLICY_ID)
    return policy if policy is not None and policy.name.lower() == name.lower() else None


def role_by_name(rows: RowReader, name: str) -> Role | None:
    row = rows.get(key_of(ROLE_NAMES, name))
    return get_role(rows, row[1].decode()) if row else None


def expired_token_ids(state: State, time_ms: int, limit: int) -> list[str]:
    keys = state.table.keys(EXPIRATIONS, EXPIRATIONS + (time_ms + 1).to_bytes(8, "big"), limit)
    return [key[len(EXPIRATIONS) + 8 :].decode() for key in keys]


def get_modes(rows: RowReader) -> dict[int, Mode]:
    row = rows.get(MODES)
    return _decode_modes(row[1]) if row else {}
