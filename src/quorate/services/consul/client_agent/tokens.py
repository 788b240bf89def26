"""A client agent's own ACL tokens, and the authorization of requests to its local endpoints.

The agent asks a server for the rules of each caller's token, and caches them for `acl.token_ttl`. While no server
responds, it keeps using the cached rules, so that applications can still send the heartbeats of their TTL checks.
Forwarded requests are authorized by the servers alone.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from typing import Final, NamedTuple

from quorate.services.consul.acl.access_control import NOT_FOUND, TokenResolver
from quorate.services.consul.acl.permissions import RuleAuthorizer
from quorate.services.consul.agent import protocol
from quorate.services.consul.authorizer import ALLOW_ALL, Authorizer
from quorate.services.consul.backend import Backend
from quorate.services.consul.client_agent.local_state import Registration
from quorate.services.consul.client_agent.servers import Call, ServerPool, decode_response, token_header
from quorate.services.consul.client_agent.settings import AclSettings
from quorate.services.consul.client_agent.state_file import SavedState
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store.acl_rows import Mode, Rule, Token, digest_of
from quorate.services.consul.store.catalog_rows import Check

_log = logging.getLogger(__name__)

MAX_CACHED_TOKENS: Final = 1_024
MAX_LOOKUPS: Final = 256
REFRESH_WAIT_MS: Final = 1_000
"""How long requests wait for a server before they use outdated rules."""


class _CachedToken(NamedTuple):
    token: Token
    authorizer: Authorizer
    fetched_ms: int
    expires_ms: float


class _Lookup(NamedTuple):
    task: asyncio.Task[ConsulError | None]
    started_ms: int


class AgentTokens(TokenResolver):
    """Holds the tokens of `acl.tokens`, and resolves the tokens of callers through the servers."""

    def __init__(self, backend: Backend, servers: ServerPool, settings: AclSettings, saved: SavedState) -> None:
        super().__init__(backend)
        self._settings = settings
        self.overrides = dict(saved.tokens) if settings.enable_token_persistence else {}
        """The tokens that were set through /v1/agent/token, by kind."""
        self._drop_replaced_overrides(saved.file_token_digests)
        # The agent's token would later write to the catalog whatever callers change before a server has responded.
        self.mode = saved.acl_mode or (Mode.DENY if settings.enabled or self._configured("agent") else Mode.DISABLED)
        self._is_mode_confirmed = False
        self._servers = servers
        self._cache: dict[str, _CachedToken] = {}
        self._lookups: dict[str, _Lookup] = {}

    def configure(self, settings: AclSettings) -> None:
        """Adopt reloaded settings."""
        earlier_digests, self._settings = self.file_token_digests(), settings
        self._drop_replaced_overrides(earlier_digests)

    def file_token_digests(self) -> dict[str, str]:
        """Return the digest of each token in the files that has an override, by kind."""
        return {kind: digest_of(getattr(self._settings.tokens, kind)).hex() for kind in self.overrides}

    def _drop_replaced_overrides(self, earlier_digests: dict[str, str]) -> None:
        """Let each token that has changed in the files replace the one that was set through the API."""
        for kind, digest in self.file_token_digests().items():
            if earlier_digests.get(kind, digest) != digest:
                del self.overrides[kind]

    def get(self, kind: str) -> str:
        """Return the token of a kind that `TokenSettings` names, or else the default token."""
        return self._configured(kind) or self._configured("default")

    def _configured(self, kind: str) -> str:
        return self.overrides.get(kind, str(getattr(self._settings.tokens, kind)))

    def for_registration(self, registration: Registration) -> str:
        """Return the token with which a service or check is written to the catalog."""
        row, token, file = registration
        if token or not file:
            return token or self.get("default")
        is_node_check = isinstance(row, Check) and not row.service_id
        return self.get("agent" if is_node_check else "config_file_service_registration")

    def on_heartbeat(self, mode: Mode) -> None:
        """Adopt a server's mode. That server may lag, so a weaker mode needs a lookup, which has a read index."""
        if mode >= self.mode:
            self._set_mode(mode)
        else:
            self._look_up("", self.backend.group.now_ms())

    def _set_mode(self, mode: Mode) -> None:
        """Adopt the servers' mode."""
        if mode != self.mode or not self._is_mode_confirmed:
            self._cache.clear()
            if self._settings.enabled and mode < Mode[self._settings.default_policy.upper()]:
                _log.warning("the acl settings have no effect, because the servers' ACL mode is %s", mode.name.lower())
        self.mode, self._is_mode_confirmed = mode, True

    async def prepare(self, secret: str) -> None:
        """Fetch the rules that `resolve` needs. Raises `ConsulError` if they are unknown and no server responds."""
        if (not self.mode and self._is_mode_confirmed) or (lookup := self._refresh(secret)) is None:
            return
        if not self.mode or (secret in self._cache and self._settings.down_policy != "deny"):
            wait_ms = lookup.started_ms + REFRESH_WAIT_MS - self.backend.group.now_ms()
            await asyncio.wait([lookup.task], timeout=max(wait_ms, 0) / 1000)
        elif (error := await asyncio.shield(lookup.task)) is not None:
            raise error

    def resolve(self, secret: str) -> Authorizer:
        if not self.mode:
            return ALLOW_ALL
        if self._is_recovery_token(secret):
            rules = Rule("agent", self.backend.node_name, False, "write"), Rule("node", "", True, "read")
            return RuleAuthorizer(rules, allows_by_default=False)
        cached = self._cache.get(secret)
        if cached is None or cached.expires_ms <= self.backend.group.now_ms():
            raise ConsulError(403, NOT_FOUND)
        self._refresh(secret)  # A stream calls only this method, and must end if its token is revoked.
        return cached.authorizer

    def find_token(self, secret: str) -> Token | None:
        return cached.token if (cached := self._cache.get(secret)) else None

    async def stop(self) -> None:
        for lookup in self._lookups.values():
            lookup.task.cancel()

    def _is_recovery_token(self, secret: str) -> bool:
        return bool(secret) and hmac.compare_digest(secret.encode(), self._configured("agent_recovery").encode())

    def _refresh(self, secret: str) -> _Lookup | None:
        """Start fetching a token's rules unless they are current, and return the lookup."""
        cached, now_ms = self._cache.get(secret), self.backend.group.now_ms()
        if (cached and now_ms - cached.fetched_ms < self._settings.token_ttl_ms) or self._is_recovery_token(secret):
            return None
        if secret not in self._lookups and cached is None and len(self._lookups) >= MAX_LOOKUPS:
            raise ConsulError(429, "too many requests with unknown tokens")
        return self._look_up(secret, now_ms)

    def _look_up(self, secret: str, now_ms: int) -> _Lookup:
        if secret not in self._lookups:
            self._lookups[secret] = _Lookup(asyncio.create_task(self._fetch(secret, now_ms)), now_ms)
        return self._lookups[secret]

    async def _fetch(self, secret: str, now_ms: int) -> ConsulError | None:
        try:
            response = await self._servers.request(Call("GET", protocol.PERMISSIONS_PATH, token_header(secret)))
            permissions = decode_response(response, protocol.Permissions)
        except ConsulError as error:
            if error.status == 403:
                self._cache.pop(secret, None)
                self.mode = self.mode or Mode.DENY
            return error
        finally:
            del self._lookups[secret]
        self._set_mode(permissions.mode)
        authorizer = RuleAuthorizer(permissions.rules, allows_by_default=permissions.mode is Mode.ALLOW)
        lifetime_ms = float("inf") if permissions.expires_in_ms is None else permissions.expires_in_ms
        self._cache.pop(secret, None)
        self._cache[secret] = _CachedToken(
            Token(permissions.accessor_id, secret), authorizer, now_ms, now_ms + lifetime_ms
        )
        if len(self._cache) > MAX_CACHED_TOKENS:
            del self._cache[next(iter(self._cache))]
        return None
