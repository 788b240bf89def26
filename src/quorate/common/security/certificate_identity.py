"""Identifies the holder of a certificate by a SPIFFE-style URI among its subject alternative names.

```text
quorate://production/node/1         Node 1 of the cluster `production`.
quorate://production/data-node/9    Node 9, which can only be a data node.
quorate://production/client/ann     A client.
quorate://production/operator/ann   An operator, who may change the cluster.
quorate://production/observer/ann   An observer, who may only monitor it.
```
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, get_args

IdentityKind: TypeAlias = Literal["node", "data-node", "client", "operator", "observer"]
IDENTITY_KINDS: Final[tuple[IdentityKind, ...]] = get_args(IdentityKind)

EXPIRY_WARNING_S: Final = 30 * 24 * 3600
"""Warnings about a certificate's expiry start this many seconds in advance."""

_SCHEME: Final = "quorate"


@dataclass(frozen=True, slots=True)
class CertificateIdentity:
    """The cluster, role and name of a TLS certificate's holder, which the certificate states as a URI."""

    cluster: str
    kind: IdentityKind
    name: str
    """The holder's name. For a node, this is its ID."""

    @property
    def is_node(self) -> bool:
        """Whether the holder is a node in either role."""
        return self.kind in ("node", "data-node")

    @property
    def node(self) -> int | None:
        """The node ID, or `None` if the holder is not a node."""
        return int(self.name) if self.is_node and re.fullmatch(r"0|[1-9][0-9]{0,8}", self.name) else None

    @property
    def uri(self) -> str:
        return f"{_SCHEME}://{self.cluster}/{self.kind}/{self.name}"

    @property
    def file_stem(self) -> str:
        """The name of the certificate and key files, without the `.pem` or `.key` extension."""
        return f"{self.kind}-{self.name}"

    @classmethod
    def from_uris(cls, uris: Iterable[str]) -> CertificateIdentity | None:
        """Parse the first Quorate identity among a certificate's URIs, or return `None` if there is none."""
        for uri in uris:
            scheme, separator, path = uri.partition("://")
            match path.split("/"):
                case [cluster, kind, name] if separator and scheme == _SCHEME and kind in IDENTITY_KINDS:
                    return cls(cluster, kind, name)
        return None
