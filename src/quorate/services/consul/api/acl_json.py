"""The JSON forms of ACL tokens, policies and roles: validates request bodies, and describes stored rows."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Any, Final

from msgspec.structs import replace

from quorate.services.common.go_durations import MILLISECOND_NS, SECOND_NS, format_duration, parse_duration_ns
from quorate.services.consul.acl.templates import TEMPLATES
from quorate.services.consul.api.body import TENANCY_FIELDS, Body
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import acl_rows
from quorate.services.consul.store.acl_rows import Identity, Policy, Role, RowReader, TemplateLink, Token
from quorate.services.consul.store.state import encode
from quorate.services.consul.uuids import UUID

MAX_LINKS: Final = 256
"""The number of policies, roles and identities that one token or role may have."""
MIN_TTL_NS: Final = 60 * SECOND_NS
MAX_TTL_NS: Final = 24 * 3600 * SECOND_NS
_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,256}")
_IDENTITY_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
_NAME_RULE: Final = "Only alphanumeric characters, '-' and '_' are allowed"
_NAME_SCHEMA: Final = '{"type":"object","properties":{"name":{"type":"string","minLength":1}},"required":["name"]}'
_VERSION_FIELDS: Final = ("Hash", "CreateIndex", "ModifyIndex")


class Link(Body):
    """A reference to a policy or role in a request."""

    id: str = ""
    name: str = ""


class ServiceIdentityBody(Body):
    """A service identity in a request."""

    service_name: str = ""
    datacenters: tuple[str, ...] = ()


class NodeIdentityBody(Body):
    """A node identity in a request."""

    node_name: str = ""
    datacenter: str = ""


class TemplateVariables(Body):
    """The variables of a templated policy."""

    name: str = ""


class TemplateLinkBody(Body):
    """A templated policy in a request."""

    ignored_fields = ("TemplateID",)

    template_name: str = ""
    template_variables: TemplateVariables | None = None
    datacenters: tuple[str, ...] = ()


class BootstrapBody(Body):
    """The body of /v1/acl/bootstrap."""

    bootstrap_secret: str = ""


class PolicyBody(Body):
    """The body of a request that writes a policy."""

    ignored_fields = _VERSION_FIELDS
    unsupported_fields = TENANCY_FIELDS

    id: str = ""
    name: str = ""
    description: str = ""
    rules: str = ""
    datacenters: tuple[str, ...] = ()


class _HolderBody(Body):
    """The fields that tokens and roles share."""

    description: str = ""
    policies: tuple[Link, ...] = ()
    service_identities: tuple[ServiceIdentityBody, ...] = ()
    node_identities: tuple[NodeIdentityBody, ...] = ()
    templated_policies: tuple[TemplateLinkBody, ...] = ()


class RoleBody(_HolderBody):
    """The body of a request that writes a role."""

    ignored_fields = _VERSION_FIELDS
    unsupported_fields = TENANCY_FIELDS

    id: str = ""
    name: str = ""


class TokenBody(_HolderBody):
    """The body of a request that writes a token."""

    ignored_fields = (*_VERSION_FIELDS, "CreateTime")
    unsupported_fields = (*TENANCY_FIELDS, "AuthMethodNamespace")

    accessor_id: str = ""
    secret_id: str = ""
    roles: tuple[Link, ...] = ()
    local: bool = False
    expiration_ttl: str | int = 0
    expiration_time: datetime | None = None
    rules: str = ""
    auth_method: str = ""


def check_name(kind: str, name: str) -> str:
    if not name:
        raise ConsulError(500, f"Invalid {kind}: no Name is set")
    if name.lower().startswith("builtin/"):
        raise ConsulError(500, f"Invalid {kind}: invalid Name. Names cannot be prefixed with 'builtin/'")
    if not all(map(_NAME.fullmatch, name.split("/", 1) if kind == "Policy" else [name])):
        raise ConsulError(500, f"Invalid {kind}: invalid Name. {_NAME_RULE}")
    return name


def check_new_id(field: str, value: str) -> str:
    """Return an accessor ID or a secret that a client has chosen. The error never contains it."""
    if not UUID.fullmatch(value):
        raise ConsulError(500, f"Invalid Token: {field} is not a valid UUID")
    if value.startswith(acl_rows.RESERVED_ID_PREFIX):
        raise ConsulError(500, f'Invalid Token: UUIDs with the prefix "{acl_rows.RESERVED_ID_PREFIX}" are reserved')
    return value


def parse_links(rows: RowReader, body: TokenBody | RoleBody) -> dict[str, Any]:
    """Return the fields of a token or role that grant permissions."""
    kind, roles, is_local = ("token", body.roles, body.local) if isinstance(body, TokenBody) else ("role", (), False)
    links = body.policies, roles, body.service_identities, body.node_identities, body.templated_policies
    if sum(map(len, links)) > MAX_LINKS:
        raise ConsulError(400, f"a {kind} can have at most {MAX_LINKS} policies, roles and identities")
    fields = {
        "policies": _link_ids(rows, "policy", body.policies, acl_rows.get_policy, acl_rows.policy_by_name),
        "services": tuple(dict.fromkeys(_service_identity(each, kind, is_local) for each in body.service_identities)),
        "nodes": tuple(dict.fromkeys(_node_identity(each, kind) for each in body.node_identities)),
        "templates": tuple(dict.fromkeys(map(parse_template_link, body.templated_policies))),
    }
    if kind == "token":
        fields["roles"] = _link_ids(rows, "role", roles, acl_rows.get_role, acl_rows.role_by_name)
    return fields


def _link_ids(
    rows: RowReader,
    kind: str,
    links: Iterable[Link],
    by_id: Callable[[RowReader, str], Policy | Role | None],
    by_name: Callable[[RowReader, str], Policy | Role | None],
) -> tuple[str, ...]:
    ids = []
    for link in links:
        target = by_id(rows, link.id) if link.id else by_name(rows, link.name)
        if target is None:
            raise ConsulError(500, f'No such ACL {kind} with {"ID" if link.id else "name"} "{link.id or link.name}"')
        ids.append(target.id)
    return tuple(dict.fromkeys(ids))


def _service_identity(body: ServiceIdentityBody, kind: str, is_local: bool) -> Identity:
    name = body.service_name
    if not name:
        raise ConsulError(500, f"Service identity is missing the service name field on this {kind}")
    if is_local and body.datacenters:
        raise ConsulError(500, f'Service identity "{name}" cannot specify a list of datacenters on a local token')
    if not _IDENTITY_NAME.fullmatch(name):
        raise ConsulError(500, f'Service identity "{name}" has an invalid name. {_NAME_RULE}')
    return Identity(name, body.datacenters)


def _node_identity(body: NodeIdentityBody, kind: str) -> Identity:
    for field, value in (("node name", body.node_name), ("datacenter", body.datacenter)):
        if not value:
            raise ConsulError(500, f"Node identity is missing the {field} field on this {kind}")
    if not _IDENTITY_NAME.fullmatch(body.node_name):
        raise ConsulError(500, f"Node identity has an invalid name. {_NAME_RULE}")
    return Identity(body.node_name, (body.datacenter,))


def parse_template_link(body: TemplateLinkBody, error_status: int = 500) -> TemplateLink:
    if (template := TEMPLATES.get(body.template_name)) is None:
        raise ConsulError(error_status, f'no such ACL templated policy with Name "{body.template_name}"')
    name = body.template_variables.name if body.template_variables and template.needs_name else ""
    if template.needs_name and not _IDENTITY_NAME.fullmatch(name):
        reason = f"the name is invalid. {_NAME_RULE}, in lower case" if name else "name is required"
        raise ConsulError(error_status, f'validation error for templated policy "{body.template_name}": {reason}')
    return TemplateLink(body.template_name, name, body.datacenters)


def parse_expiration_ms(body: TokenBody, now_ms: int) -> int:
    """Return the Unix time at which a token should expire, or 0."""
    try:
        ttl = body.expiration_ttl
        ttl_ns = parse_duration_ns(ttl or "0") if isinstance(ttl, str) else ttl
    except ValueError as error:
        raise ConsulError(400, f"Token decoding failed: {error}") from None
    if ttl_ns < 0:
        raise ConsulError(500, f"Token Expiration TTL '{format_duration(ttl_ns)}' should be > 0")
    time = body.expiration_time
    if time is None or time.year == 1:  # Go's zero time means "not set".
        return now_ms + max(ttl_ns // MILLISECOND_NS, 1) if ttl_ns else 0
    if ttl_ns:
        raise ConsulError(500, "Token Expiration TTL and Expiration Time cannot both be set")
    if time.tzinfo is None:
        raise ConsulError(400, "Token decoding failed: ExpirationTime has no time zone")
    return max(round(time.timestamp() * 1000), 1)


def check_lifetime(lifetime_ms: int) -> None:
    lifetime_ns = lifetime_ms * MILLISECOND_NS
    if lifetime_ns < 0:
        raise ConsulError(500, "ExpirationTime cannot be before CreateTime")
    if not MIN_TTL_NS <= lifetime_ns <= MAX_TTL_NS:
        relation, limit_ns = ("less", MIN_TTL_NS) if lifetime_ns < MIN_TTL_NS else ("more", MAX_TTL_NS)
        raise ConsulError(
            500,
            f"ExpirationTime cannot be {relation} than {format_duration(limit_ns)} in the future "
            f"(was {format_duration(lifetime_ns)})",
        )


def describe_policy(policy: Policy, *, is_summary: bool = False) -> dict[str, Any]:
    fields: dict[str, Any] = {"ID": policy.id, "Name": policy.name, "Description": policy.description}
    if not is_summary:
        fields["Rules"] = policy.source
    if is_summary or policy.datacenters:
        fields["Datacenters"] = policy.datacenters or None
    return fields | _version(policy)


def describe_template(name: str) -> dict[str, Any]:
    template = TEMPLATES[name]
    return {
        "TemplateName": name,
        "Schema": _NAME_SCHEMA if template.needs_name else "",
        "Template": acl_rows.format_rules(template.rules),
        "Description": template.description,
    }


def describe_role(rows: RowReader, role: Role) -> dict[str, Any]:
    return {"ID": role.id, "Name": role.name, "Description": role.description} | _links(rows, role) | _version(role)


def describe_token(rows: RowReader, token: Token, *, shows_secret: bool = True) -> dict[str, Any]:
    return {
        "AccessorID": token.id,
        "SecretID": token.secret if shows_secret else "<hidden>",
        "Description": token.description,
        **_links(rows, token),
        "Local": token.is_local,
        **({"ExpirationTime": _time(token.expires_ms)} if token.expires_ms else {}),
        "CreateTime": _time(token.created_ms),
        **_version(replace(token, secret="")),
    }


def _links(rows: RowReader, holder: Token | Role) -> dict[str, Any]:
    policies = [acl_rows.get_policy(rows, each) for each in holder.policies]
    roles = [acl_rows.get_role(rows, each) for each in holder.roles] if isinstance(holder, Token) else []
    fields = {
        "Policies": [{"ID": each.id, "Name": each.name} for each in policies if each],
        "Roles": [{"ID": each.id, "Name": each.name} for each in roles if each],
        "ServiceIdentities": [
            {"ServiceName": each.name, **({"Datacenters": each.datacenters} if each.datacenters else {})}
            for each in holder.services
        ],
        "NodeIdentities": [{"NodeName": each.name, "Datacenter": each.datacenters[0]} for each in holder.nodes],
        "TemplatedPolicies": [
            {
                "TemplateName": each.template,
                **({"TemplateVariables": {"name": each.name}} if each.name else {}),
                **({"Datacenters": each.datacenters} if each.datacenters else {}),
            }
            for each in holder.templates
        ],
    }
    return {name: value for name, value in fields.items() if value}


def _version(row: Token | Policy | Role) -> dict[str, Any]:
    digest = hashlib.sha256(encode(replace(row, create_index=0, modify_index=0))).digest()
    return {"Hash": digest, "CreateIndex": row.create_index, "ModifyIndex": row.modify_index}


def _time(unix_ms: int) -> datetime:
    return datetime.fromtimestamp(unix_ms // 1000, UTC).replace(microsecond=unix_ms % 1000 * 1000)
