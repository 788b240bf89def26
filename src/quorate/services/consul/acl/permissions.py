"""Decides what a set of ACL rules allows.

The most specific rule decides: a rule for the exact name, else the rule with the longest matching prefix, else the
default policy. If several policies have a rule for the same name or prefix, `deny` wins over `write`, `write` over
`list`, and `list` over `read`. The default policy never grants access to the ACL system itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import MappingProxyType
from typing import Final

from quorate.services.consul.authorizer import Access, Authorizer, Resource
from quorate.services.consul.store.acl_rows import Identity, Role, RowReader, Rule, Token, get_policy, get_role

_RANKS: Final = MappingProxyType({"read": 1, "list": 2, "write": 3, "deny": 4})
"""A rule grants its own access and those of lower rank, unless it is `deny`."""
_DENY: Final = _RANKS["deny"]
_WRITE: Final = _RANKS["write"]


class RuleAuthorizer(Authorizer):
    """The permissions of one token."""

    def __init__(self, rules: Iterable[Rule], *, allows_by_default: bool) -> None:
        self._default = _WRITE if allows_by_default else _DENY
        self._exact: dict[str, dict[str, int]] = {}
        self._prefixes: dict[str, dict[str, int]] = {}
        """These two map a resource and a name or prefix to the rank of its rule."""
        for rule in rules:
            ranks = (self._prefixes if rule.is_prefix else self._exact).setdefault(rule.resource, {})
            ranks[rule.name] = max(ranks.get(rule.name, 0), _RANKS[rule.access])
        self._prefix_lengths = {
            resource: sorted({len(prefix) for prefix in ranks}, reverse=True)
            for resource, ranks in self._prefixes.items()
        }

    def allows(self, resource: Resource, name: str, access: Access) -> bool:
        exact = self._exact.get(resource)
        rank = (exact.get(name) if exact else None) or self._prefix_rank(resource, name)
        return _RANKS[access] <= rank < _DENY

    def allows_prefix(self, resource: Resource, prefix: str, access: Access) -> bool:
        needed = _RANKS[access]
        return needed <= self._prefix_rank(resource, prefix) < _DENY and all(
            needed <= rank < _DENY
            for rules in (self._exact, self._prefixes)
            for name, rank in rules.get(resource, {}).items()
            if name.startswith(prefix)
        )

    def _prefix_rank(self, resource: str, name: str) -> int:
        for length in self._prefix_lengths.get(resource, ()):
            if rank := self._prefixes[resource].get(name[:length]):
                return rank
        return _DENY if resource == "acl" else self._default


def rules_of(rows: RowReader, token: Token, datacenter: str) -> Iterator[Rule]:
    """Yield the rules that a token has in a datacenter, through its policies, roles and identities."""
    holders: list[Token | Role] = [token, *filter(None, (get_role(rows, role_id) for role_id in token.roles))]
    for policy_id in dict.fromkeys(policy_id for holder in holders for policy_id in holder.policies):
        policy = get_policy(rows, policy_id)
        if policy is not None and (not policy.datacenters or datacenter in policy.datacenters):
            yield from policy.rules
    for holder in holders:
        for name in _names_in(datacenter, holder.services):
            yield Rule("service", name, False, "write")
            yield Rule("service", f"{name}-sidecar-proxy", False, "write")
            yield Rule("service", "", True, "read")
            yield Rule("node", "", True, "read")
        for name in _names_in(datacenter, holder.nodes):
            yield Rule("node", name, False, "write")
            yield Rule("service", "", True, "read")


def _names_in(datacenter: str, identities: Iterable[Identity]) -> list[str]:
    return [each.name for each in identities if not each.datacenters or datacenter in each.datacenters]
