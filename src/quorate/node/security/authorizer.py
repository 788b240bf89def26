"""Who may ask what of the admin listener.

An operator may change the cluster, an observer may look at it.  A certificate of the cluster says who is which
(`quorate.security.certificate_identity`), or a token: `Authorization: Bearer TOKEN`.  A browser that has logged in has
a cookie and a key (`quorate.node.security.browser_sessions`).

What an operator's browser sends is not always what the operator wants.  A page from anywhere can have it ask any
address for anything.  So a change needs a content type that such a page cannot have without being asked for its
origin, and a name of this node, which a page from elsewhere does not have.
"""

from __future__ import annotations

import enum
import ipaddress
import logging
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from quorate.net.http1.messages import Answer, Request, json_answer
from quorate.node.config.config import NodeConfig
from quorate.node.security.bearer_tokens import Tokens
from quorate.node.security.browser_sessions import Badges
from quorate.security.certificate_identity import Kind
from quorate.security.principal import Principal, Proof

_log = logging.getLogger(__name__)


class Right(enum.IntEnum):
    """Each one includes those before it."""

    NONE = 0
    LOOK = 1
    CHANGE = 2


RIGHTS: Final[Mapping[Kind, Right]] = MappingProxyType(
    {"operator": Right.CHANGE, "observer": Right.LOOK, "node": Right.LOOK, "client": Right.NONE}
)


KEY: Final = "quorate-key"
"""The header with a page's key."""
RIGHT_OF_KEY: Final = (Right.CHANGE, Right.LOOK)


class Visitor(NamedTuple):
    """Whoever has sent a request."""

    principal: Principal
    right: Right


class Gate:
    """Of one node's admin listener."""

    def __init__(self, config: NodeConfig) -> None:
        """Raises OSError that names the setting."""
        tls = config.tls_at("admin")
        files: dict[Kind, Path | None] = {
            "operator": config.admin.operator_token_file,
            "observer": config.admin.observer_token_file,
        }
        self._tokens = {
            kind: Tokens(f"admin.{kind}_token_file", kind, path) for kind, path in files.items() if path is not None
        }
        self.badges = Badges(self._tokens)
        callers = config.objects.token_file
        self.callers = None if callers is None else Tokens("objects.token_file", "caller", callers)
        """Who may call objects; None: whoever can connect."""
        self._cluster = config.cluster
        self._is_open = not self._tokens and (tls is None or tls.ca is None)
        """Nobody can say who he is.  Other machines reach such a listener only if the settings call it insecure."""
        self._certificate = tls.cert if tls is not None else None
        listen = config.listen
        addresses = (listen.peer, listen.admin, *config.clients().values(), *config.members.values())
        hosts = ("localhost", *config.admin.allowed_hosts, *(address.host for address in addresses))
        self._hosts = {host.lower() for host in hosts}
        self._certified = self._read_certificate()
        self._signer = tls.ca if tls is not None else None
        clients_tls = {name: config.tls_at(name) for name in config.services}
        self._client_signers = {name: own.client_ca if own is not None else None for name, own in clients_tls.items()}

    def refresh(self) -> None:
        """Use what the files say now."""
        for tokens in [*self._tokens.values(), *([self.callers] if self.callers is not None else [])]:
            tokens.refresh()
        try:
            self._certified = self._read_certificate()
        except OSError:
            return  # `TlsFiles` logs it, and goes on with the old one, too

    def _read_certificate(self) -> tuple[str, ...]:
        """The names in this node's certificate: no page from elsewhere can have one of them."""
        if self._certificate is None:
            return ()
        from quorate.security.ca import CertificateError, hosts_of, load  # takes a node's time, and most have no TLS

        try:
            return tuple(host.lower() for host in hosts_of(load(self._certificate)))
        except CertificateError as error:
            raise OSError(f"tls.cert: {error}") from error

    def enter(self, request: Request) -> Visitor:
        best = Visitor(request.principal, self._right_of(request.principal))
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer":
            for kind, tokens in self._tokens.items():
                name = tokens.holder_of(token.strip())
                if name is not None and RIGHTS[kind] > best.right:
                    best = Visitor(Principal(name, Proof.TOKEN), RIGHTS[kind])
        if key := request.headers.get(KEY):
            held = self.badges.holder_of(cookie_of(request), key)
            if held is not None and (right := min(RIGHTS[held.kind], RIGHT_OF_KEY[held.only_looks])) > best.right:
                best = Visitor(Principal(held.name, Proof.TOKEN), right)
        return best

    def _right_of(self, who: Principal) -> Right:
        if self._is_open:
            return Right.CHANGE
        holder = who.holder
        return RIGHTS[holder.kind] if holder is not None and holder.cluster == self._cluster else Right.NONE

    def permits(self, who: Principal, service: str) -> bool:
        """Return whether a connection to a client port has an operator's rights.

        A client port never grants more than the admin listener does.  A certificate counts only if the same CA signs
        for both listeners, because a separate client CA could issue operator certificates at will.
        """
        signer = self._client_signers.get(service)
        return self._is_open or (signer is not None and signer == self._signer and self._right_of(who) is Right.CHANGE)

    def operator_by_token(self, token: str) -> Principal | None:
        """Return the operator who owns a token, or None if it is not in `admin.operator_token_file`."""
        tokens = self._tokens.get("operator")
        name = None if tokens is None else tokens.holder_of(token)
        return None if name is None else Principal(name, Proof.TOKEN)

    def refusal(self, request: Request) -> Answer | None:
        """Why a change is not taken from where this request comes, whoever sends it."""
        host, origin = request.headers.get("host", ""), request.headers.get("origin")
        if not self._is_known(host):
            problem = f"this node is not known as {host!r}: use an address, or put the name into admin.allowed_hosts"
            return json_answer({"problem": problem}, HTTPStatus.MISDIRECTED_REQUEST)
        if origin is not None and origin.partition("://")[2] != host:
            return json_answer({"problem": f"a page of {origin!r} may change nothing"}, HTTPStatus.FORBIDDEN)
        if request.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
            # Browsers name no origin when a page has a picture, or a link, that is a backup.
            return json_answer({"problem": "a page from elsewhere may ask for nothing"}, HTTPStatus.FORBIDDEN)
        content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if request.method not in ("GET", "HEAD") and content_type != "application/json":
            problem = "a change needs the header Content-Type: application/json"
            return json_answer({"problem": problem}, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
        return None

    def _is_known(self, authority: str) -> bool:
        """host[:port]"""
        try:
            host = urlsplit(f"//{authority}").hostname or ""
            if host in self._hosts or host in self._certified:  # it is in lower case
                return True
            ipaddress.ip_address(host)
        except ValueError:
            return False
        return True


def cookie_name(request: Request) -> str:
    """One for each port: browsers tell cookies apart by the host alone."""
    return f"quorate-{request.headers.get('host', '').rpartition(':')[2]}"


def cookie_of(request: Request) -> str:
    """The value of the console's cookie; empty if there is none."""
    wanted = cookie_name(request)
    pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
    return next((value for name, _, value in pairs if name == wanted), "")
