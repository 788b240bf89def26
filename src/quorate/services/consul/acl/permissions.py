"""Decides what a set of ACL rules allows.

The most specific rule decides: a rule for the exact name, else the rule with the longest matching prefix, else the
default policy. If several policies have a rule for the same name or prefix, `deny` wins over `write`, `write` over
`list`, and `list` over `read`. The default policy never grants access to the ACL system itself.

The catalog and DNS ignore letter case, so an instance of "WEB" answers queries for "web". Unlike in Consul, a service
or node must therefore also pass the rules with letter case ignored. Otherwise a rule that denies "web" could be evaded.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import chain
from types import MappingProxyType
from typing import Final, get_args

from msgspec.structs import replace

from quorate.services.consul.acl import templates
from quorate.services.consul.authorizer import END_OF_NAMES, Access, Authorizer, Resource
from quorate.services.consul.store.acl_rows import Role, RowReader, Rule, Token, get_policy, get_role
from quorate.services.consul.store.catalog_rows import fold_case

_RANKS: Final = MappingProxyType({"read": 1, "list": 2, "write": 3, "deny": 4})
"""A rule grants its own access and those of lower rank, unless it is `deny`."""
_DENY: Final = _RANKS["deny"]
_WRITE: Final = _RANKS["write"]
_CASE_INSENSITIVE: Final = ("service", "node")


class _RuleIndex:
    """The rules of one resource."""

    def __init__(self, rules: Iterable[Rule], default_rank: int) -> None:
        self._default_rank = default_rank
        self._exact: dict[str, int] = {}
        self._prefixes: dict[str, int] = {}
        """These two map a name or prefix to the rank of its rule."""
        for rule in rules:
            ranks = self._prefixes if rule.is_prefix else self._exact
            ranks[rule.name] = max(ranks.get(rule.name, 0), _RANKS[rule.access])
        self._prefix_lengths = sorted({len(prefix) for prefix in self._prefixes}, reverse=True)
        self._exceptions: dict[Access, list[str]] = {}
        """The sorted names of the rules that do not grant an access. They are collected on first use."""
        self.is_read_only = _WRITE not in (default_rank, *self._exact.values(), *self._prefixes.values())

    def allows(self, name: str, access: Access) -> bool:
        return _RANKS[access] <= (self._exact.get(name) or self._prefix_rank(name)) < _DENY

    def allows_prefix(self, prefix: str, access: Access) -> bool:
        needed = _RANKS[access]
        if (names := self._exceptions.get(access)) is None:
            rules = chain(self._exact.items(), self._prefixes.items())
            names = self._exceptions[access] = sorted(name for name, rank in rules if not needed <= rank < _DENY)
        position = bisect_left(names, prefix)
        has_exception = position < len(names) and names[position].startswith(prefix)
        return needed <= self._prefix_rank(prefix) < _DENY and not has_exception

    @cached_property
    def boundaries(self) -> list[bytes]:
        """The sorted names at which the range of a rule starts or ends."""
        ends = [name.encode() + b"\0" for name in self._exact] + [name.encode() + b"\xff" for name in self._prefixes]
        return sorted({*ends, *map(str.encode, chain(self._exact, self._prefixes)), END_OF_NAMES})

    def _prefix_rank(self, name: str) -> int:
        for length in self._prefix_lengths:
            if rank := self._prefixes.get(name[:length]):
                return rank
        return self._default_rank


class RuleAuthorizer(Authorizer):
    """The permissions of one token."""

    def __init__(self, rules: Iterable[Rule], *, allows_by_default: bool) -> None:
        by_resource: dict[str, list[Rule]] = {resource: [] for resource in get_args(Resource)}
        for rule in rules:
            by_resource.setdefault(rule.resource, []).append(rule)
        default_rank = _WRITE if allows_by_default else _DENY
        self._indexes = {
            resource: _RuleIndex(found, _DENY if resource == "acl" else default_rank)
            for resource, found in by_resource.items()
        }
        self.is_read_only = all(index.is_read_only for index in self._indexes.values())
        self._case_folded_indexes = {
            resource: _RuleIndex((replace(rule, name=fold_case(rule.name)) for rule in found), default_rank)
            for resource, found in by_resource.items()
            if resource in _CASE_INSENSITIVE
        }

    def allows(self, resource: Resource, name: str, access: Access) -> bool:
        folded = self._case_folded_indexes.get(resource)
        return self._indexes[resource].allows(name, access) and (
            folded is None or folded.allows(fold_case(name), access)
        )

    def allows_prefix(self, resource: Resource, prefix: str, access: Access) -> bool:
        return self._indexes[resource].allows_prefix(prefix, access)

    def next_change(self, resource: Resource, name: bytes) -> bytes:
        assert resource not in _CASE_INSENSITIVE
        boundaries = self._indexes[resource].boundaries
        return boundaries[bisect_right(boundaries, name)]


def rules_of(rows: RowReader, token: Token, datacenter: str) -> Iterator[Rule]:
    """Yield the rules that a token has in a datacenter, through its policies, roles and identities."""
    holders: list[Token | Role] = [token, *filter(None, (get_role(rows, role_id) for role_id in token.roles))]
    for policy_id in dict.fromkeys(policy_id for holder in holders for policy_id in holder.policies):
        policy = get_policy(rows, policy_id)
        if policy is not None and (not policy.datacenters or datacenter in policy.datacenters):
            yield from policy.rules
    for holder in holders:
        for link in templates.links_of(holder):
            if not link.datacenters or datacenter in link.datacenters:
                yield from templates.expand(link)
