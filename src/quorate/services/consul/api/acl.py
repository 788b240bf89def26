"""The endpoints under `/v1/acl/`: bootstrap, tokens, policies, templated policies and roles.

The router has waited for a read index before a handler runs, so the handlers of writes validate against current rows.
Only a token's owner and callers with `acl = "write"` see its secret.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from http import HTTPStatus
from itertools import chain
from types import MappingProxyType
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import HandlerResult, Response, text_response
from quorate.services.consul.acl import templates
from quorate.services.consul.acl.access_control import NOT_FOUND, AccessControl
from quorate.services.consul.acl.management_token import management_token
from quorate.services.consul.acl.rules import RulesError, parse_rules
from quorate.services.consul.api import acl_json
from quorate.services.consul.api.acl_json import (
    BootstrapBody,
    PolicyBody,
    RoleBody,
    TokenBody,
    describe_policy,
    describe_role,
    describe_token,
)
from quorate.services.consul.api.blocking import Found, Scan, View
from quorate.services.consul.api.body import decode_body
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import acl
from quorate.services.consul.store import acl_rows as rows
from quorate.services.consul.store.acl_rows import POLICIES, ROLES, TOKENS, VERSIONS, Policy, Role, Token
from quorate.services.consul.store.state import State
from quorate.services.consul.uuids import UUID

_NO_TOKEN: Final = f"token does not exist: {NOT_FOUND}"
_ITEM_WORK: Final = 40
"""The work of describing one item of a list, in the units of `Steps`."""
_SHOWN_KINDS: Final = MappingProxyType(
    {POLICIES: (POLICIES,), ROLES: (ROLES, POLICIES), TOKENS: (TOKENS, ROLES, POLICIES)}
)
"""A description has the names of the linked policies and roles, so it also changes with them."""


def _id_in_path(request: Request, kind: str) -> str:
    if not request.tail:
        raise ConsulError(400, f"Missing {kind} ID")
    target = request.tail.removesuffix("/clone") if request.http.method == "PUT" else request.tail
    if not UUID.fullmatch(target):
        raise ConsulError(500, f"failed acl {kind} lookup: index error: UUID must be 36 characters")
    return target.lower()


def _authorized_body[T](request: Request, body_type: type[T], kind: str) -> T:
    request.authorizer.require("acl", "", "write")
    return decode_body(request.http.body, body_type, f"{kind} decoding failed: ")


def _found(source: State | View, kind: bytes, value: Any) -> Found:
    keys = [VERSIONS + shown for shown in _SHOWN_KINDS[kind]]
    return Found(value, max((row[0] for key in keys if (row := source.get(key))), default=0), keys)


def _read(request: Request, kind: bytes, describe: Callable[[State], Any]) -> HandlerResult:
    def query(state: State) -> Found:
        request.authorizer.require("acl", "", "read")
        return _found(state, kind, describe(state))

    return request.read(query)


def _list(request: Request, kind: bytes, describe: Callable[[View, str], Any]) -> HandlerResult:
    """Respond with `describe` of each ID of a kind, except where that is None."""

    def ids(view: View) -> Iterator[str]:
        builtin = {TOKENS: [rows.ANONYMOUS_ID], POLICIES: list(rows.BUILTIN_POLICIES)}.get(kind, [])
        yield from (each for each in builtin if view.get(rows.key_of(kind, each)) is None)
        yield from (key[len(kind) :].decode() for key, _, _ in view.scan(kind))

    def build(view: View) -> Steps[Found]:
        with request.body_writer("read the items by their IDs") as body:
            body.begin(b"[")
            for each in ids(view):
                if (item := describe(view, each)) is not None:
                    body.add(item)
                yield _ITEM_WORK
            body.end(b"]")
        return _found(view, kind, body.finish())

    def query(state: State) -> Scan:
        request.authorizer.require("acl", "", "read")
        return Scan((TOKENS, POLICIES, ROLES, VERSIONS), build)

    return request.read(query)


# --- Tokens ------------------------------------------------------------------------------------


async def bootstrap(request: Request) -> Response:
    backend = request.backend
    chosen = request.decode(BootstrapBody).bootstrap_secret if request.http.body.strip() else ""
    secret = acl_json.check_new_id("SecretID", chosen) if chosen else backend.new_uuid()
    token = management_token(backend, secret, "Bootstrap Token (Global Management)")
    token = await request.submit(acl.Bootstrap(token))
    return request.respond({"ID": secret} | describe_token(backend.store, token))


def _live_token(request: Request, state: rows.RowReader, token_id: str) -> Token | None:
    token = rows.get_token(state, token_id)
    return None if token is None or token.is_expired(request.backend.group.wall_ms()) else token


def read_own_token(request: Request) -> HandlerResult:
    def query(state: State) -> Found:
        token = request.backend.component(AccessControl).find_token(request.token) if request.token else None
        if token is None:
            raise ConsulError(403, _NO_TOKEN)
        return _found(state, TOKENS, describe_token(state, token))

    return request.read(query)


def read_token(request: Request) -> HandlerResult:
    token_id = _id_in_path(request, "token")

    def query(state: State) -> Found | Scan:
        request.authorizer.require("acl", "", "read")
        if (token := _live_token(request, state, token_id)) is None:
            raise ConsulError(403, _NO_TOKEN)
        fields = describe_token(state, token, shows_secret=request.authorizer.allows("acl", "", "write"))
        if "expanded" in request.query:
            return Scan((TOKENS, POLICIES, ROLES, VERSIONS), partial(_expand_token, request, token, fields))
        return _found(state, TOKENS, fields)

    return request.read(query)


def _expand_token(request: Request, token: Token, fields: dict[str, Any], view: View) -> Steps[Found]:
    """Return a token's `fields` together with all roles and policies that apply to it."""
    fields |= {
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": request.backend.component(AccessControl).default_policy,
        "AgentACLDownPolicy": "extend-cache",
        "ResolvedByAgent": request.backend.node_name,
    }
    policy_ids, links = dict.fromkeys(token.policies), dict.fromkeys(templates.links_of(token))
    with request.body_writer("read the policies by their IDs") as body:
        body.begin(msgspec.json.encode(fields)[:-1] + b',"ExpandedRoles":[')
        for role in filter(None, map(partial(rows.get_role, view), token.roles)):
            body.add(describe_role(view, role))
            policy_ids |= dict.fromkeys(role.policies)
            links |= dict.fromkeys(templates.links_of(role))
            yield _ITEM_WORK
        body.end(b"]")
        body.begin(b'"ExpandedPolicies":[')
        for policy in chain(map(partial(rows.get_policy, view), policy_ids), map(templates.synthetic_policy, links)):
            if policy is not None:
                body.add(describe_policy(policy))
            yield _ITEM_WORK
        body.end(b"]}")
    return _found(view, TOKENS, body.finish())


