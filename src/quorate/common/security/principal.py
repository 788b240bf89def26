"""The authenticated identity of a connection's client or peer, and its extraction from a TLS certificate."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any, Final, Protocol

from quorate.common.security.certificate_identity import CertificateIdentity


class AuthMethod(enum.StrEnum):
    """The method by which a principal was authenticated."""

    NONE = "none"
    CERTIFICATE = "certificate"
    TOKEN = "token"
    PASSWORD = "password"
    DIGEST = "digest"
    """ZooKeeper's `digest` scheme. The name is only a claim, because any password is accepted and merely gives another
    identity.
    """
    SECRET = "secret"
    """The cluster's shared secret."""


_UNVERIFIED_METHODS: Final = (AuthMethod.NONE, AuthMethod.DIGEST)


@dataclass(frozen=True, slots=True)
class Principal:
    """The identity of a client or peer, and how it was authenticated. Every connection has one from the start."""

    name: str
    """Empty for an anonymous client."""
    auth_method: AuthMethod
    identity: CertificateIdentity | None = None
    """The identity in the certificate, if it has a Quorate identity URI."""

    @property
    def verified_name(self) -> str:
        """The name under which limits apply to this client. It is empty unless the client has proved who it is."""
        return "" if self.auth_method in _UNVERIFIED_METHODS else self.name or str(self.auth_method)

    @property
    def is_observer(self) -> bool:
        """Whether the certificate lets a client only monitor. Every frontend must deny it access to data."""
        return self.identity is not None and self.identity.kind in ("observer", "data-node")

    @property
    def is_data_node(self) -> bool:
        """Whether the certificate limits its holder to the rights of a data node."""
        return self.identity is not None and self.identity.kind == "data-node"


OBSERVER_DENIED_MESSAGE: Final = (
    "the certificate of an observer or a data node gives no access to data; use a client certificate "
    "(`quorate certs client NAME`)"
)

ANONYMOUS: Final = Principal("", AuthMethod.NONE)


class Transport(Protocol):
    """The subset of an asyncio transport that is needed to read the peer's certificate."""

    def get_extra_info(self, name: str, default: Any = None) -> Any: ...


def principal_of(transport: Transport) -> Principal:
    """Return the principal that the other endpoint's TLS certificate identifies, or `ANONYMOUS` if there is none.

    The name comes from the certificate's Quorate identity URI if it has one, and otherwise from its common name.
    """
    certificate = transport.get_extra_info("peercert")
    if not certificate:
        return ANONYMOUS
    identity = CertificateIdentity.from_uris(
        name for kind, name in certificate.get("subjectAltName", ()) if kind == "URI"
    )
    if identity is not None:
        return Principal(identity.name, AuthMethod.CERTIFICATE, identity)
    common_names = [value for rdn in certificate.get("subject", ()) for name, value in rdn if name == "commonName"]
    return Principal(common_names[0] if common_names else "", AuthMethod.CERTIFICATE)
