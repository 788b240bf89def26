"""Tests the decisions of `release_policy` for node 0. A release is named after its schema: a1 and a2 have schema a."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.services.common.schema_registry import RunSchema, SchemaRecord, SchemaRegistry
from quorate.services.objects.schemas.release_policy import CodeState, LocalRelease, plan_release, state_after_catch_up

FIRST = "0=a1 1=a1 2=a1"
SECOND = f"{FIRST} 0=b1 1=b1 2=b1"
ROLLED_BACK = f"{SECOND} operator=a1 {FIRST}"


def registry_after(history: str) -> SchemaRegistry:
    """Apply steps such as `1=a1`, in which node 1 runs a1, and `1=`, in which it stops. Schema b forbids reads."""
    registry = SchemaRegistry()
    for node, release in (step.split("=") for step in history.split()):
        digest, record = release[:1], None
        if number := registry.releases.get(release):
            record = registry.records[number - 1] if number < len(registry.records) else None
        elif not registry.is_last(digest):
            record = SchemaRecord(digest, "", release, (("stock", "read"),) if digest == "b" else ())
        registry = registry.with_change(1, RunSchema(None if node == "operator" else int(node), release, record))
    return registry


def plan(registry: SchemaRegistry, release: str, state: str, *, has_conflicts: bool = False) -> str:
    after, action, number = plan_release(
        registry, LocalRelease(0, release, release[0], has_conflicts), CodeState[state]
    )
    return f"{after.name} {action.name} {number}"


CASES = {
    "first node": ("", "a1", "PENDING", "PENDING REGISTER 0"),
    "second node": ("1=a1", "a1", "PENDING", "RUN JOIN 1"),
    "restart": (FIRST, "a1", "PENDING", "RESUME CATCH_UP 1"),
    "steady state": (FIRST, "a1", "RUN", "RUN NONE 1"),
    "new bodies": (FIRST, "a2", "PENDING", "RUN JOIN 1"),
    "old bodies": (f"{FIRST} 0=a2 1=a2 2=a2", "a1", "PENDING", "RESUME CATCH_UP 1"),
    "new schema": (FIRST, "b1", "PENDING", "PENDING REGISTER 0"),
    "refused code is checked again": ("1=a1", "b1", "REFUSE", "REFUSE REGISTER 0"),
    "not reached by the rollout": (f"{FIRST} 2=b1", "a1", "RUN", "RUN NONE 1"),
    "missed the rollout": (f"{FIRST} 1=b1 2=b1", "a1", "FORWARD", "FORWARD NONE 0"),
    "overtaken before joining": ("1=a1 2=b1", "a1", "RUN", "PENDING CHECK 0"),
    "stale image": (SECOND, "a1", "PENDING", "PENDING CHECK 0"),
    "stale image with later bodies": (f"{FIRST} 1=a2 {SECOND}", "a2", "PENDING", "PENDING CHECK 0"),
    "one newer member is left": (f"{SECOND} 0= 1=", "a1", "FORWARD", "FORWARD NONE 0"),
    "no newer member is left": (f"{SECOND} 0= 1= 2=", "a1", "FORWARD", "FORWARD TAKE_OVER 0"),
    "refused code never takes over": (f"{SECOND} 0= 1= 2=", "a1", "REFUSE", "REFUSE REGISTER 0"),
    "canary has left": (f"{FIRST} 2=b1 2=", "a1", "RUN", "RUN TAKE_OVER 1"),
    "canary returns": (f"{FIRST} 2=b1 2=a1", "b1", "PENDING", "PENDING REGISTER 0"),
    "ordered rollback": (f"{SECOND} 0= operator=a1", "a1", "FORWARD", "RUN JOIN 3"),
    "rollback covers later bodies": (f"{FIRST} 1=a2 {SECOND} operator=a1", "a2", "PENDING", "RUN JOIN 3"),
    "rollback awaits its code": (f"{SECOND} operator=a1", "b1", "RUN", "RUN NONE 2"),
    "faulty release": (ROLLED_BACK, "b1", "PENDING", "PENDING CHECK 0"),
    "corrected release": (ROLLED_BACK, "b2", "PENDING", "PENDING REGISTER 0"),
    "corrected release during the rollback": (f"{SECOND} operator=a1", "b2", "PENDING", "PENDING REGISTER 0"),
    "faulty release after its correction": (f"{ROLLED_BACK} 0=b2 1=b2", "b1", "PENDING", "PENDING CHECK 0"),
    "new release with an earlier schema": (SECOND, "a2", "PENDING", "PENDING REGISTER 0"),
    "stale image after that": (f"{SECOND} 1=a2 2=a2 0=a2", "b1", "PENDING", "PENDING CHECK 0"),
}


@pytest.mark.parametrize(("history", "release", "state", "expected"), CASES.values(), ids=CASES)
def test_plan(history: str, release: str, state: str, expected: str) -> None:
    assert plan(registry_after(history), release, state) == expected


@pytest.mark.parametrize(("history", "expected"), [("1=a1", "PENDING REGISTER 0"), (FIRST, "RUN NONE 1")])
def test_only_a_recorded_member_runs_despite_conflicts(history: str, expected: str) -> None:
    assert plan(registry_after(history), "a1", "RUN", has_conflicts=True) == expected


def test_stranded_parts_are_checked_again() -> None:
    registry = registry_after(ROLLED_BACK).with_change(1, RunSchema(0, "a1", stranded=(SchemaPart(2, "stock"),)))
    assert plan(registry, "a1", "RUN") == "RUN RETIRE_STRANDED 3"


@pytest.mark.parametrize(
    ("history", "expected"), [("0=a1", "RUN"), (f"{FIRST} 1=b1", "RUN"), (f"{FIRST} 1=b1 2=b1", "FORWARD")]
)
def test_state_after_catch_up(history: str, expected: str) -> None:
    assert state_after_catch_up(registry_after(history), 0).name == expected


def test_only_a_return_to_an_older_schema_holds_the_stricter_rules() -> None:
    assert registry_after(f"{SECOND} {FIRST}").disabled
    assert registry_after(f"{SECOND} 0=a2 1=a2 2=a2").disabled
    assert registry_after("0=b1 0=a1 0=b2 0=a2").disabled
    assert not registry_after(f"{SECOND} 0=c1 1=c1 2=c1").disabled
