"""Tests for the cluster group's record of required credentials."""

from __future__ import annotations

import msgspec

from quorate.services.membership.commands import (
    Add,
    CredentialReport,
    JoinDataNode,
    Recover,
    Remove,
    ReportCredentials,
    RequireCredentials,
)
from quorate.services.membership.credentials import CredentialState
from quorate.services.membership.store import ClusterStore
from tests.support.membership_store import MembershipHarness, address, incarnation_of, voter

USER, TOKEN = "etcd.user", "objects.token"
REQUIRED, OPTIONAL, LACKING = CredentialReport((USER, TOKEN)), CredentialReport((), (USER, TOKEN)), CredentialReport()


def report(harness: MembershipHarness, content: CredentialReport, *nodes: int) -> tuple[str, ...]:
    """Apply the same report for each node, and return what the cluster then requires."""
    for node in nodes:
        harness.apply_ok(ReportCredentials(node, incarnation_of(node), content))
    assert ClusterStore.deserialize(harness.store.serialize()).credentials == harness.store.credentials
    return harness.store.credentials.required


def test_credential_is_required_once_every_member_requires_it() -> None:
    harness = MembershipHarness(3)
    assert report(harness, REQUIRED, 1, 2) == ()
    assert report(harness, CredentialReport((USER,)), 3) == (USER,)


def test_credential_stays_required_until_every_member_calls_it_optional() -> None:
    harness = MembershipHarness(3)
    report(harness, REQUIRED, 1, 2, 3)
    assert report(harness, LACKING, 1, 2, 3) == (USER, TOKEN)
    assert report(harness, OPTIONAL, 1, 2) == (USER, TOKEN)
    assert report(harness, CredentialReport((), (USER,)), 3) == (TOKEN,)


def test_data_node_has_a_say_only_for_objects() -> None:
    harness = MembershipHarness(1)
    harness.apply_ok(JoinDataNode(2, incarnation_of(2), address(2), ""))
    assert report(harness, REQUIRED, 1) == (USER,)
    assert report(harness, CredentialReport((TOKEN,)), 2) == (USER, TOKEN)
    assert report(harness, OPTIONAL, 1) == (TOKEN,)


def test_removed_member_has_no_say() -> None:
    harness = MembershipHarness(3)
    report(harness, LACKING, 3)
    assert report(harness, REQUIRED, 1, 2) == ()
    harness.apply_ok(Remove(0, 3))
    assert harness.store.credentials == CredentialState((USER, TOKEN), {1: REQUIRED, 2: REQUIRED})
    harness.apply_rejected(ReportCredentials(3, incarnation_of(3), LACKING))


def test_member_has_a_say_only_after_it_has_joined() -> None:
    harness = MembershipHarness(1)
    harness.apply_ok(Add(0, 2, address(2)))
    assert report(harness, REQUIRED, 1) == (USER, TOKEN)
    harness.bind_incarnation(2)
    assert report(harness, OPTIONAL, 1) == (USER, TOKEN)
    assert "different data directory" in harness.apply_rejected(ReportCredentials(2, incarnation_of(2, 2), OPTIONAL))
    assert report(harness, OPTIONAL, 2) == ()


def test_recovery_requires_what_any_former_member_did() -> None:
    harness = MembershipHarness(3)
    harness.apply_ok(RequireCredentials(("consul.acl",)))
    report(harness, CredentialReport((), ("consul.acl", USER)), 1)
    report(harness, REQUIRED, 2)
    harness.apply_ok(Recover("d" * 32, voter(1), [], 2))
    assert harness.store.credentials == CredentialState(("consul.acl", USER, TOKEN))


def test_state_without_reports_has_the_layout_of_format_26() -> None:
    """The golden files of format 26 pin the bytes of that layout."""
    harness = MembershipHarness(3)
    layout, *fields = msgspec.msgpack.decode(harness.store.serialize())
    assert (layout, len(fields)) == (2, 9)
    report(harness, REQUIRED, 1)
    assert msgspec.msgpack.decode(harness.store.serialize())[:-1] == [3, *fields]
