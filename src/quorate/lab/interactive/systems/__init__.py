"""The protocols of the laboratory. Each module connects the real code of a protocol and its checkers to a run."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate.lab.interactive.run import LabProtocol
from quorate.lab.interactive.systems.crdt import CRDT
from quorate.lab.interactive.systems.floodset import FLOODSET
from quorate.lab.interactive.systems.multi_paxos import MULTI_PAXOS
from quorate.lab.interactive.systems.raft import RAFT
from quorate.lab.interactive.systems.single_decree_paxos import PAXOS
from quorate.lab.interactive.systems.two_phase_commit import TWO_PHASE_COMMIT
from quorate.lab.interactive.systems.zab import ZAB

PROTOCOLS: Final[Mapping[str, LabProtocol]] = MappingProxyType(
    {protocol.name: protocol for protocol in (PAXOS, MULTI_PAXOS, RAFT, ZAB, FLOODSET, TWO_PHASE_COMMIT, CRDT)}
)
"""The protocols by name, in the order of the page's menu."""
