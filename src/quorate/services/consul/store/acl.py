"""The commands that change ACL tokens, policies and roles. A command that writes one returns the stored version.

The API validates each of them and resolves the names in its links. The checks here are those that concurrent requests
can invalidate: that names and secrets are unique, and that an update does not bring back something deleted.
"""

from __future__ import annotations

from types import MappingProxyType
from typing import ClassVar, Final

from msgspec.structs import replace

from quorate.services.consul.store import acl_rows as rows
from quorate.services.consul.store.acl_rows import Mode, Policy, Role, Token, key_of
from quorate.services.consul.store.state import Command, Failure, Handlers, State, encode

MAX_EXPIRED_TOKENS: Final = 128
"""The number of tokens that one `ExpireTokens` deletes."""


class PutPolicy(Command, frozen=True, tag=60):
    """Creates or updates a policy."""

    adds_data: ClassVar[bool] = True
    policy: Policy
    is_update: bool = False


class DeletePolicy(Command, frozen=True, tag=61):
    """Deletes a policy."""

    id: str


class PutRole(Command, frozen=True, tag=62):
    """Creates or updates a role."""

    adds_data: ClassVar[bool] = True
    role: Role
    is_update: bool = False


class DeleteRole(Command, frozen=True, tag=63):
    """Deletes a role."""

    id: str


class PutToken(Command, frozen=True, tag=64):
    """Creates a token, or updates its description and links."""

    adds_data: ClassVar[bool] = True
    token: Token
    is_update: bool = False


class DeleteToken(Command, frozen=True, tag=65):
    """Deletes a token."""

    id: str


class Bootstrap(Command, frozen=True, tag=66):
    """Creates the first management token."""

    token: Token
    is_configured: bool = False
    """Whether the secret comes from a node's configuration. Such a token is also created after a bootstrap.

    From format 27 on, nodes propose `ReportConfiguredToken` instead.
    """


class ExpireTokens(Command, frozen=True, tag=67):
    """Deletes tokens that have expired according to the replicated time."""


class SetAclMode(Command, frozen=True, tag=68):
    """Records the ACL settings of a node."""

    node: int
    mode: Mode


class Unchecked(Command, frozen=True, tag=69):
    """Wraps a client's command that `node` has accepted without a permission check, because ACLs were disabled.

    That node may lag, so the store refuses the command if another node has enabled ACLs.
    """

    node: int
    command: bytes


def put_policy(state: State, command: PutPolicy) -> Policy | Failure:
    policy = command.policy
    old, namesake = rows.get_policy(state, policy.id), rows.policy_by_name(state, policy.name)
    if command.is_update and old is None:
        return Failure(500, f"cannot find policy {policy.id}")
    if namesake is not None and namesake.id != policy.id:
        return Failure(500, f'Invalid Policy: A Policy with Name "{policy.name}" already exists')
    policy = replace(policy, create_index=old.create_index if old else state.next_index, modify_index=state.next_index)
    _replace_named(state, rows.POLICIES, rows.POLICY_NAMES, old, policy)
    return policy


def delete_policy(state: State, command: DeletePolicy) -> bool | Failure:
    if builtin := rows.BUILTIN_POLICIES.get(command.id):
        return Failure(500, f"Delete operation not permitted on the builtin {builtin.name} policy")
    if (old := rows.get_policy(state, command.id)) is None:
        return Failure(404, "Cannot find policy to delete")
    _replace_named(state, rows.POLICIES, rows.POLICY_NAMES, old, None)
    return True


def put_role(state: State, command: PutRole) -> Role | Failure:
    role = command.role
    old, namesake = rows.get_role(state, role.id), rows.role_by_name(state, role.name)
    if command.is_update and old is None:
        return Failure(500, f"cannot find role {role.id}")
    if namesake is not None and namesake.id != role.id:
        return Failure(500, f'Invalid Role: A Role with Name "{role.name}" already exists')
    role = replace(role, create_index=old.create_index if old else state.next_index, modify_index=state.next_index)
    _replace_named(state, rows.ROLES, rows.ROLE_NAMES, old, role)
    return role