def list_tokens(request: Request) -> HandlerResult:
    policy, role, method, service = (request.query.get(n) for n in ("policy", "role", "authmethod", "servicename"))
    if sum(map(bool, (policy, role, method))) > 1:
        raise ConsulError(500, "can only filter by one of policy, role, or methodName at a time")

    def describe(view: View, token_id: str) -> Any:
        token = _live_token(request, view, token_id)
        if token is None or method or (policy and policy not in token.policies) or (role and role not in token.roles):
            return None
        if service and (templates.SERVICE, service) not in ((t.template, t.name) for t in templates.links_of(token)):
            return None
        return describe_token(view, token, shows_secret=request.authorizer.allows("acl", "", "write"))

    return _list(request, TOKENS, describe)


async def put_token(request: Request) -> Response:
    body, store = _authorized_body(request, TokenBody, "Token"), request.backend.store
    if body.rules:
        raise ConsulError(500, "Rules cannot be specified for this token")
    if body.auth_method:
        raise ConsulError(500, "AuthMethod field is disallowed outside of Login")
    if not request.tail:
        command = acl.PutToken(_new_token(request, body))
    elif request.tail.endswith("/clone"):
        command = acl.PutToken(_cloned_token(request, body))
    else:
        command = acl.PutToken(_updated_token(request, body), is_update=True)
    token = await request.submit(command)
    request.audit_details = {"accessor_id": token.id, "policies": token.policies, "roles": token.roles}
    return request.respond(describe_token(store, token))


