"""Mutants of rollouts and rollbacks of object code."""

from __future__ import annotations

from typing import Final

from tests.mutation.campaign import RELEASES
from tests.mutation.mutant import Change, Check, Mutant

_REGISTRAR: Final = "quorate.services.objects.schemas.registrar"
_POLICY: Final = "quorate.services.objects.schemas.release_policy"
_REGISTRY: Final = "quorate.services.common.schema_registry"


def _mutant(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, service=RELEASES, check=check)


MUTANTS: Final = (
    _mutant(
        "old_code_drops_added_model_field",
        "A value arrives unchanged: a pydantic model ignores the fields that it does not know",
        Change("quorate.values.pydantic_json", 'sets_extra else "forbid"', 'sets_extra else "ignore"'),
        check="values",
    ),
    _mutant(
        "old_client_resets_added_field",
        "An old client never resets a field: the worker commits a call that replaces a value with the default",
        Change("quorate.objects.worker.omitted_fields", "in passed_on or is_reset", "in passed_on"),
        check="old clients",
    ),
    _mutant(
        "old_code_runs_changed_function",
        "The schemas decide where a request runs: a node hands it on only after its own code has failed",
        Change("quorate.services.objects.schemas.code_routes", "if len({*found.values()}) > 1", "if not found"),
        check="routing by schema",
    ),
    _mutant(
        "old_code_bypasses_access_rules",
        "The strictest access rules apply: each node applies only those of its own code",
        Change(_REGISTRAR, "first_release, schema.disabled", "first_release, ()"),
        check="access rules",
    ),
    _mutant(
        "rollback_loosens_access_rules",
        "Looser rules need a confirmation: they apply as soon as a rollback is complete",
        Change(_REGISTRY, "self.disabled if is_rollback else self.held", "() if is_rollback else self.held"),
        check="access rules",
    ),
    _mutant(
        "changed_result_strands_callback",
        "A pending callback gets its result: code is accepted whatever its functions return",
        Change("quorate.objects.model.schema", "after is None or after == before", "after is None or after != before"),
        check="callbacks",
    ),
    _mutant(
        "stale_member_rolls_cluster_back",
        "One node never rolls a cluster back: a node that starts with an earlier schema registers it again",
        Change(_POLICY, "else ReleaseAction.CHECK", "else ReleaseAction.REGISTER"),
        check="stale code",
    ),
    _mutant(
        "removed_canary_blocks_old_code",
        "Old code takes over when the newer code has left: it does so only if it has all methods and fields of that",
        Change(
            _POLICY,
            "can_take_over and not has_successor:",
            "can_take_over and not (has_successor or own.has_conflicts):",
        ),
        check="blocked deployment",
    ),
    _mutant(
        "corrected_release_is_superseded",
        "A corrected release deploys without a command: only its schema identifies a release",
        Change("quorate.objects.model.schema", "_hash((self.digest, source_digest))", "_hash(self.digest)"),
        check="blocked deployment",
    ),
)
