"""Issues certificates for the nodes of a real cluster."""

from __future__ import annotations

import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from quorate.common.security.ca import CertificateAuthority
from tests.support.e2e.cluster import Cluster


def issue_certificates(cluster: Cluster, directory: Path) -> None:
    """Create a CA and issue a certificate for each node."""
    authority = CertificateAuthority.create(directory, cluster.name, 1)
    for node in cluster.nodes:
        authority.issue("node", str(node.node), ["127.0.0.1"], 1)


def in_days(days: float) -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)


def with_validity(directory: Path, old: x509.Certificate, first_day: float, last_day: float) -> x509.Certificate:
    """Sign a certificate again with the CA in `directory`, with a validity period that is relative to now."""
    builder = x509.CertificateBuilder(
        old.issuer,
        old.subject,
        old.public_key(),
        old.serial_number,
        in_days(first_day),
        in_days(last_day),
        [*old.extensions],
    )
    return builder.sign(CertificateAuthority.open(directory)._key, hashes.SHA256())
