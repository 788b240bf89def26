"""Runs the default simulation campaigns for the mutation tests.

There is one campaign for each combination of protocol and service, such as "zab/zookeeper", and one for two-phase
commit. A deterministic test is a campaign with a single seed. The modules of a campaign are imported lazily, because
the mutant must be applied first.
"""

from __future__ import annotations

import re
import traceback
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from tests.mutation.mutant import is_test

if TYPE_CHECKING:
    from quorate.simulation.runtime.violation import Violation

SHOP_CAMPAIGN: Final = "two_phase_commit/shop"
"""The campaign that runs `tests.support.two_phase_commit.shop`."""
SHARDED_OBJECTS: Final = "sharded-objects"
"""In place of a service's name, it selects the objects service with three to six shards on three to five nodes."""
SHARDED_DURATION_S: Final = 15.0
EVENTUAL: Final = "eventual"
"""This workload runs with one to four shards on three to five nodes, as in `make campaigns`, but shorter."""
EVENTUAL_DURATION_S: Final = 20.0
EVENTUAL_OPERATIONS_PER_S: Final = 50.0
RELEASES: Final = "releases"
TWOPHASE: Final = "twophase"
"""These two workloads also run with the options of `make campaigns`."""
JOBS: Final = "jobs"
"""So does this one, but shorter."""
MAX_TEXT_CHARS = 4000
"""Maximum length of a finding's text, which the worker sends to the runner in a single line."""
BROKEN_CODE: Final = re.compile(r"\b(?:Name|UnboundLocal|Type|Attribute|Import|ModuleNotFound)Error(?=[:(])")
"""Matches the exceptions of a mutant that no longer fits the code around it. They never count as a check."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A failure detected while running one seed."""

    seed: int
    check: str
    text: str


def load(campaign: str) -> None:
    """Import the modules that `campaign` needs, so that an import error is not mistaken for a finding."""
    if campaign == SHOP_CAMPAIGN:
        import tests.support.two_phase_commit.shop  # noqa: F401
    elif not is_test(campaign):
        import quorate.simulation.runner.run  # noqa: F401


def run(campaign: str, seed: int, duration_s: float | None) -> Finding | None:
    """Run one seed of a campaign and return its finding, or `None` if it passes."""
    if is_test(campaign):
        from tests.mutation.single_test import run_test

        failure = run_test(campaign)
        return None if failure is None else to_finding(seed, campaign, failure)

    from quorate.simulation.runtime.violation import Violation

    try:
        violation = _run_shop(seed) if campaign == SHOP_CAMPAIGN else _simulate(campaign, seed, duration_s)
    except Violation as raised:
        violation = raised
    except Exception as error:
        # Most of these are failed assertions in the code under test.
        return to_finding(seed, f"error {type(error).__name__}", error)
    return None if violation is None else to_finding(seed, violation.check, violation)


def to_finding(seed: int, check: str, error: BaseException) -> Finding:
    """Attribute a failure to `check`, unless broken code caused it.

    Checks such as "node failed" report any exception, either as their cause or only in their text.
    """
    if broken := BROKEN_CODE.search("".join(traceback.format_exception(error))):
        check = f"error {broken[0]}"
    return Finding(seed, check, str(error).removeprefix(f"{check}: ")[:MAX_TEXT_CHARS])


def _simulate(campaign: str, seed: int, duration_s: float | None) -> Violation | None:
    from quorate.simulation.runner.run import PlanOptions, generate_plan, run
    from quorate.simulation.runtime.plan import choose_size

    protocol, service = campaign.split("/")
    options = PlanOptions(protocol=protocol, service=service)
    if service == SHARDED_OBJECTS:
        nodes, shards = choose_size(seed, range(3, 6), range(3, 7))
        options = replace(options, service="objects", nodes=nodes, shards=shards, duration_s=SHARDED_DURATION_S)
    elif service == EVENTUAL:
        nodes, shards = choose_size(seed, range(3, 6), range(1, 5))
        options = replace(options, nodes=nodes, shards=shards, duration_s=EVENTUAL_DURATION_S)
        options = replace(options, operations_per_s=EVENTUAL_OPERATIONS_PER_S)
    elif service == RELEASES:
        nodes, shards = choose_size(seed, range(3, 6), range(1, 4))
        options = replace(options, nodes=nodes, shards=shards, clients=4, operations_per_s=20.0, duration_s=25.0)
    elif service == TWOPHASE:
        options = replace(options, clients=4, operations_per_s=14.0, duration_s=21.0)
    elif service == JOBS:
        options = replace(options, clients=3, operations_per_s=20.0, duration_s=10.0, liveness=False)
    if duration_s is not None:
        options = replace(options, duration_s=duration_s)
    return run(generate_plan(seed, options)).violation


def _run_shop(seed: int) -> Violation | None:
    from tests.support.two_phase_commit import shop

    shop.run(seed)
    return None