def _new_token(request: Request, body: TokenBody) -> Token:
    backend, now_ms = request.backend, request.backend.group.wall_ms()
    if expires_ms := acl_json.parse_expiration_ms(body, now_ms):
        acl_json.check_lifetime(expires_ms - now_ms)
    return Token(
        acl_json.check_new_id("AccessorID", body.accessor_id) if body.accessor_id else backend.new_uuid(),
        acl_json.check_new_id("SecretID", body.secret_id) if body.secret_id else backend.new_uuid(),
        body.description,
        is_local=body.local,
        expires_ms=expires_ms,
        created_ms=now_ms,
        **acl_json.parse_links(backend.store, body),
    )


def _cloned_token(request: Request, body: TokenBody) -> Token:
    backend = request.backend
    if (original := _live_token(request, backend.store, _id_in_path(request, "token"))) is None:
        raise ConsulError(403, _NO_TOKEN)
    return replace(
        original,
        id=backend.new_uuid(),
        secret=backend.new_uuid(),
        description=body.description or original.description,
        created_ms=backend.group.wall_ms(),
    )


def _updated_token(request: Request, body: TokenBody) -> Token:
    token_id, store = _id_in_path(request, "token"), request.backend.store
    if body.accessor_id.lower() not in ("", token_id):
        raise ConsulError(400, "Token Accessor ID in URL and payload do not match")
    if (old := _live_token(request, store, token_id)) is None:
        raise ConsulError(500, "Cannot find token")
    if body.secret_id not in ("", old.secret):
        raise ConsulError(500, "Changing a tokens SecretID is not permitted")
    if body.local != old.is_local:
        raise ConsulError(500, f"cannot toggle local mode of {token_id}")
    if acl_json.parse_expiration_ms(body, request.backend.group.wall_ms()) not in (0, old.expires_ms):
        raise ConsulError(500, f"Cannot change expiration time of {token_id}")
    return replace(old, description=body.description, **acl_json.parse_links(store, body))


def delete_token(request: Request) -> HandlerResult:
    token_id = _id_in_path(request, "token")
    request.authorizer.require("acl", "", "write")
    own = request.backend.component(AccessControl).find_token(request.token)
    if own is not None and own.id.lower() == token_id != rows.ANONYMOUS_ID:
        raise ConsulError(500, "Deletion of the request's authorization token is not permitted")
    return request.write(acl.DeleteToken(token_id))


# --- Policies and roles ------------------------------------------------------------------------


def _id_to_write(request: Request, body: PolicyBody | RoleBody, kind: str) -> str:
    """Return the ID in the path of an update, or a new one."""
    if body.id.lower() not in ("", request.tail.lower()):
        if kind == "Policy" and not request.tail:
            raise ConsulError(400, "Cannot specify the ID when creating a new policy")
        raise ConsulError(400, f"{kind} ID in URL and payload do not match")
    if request.tail and not UUID.fullmatch(request.tail):
        raise ConsulError(500, f"{kind} ID invalid UUID")
    return request.tail.lower() or request.backend.new_uuid()


def _lookup_key(request: Request, kind: str, by_name: bool) -> str:
    if by_name and not request.tail:
        raise ConsulError(400, f"Missing {kind} Name")
    return request.tail if by_name else _id_in_path(request, kind)


def _missing(kind: str) -> Response:
    return text_response(f"Requested {kind} does not exist: {NOT_FOUND}", HTTPStatus.NOT_FOUND)


def read_policy(request: Request, *, by_name: bool = False) -> HandlerResult:
    key = _lookup_key(request, "policy", by_name)

    def describe(state: State) -> Any:
        policy = (rows.policy_by_name if by_name else rows.get_policy)(state, key)
        return _missing("policy") if policy is None else describe_policy(policy)

    return _read(request, POLICIES, describe)


def list_policies(request: Request) -> HandlerResult:
    def describe(view: View, policy_id: str) -> Any:
        policy = rows.get_policy(view, policy_id)
        return policy and describe_policy(policy, is_summary=True)

    return _list(request, POLICIES, describe)


async def put_policy(request: Request) -> Response:
    body = _authorized_body(request, PolicyBody, "Policy")
    policy_id = _id_to_write(request, body, "Policy")
    builtin = rows.BUILTIN_POLICIES.get(policy_id)
    name = body.name if builtin and body.name == builtin.name else acl_json.check_name("Policy", body.name)
    if builtin and (body.datacenters or body.rules != builtin.source):
        field = "Datacenters" if body.datacenters else "Rules"
        raise ConsulError(500, f"Changing the {field} for the builtin {builtin.name} policy is not permitted")
    try:
        rules = await request.backend.config.scheduler.run(parse_rules(body.rules), Priority.BULK)
    except RulesError as error:
        raise ConsulError(500, str(error)) from None
    # The token may have been revoked while the rules were parsed.
    await request.sync()
    request.resolve_token().require("acl", "", "write")
    request.audit_details = {"id": policy_id, "name": name}
    policy = Policy(policy_id, name, body.description, body.rules, rules, body.datacenters)
    return request.respond(describe_policy(await request.submit(acl.PutPolicy(policy, bool(request.tail)))))


