"""Whom a certificate is for: a URI among its names says it, as SPIFFE does it.

quorate://production/node/1         node 1 of the cluster `production`
quorate://production/client/ann     a client
quorate://production/operator/ann   may change the cluster
quorate://production/observer/ann   may look at it
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, get_args

Kind: TypeAlias = Literal["node", "client", "operator", "observer"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)

RENEWAL_S: Final = 30 * 24 * 3600
"""So long before the end of a certificate people hear of it."""

_SCHEME: Final = "quorate"


@dataclass(frozen=True, slots=True)
class Holder:
    """Whom a certificate is for."""

    cluster: str
    kind: Kind
    name: str
    """Of a node its id."""

    @property
    def node(self) -> int | None:
        """Its id; None of somebody else's certificate."""
        return int(self.name) if self.kind == "node" and re.fullmatch(r"0|[1-9][0-9]{0,8}", self.name) else None

    @property
    def uri(self) -> str:
        return f"{_SCHEME}://{self.cluster}/{self.kind}/{self.name}"

    @property
    def file(self) -> str:
        """What its files are called, without .pem and .key."""
        return f"{self.kind}-{self.name}"

    @classmethod
    def among(cls, uris: Iterable[str]) -> Holder | None:
        """Out of the URIs of a certificate.  None of one that no authority of ours made."""
        for uri in uris:
            scheme, separator, rest = uri.partition("://")
            match rest.split("/"):
                case [cluster, kind, name] if separator and scheme == _SCHEME and kind in KINDS:
                    return cls(cluster, kind, name)
        return None