def delete_role(state: State, command: DeleteRole) -> bool | Failure:
    if (old := rows.get_role(state, command.id)) is None:
        return Failure(404, "Cannot find role to delete")
    _replace_named(state, rows.ROLES, rows.ROLE_NAMES, old, None)
    return True


def _replace_named(
    state: State, kind: bytes, names: bytes, old: Policy | Role | None, new: Policy | Role | None
) -> None:
    if old is not None:
        state.delete(key_of(kind, old.id))
        state.delete(key_of(names, old.name))
    if new is not None:
        state.put(key_of(kind, new.id), encode(new))
        state.put(key_of(names, new.name), new.id.encode())
    state.put(rows.VERSIONS + kind)


def put_token(state: State, command: PutToken) -> Token | Failure:
    token = command.token
    old = rows.get_token(state, token.id)
    if command.is_update:
        if old is None or old.secret != token.secret:
            return Failure(500, f'Cannot find token "{token.id}"')
        token = replace(token, expires_ms=old.expires_ms, created_ms=old.created_ms, create_index=old.create_index)
    else:
        # An accessor ID is public, so it must never be the secret of any token.
        for field, value in (("AccessorID", token.id), ("AccessorID", token.id.lower()), ("SecretID", token.secret)):
            is_used = rows.get_token(state, value) or rows.token_by_secret(state, value)
            if is_used or token.id.lower() == token.secret.lower():
                return Failure(500, f"Invalid Token: {field} is already in use")
        token = replace(token, create_index=state.next_index)
        state.put(rows.secret_key(token.secret), token.id.encode())
        if token.expires_ms:
            state.put(rows.expiration_key(token))
    token = replace(token, modify_index=state.next_index)
    state.put(key_of(rows.TOKENS, token.id), encode(token))
    state.put(rows.VERSIONS + rows.TOKENS)
    return token


def delete_token(state: State, command: DeleteToken) -> bool | Failure:
    if command.id == rows.ANONYMOUS_ID:
        return Failure(500, "Delete operation not permitted on the anonymous token")
    if (token := rows.get_token(state, command.id)) is None:
        return Failure(404, "Cannot find token to delete")  # Nomad matches this text when it revokes a token.
    for key in (key_of(rows.TOKENS, token.id), rows.secret_key(token.secret), rows.expiration_key(token)):
        state.delete(key)
    state.put(rows.VERSIONS + rows.TOKENS)
    return True


def bootstrap(state: State, command: Bootstrap) -> Token | Failure:
    index = state.index_of(rows.BOOTSTRAP)
    if index and not command.is_configured:
        return Failure(403, f"Permission denied: ACL bootstrap no longer allowed (reset index: {index})")
    result = put_token(state, PutToken(command.token))
    if not index and isinstance(result, Token):
        state.put(rows.BOOTSTRAP)
        if state.cluster_format >= rows.ORIGINS_FORMAT:
            state.put(rows.ORIGINS_KNOWN)
    return result


def expire_tokens(state: State, command: ExpireTokens) -> bool:
    for token_id in rows.expired_token_ids(state, state.time_ms, MAX_EXPIRED_TOKENS):
        delete_token(state, DeleteToken(token_id))
    return True


def set_mode(state: State, command: SetAclMode) -> bool:
    old = rows.get_modes(state)
    new = {node: mode for node, mode in sorted((old | {command.node: command.mode}).items()) if mode}
    if new != old:
        state.put(rows.MODES, encode(new))
    return True


HANDLERS: Final[Handlers] = MappingProxyType(
    {
        PutPolicy: put_policy,
        DeletePolicy: delete_policy,
        PutRole: put_role,
        DeleteRole: delete_role,
        PutToken: put_token,
        DeleteToken: delete_token,
        Bootstrap: bootstrap,
        ExpireTokens: expire_tokens,
        SetAclMode: set_mode,
    }
)
