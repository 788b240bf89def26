"""Grants admin requests operator or observer access by certificate, token or session, and blocks cross-site requests.

An operator may change the cluster, and an observer may only inspect it. The role comes from a certificate of the
cluster (`quorate.common.security.certificate_identity`) or from the header `Authorization: Bearer TOKEN`. A browser
that has logged in presents a cookie and a session key instead (`quorate.node.security.browser_sessions`).

Any website can make an operator's browser send requests to any address. To prevent cross-site request forgery, a change
requires a content type that a foreign page cannot send without a CORS preflight. To prevent DNS rebinding, the `Host`
header must name this node.
"""

from __future__ import annotations

import contextlib
import enum
import logging
from collections.abc import Callable, Collection, Mapping
from http import HTTPStatus
from pathlib import Path
from types import MappingProxyType
from typing import Final, NamedTuple

from quorate.common.security.certificate_identity import IdentityKind
from quorate.common.security.local_token import write_local_token
from quorate.common.security.principal import AuthMethod, Principal
from quorate.common.security.required_credentials import ADMIN_LOGIN
from quorate.net.http1.messages import (
    Request,
    Response,
    json_response,
)
from quorate.net.http1.rebinding import HostPolicy, normalize_host
from quorate.node.config.address import NO_ADDRESS
from quorate.node.config.config import NodeConfig
from quorate.node.config.reader import keys_of
from quorate.node.security.bearer_tokens import SingleTokenFile, TokenFile
from quorate.node.security.browser_sessions import BrowserSessions
from quorate.node.security.password_file import PasswordFile

_log = logging.getLogger(__name__)


class Permission(enum.IntEnum):
    """A level of access to the admin API. Each level includes the lower ones."""

    NONE = 0
    READ = 1
    WRITE = 2


ROLE_PERMISSIONS: Final[Mapping[IdentityKind, Permission]] = MappingProxyType(
    {
        "operator": Permission.WRITE,
        "observer": Permission.READ,
        "node": Permission.READ,
        "data-node": Permission.READ,
        "client": Permission.NONE,
    }
)


SESSION_KEY_HEADER: Final = "quorate-key"
"""The header that carries the console's session key."""
SESSION_KEY_PERMISSIONS: Final = (Permission.WRITE, Permission.READ)


class Caller(NamedTuple):
    """The authenticated sender of an admin request and its permission level."""

    principal: Principal
    permission: Permission


