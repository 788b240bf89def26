"""Who makes a call, and whether this node may read for it.

A caller is known by a token in the call's metadata, else by the certificate of its connection.  What was found out
about a token is remembered as long as nothing is changed about users and roles, so a call costs two look-ups.

Commands carry their user with them, and are judged by the store when they are applied.  What never goes through the log
is judged here: reads behind their barrier, and watches again whenever rights have changed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final

from quorate.net.grpc.api import Call
from quorate.security.principal import Principal, Proof
from quorate.services.etcd.auth.tokens import Ahead, Tokens
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_store import Accounts
from quorate.services.etcd.store.permissions import NOBODY, Rights
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal

_FOREVER_MS: Final = 1 << 62
FORGET_INTERVAL_MS: Final = 10_000
_TOKEN: Final = re.compile(r"(?:Bearer )?([\w.-]+={0,2})", re.ASCII)
"""Decoders pass over whatever else is in one, so that it could be written, and remembered, in any number of ways."""


class Caller:
    """Whom a token or a certificate stands for."""

    __slots__ = ("changes", "ends_ms", "head", "name", "rights")

    def __init__(self, name: str, revision: int, accounts: Accounts, ends_ms: int) -> None:
        self.name: Final = name
        self.head: Final = commands.as_user(name, revision)
        self.rights: Final = accounts.rights(name, revision)
        self.changes: Final = accounts.changes
        """When this was found out: it holds as long as there are no others."""
        self.ends_ms = ends_ms
        """In the loop's time."""


class StreamCaller:
    """The user of a long-lived stream, which is authenticated once.

    A client cannot replace the token of an open stream, so the stream outlives the token's expiry. It does not outlive
    the user or the user's password, and its permissions are always the current ones.
    """

    __slots__ = ("_call", "_callers", "_credentials", "_name")

    def __init__(self, callers: Callers, call: Call) -> None:
        self._callers = callers
        self._call = call
        self._name = ""
        """Empty until a token was accepted."""
        self._credentials: tuple[bytes, int] | None = None
        # The token may expire before the first request. An invalid token is reported at that request.
        with suppress(Refusal):
            self.limits()

    def limits(self) -> Rights | None:
        """Return the user's current permissions, or None if authentication is disabled. Raises Refusal."""
        accounts = self._callers.accounts
        if not accounts.enabled:
            return None
        if self._name and self._credentials == self._credentials_of(self._name):
            self._callers.renew(self._call)
            return accounts.rights(self._name, accounts.revision)
        rights = self._callers.rights(self._call)
        credentials = self._credentials_of(rights.name)
        # A JWT from before the last change of users or roles may be older than the current password.
        if credentials is not None and rights.key_error is not EtcdError.AUTH_REVISION_OLD:
            self._name, self._credentials = rights.name, credentials
        return rights

    def _credentials_of(self, name: str) -> tuple[bytes, int] | None:
        accounts = self._callers.accounts
        user = accounts.users.get(name)
        return None if user is None else (user.password, accounts.switch.enabled_revision)


