"""Tests for plan files. Users may edit them by hand, so errors must name the invalid field."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from quorate.simulation.faults import find_injection_error
from quorate.simulation.runner.run import PlanOptions, generate_plan
from quorate.simulation.runtime.plan import Injection, Plan, find_plan_error, read_plan, write_plan

VALID_PLAN: dict[str, object] = {"seed": 3, "clients": 5, "injections": [{"fault": "crash", "at_s": 2, "for_s": 1}]}


def read(tmp_path: Path, text: str) -> Plan:
    file = tmp_path / "plan.json"
    file.write_text(text)
    return read_plan(file)


@pytest.mark.parametrize(
    ("changes", "expected_error"),
    [
        ({"protocol": "telepathy"}, "protocol: unknown protocol 'telepathy': expected raft"),
        ({"nodes": 101}, "nodes is 101; it must be from 1 to 9, or to 100 with shards"),
        ({"nodes": 10}, "nodes is 10, which includes data nodes; they need the objects service and at least 2 shards"),
        ({"core_nodes": 4}, "core_nodes is 4; it must be from 1 to 3"),
        ({"clients": 0}, "clients is 0; it must be from 1 to 250"),
        ({"clients": 251}, "clients is 251"),
        ({"operations_per_s": 0}, "operations_per_s is 0.0; it must be more than 0, and at most 100000"),
        ({"operations_per_s": -1}, "operations_per_s is -1.0"),
        ({"duration_s": 0}, "duration_s is 0.0; it must be more than 0, and at most 1000000"),
        ({"duration_s": 1e300}, "duration_s is 1e+300"),
        ({"max_operations": 0}, "max_operations is 0; it must be at least 1"),
        ({"client_numbers": [4, 5]}, "client_numbers contains 5; with 5 clients, numbers must be from 0 to 4"),
        ({"client_numbers": [-1]}, "client_numbers contains -1"),
        ({"client_numbers": [1, 1]}, "client_numbers contains a duplicate"),
    ],
)
def test_invalid_plan_field_is_reported(tmp_path: Path, changes: dict[str, object], expected_error: str) -> None:
    assert find_plan_error(read(tmp_path, json.dumps(VALID_PLAN))) == ""
    assert find_plan_error(read(tmp_path, json.dumps(VALID_PLAN | changes))).startswith(expected_error)


@pytest.mark.parametrize(
    ("changes", "expected_error"),
    [
        ({"at_s": -2}, "at_s is -2.0; it must be from 0 to 1000000"),
        ({"at_s": 1e300}, "at_s is 1e+300"),
        ({"for_s": -2}, "for_s is -2.0"),
        ({"target": "3"}, "target '3': there is no node 3; nodes are numbered from 0 to 2"),
        (
            {"target": "leader,client-5"},
            "target 'leader,client-5': there is no client-5; clients are numbered from 0 to 4",
        ),
        ({"target": "client-x"}, "target 'client-x' contains 'client-x'; a target is a comma-separated list"),
        ({"target": "0,,1"}, "target '0,,1' contains ''"),
        ({"target": "-1"}, "target '-1' contains '-1'"),
        ({"target": "٣"}, "target '٣' contains"),
    ],
)
def test_invalid_injection_field_is_reported(tmp_path: Path, changes: dict[str, object], expected_error: str) -> None:
    injection = {"fault": "crash", "at_s": 2, "for_s": 1, "target": "all,leader,follower,majority,2,client-4"}
    read_back = [
        read(tmp_path, json.dumps(VALID_PLAN | {"injections": [candidate]}))
        for candidate in (injection, injection | changes)
    ]
    assert find_plan_error(read_back[0]) == ""
    assert find_plan_error(read_back[1]).startswith(f"injections[0] (crash): {expected_error}")


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_non_finite_numbers_are_reported(value: float) -> None:
    assert find_plan_error(Plan(seed=1, operations_per_s=value))
    assert find_plan_error(Plan(seed=1, duration_s=value))
    for injection in (
        Injection("crash", value, 1.0),
        Injection("crash", 1.0, value),
        Injection("x", 1.0, 1.0, "", value),
    ):
        assert find_plan_error(Plan(seed=1, injections=(injection,)))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "[" * 100_000,
        '{"seed": "3"}',
        '{"seed": 3, "dration_s": 5}',
        '{"seed": 3, "injections": [{"fault": "crash", "at_s": 2, "for_s": 1, "targt": "0"}]}',
    ],
)
def test_malformed_plan_file_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid simulator plan"):
        read(tmp_path, text)


def test_non_utf8_plan_file_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    for content in (bytes(range(256)), b'{"seed": 1, "protocol": "\xff"}'):
        file.write_bytes(content)
        with pytest.raises(OSError, match="is not valid UTF-8"):
            read_plan(file)


@pytest.mark.parametrize(
    ("injection", "expected_error"),
    [
        (Injection("flood", 1.0, 1.0, "0"), "unknown fault 'flood'; expected one of: delay, "),
        (Injection("crash", 1.0, 1.0), "crash needs a target"),
        (
            Injection("connection-reset", 1.0, 1.0, "all", 0.0),
            "the amount of connection-reset is 0.0; it must be from 0.001 to 1000",
        ),
        (Injection("message-loss", 1.0, 1.0, "all", 5.0), "the amount of message-loss is 5.0; it must be from 0 to 1"),
        (Injection("clock-jump", 1.0, 1.0, "0", 1e300), "the amount of clock-jump is 1e+300"),
    ],
)
def test_invalid_fault_name_target_or_amount_is_reported(injection: Injection, expected_error: str) -> None:
    assert find_injection_error(injection).startswith(expected_error)


def test_generated_plans_are_valid_and_round_trip(tmp_path: Path) -> None:
    for nodes in (1, 2, 3, 5):
        for seed in range(60):
            plan = generate_plan(seed, PlanOptions(nodes=nodes))
            assert find_plan_error(plan) == ""
            assert not list(filter(None, map(find_injection_error, plan.injections)))
    write_plan(plan, tmp_path / "plan.json")
    assert read_plan(tmp_path / "plan.json") == plan