def delete_policy(request: Request) -> HandlerResult:
    command = acl.DeletePolicy(_id_in_path(request, "policy"))
    request.authorizer.require("acl", "", "write")
    return request.write(command)


def read_role(request: Request, *, by_name: bool = False) -> HandlerResult:
    key = _lookup_key(request, "role", by_name)

    def describe(state: State) -> Any:
        role = (rows.role_by_name if by_name else rows.get_role)(state, key)
        return _missing("role") if role is None else describe_role(state, role)

    return _read(request, ROLES, describe)


def list_roles(request: Request) -> HandlerResult:
    policy = request.query.get("policy")

    def describe(view: View, role_id: str) -> Any:
        role = rows.get_role(view, role_id)
        return describe_role(view, role) if role and (not policy or policy in role.policies) else None

    return _list(request, ROLES, describe)


async def put_role(request: Request) -> Response:
    body, store = _authorized_body(request, RoleBody, "Role"), request.backend.store
    role_id, name = _id_to_write(request, body, "Role"), acl_json.check_name("Role", body.name)
    request.audit_details = {"id": role_id, "name": name}
    role = Role(role_id, name, body.description, **acl_json.parse_links(store, body))
    return request.respond(describe_role(store, await request.submit(acl.PutRole(role, bool(request.tail)))))


def delete_role(request: Request) -> HandlerResult:
    command = acl.DeleteRole(_id_in_path(request, "role"))
    request.authorizer.require("acl", "", "write")
    return request.write(command)


# --- Templated policies ------------------------------------------------------------------------


def list_templates(request: Request) -> Response:
    request.authorizer.require("acl", "", "read")
    return request.respond({name: acl_json.describe_template(name) for name in templates.TEMPLATES})


def read_template(request: Request) -> Response:
    request.authorizer.require("acl", "", "read")
    if request.tail not in templates.TEMPLATES:
        raise ConsulError(400, f"Invalid templated policy Name: {request.tail}")
    return request.respond(acl_json.describe_template(request.tail))


def preview_template(request: Request) -> Response:
    request.authorizer.require("acl", "", "read")
    variables = request.decode(acl_json.TemplateVariables) if request.http.body else None
    link = acl_json.parse_template_link(acl_json.TemplateLinkBody(request.tail, variables), 400)
    return request.respond(describe_policy(templates.synthetic_policy(link)))


def _route(method: str, path: str, handler: Callable[[Request], HandlerResult]) -> Route:
    def handle_if_enabled(request: Request) -> HandlerResult:
        if not request.backend.component(AccessControl).mode:
            raise ConsulError(401, "ACL support disabled")
        return handler(request)

    return Route(method, f"/v1/acl/{path}", handle_if_enabled)


ROUTES: Final = (
    _route("PUT", "bootstrap", bootstrap),
    _route("GET", "tokens", list_tokens),
    _route("PUT", "token", put_token),
    _route("GET", "token/self", read_own_token),
    _route("GET", "token/", read_token),
    _route("PUT", "token/", put_token),
    _route("DELETE", "token/", delete_token),
    _route("GET", "policies", list_policies),
    _route("PUT", "policy", put_policy),
    _route("GET", "policy/name/", partial(read_policy, by_name=True)),
    _route("GET", "policy/", read_policy),
    _route("PUT", "policy/", put_policy),
    _route("DELETE", "policy/", delete_policy),
    _route("GET", "roles", list_roles),
    _route("PUT", "role", put_role),
    _route("GET", "role/name/", partial(read_role, by_name=True)),
    _route("GET", "role/", read_role),
    _route("PUT", "role/", put_role),
    _route("DELETE", "role/", delete_role),
    _route("GET", "templated-policies", list_templates),
    _route("GET", "templated-policy/name/", read_template),
    _route("POST", "templated-policy/preview/", preview_template),
)