class Callers:
    def __init__(self, store: Store, tokens: Tokens, now_ms: int) -> None:
        self.accounts: Final = store.accounts
        self._store = store
        self._tokens = tokens
        self._known: dict[str, Caller] = {}
        """By token."""
        self._certified: dict[str, Caller] = {}
        """By the name in their certificates."""
        self._now_ms = 0
        """As of the last tick, which is near enough."""
        self._batch_ms = 0
        """The cluster's time: of the last batch, as its leader stamped it, and when this node saw it first."""
        self._batch_seen_ms = 0
        self._forget_at_ms = 0
        self._checks: Final[Mapping[type, Callable[[Rights, Any], None]]] = MappingProxyType(
            {
                pb.RangeRequest: lambda rights, request: rights.check_read(request.key, request.range_end),
                pb.TxnRequest: lambda rights, request: rights.check_txn(request, store.bars),
            }
        )
        """Of reads of keys, by what is asked for."""
        self.tick(now_ms)

    def tick(self, now_ms: int) -> None:
        self._now_ms = now_ms
        if self._store.time_ms != self._batch_ms:
            self._batch_ms, self._batch_seen_ms = self._store.time_ms, now_ms
        if now_ms >= self._forget_at_ms:
            self._forget_at_ms = now_ms + FORGET_INTERVAL_MS
            self._known = {token: caller for token, caller in self._known.items() if caller.ends_ms > now_ms}

    @property
    def cluster_ms(self) -> int:
        """What all members agree on however wrong their clocks are: so none takes another's token for too old."""
        # A batch may have come since the last tick: the very first one is a leap of decades.
        return max(self._store.time_ms, self._batch_ms + self._now_ms - self._batch_seen_ms)

    def _caller(self, call: Call) -> Caller | None:
        """None for somebody unknown.  Raises Refusal, Ahead."""
        metadata = call.metadata
        token = metadata.get("token") or metadata.get("authorization")
        if token is None:
            return self._by_certificate(call.principal.name)
        caller = self._known.get(token)
        if caller is None or caller.changes != self.accounts.changes or caller.ends_ms <= self._now_ms:
            caller = self._find_out(token, caller)
        if self._tokens.renewed_ms is not None:
            caller.ends_ms = self._now_ms + self._tokens.renewed_ms
        return caller

    def _by_certificate(self, name: str) -> Caller | None:
        if not name:
            return None
        caller = self._certified.get(name)
        if caller is None or caller.changes != self.accounts.changes:
            self._certified[name] = caller = Caller(name, self.accounts.revision, self.accounts, _FOREVER_MS)
        return caller

    def _find_out(self, token: str, before: Caller | None) -> Caller:
        written = _TOKEN.fullmatch(token)
        claim = None if written is None else self._tokens.read(written[1], self.cluster_ms)
        if claim is not None:
            ends_ms = self._now_ms + claim.left_ms if before is None else before.ends_ms
            if ends_ms > self._now_ms:
                revision = self.accounts.revision if claim.revision is None else claim.revision
                self._known[token] = caller = Caller(claim.name, revision, self.accounts, ends_ms)
                return caller
        self._known.pop(token, None)
        raise Refusal(EtcdError.INVALID_TOKEN)

    def principal(self, call: Call) -> Principal:
        """Whom to name: the user of a token, else whom the connection tells."""
        try:
            caller = self._caller(call) if self.accounts.enabled else None
        except (Refusal, Ahead):
            caller = None
        known = call.principal
        return known if caller is None or caller.name == known.name else Principal(caller.name, Proof.TOKEN)

    # --- where there are users (`Accounts.enabled`) ---------------------------------------------

    def sign(self, command: bytes, call: Call) -> bytes:
        """The command as its caller's.  Raises Refusal, and Ahead also of nobody: users may be off by now.

        So strangers cost a barrier, and nothing of theirs comes into the log.
        """
        caller = self._caller(call)
        if caller is None:
            raise Ahead
        return caller.head + command

    def why_unknown(self, call: Call) -> EtcdError | None:
        """Behind that barrier; None of somebody known."""
        try:
            return EtcdError.NO_USER if self._caller(call) is None else None
        except Ahead:
            return EtcdError.INVALID_TOKEN
        except Refusal as refusal:
            return refusal.error

    def rights(self, call: Call) -> Rights:
        """Raises Refusal."""
        try:
            caller = self._caller(call)
        except Ahead:
            raise Refusal(EtcdError.INVALID_TOKEN) from None
        return NOBODY if caller is None else caller.rights

    def limits(self, call: Call) -> Rights | None:
        """None where there are none: users are switched off.  Raises Refusal."""
        return self.rights(call) if self.accounts.enabled else None

    def renew(self, call: Call) -> None:
        """Count this as a use of the call's token, which extends the lifetime of a simple token that is still valid."""
        if self._tokens.renewed_ms is not None:
            with suppress(Refusal):
                self.rights(call)

    def is_ahead(self, call: Call) -> bool:
        """This node has yet to hear of what its token rests on: it will have behind a barrier."""
        try:
            self._caller(call)
        except Ahead:
            return True
        except Refusal:
            pass
        return False

    def check_read(self, call: Call, request: object) -> None:
        """Raises Refusal where the caller may not read that.  Reads of other things than keys look to it themselves."""
        if type(request) is bytes:
            # One key: the commonest read.
            rights = self.rights(call)
            if not rights.may_read_key(request):
                raise Refusal(rights.key_error)
        elif (check := self._checks.get(type(request))) is not None:
            check(self.rights(call), request)
