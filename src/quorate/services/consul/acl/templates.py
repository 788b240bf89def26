"""Consul's templated policies: fixed sets of rules for common tasks, of which some take the name of a service or node.

Service identities and node identities are an older notation for two of them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.services.consul.store.acl_rows import Policy, Role, Rule, TemplateLink, Token, format_rules

SERVICE: Final = "builtin/service"
NODE: Final = "builtin/node"
_NAME: Final = "{{.Name}}"


class Template(NamedTuple):
    """The rules of a templated policy, whose names may contain the variable."""

    description: str
    rules: tuple[Rule, ...]

    @property
    def needs_name(self) -> bool:
        return any(rule.name for rule in self.rules)


def _all(access: str, *resources: str) -> tuple[Rule, ...]:
    return tuple(Rule(resource, "", True, access) for resource in resources)


_OWN_SERVICE: Final = Rule("service", _NAME, False, "write")
TEMPLATES: Final = MappingProxyType(
    {
        SERVICE: Template(
            "Lets a service register itself and discover others.",
            (_OWN_SERVICE, Rule("service", f"{_NAME}-sidecar-proxy", False, "write"), *_all("read", "service", "node")),
        ),
        NODE: Template(
            "Lets an agent register its node.", (Rule("node", _NAME, False, "write"), *_all("read", "service"))
        ),
        "builtin/dns": Template(
            "Lets DNS queries find all nodes and services.", _all("read", "node", "service", "query")
        ),
        "builtin/nomad-server": Template(
            "Grants the permissions of a Nomad server.", _all("write", "acl", "service") + _all("read", "agent", "node")
        ),
        "builtin/nomad-client": Template(
            "Grants the permissions of a Nomad client.", _all("write", "service") + _all("read", "agent", "node", "key")
        ),
        "builtin/api-gateway": Template(
            "Lets a gateway register itself and discover services.",
            (_OWN_SERVICE, *_all("read", "mesh", "node", "service")),
        ),
    }
)


def links_of(holder: Token | Role) -> Iterator[TemplateLink]:
    """Yield the templated policies of a token or role, including those that its identities stand for."""
    for template, identities in ((SERVICE, holder.services), (NODE, holder.nodes)):
        yield from (TemplateLink(template, each.name, each.datacenters) for each in identities)
    yield from (link for link in holder.templates if link.template in TEMPLATES)  # A snapshot may name others.


def expand(link: TemplateLink) -> Iterator[Rule]:
    for rule in TEMPLATES[link.template].rules:
        yield Rule(rule.resource, rule.name.replace(_NAME, link.name), rule.is_prefix, rule.access)


def synthetic_policy(link: TemplateLink) -> Policy:
    """Return a policy with the same effect as a link, for display."""
    source = format_rules(expand(link))
    digest = hashlib.sha256(source.encode()).hexdigest()[:32]
    description = f"synthetic policy generated from templated policy: {link.template}"
    return Policy(digest, f"synthetic-policy-{digest}", description, source, datacenters=link.datacenters)
