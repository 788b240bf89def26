"""Parses and formats the `protocol` setting, which selects the consensus protocol of each group.

    parse_protocols(None, ["zookeeper"])                   {"cluster": "raft", "zookeeper": "zab"}
    parse_protocols("paxos", ["etcd"])                     {"cluster": "paxos", "etcd": "paxos"}
    parse_protocols("etcd=paxos", ["zookeeper", "etcd"])   {"cluster": "raft", "etcd": "paxos", "zookeeper": "zab"}

Paxos accepts explicit quorum sizes: `paxos:4+2` needs 4 nodes to elect a leader and 2 to commit. The sizes are valid
only for the cluster's initial voters.

A cluster keeps the protocols that it was bootstrapped with, because one protocol cannot interpret the logs, votes and
messages of another. The configuration, identity files, handshakes and backups all use the canonical form from
`format_protocols`, so they can be compared as strings.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final

from quorate.common.text import split_list
from quorate.consensus.api.quorums import FlexibleQuorum, Majority, Quorum, ThresholdQuorum
from quorate.services.registry import SERVICES

PROTOCOL_NAMES: Final = ("raft", "paxos", "zab")
_FLEXIBLE_PAXOS_PATTERN: Final = re.compile(r"paxos:([1-9])\+([1-9])")
EXAMPLE_SPEC: Final = "etcd=paxos,zookeeper=zab"

CLUSTER_GROUP: Final = 0
"""The id of the group that replicates the membership.  Peer messages that belong to no group also carry this id."""
CLUSTER_SERVICE: Final = "cluster"
"""The service name of the cluster group, which replicates the membership."""


def default_protocol(service: str) -> str:
    """Return a registered service's default protocol. The cluster group and embedded state machines use Raft."""
    return SERVICES[service].protocol if service in SERVICES else "raft"


def parse_protocols(spec: str | None, services: Iterable[str]) -> dict[str, str]:
    """Return the protocol of each service and of the cluster group, sorted by service name.

    `spec` is either one protocol for all groups or a list such as `etcd=paxos,zookeeper=zab`. Services that it omits
    get their default, and None selects all defaults. Raises ValueError if `spec` is invalid.
    """
    groups = sorted({*services, CLUSTER_SERVICE})
    if spec is None:
        return {service: default_protocol(service) for service in groups}
    if "=" not in spec:
        return dict.fromkeys(groups, _validate_name(spec.strip()))
    explicit: dict[str, str] = {}
    for part in split_list(spec):
        service, equals, name = (word.strip() for word in part.partition("="))
        if not equals:
            raise ValueError(f"{part!r} must be SERVICE=PROTOCOL, as in {EXAMPLE_SPEC}")
        if service not in groups:
            raise ValueError(f"{service!r} is not a group of this cluster: expected one of {', '.join(groups)}")
        if service in explicit:
            raise ValueError(f"{service} is listed twice")
        explicit[service] = _validate_name(name)
    return {service: explicit.get(service) or default_protocol(service) for service in groups}


def parse_stored_protocols(spec: str, services: Iterable[str]) -> dict[str, str]:
    """Return the protocols that an existing cluster's `spec` assigns to `services`, without applying defaults.

    Raises ValueError if a protocol is unknown.
    """
    if "=" not in spec:
        return dict.fromkeys(services, _validate_name(spec))
    explicit = dict(part.split("=", 1) for part in spec.split(",") if "=" in part)
    return {service: _validate_name(explicit[service]) for service in services if service in explicit}


def format_protocols(protocols: Mapping[str, str]) -> str:
    """Return the canonical spec: a single name if all groups use the same protocol, otherwise the full sorted list."""
    names = set(protocols.values())
    if len(names) == 1:
        return names.pop()
    return ",".join(f"{service}={name}" for service, name in sorted(protocols.items()))


def quorum_sizes(name: str) -> tuple[int, int] | None:
    """Return the phase 1 and phase 2 quorum sizes in a protocol name, or None if the protocol uses majorities."""
    match = _FLEXIBLE_PAXOS_PATTERN.fullmatch(name)
    return (int(match[1]), int(match[2])) if match is not None else None


def check_quorums(protocols: Mapping[str, str], voter_count: int) -> None:
    """Raise ValueError if explicit quorum sizes are not valid for this number of voters."""
    for name in protocols.values():
        if (sizes := quorum_sizes(name)) is not None:
            FlexibleQuorum(tuple(range(voter_count)), *sizes)


def commit_quorums(names: Iterable[str], voters: tuple[int, ...]) -> list[Quorum | ThresholdQuorum]:
    """Return, for each protocol, the quorum of `voters` that must store a write to commit it."""
    if not voters:
        return []
    sizes = [quorum_sizes(name) for name in names]
    return [
        Majority(voters) if size_pair is None else FlexibleQuorum(voters, *size_pair).phase_2 for size_pair in sizes
    ]


def fixed_membership_reason(spec: str) -> str | None:
    """Return why a cluster with this protocol spec cannot change its membership, or None if it can."""
    for part in spec.split(","):
        if (sizes := quorum_sizes(part.rpartition("=")[2])) is not None:
            return (
                f"this cluster has fixed quorum sizes ({sizes[0]} nodes to elect, {sizes[1]} to commit), which are "
                "safe only for its initial voters, so its membership cannot be changed (to create a different "
                "cluster from a backup, use quorate snapshot restore)"
            )
    return None


def strip_quorum_sizes(spec: str) -> str:
    """Return the canonical spec with majorities instead of explicit quorum sizes, for a cluster with other voters."""
    spec = _FLEXIBLE_PAXOS_PATTERN.sub("paxos", spec)
    # Groups that differed only in their sizes may now share one protocol, so normalize the spec again.
    return format_protocols(dict(part.split("=", 1) for part in spec.split(","))) if "=" in spec else spec


def _validate_name(name: str) -> str:
    if name not in PROTOCOL_NAMES and quorum_sizes(name) is None:
        valid_names = (
            f"{', '.join(PROTOCOL_NAMES)}, or paxos with quorum sizes, such as paxos:4+2 (4 nodes to elect, 2 to "
            "commit)"
        )
        raise ValueError(f"unknown protocol {name!r}: expected {valid_names}")
    return name
