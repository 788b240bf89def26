"""Reports this node's `consul.acl_management_token_file` to the store. `store.configured_tokens` has the rules."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.services.consul.backend import Backend
from quorate.services.consul.store import acl, acl_rows, configured_tokens
from quorate.services.consul.store.acl_rows import Token, digest_of
from quorate.services.consul.store.configured_tokens import (
    DeleteConfiguredTokens,
    ReportConfiguredToken,
    WithdrawConfiguredToken,
)
from quorate.services.consul.store.state import Command

_SETTING: Final = "consul.acl_management_token_file"


class ManagementTokenFile:
    """Compares the secret in this node's file with the store, and finds the commands that bring the store in line."""

    def __init__(self, backend: Backend, read_token: Callable[[str], str | None]) -> None:
        self._backend = backend
        self._read_token = read_token
        self._reports: dict[int, bytes] = {}
        self._digests: set[bytes] = set()
        self._unreported_by_others: set[bytes] = set()
        self._created_secret = ""
        """In format 26, the last secret whose token has existed. This process does not create that token again."""

    def reload(self) -> None:
        """Read the rows of `configured_tokens` again."""
        self._reports = configured_tokens.get_reports(self._backend.store)
        self._digests = configured_tokens.get_digests(self._backend.store)
        others = {digest for node, digest in self._reports.items() if node != self._backend.group.node_id}
        self._unreported_by_others = self._digests - others

    def is_replaced(self, secret: str) -> bool:
        """Return whether a secret came from a file, and no member has it any more.

        This node's file counts instead of its report, which may be outdated, for example without a quorum.
        """
        if not self._unreported_by_others or (digest := digest_of(secret)) not in self._unreported_by_others:
            return False
        return digest != digest_of(self._secret() or "")

    @property
    def is_in_use(self) -> bool:
        """Whether the store may have configured tokens, so that the members must report."""
        if self._backend.group.format() < acl_rows.ORIGINS_FORMAT:
            return False
        return bool(self._digests or self._reports) or configured_tokens.may_have_unrecorded_tokens(self._backend.store)

    def due_report(self) -> Command | None:
        """Return the command that publishes this node's file, unless the store is up to date."""
        node, secret = self._backend.group.node_id, self._secret()
        if self._backend.group.format() < acl_rows.ORIGINS_FORMAT:
            return self._due_bootstrap(secret) if secret and secret != self._created_secret else None
        reported = self._reports.get(node)
        if secret:
            is_current = reported == digest_of(secret) and reported in self._digests
            return None if is_current else ReportConfiguredToken(node, self._new_token(secret))
        if self._backend.settings.acl_management_token_file is not None:
            return None if reported is None else WithdrawConfiguredToken(node)
        return ReportConfiguredToken(node, None) if reported != b"" and self.is_in_use else None

    def due_cleanup(self, members: set[int]) -> Command | None:
        """Return the command with which the leader forgets a removed member or deletes replaced tokens, if any."""
        if removed := self._reports.keys() - members:
            return WithdrawConfiguredToken(min(removed))
        if self._reports.keys() != members:
            return None
        replaced = self._digests - set(self._reports.values())
        is_due = replaced or configured_tokens.may_have_unrecorded_tokens(self._backend.store)
        return DeleteConfiguredTokens(tuple(sorted(members))) if is_due else None

    def _due_bootstrap(self, secret: str) -> Command | None:
        if acl_rows.token_by_secret(self._backend.store, secret) is None:
            return acl.Bootstrap(self._new_token(secret), is_configured=True)
        self._created_secret = secret
        return None

    def _secret(self) -> str | None:
        return self._read_token(_SETTING) if self._backend.settings.acl_enabled else None

    def _new_token(self, secret: str) -> Token:
        return management_token(self._backend, secret, configured_tokens.DESCRIPTION)


def management_token(backend: Backend, secret: str, description: str) -> Token:
    """Return a new token with unlimited access."""
    policies = (acl_rows.MANAGEMENT_POLICY_ID,)
    return Token(backend.new_uuid(), secret, description, policies, created_ms=backend.group.wall_ms())