class Authorizer:
    """Determines the permission of admin API callers from their certificate, bearer token or browser session."""

    def __init__(self, config: NodeConfig) -> None:
        """Load the token files and the certificate. Raises OSError, naming the setting, if one is unusable."""
        tls = config.tls_for("admin")
        files: dict[IdentityKind, Path | None] = {
            "operator": config.admin.operator_token_file,
            "observer": config.admin.observer_token_file,
        }
        self._tokens = {
            kind: TokenFile(f"admin.{kind}_token_file", kind, path) for kind, path in files.items() if path is not None
        }
        self.browser_sessions = BrowserSessions(self._tokens)
        self.caller_tokens = {
            name: TokenFile(f"{name}.token_file", "", path)
            for name, service_config in config.service_configs.items()
            if (path := service_config.caller_token_file()) is not None
        }
        """The bearer tokens of the services that require one from their callers."""
        self.passwords = {
            name: PasswordFile(f"{name}.sasl_users_file", path)
            for name, service_config in config.service_configs.items()
            if (path := service_config.password_file()) is not None
        }
        """The users of the services that authenticate their clients with SASL."""
        self._own_tokens = {
            f"{name}.{key.name}": SingleTokenFile(f"{name}.{key.name}", path, *key.metadata["token"])
            for name, service_config in config.service_configs.items()
            for key in keys_of(service_config)
            if "token" in key.metadata and (path := getattr(service_config, key.name)) is not None
        }
        self._cluster = config.cluster
        self._config = config
        self._has_credentials = config.has_admin_credentials()
        self.protected_listeners: Callable[[], Collection[str]] = tuple
        """Returns the listeners that need credentials for any of their data (see `CredentialRule`)."""
        self.local_token_file: Path | None = None
        """The file that `provide_local_token` has written."""
        self._local_token_error = ""
        self._cert_path = tls.cert if tls is not None else None
        self._configured_hosts = {normalize_host(host) for host in config.hosts() if host}
        self._hosts = HostPolicy("admin.allowed_hosts", config.admin.allowed_hosts, self.is_own_host)
        self._cert_hosts = self._read_cert_hosts()
        self._admin_ca = tls.ca if tls is not None else None
        clients_tls = {name: config.tls_for(name) for name in config.listen.clients}
        self._client_cas = {
            name: service_tls.client_ca if service_tls is not None else None
            for name, service_tls in clients_tls.items()
        }

    @property
    def is_open(self) -> bool:
        """Whether every caller is an operator, because the node has no admin credentials and nothing is protected."""
        return not (self._has_credentials or self.protected_listeners())

    @property
    def allows_anonymous_monitoring(self) -> bool:
        """Whether callers without credentials may read the status and the metrics."""
        return self._config.is_optional(ADMIN_LOGIN)

    def provide_local_token(self) -> None:
        """Create an operator token in the data directory, unless the node has admin credentials or has done so.

        This does not wait until the cluster is protected, because the disk may be full by then.
        """
        config = self._config
        if self._has_credentials or self.local_token_file or config.listen.admin == NO_ADDRESS:
            return
        try:
            path = write_local_token(config.data, config.listen.addresses("admin"))
            self._tokens["operator"] = TokenFile("the local operator token", "operator", path)
        except OSError as error:
            if not self.is_open and str(error) != self._local_token_error:
                _log.error("cannot write an operator token, so set admin.operator_token_file: %s", error)
                self._local_token_error = str(error)
        else:
            self.local_token_file = path

    def refresh(self) -> list[str]:
        """Reload the token and password files and the certificate's host names. Return the files' errors."""
        with contextlib.suppress(OSError):  # `TlsFiles` logs the error and also keeps the old certificate
            self._cert_hosts = self._read_cert_hosts()
        files = [
            *self._tokens.values(),
            *self.caller_tokens.values(),
            *self.passwords.values(),
            *self._own_tokens.values(),
        ]
        errors = [error for file in files if (error := file.refresh())]
        self.browser_sessions.remove_ended()
        return errors

    def read_token(self, key: str) -> str | None:
        """Implement `ServiceContext.read_token`."""
        return self._own_tokens[key].token if key in self._own_tokens else None

    def _read_cert_hosts(self) -> tuple[str, ...]:
        """Return the host names in this node's certificate. A foreign website cannot be served under these names."""
        if self._cert_path is None:
            return ()
        # Slow to import, and most nodes do not use TLS.
        from quorate.common.security.ca import CertificateError, hosts_of, load_certificate

        try:
            return tuple(host.lower() for host in hosts_of(load_certificate(self._cert_path)))
        except CertificateError as error:
            raise OSError(f"tls.cert: {error}") from error

    def authenticate(self, request: Request) -> Caller:
        """Return the caller with the highest permission that any credential in the request grants."""
        caller = Caller(request.principal, self._certificate_permission(request.principal))
        if token := bearer_token(request):
            for kind, tokens in self._tokens.items():
                name = tokens.authenticate(token)
                if name is not None and ROLE_PERMISSIONS[kind] > caller.permission:
                    caller = Caller(Principal(name, AuthMethod.TOKEN), ROLE_PERMISSIONS[kind])
        if key := request.headers.get(SESSION_KEY_HEADER):
            session = self.browser_sessions.authenticate(session_cookie(request), key)
            if (
                session is not None
                and (permission := min(ROLE_PERMISSIONS[session.kind], SESSION_KEY_PERMISSIONS[session.is_read_only]))
                > caller.permission
            ):
                caller = Caller(Principal(session.name, AuthMethod.TOKEN), permission)
        return caller

    def _certificate_permission(self, principal: Principal) -> Permission:
        if self.is_open:
            return Permission.WRITE
        holder = principal.identity
        return (
            ROLE_PERMISSIONS[holder.kind] if holder is not None and holder.cluster == self._cluster else Permission.NONE
        )

    def is_operator(self, principal: Principal, service: str, *, is_checked_by_service: bool = False) -> bool:
        """Return whether a connection to a client port has an operator's permissions.

        A client port never grants more than the admin listener does. A certificate counts only if the same CA signs for
        both listeners, because a separate client CA could issue operator certificates at will.
        See `ClusterAdmin.is_authorized` for `is_checked_by_service`.
        """
        if is_checked_by_service and not self._has_credentials and {*self.protected_listeners()} <= {service}:
            return True
        client_ca = self._client_cas.get(service)
        return self.is_open or (
            client_ca is not None
            and client_ca == self._admin_ca
            and self._certificate_permission(principal) is Permission.WRITE
        )

    def operator_by_token(self, token: str) -> Principal | None:
        """Return the operator who owns a token, or None if it is not in `admin.operator_token_file`."""
        tokens = self._tokens.get("operator")
        name = None if tokens is None else tokens.authenticate(token)
        return None if name is None else Principal(name, AuthMethod.TOKEN)

    def check_origin(self, request: Request) -> Response | None:
        """Return an error response if the request may be cross-site or DNS-rebound, otherwise None.

        Credentials are ignored.
        """
        if problem := self._hosts.host_problem(request):
            return json_response({"problem": problem}, HTTPStatus.MISDIRECTED_REQUEST)
        if problem := self._hosts.origin_problem(request):
            return json_response({"problem": problem}, HTTPStatus.FORBIDDEN)
        if request.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
            # Browsers send no Origin header for an image or a link, either of which could point to /backup.
            return json_response({"problem": "cross-site requests are not allowed"}, HTTPStatus.FORBIDDEN)
        content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if request.method not in ("GET", "HEAD") and content_type != "application/json":
            problem = "this request requires the header Content-Type: application/json"
            return json_response({"problem": problem}, HTTPStatus.UNSUPPORTED_MEDIA_TYPE)
        return None

    def is_own_host(self, name: str) -> bool:
        """Return whether this node's configuration or certificate has a host name, which must be in lower case."""
        return name in self._configured_hosts or name in self._cert_hosts


def bearer_token(request: Request) -> str:
    """Return the token in the `Authorization` header, or an empty string if there is none."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def cookie_name(request: Request) -> str:
    """Return the session cookie's name. It includes the port, because browsers scope cookies by host only."""
    return f"quorate-{request.headers.get('host', '').rpartition(':')[2]}"


def session_cookie(request: Request) -> str:
    """Return the value of the console's session cookie, or an empty string if there is none."""
    expected_name = cookie_name(request)
    pairs = (pair.strip().partition("=") for pair in request.headers.get("cookie", "").split(";"))
    return next((value for name, _, value in pairs if name == expected_name), "")
