"""Issues certificates for the nodes of a real cluster."""

from __future__ import annotations

from pathlib import Path

from quorate.common.security.ca import CertificateAuthority
from tests.support.e2e.cluster import Cluster


def issue_certificates(cluster: Cluster, directory: Path) -> None:
    """Create a CA and issue a certificate for each node."""
    authority = CertificateAuthority.create(directory, cluster.name, 1)
    for node in cluster.nodes:
        authority.issue("node", str(node.node), ["127.0.0.1"], 1)
