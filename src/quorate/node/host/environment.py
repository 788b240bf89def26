"""Bundles the disk, clocks and randomness that a node depends on, and the resource limits of its process.

Injecting them lets the same node code run in production and in the simulator.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from quorate.net.server.connection_budget import ConnectionBudget
from quorate.storage.disk.api import Disk


@dataclass(frozen=True, slots=True)
class ApplyLimits:
    """Limits how much of a log entry is applied to a store before yielding to the event loop."""

    batch_size: int = 64
    """The maximum number of commands passed to a store per call. It must be the same on every node, so that all stores
    see the same calls.
    """
    time_budget_s: float = 0.01
    """After this many seconds, the rest of the entry is applied in the next event loop iteration, so that heartbeats
    and other groups can run.
    """


@dataclass(frozen=True, slots=True)
class NodeEnvironment:
    """The disk, clocks and random generator that a node uses, either real or simulated."""

    disk: Disk
    wall_ms: Callable[[], int]
    """Unix time in milliseconds."""
    clock: Callable[[], float]
    """A monotonic clock in seconds for measuring durations. Unlike the event loop's clock, which drives all timers, it
    also advances within a loop iteration.
    """
    random: Random
    """Must be cryptographically secure in production, because it generates session passwords."""
    process_id: int = 0
    """Reported in the status. It is 0 for a simulated node, which has no process metrics."""
    monitor_loop_lag: bool = True
    """Whether to measure event loop lag. A simulated loop stalls only when a stall is injected."""
    apply_limits: ApplyLimits = ApplyLimits()
    owns_loop: bool = False
    """Whether the event loop runs nothing but this node. If so, the node installs its own exception handler."""
    memory_limit_bytes: int | None = None
    """The memory that the process may use, or None if the node does not have the process to itself."""
    connections: ConnectionBudget | None = None
    """The client connections that the open file limit allows, or None if the node does not manage that limit."""
    on_lost_history: Callable[[str], None] = lambda report: None
    """Receives each report of lost or conflicting history, so that the simulator can reject a false one."""
