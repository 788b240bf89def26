"""Resolves tokens to permissions, and keeps the nodes in agreement on whether ACLs are enforced.

Tokens are resolved against this node's store, and nothing is cached across a change to it. The router waits for a read
index before it authorizes a request, so a revoked token works only for stale reads on a node that lags.

One node with ACLs disabled would expose all data. Each node therefore records its own `Mode` in the store, and
enforces the strictest one that any member has recorded. ACLs are in force as soon as one node enables them, and for as
long as the cluster requires them. `acl.Unchecked` covers the writes through a node that has yet to learn of the change.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any, Final

from quorate.common.security.required_credentials import CONSUL_ACL, CONSUL_TOKEN, certificate_on
from quorate.services.consul.acl.management_token import ManagementTokenFile
from quorate.services.consul.acl.permissions import RuleAuthorizer, rules_of
from quorate.services.consul.authorizer import ALLOW_ALL, Authorizer
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import acl, acl_rows, configured_tokens
from quorate.services.consul.store.acl_rows import Mode, Token
from quorate.services.consul.store.state import Command

_log = logging.getLogger(__name__)

NOT_FOUND: Final = "ACL not found"
MAX_CACHED_RULES: Final = 100_000
"""Each 100 characters of a rule's name count as another rule."""
RETRY_INTERVAL_MS: Final = 500


class TokenResolver(Component):
    """Finds the permissions of a request's token. This base class has no tokens, and allows everything."""

    mode = Mode.DISABLED

    @property
    def default_policy(self) -> str:
        return "deny" if self.mode is Mode.DENY else "allow"

    def response_headers(self, request: object) -> tuple[tuple[str, str], ...]:
        """Return the header that Consul adds to every response."""
        return (("X-Consul-Default-ACL-Policy", self.default_policy),)

    def resolve(self, secret: str) -> Authorizer:
        return ALLOW_ALL

    def find_token(self, secret: str) -> Token | None:
        return None

    def keys_of(self, secret: str) -> Sequence[bytes]:
        return ()

    def is_powerless(self, secret: str) -> bool:
        return False


