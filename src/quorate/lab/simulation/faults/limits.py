"""Validates the fault names, targets and amounts in a plan, which may have been edited by hand."""

from __future__ import annotations

import math
from collections.abc import Mapping
from types import MappingProxyType

from quorate.lab.simulation.faults import FAULTS, SHARDED_ONLY_FAULTS
from quorate.lab.simulation.faults.agents import KINDS
from quorate.lab.simulation.runtime.plan import Injection

UNTARGETED_FAULTS = frozenset(
    {"leader-churn", "add-member", "write-burst", "group-churn", "rollout", "consul-agents", *SHARDED_ONLY_FAULTS}
)
"""Faults that choose their own targets."""
MIN_INTERVAL_S = 0.001
"""A fault that repeats with an interval of zero would stop virtual time from advancing."""

AMOUNT_RANGES: Mapping[str, tuple[float, float]] = MappingProxyType(
    {
        "delay": (0.0, 10_000.0),
        "packet-loss": (0.0, 0.99),
        "connection-reset": (MIN_INTERVAL_S, 1_000.0),
        "split-reads": (0.0, 1.0),
        "message-loss": (0.0, 1.0),
        "duplication": (0.0, 1.0),
        "reordering": (0.0, 1.0),
        "partition-halves": (0.0, 1.0),
        "partition-isolation": (0.0, 1.0),
        "partition-one-way": (0.0, 1.0),
        "partition-flapping": (MIN_INTERVAL_S, 1_000.0),
        "partition-client": (0.0, 2.0),
        "power-loss-during-io": (0.0, 1_000_000.0),
        "power-loss-after-dir-change": (0.0, 1_000_000.0),
        "leader-churn": (0.0, 1_000.0),
        "slow-disk": (0.0, 100.0),
        "persistent-slow-disk": (0.0, 1.0),
        "hung-disk": (0.0, 100.0),
        "persistent-hung-disk": (0.0, 100.0),
        "full-disk": (0.0, 1e12),
        "corruption": (1.0, 1_000.0),
        "leader-transfer": (MIN_INTERVAL_S, 1_000.0),
        "group-churn": (MIN_INTERVAL_S, 1_000.0),
        **dict.fromkeys(SHARDED_ONLY_FAULTS, (MIN_INTERVAL_S, 1_000.0)),
        "rollout": (0.0, 1_000.0),
        "consul-agents": (0.0, len(KINDS) - 1),
        "add-member": (0.0, 1.0),
        "remove-member": (0.0, 1.0),
        "wipe": (0.0, 1.0),
        "crash-during-reconfig": (0.0, 1_000.0),
        "crash-during-read": (0.0, 1_000.0),
        "clock-skew": (0.0, 0.5),
        "clock-jump": (-1e10, 1e10),
    }
)
"""Minimum and maximum amount for each fault, much wider than the generated values. Other faults accept or ignore any
amount.
"""


def find_injection_error(injection: Injection) -> str:
    """Return why the injection is invalid regardless of its plan, or "" if it is valid."""
    if injection.fault not in FAULTS:
        return f"unknown fault {injection.fault!r}; expected one of: {', '.join(FAULTS)}"
    if not injection.target and injection.fault not in UNTARGETED_FAULTS:
        return f"{injection.fault} needs a target"
    minimum, maximum = AMOUNT_RANGES.get(injection.fault, (-math.inf, math.inf))
    if not minimum <= injection.amount <= maximum:
        return f"the amount of {injection.fault} is {injection.amount}; it must be from {minimum:g} to {maximum:g}"
    return ""
