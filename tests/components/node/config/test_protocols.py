"""Tests for parsing and formatting the setting that selects each group's consensus protocol."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.consensus.registry import PROTOCOLS
from quorate.node.config.protocols import (
    CLUSTER_SERVICE,
    PROTOCOL_NAMES,
    check_quorums,
    fixed_membership_reason,
    format_protocols,
    parse_protocols,
    parse_stored_protocols,
    strip_quorum_sizes,
)
from quorate.services.registry import DEFAULT_SERVICES

BOTH = DEFAULT_SERVICES


def test_protocol_names_match_the_registry() -> None:
    assert set(PROTOCOL_NAMES) == set(PROTOCOLS)


def test_default_is_raft_for_etcd_and_zab_for_zookeeper() -> None:
    assert parse_protocols(None, BOTH) == {"cluster": "raft", "etcd": "raft", "zookeeper": "zab"}
    assert parse_protocols(None, ["etcd"]) == {"cluster": "raft", "etcd": "raft"}


def test_single_name_applies_to_all_groups_and_a_list_to_those_listed() -> None:
    assert parse_protocols("paxos", BOTH) == {"cluster": "paxos", "etcd": "paxos", "zookeeper": "paxos"}
    assert parse_protocols(" etcd = paxos ", BOTH) == {"cluster": "raft", "etcd": "paxos", "zookeeper": "zab"}
    assert parse_protocols("zookeeper=raft,cluster=zab", BOTH) == {
        "cluster": "zab",
        "etcd": "raft",
        "zookeeper": "raft",
    }


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "unknown protocol '': expected raft, paxos, zab"),
        ("Raft", "unknown protocol 'Raft'"),
        ("etcd=", "unknown protocol ''"),
        ("etcd=viewstamped", "unknown protocol 'viewstamped'"),
        ("etcd=raft,zab", "'zab' must be SERVICE=PROTOCOL, as in etcd=paxos,zookeeper=zab"),
        ("etcd=raft,etcd=zab", "etcd is listed twice"),
        ("consul=raft", "'consul' is not a group of this cluster: expected one of cluster, etcd, zookeeper"),
    ],
)
def test_invalid_protocol_setting_is_rejected_with_an_explanation(text: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        parse_protocols(text, BOTH)


@pytest.mark.parametrize("name", ["paxos:", "paxos:4", "paxos:0+5", "paxos:4+", "paxos:4+2+1", "paxos:10+2", "zab:2+2"])
def test_malformed_quorum_sizes_are_rejected(name: str) -> None:
    with pytest.raises(ValueError, match=r"unknown protocol .*: expected .*, such as paxos:4\+2 \(4 nodes to elect"):
        parse_protocols(name, BOTH)


def test_quorum_sizes_must_intersect_and_fit_the_voter_count() -> None:
    protocols = parse_protocols("etcd=paxos:4+2", BOTH)
    check_quorums(protocols, 5)
    check_quorums(parse_protocols(None, BOTH), 5)
    with pytest.raises(ValueError, match="so a new leader could miss a chosen value"):
        check_quorums(protocols, 6)
    with pytest.raises(ValueError, match="phase 1 of 4 nodes is impossible with 3 voters"):
        check_quorums(protocols, 3)


def test_membership_is_fixed_only_with_explicit_quorum_sizes() -> None:
    text = format_protocols(parse_protocols("etcd=paxos:4+2,zookeeper=paxos", BOTH))
    assert text == "cluster=raft,etcd=paxos:4+2,zookeeper=paxos"
    assert "4 nodes to elect, 2 to commit" in str(fixed_membership_reason(text))
    assert "5 nodes to elect, 1 to commit" in str(fixed_membership_reason("paxos:5+1"))
    assert strip_quorum_sizes(text) == "cluster=raft,etcd=paxos,zookeeper=paxos"
    assert strip_quorum_sizes("paxos:5+1") == "paxos"
    assert fixed_membership_reason(strip_quorum_sizes(text)) is None


def test_stripping_quorum_sizes_yields_the_canonical_form() -> None:
    """Otherwise no node could join a recovered cluster, because a joining node's setting is normalized to `paxos`."""
    text = format_protocols(parse_protocols("cluster=paxos:4+2,etcd=paxos,zookeeper=paxos:5+1", BOTH))
    assert strip_quorum_sizes(text) == format_protocols(parse_protocols(strip_quorum_sizes(text), BOTH)) == "paxos"


def test_protocol_for_a_disabled_service_is_rejected() -> None:
    with pytest.raises(ValueError, match="expected one of cluster, etcd"):
        parse_protocols("zookeeper=zab", ["etcd"])


CHOICES = st.sets(st.sampled_from(BOTH), min_size=1).flatmap(
    lambda services: st.fixed_dictionaries(
        {service: st.sampled_from(PROTOCOL_NAMES) for service in [*sorted(services), CLUSTER_SERVICE]}
    )
)


@given(CHOICES, CHOICES)
def test_formatting_round_trips_and_is_canonical(first: dict[str, str], second: dict[str, str]) -> None:
    text = format_protocols(first)
    assert parse_protocols(text, first) == dict(sorted(first.items()))
    assert parse_stored_protocols(text, first) == first
    if first.keys() == second.keys():
        assert (text == format_protocols(second)) == (first == second)


def test_stored_protocols_have_no_default_for_an_omitted_service() -> None:
    assert parse_stored_protocols("cluster=raft,zookeeper=zab", BOTH) == {"zookeeper": "zab"}
