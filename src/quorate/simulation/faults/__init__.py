"""The faults that the simulator can inject, with a registry of them by name.

Read `base.py` first, which defines the `Fault` interface. The `scenarios` package combines faults into scripted
sequences.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from quorate.simulation.faults.agents import AgentFaults
from quorate.simulation.faults.base import Fault, FaultContext
from quorate.simulation.faults.client_burst import WriteBurst
from quorate.simulation.faults.clocks import ClockDrift, ClockJump
from quorate.simulation.faults.crashes import (
    Crash,
    CrashDuringRead,
    GracefulStop,
    Pause,
    PowerLoss,
    PowerLossDuringIo,
    Rollout,
)
from quorate.simulation.faults.disks import (
    Corruption,
    FailingDisk,
    FullDisk,
    PersistentSlowDisk,
    PowerLossAfterDirChange,
    SlowDisk,
)
from quorate.simulation.faults.groups import GroupChurn
from quorate.simulation.faults.hung_disk import HungDisk, PersistentHungDisk
from quorate.simulation.faults.leader_churn import LeaderChurn
from quorate.simulation.faults.members import MEMBER_FAULTS
from quorate.simulation.faults.network import (
    ConnectionReset,
    LinkDelay,
    MessageDuplication,
    MessageLoss,
    MessageReordering,
    PacketLoss,
    SplitReads,
)
from quorate.simulation.faults.partitions import (
    BridgePartition,
    ClientPartition,
    FlappingPartition,
    IsolationPartition,
    OneWayPartition,
    TwoWayPartition,
)
from quorate.simulation.faults.shards import SHARD_FAULTS
from quorate.simulation.faults.snapshots import ForcedSnapshot
from quorate.simulation.runtime.plan import Injection

_ALL: tuple[Fault, ...] = (
    LinkDelay(),
    PacketLoss(),
    ConnectionReset(),
    SplitReads(),
    MessageLoss(),
    MessageDuplication(),
    MessageReordering(),
    TwoWayPartition(),
    IsolationPartition(),
    OneWayPartition(),
    BridgePartition(),
    FlappingPartition(),
    ClientPartition(),
    Crash(),
    PowerLoss(),
    PowerLossDuringIo(),
    PowerLossAfterDirChange(),
    GracefulStop(),
    Pause(),
    LeaderChurn(),
    SlowDisk(),
    FullDisk(),
    FailingDisk(),
    HungDisk(),
    PersistentHungDisk(),
    Corruption(),
    ClockDrift(),
    ClockJump(),
    ForcedSnapshot(),
    *MEMBER_FAULTS,
    CrashDuringRead(),
    WriteBurst(),
    PersistentSlowDisk(),
    GroupChurn(),
    Rollout(),
    AgentFaults(),
    *SHARD_FAULTS,
)

FAULTS: Mapping[str, Fault] = MappingProxyType({fault.name: fault for fault in _ALL})


def find_injection_error(injection: Injection) -> str:
    """Return why the injection is invalid regardless of its plan, or "" if it is valid. Plans may be edited by hand."""
    if injection.fault not in FAULTS:
        return f"unknown fault {injection.fault!r}; expected one of: {', '.join(FAULTS)}"
    fault = FAULTS[injection.fault]
    if fault.needs_target and not injection.target:
        return f"{injection.fault} needs a target"
    minimum, maximum = fault.amount_range
    if not minimum <= injection.amount <= maximum:
        return f"the amount of {injection.fault} is {injection.amount}; it must be from {minimum:g} to {maximum:g}"
    return ""


__all__ = ["FAULTS", "Fault", "FaultContext", "find_injection_error"]
