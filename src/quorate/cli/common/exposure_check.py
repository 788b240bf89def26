"""Finds nodes whose listeners have weaker authentication or encryption than those of their peers.

Every node serves all data, so a cluster is only as secure as its least protected node.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from types import MappingProxyType
from typing import Final

from quorate.cli.common.cluster_status.formatting import format_nodes
from quorate.cli.common.cluster_status.view import ClusterView
from quorate.net.wire.admin import NodeStatus

_CREDENTIALS: Final = frozenset({"certificate", "secret", "token", "user", "login"})
_CONSEQUENCES: Final = MappingProxyType(
    {
        "certificate": "accepts connections without a certificate (see tls.client_ca, tls.ca and insecure)",
        "secret": "accepts peers without the cluster secret (see secret_file)",
        "token": "accepts callers without a token (see objects.token_file and consul.acl_enabled)",
        "user": "serves applications while authentication is off (see etcd.require_users)",
        "login": "accepts requests without credentials (see tls.ca, admin.operator_token_file and "
        "zookeeper.require_authentication)",
        "tls": "accepts unencrypted connections (see [tls] and insecure)",
        "loopback": "accepts unauthenticated connections from other machines (see [listen])",
    }
)
"""Maps each protection to what a listener allows without it, most serious first."""

CRL_WARNING_S = 6 * 3_600
"""Short, because some CAs issue a list every day. The alert `QuorateRevocationListOutdated` has the same threshold."""


def weaker_listener_warnings(view: ClusterView) -> list[str]:
    """Return one message for each listener that lacks a protection which the same listener has on another node."""
    statuses = view.statuses()
    # A node without TLS cannot report its protections to a command that uses TLS.
    with_tls = [status.node for status in statuses if "tls" in status.protections.get("admin", ())]
    messages = [
        f"node {node.node} is more open than {format_nodes(with_tls)}: its admin port {_CONSEQUENCES['tls']}. "
        "Its other ports could not be checked"
        for node in view.nodes
        if node.lacks_tls and with_tls
    ]
    for status in statuses:
        for listener, protections in status.protections.items():
            for protection, consequence in _CONSEQUENCES.items():
                stricter = [other.node for other in statuses if protection in other.protections.get(listener, ())]
                if stricter and _is_missing(protection, listener, protections):
                    messages.append(
                        f"node {status.node} is more open than {format_nodes(stricter)}: its {listener} port "
                        f"{consequence}"
                    )
                    break
    return messages


def extra_ca_warnings(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return one message for each node that trusts a CA which another node does not trust on the same listener."""
    messages = []
    for status in statuses:
        stricter = [
            other.node
            for other in statuses
            if any(
                (other_cas := other.trusted_cas.get(listener)) and not set(cas) <= set(other_cas)
                for listener, cas in status.trusted_cas.items()
            )
        ]
        if stricter:
            messages.append(
                f"node {status.node} is more open than {format_nodes(stricter)}: it trusts another certificate "
                "authority. "
                "Unless a rotation is in progress, give all nodes the same tls.ca and tls.client_ca"
            )
    return messages


def crl_warnings(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return messages about nodes that may accept a revoked certificate, because their lists differ or were refused."""
    messages = [
        f"node {status.node} keeps its previous revocation list, so replace the file before a restart: {error}"
        for status in statuses
        for error in sorted({crl.error for crl in status.crls.values() if crl.error})
    ]
    for listener in sorted({listener for status in statuses for listener in status.crls}):
        nodes: dict[str, list[int]] = {}
        for status in statuses:
            if crl := status.crls.get(listener):
                nodes.setdefault(f"{crl.digest[:12]} ({crl.revoked} revoked)", []).append(status.node)
            elif listener in status.certificate_expiry_s:
                nodes.setdefault("none", []).append(status.node)
        if len(nodes) > 1:
            lists = "; ".join(f"{crl_name} on {format_nodes(nodes[crl_name])}" for crl_name in nodes)
            messages.append(f"the revocation lists differ: {lists}. Install the newest as tls.crl on every node")
    return list(dict.fromkeys(messages))


def outdated_crl_warnings(statuses: Sequence[NodeStatus], now_s: float) -> list[str]:
    """Return a message if a revocation list is past its next-update time, or will be soon."""
    due_s = {
        status.node: min((crl.next_update_s or math.inf for crl in status.crls.values()), default=math.inf)
        for status in statuses
    }
    nodes = [node for node in due_s if due_s[node] < now_s + CRL_WARNING_S]
    if not nodes:
        return []
    state = "is past" if min(due_s.values()) < now_s else "will soon reach"
    return [f"the revocation list of {format_nodes(nodes)} {state} its next-update time: get a new one from its CA"]


def has_expired_certificate(status: NodeStatus, now_s: float) -> bool:
    """Return whether an expired certificate or CA makes every new connection to one of the node's listeners fail."""
    last_cas_s = [max(times) for times in status.ca_expiries_s.values() if times]
    issuers_s = [expiry_s for times in status.issuer_expiries_s.values() for expiry_s in times]
    return any(expiry_s < now_s for expiry_s in (*status.certificate_expiry_s.values(), *issuers_s, *last_cas_s))


def reload_warnings(statuses: Sequence[NodeStatus]) -> list[str]:
    """Return messages about nodes that have refused their TLS files."""
    return [
        f"node {status.node} cannot reload its certificates, and would not start with these files: {error}"
        for status in statuses
        for error in sorted({*status.tls_errors.values()})
    ]


def _is_missing(protection: str, listener: str, protections: Collection[str]) -> bool:
    """Return whether a listener lacks `protection` and has no other protection that makes up for it."""
    if protection in protections:
        return False
    if protection == "loopback":
        return _CREDENTIALS.isdisjoint(protections)
    # An admin listener on a loopback address accepts plaintext even if it has TLS.
    return not (protection == "tls" and listener == "admin" and "loopback" in protections)