class AccessControl(TokenResolver):
    """This node's ACL enforcement. It also publishes the node's settings, and deletes expired tokens."""

    watched_prefixes = (
        acl_rows.MODES,
        acl_rows.VERSIONS + acl_rows.POLICIES,
        acl_rows.VERSIONS + acl_rows.ROLES,
        configured_tokens.REPORTS,
        configured_tokens.DIGESTS,
    )

    def __init__(self, backend: Backend, read_token: Callable[[str], str | None]) -> None:
        super().__init__(backend)
        self._own_mode = self._required_mode()
        self.mode = self._own_mode
        """The mode that this node enforces."""
        self._modes: dict[int, Mode] = {}
        self._authorizers: dict[Hashable, Authorizer] = {}
        """Tokens with the same links share an authorizer."""
        self._cached_rules = 0
        self._read_token = read_token
        self._management = ManagementTokenFile(backend, read_token)
        self._is_open = False
        self._is_proposing = False
        self._next_proposal_ms = 0

    def _required_mode(self) -> Mode:
        """Return the stricter of the configured mode and the one that the cluster requires."""
        names = self.backend.config.required_credentials.names.union(self.backend.settings.credentials())
        return Mode.DENY if CONSUL_TOKEN in names else Mode.ALLOW if CONSUL_ACL in names else Mode.DISABLED

    def find_token(self, secret: str) -> Token | None:
        """Return the valid token with this secret, or the anonymous token if the secret is empty."""
        if self._management.is_replaced(secret):
            return None
        token = acl_rows.token_by_secret(self.backend.store, secret or acl_rows.ANONYMOUS_SECRET)
        return None if token is None or token.is_expired(self.backend.group.wall_ms()) else token

    def resolve(self, secret: str) -> Authorizer:
        """Return the permissions of a secret. Raise `ConsulError` if ACLs are enforced and it is unknown."""
        if not self.mode:
            return ALLOW_ALL
        token = self.find_token(secret)
        if token is None:
            raise ConsulError(403, NOT_FOUND)
        links = token.links
        authorizer = self._authorizers.get(links)
        if authorizer is None:
            if self._cached_rules > MAX_CACHED_RULES:
                self._clear_cache()
            rules = list(rules_of(self.backend.store, token, self.backend.settings.datacenter))
            authorizer = self._authorizers[links] = RuleAuthorizer(rules, allows_by_default=self.mode is Mode.ALLOW)
            self._cached_rules += 2 * sum(1 + len(rule.name) // 100 for rule in rules) + 30
        return authorizer

    def resolve_accessor(self, token_id: str) -> Authorizer:
        """Like `resolve`, for an accessor ID. An empty ID means the anonymous token."""
        if not self.mode:
            return ALLOW_ALL
        if (token := acl_rows.get_token(self.backend.store, token_id or acl_rows.ANONYMOUS_ID)) is None:
            raise ConsulError(403, NOT_FOUND)
        return self.resolve(token.secret)

    def keys_of(self, secret: str) -> Sequence[bytes]:
        """Return the rows on which a secret's permissions depend. Raise `ConsulError` as `resolve` does."""
        if not self.mode:
            return (acl_rows.MODES,)
        if (token := self.find_token(secret)) is None:
            raise ConsulError(403, NOT_FOUND)
        keys = [acl_rows.MODES, configured_tokens.REPORTS, acl_rows.key_of(acl_rows.TOKENS, token.id)]
        if token.policies or token.roles:  # These rarely change, so one row for all of each kind is precise enough.
            keys += [acl_rows.VERSIONS + acl_rows.POLICIES, acl_rows.VERSIONS + acl_rows.ROLES]
        return keys

    def is_powerless(self, secret: str) -> bool:
        """Return whether a secret is valid but permits nothing, like the anonymous token by default."""
        token = self.find_token(secret) if self.mode is Mode.DENY else None
        return token is not None and not any(token.links)

    def dns_authorizer(self) -> Authorizer:
        """Return the permissions of DNS queries. An unknown token or an unusable token file allows nothing.

        DNS has no certificates. If those are all that protects the catalog, it answers only if it is named as open.
        """
        required = self.backend.config.required_credentials
        uses_file = self.mode and self.backend.settings.dns_token_file is not None
        is_bypass = certificate_on("consul") in required.names and self.mode is not Mode.DENY and not uses_file
        secret = self._read_token("consul.dns_token_file") if uses_file else ""
        if secret is not None and (not is_bypass or "dns" in required.open_listeners):
            with suppress(ConsulError):
                return self.resolve(secret)
        return RuleAuthorizer((), allows_by_default=False)

    def _clear_cache(self) -> None:
        self._authorizers.clear()
        self._cached_rules = 0

    def _reload(self) -> None:
        self._clear_cache()
        self._management.reload()
        self._own_mode = self._required_mode()
        self._modes = acl_rows.get_modes(self.backend.store)
        others = {node: mode for node, mode in self._modes.items() if node != self.backend.group.node_id}
        mode = max([self._own_mode, *others.values()])
        if mode != self.mode and mode > self._own_mode:
            _log.warning(
                "enforcing Consul ACLs with the default policy %s, because node %d does; "
                "set consul.acl_enabled and consul.acl_default_policy to the same values on every node",
                mode.name.lower(),
                max(others, key=others.__getitem__),
            )
        self.mode = mode

    def _due_command(self) -> Command | None:
        """Return the next command that this node should propose, if there is one."""
        backend, group = self.backend, self.backend.group
        if (command := self._management.due_report()) is not None:
            return command
        if self._modes.get(group.node_id, Mode.DISABLED) != self._own_mode:
            return acl.SetAclMode(group.node_id, self._own_mode)
        if group.leadership.leader != group.node_id or not (self.mode or self._management.is_in_use):
            return None
        members = {member.node for member in backend.config.cluster.members()} if backend.config.cluster else set()
        if members and (command := self._management.due_cleanup(members)) is not None:
            return command
        if members and (removed := self._modes.keys() - members):
            return acl.SetAclMode(min(removed), Mode.DISABLED)
        return acl.ExpireTokens() if acl_rows.expired_token_ids(backend.store, group.wall_ms(), 1) else None

    def _on_result(self, result: Any) -> None:
        self._is_proposing = False

    async def start(self) -> None:
        await self.backend.readable()
        self._reload()

    async def open(self) -> None:
        self._is_open = True
        self.tick(self.backend.group.now_ms())

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        self._reload()

    def on_restored(self) -> None:
        self._reload()

    def tick(self, now_ms: int) -> None:
        if self._is_open and self._own_mode != self._required_mode():
            self._reload()
        can_propose = self._is_open and not self._is_proposing and now_ms >= self._next_proposal_ms
        if can_propose and (command := self._due_command()) is not None:
            self._is_proposing = True
            self._next_proposal_ms = now_ms + RETRY_INTERVAL_MS
            self.backend.propose(command, self._on_result)
