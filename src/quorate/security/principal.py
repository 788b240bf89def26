"""Who is at the other end of a connection."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Any, Final, Protocol

from quorate.security.certificate_identity import Holder


class Proof(enum.StrEnum):
    """How a principal's name was established."""

    NONE = "none"
    CERTIFICATE = "certificate"
    TOKEN = "token"
    PASSWORD = "password"
    SECRET = "secret"
    """Of the cluster."""


@dataclass(frozen=True, slots=True)
class Principal:
    """A connection has one from its first byte on."""

    name: str
    """Empty for somebody unknown."""
    proof: Proof
    holder: Holder | None = None
    """What a certificate of ours says."""

    @property
    def is_observer(self) -> bool:
        """Whether the certificate is for monitoring only.  Every frontend must deny such a client access to data."""
        return self.holder is not None and self.holder.kind == "observer"


OBSERVER_DENIED: Final = (
    "an observer certificate is for monitoring and gives no access to data; use a client certificate "
    "(`quorate certs client NAME`)"
)

ANYBODY: Final = Principal("", Proof.NONE)


class Transport(Protocol):
    """What matters here of asyncio's."""

    def get_extra_info(self, name: str, default: Any = None) -> Any: ...


def principal_of(transport: Transport) -> Principal:
    """As far as TLS tells: a certificate of ours names its holder, another one has a common name."""
    certificate = transport.get_extra_info("peercert")
    if not certificate:
        return ANYBODY
    holder = Holder.among(name for kind, name in certificate.get("subjectAltName", ()) if kind == "URI")
    if holder is not None:
        return Principal(holder.name, Proof.CERTIFICATE, holder)
    common_names = [value for part in certificate.get("subject", ()) for name, value in part if name == "commonName"]
    return Principal(common_names[0] if common_names else "", Proof.CERTIFICATE)
