"""Ties the tokens of `consul.acl_management_token_file` to the members whose files have their secrets.

Each member reports the secret in its file. A token whose secret has been reported is valid only while a member still
reports it, so both secrets work during a rolling rotation. It is deleted once every member has reported something else.
A member whose file is unusable reports nothing, which suspends its token without deleting it.

amt         the digest of each member's secret, or an empty one if the member lacks the setting
ac DIGEST   a reported secret. The row outlives a deletion through the API, so that no node creates the token again
"""

from __future__ import annotations

from types import MappingProxyType
from typing import Final

import msgspec

from quorate.common.runtime.steps import Steps
from quorate.services.consul.store import acl
from quorate.services.consul.store import acl_rows as rows
from quorate.services.consul.store.acl_rows import Token
from quorate.services.consul.store.state import ROW_WORK, Command, Handlers, State, encode

DESCRIPTION: Final = "Initial Management Token"
REPORTS: Final = rows.MODES + b"t"
"""Like the modes, this row describes the cluster, so `/v1/snapshot` neither saves nor replaces it."""
DIGESTS: Final = b"ac"

_decode_reports: Final = msgspec.msgpack.Decoder(dict[int, bytes]).decode
_decode_token: Final = msgspec.msgpack.Decoder(Token).decode


class ReportConfiguredToken(Command, frozen=True, tag=70):
    """Records the secret in a member's file, and creates its token if the secret is new."""

    node: int
    token: Token | None
    """None if the member lacks the setting."""


class WithdrawConfiguredToken(Command, frozen=True, tag=71):
    """Forgets the report of a node that is not a member, or whose file is unusable."""

    node: int


class DeleteConfiguredTokens(Command, frozen=True, tag=72):
    """Deletes the configured tokens that no node reports, provided that all of `members` have reported."""

    members: tuple[int, ...]


def get_reports(state: State) -> dict[int, bytes]:
    row = state.get(REPORTS)
    return _decode_reports(row[1]) if row else {}


def get_digests(state: State) -> set[bytes]:
    """Return the digests of all configured secrets, including replaced ones that have yet to be deleted."""
    return {key[len(DIGESTS) :] for key, _, _ in state.scan(DIGESTS)}


def may_have_unrecorded_tokens(state: State) -> bool:
    """Return whether format 26, which did not record the origin of a token, may have created one from a file."""
    return state.get(rows.BOOTSTRAP) is not None and state.get(rows.ORIGINS_KNOWN) is None


def record_old_tokens(state: State) -> Steps[None]:
    """Record the tokens that format 26 created from files, once. Only their description tells them from others."""
    if not may_have_unrecorded_tokens(state):
        return
    for _, index, data in state.scan(rows.TOKENS):
        token = _decode_token(data)
        is_management = rows.MANAGEMENT_POLICY_ID in token.policies
        if token.description == DESCRIPTION and is_management and not (token.expires_ms or token.is_local):
            state.put(DIGESTS + rows.digest_of(token.secret), index=index)
        yield ROW_WORK
    state.put(rows.ORIGINS_KNOWN, index=state.index)


def prepare_restore(state: State) -> None:
    """Suspend all configured tokens until a member of the restored or recovered cluster reports them."""
    for _ in record_old_tokens(state):
        pass
    state.delete(REPORTS)
    state.has_changed = False  # This is not a command, and so uses no index.


def report(state: State, command: ReportConfiguredToken) -> bool:
    token = command.token
    digest = b"" if token is None else rows.digest_of(token.secret)
    if token is not None and state.get(DIGESTS + digest) is None:
        state.put(DIGESTS + digest)
        acl.bootstrap(state, acl.Bootstrap(token, is_configured=True))  # It changes nothing if the token exists.
    _put_reports(state, get_reports(state) | {command.node: digest})
    return True


def withdraw(state: State, command: WithdrawConfiguredToken) -> bool:
    _put_reports(state, {node: digest for node, digest in get_reports(state).items() if node != command.node})
    return True


def _put_reports(state: State, reports: dict[int, bytes]) -> None:
    if reports != get_reports(state):
        state.put(REPORTS, encode(dict(sorted(reports.items()))))


def delete_unreported(state: State, command: DeleteConfiguredTokens) -> Steps[bool]:
    reports = get_reports(state)
    if not reports.keys() >= set(command.members):
        return False
    yield from record_old_tokens(state)
    for digest in sorted(get_digests(state) - set(reports.values())):
        if (row := state.get(rows.SECRETS + digest)) is not None:
            acl.delete_token(state, acl.DeleteToken(row[1].decode()))
        state.delete(DIGESTS + digest)
        yield ROW_WORK
    return True


HANDLERS: Final[Handlers] = MappingProxyType(
    {ReportConfiguredToken: report, WithdrawConfiguredToken: withdraw, DeleteConfiguredTokens: delete_unreported}
)
