"""All faults by name, and how a run's faults are drawn from its seed."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from quorate.simulation.faults.base import Fault, Setting
from quorate.simulation.faults.client_burst import Hurry
from quorate.simulation.faults.clocks import ClockJump, ClockSkew
from quorate.simulation.faults.crashes import Crash, CrashAmidRead, Pause, PowerLoss, PowerLossInOperation, Stop
from quorate.simulation.faults.disks import (
    Corruption,
    FailingDisk,
    FullDisk,
    LastingSlowDisk,
    PowerLossAmidNames,
    SlowDisk,
)
from quorate.simulation.faults.leader_churn import Coup
from quorate.simulation.faults.members import MEMBER_FAULTS
from quorate.simulation.faults.network import Delay, Duplication, Loss, MessageLoss, Reordering, Resets, SplitReads
from quorate.simulation.faults.partitions import Bridge, ClientCut, Flapping, Halves, Isolation, OneWay
from quorate.simulation.faults.snapshots import Snapshot

_ALL: tuple[Fault, ...] = (
    Delay(),
    Loss(),
    Resets(),
    SplitReads(),
    MessageLoss(),
    Duplication(),
    Reordering(),
    Halves(),
    Isolation(),
    OneWay(),
    Bridge(),
    Flapping(),
    ClientCut(),
    Crash(),
    PowerLoss(),
    PowerLossInOperation(),
    PowerLossAmidNames(),
    Stop(),
    Pause(),
    Coup(),
    SlowDisk(),
    FullDisk(),
    FailingDisk(),
    Corruption(),
    ClockSkew(),
    ClockJump(),
    Snapshot(),
    *MEMBER_FAULTS,
    CrashAmidRead(),
    Hurry(),
    LastingSlowDisk(),
)

FAULTS: Mapping[str, Fault] = MappingProxyType({fault.name: fault for fault in _ALL})

CHANGES_OF_MEMBERS = frozenset(
    {"add-member", "remove-member", "replace-member", "wipe", "corruption", "crash-during-reconfig"}
)
"""Those that ask for other members, or after which a node can only come back as another one."""

ACCIDENTAL = frozenset({"crash-during-read", "write-burst"})
"""Those that are drawn in `accidents` alone: by themselves they do little."""

__all__ = ["ACCIDENTAL", "CHANGES_OF_MEMBERS", "FAULTS", "Fault", "Setting"]
