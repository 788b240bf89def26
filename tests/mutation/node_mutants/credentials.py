"""Mutants of the credential rule, and of the cluster group's record of credentials."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_RULE: Final = "quorate.node.security.credential_rule"
_RECORD: Final = "quorate.services.membership.credentials"
_TESTS: Final = "tests/simulation/faults/test_credentials.py"
_MISTAKES: Final = f"{_TESTS}::test_mistakes_do_not_open_a_protected_cluster"
_DISAGREEMENT: Final = f"{_TESTS}::test_new_cluster_whose_members_disagree_is_not_half_open"
_ROLLOUT: Final = f"{_TESTS}::test_rolling_addition_and_removal_cause_no_outage"

MUTANTS: Final = (
    Mutant(
        "credential_ignored_without_quorum",
        "A protected cluster stays protected: a node ignores its stored record until it has caught up",
        (Change(_RULE, "state.with_required(report.required)", "CredentialState()"),),
        check=_MISTAKES,
    ),
    Mutant(
        "credential_cleared_by_one_member",
        "A protected cluster stays protected: one member that calls a credential optional ends the requirement",
        (Change(_RECORD, "not all(name in vote.optional", "not any(name in vote.optional"),),
        check=_MISTAKES,
    ),
    Mutant(
        "credential_required_by_one_member",
        "Adding a credential causes no outage: the cluster requires it as soon as one member does",
        (Change(_RECORD, "all(name in vote.required", "any(name in vote.required"),),
        check=_ROLLOUT,
    ),
    Mutant(
        "restart_forgets_unchecked_credentials",
        "Adding a credential causes no outage: a restarted node forgets that it has served without it",
        (Change(_RULE, "self._unchecked = frozenset(report.unchecked)", "pass"),),
        check=_ROLLOUT,
    ),
    Mutant(
        "credential_unchecked_before_all_are_heard",
        "A new cluster does not stay half open: a node exempts itself while a founder's settings are unknown",
        (Change(_RULE, "map(self._members.require_member, silent)", "map(self._members.require_member, ())"),),
        check=_DISAGREEMENT,
    ),
    Mutant(
        "credential_unchecked_before_cluster_forms",
        "A new cluster does not stay half open: a node exempts itself while its list of members is empty",
        (Change(_RULE, " and bool(self._members.members)", ""),),
        check=_DISAGREEMENT,
    ),
    Mutant(
        "joining_node_ignores_stored_acls",
        "The admin listener bypasses no ACL: a new member leaves it open until it has caught up",
        (Change(_RULE, "services.update(self._stated_services)", "pass"),),
        check=f"{_TESTS}::test_stored_acl_keeps_every_admin_listener_closed",
    ),
)
