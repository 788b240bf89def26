"""The rows of Consul's ACL system (tokens, policies and roles), their keys, and functions that read them.

The anonymous token and the built-in policies exist from the start. They have no row until they are changed.
Tokens and roles link to policies and roles by ID. A link to a deleted row stays in place and is ignored.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable
from types import MappingProxyType
from typing import Final, Protocol

import msgspec

from quorate.services.common.table import Row
from quorate.services.consul.store.state import State

RESERVED_ID_PREFIX: Final = "00000000-0000-0000-0000-0000000000"
MANAGEMENT_POLICY_ID: Final = RESERVED_ID_PREFIX + "01"
READ_ONLY_POLICY_ID: Final = RESERVED_ID_PREFIX + "02"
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
ORIGINS_KNOWN: Final = b"ao"
"""An empty row, which says that `configured_tokens` has a record of every token that came from a node's file."""
ORIGINS_FORMAT: Final = 27
"""The first format with that row, and with the commands and rows of `configured_tokens`."""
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


class Rule(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One rule of a policy. A resource without names, such as `operator`, has a rule for the empty prefix."""

    resource: str
    name: str
    is_prefix: bool
    access: str


class Identity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A service identity or node identity, which stands for the rules that such a service or node needs."""

    name: str
    datacenters: tuple[str, ...] = ()
    """If this is not empty, the identity is valid only in these datacenters."""


class TemplateLink(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A templated policy of a token or role: one of `acl.templates`, with the value of its only variable."""

    template: str
    name: str = ""
    datacenters: tuple[str, ...] = ()


class Policy(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A named set of rules."""

    id: str
    name: str
    description: str = ""
    source: str = ""
    rules: tuple[Rule, ...] = ()
    datacenters: tuple[str, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class Role(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A named set of policies and identities."""

    id: str
    name: str
    description: str = ""
    policies: tuple[str, ...] = ()
    services: tuple[Identity, ...] = ()
    nodes: tuple[Identity, ...] = ()
    templates: tuple[TemplateLink, ...] = ()
    create_index: int = 0
    modify_index: int = 0


class Token(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A secret and the permissions that it grants. The ID is what Consul calls the accessor ID, and is not secret."""

    id: str
    secret: str
    description: str = ""
    policies: tuple[str, ...] = ()
    roles: tuple[str, ...] = ()
    services: tuple[Identity, ...] = ()
    nodes: tuple[Identity, ...] = ()
    templates: tuple[TemplateLink, ...] = ()
    is_local: bool = False
    expires_ms: int = 0
    """A Unix time, or 0 if the token does not expire."""
    created_ms: int = 0
    create_index: int = 0
    modify_index: int = 0

    def __repr__(self) -> str:
        return f"Token({self.id!r})"

    @property
    def links(self) -> tuple[tuple[object, ...], ...]:
        """All fields that grant permissions."""
        return self.policies, self.roles, self.services, self.nodes, self.templates

    def is_expired(self, time_ms: int) -> bool:
        return 0 < self.expires_ms <= time_ms


NAMED_RESOURCES: Final = ("agent", "event", "key", "node", "query", "service", "session")
SINGLE_RESOURCES: Final = ("acl", "keyring", "mesh", "operator", "peering")


def format_rules(rules: Iterable[Rule]) -> str:
    """Return rules as HCL. Their names must need no escaping."""
    return "".join(
        f'{rule.resource} = "{rule.access}"\n'
        if rule.resource in SINGLE_RESOURCES
        else f'{rule.resource}{"_prefix" if rule.is_prefix else ""} "{rule.name}" {{\n\tpolicy = "{rule.access}"\n}}\n'
        for rule in rules
    )


def _builtin_policy(policy_id: str, name: str, access: str, scope: str) -> Policy:
    rules = tuple(Rule(resource, "", True, access) for resource in SINGLE_RESOURCES + NAMED_RESOURCES)
    description = f"Builtin Policy that grants unlimited {scope}"
    return Policy(policy_id, name, description, format_rules(rules), rules, create_index=1, modify_index=1)


MANAGEMENT_POLICY: Final = _builtin_policy(MANAGEMENT_POLICY_ID, "global-management", "write", "access")
READ_ONLY_POLICY: Final = _builtin_policy(READ_ONLY_POLICY_ID, "builtin/global-read-only", "read", "read-only access")
BUILTIN_POLICIES: Final = MappingProxyType({policy.id: policy for policy in (MANAGEMENT_POLICY, READ_ONLY_POLICY)})
ANONYMOUS_TOKEN: Final = Token(ANONYMOUS_ID, ANONYMOUS_SECRET, "Anonymous Token", create_index=1, modify_index=1)

_decode_token: Final = msgspec.msgpack.Decoder(Token).decode
_decode_policy: Final = msgspec.msgpack.Decoder(Policy).decode
_decode_role: Final = msgspec.msgpack.Decoder(Role).decode
_decode_modes: Final = msgspec.msgpack.Decoder(dict[int, Mode]).decode


def key_of(prefix: bytes, name: str) -> bytes:
    """Return the key for an ID or a name. Both are case-insensitive."""
    return prefix + name.lower().encode()


def digest_of(secret: str) -> bytes:
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def secret_key(secret: str) -> bytes:
    return SECRETS + digest_of(secret)


def expiration_key(token: Token) -> bytes:
    return key_of(EXPIRATIONS + token.expires_ms.to_bytes(8, "big"), token.id)


def get_token(rows: RowReader, token_id: str) -> Token | None:
    row = rows.get(key_of(TOKENS, token_id))
    return _decode_token(row[1]) if row else ANONYMOUS_TOKEN if token_id == ANONYMOUS_ID else None


def get_policy(rows: RowReader, policy_id: str) -> Policy | None:
    row = rows.get(key_of(POLICIES, policy_id))
    return _decode_policy(row[1]) if row else BUILTIN_POLICIES.get(policy_id)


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
    policies = (get_policy(rows, policy_id) for policy_id in ([row[1].decode()] if row else BUILTIN_POLICIES))
    return next((policy for policy in policies if policy and policy.name.lower() == name.lower()), None)


def role_by_name(rows: RowReader, name: str) -> Role | None:
    row = rows.get(key_of(ROLE_NAMES, name))
    return get_role(rows, row[1].decode()) if row else None


def expired_token_ids(state: State, time_ms: int, limit: int) -> list[str]:
    keys = state.table.keys(EXPIRATIONS, EXPIRATIONS + (time_ms + 1).to_bytes(8, "big"), limit)
    return [key[len(EXPIRATIONS) + 8 :].decode() for key in keys]


def get_modes(rows: RowReader) -> dict[int, Mode]:
    row = rows.get(MODES)
    return _decode_modes(row[1]) if row else {}
