"""The faults that the simulator can inject, with a registry of them by name.

Read `base.py` first, which defines the `Fault` interface. The `scenarios` package combines faults into scripted
sequences.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from quorate.lab.simulation.faults.agents import AgentFaults
from quorate.lab.simulation.faults.base import Fault, FaultContext
from quorate.lab.simulation.faults.client_burst import WriteBurst
from quorate.lab.simulation.faults.clocks import ClockDrift, ClockJump
from quorate.lab.simulation.faults.crashes import (
    Crash,
    CrashDuringRead,
    GracefulStop,
    Pause,
    PowerLoss,
    PowerLossDuringIo,
    Rollout,
)
from quorate.lab.simulation.faults.disks import (
    Corruption,
    FailingDisk,
    FullDisk,
    PersistentSlowDisk,
    PowerLossAfterDirChange,
    SlowDisk,
)
from quorate.lab.simulation.faults.groups import GroupChurn
from quorate.lab.simulation.faults.hung_disk import HungDisk, PersistentHungDisk
from quorate.lab.simulation.faults.leader_churn import LeaderChurn
from quorate.lab.simulation.faults.members import MEMBER_FAULTS
from quorate.lab.simulation.faults.network import (
    ConnectionReset,
    LinkDelay,
    MessageDuplication,
    MessageLoss,
    MessageReordering,
    PacketLoss,
    SplitReads,
)
from quorate.lab.simulation.faults.partitions import (
    BridgePartition,
    ClientPartition,
    FlappingPartition,
    IsolationPartition,
    OneWayPartition,
    TwoWayPartition,
)
from quorate.lab.simulation.faults.shards import SHARD_FAULTS
from quorate.lab.simulation.faults.snapshots import ForcedSnapshot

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

MEMBERSHIP_CHANGING_FAULTS = frozenset(
    {"add-member", "remove-member", "replace-member", "wipe", "corruption", "crash-during-reconfig", "group-churn"}
    | {"shard-recovery"}
)
"""Faults that request a membership change, or after which a node can only return as a new incarnation."""

RARE_PATH_ONLY_FAULTS = frozenset({"crash-during-read", "write-burst"})
"""Faults that have little effect on their own, and are generated only by `scenarios.rare_paths`."""

SHARDED_ONLY_FAULTS = tuple(fault.name for fault in SHARD_FAULTS)
"""Faults that are generated only for plans with several shards."""

OBJECTS_ONLY_FAULTS = (Rollout.name,)
"""Faults that are generated only for plans with the objects workload."""

__all__ = [
    "FAULTS",
    "MEMBERSHIP_CHANGING_FAULTS",
    "OBJECTS_ONLY_FAULTS",
    "RARE_PATH_ONLY_FAULTS",
    "SHARDED_ONLY_FAULTS",
    "Fault",
    "FaultContext",
]
