"""The protocols of the laboratory. Each module connects the real code of a protocol and its checkers to a run."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate.lab.interactive.run import LabProtocol
from quorate.lab.interactive.systems.crdt import CRDT
from quorate.lab.interactive.systems.floodset import FLOODSET
from quorate.lab.interactive.systems.single_decree_paxos import PAXOS
from quorate.lab.interactive.systems.two_phase_commit import TWO_PHASE_COMMIT

PROTOCOLS: Final[Mapping[str, LabProtocol]] = MappingProxyType(
    {protocol.name: protocol for protocol in (PAXOS, FLOODSET, TWO_PHASE_COMMIT, CRDT)}
)
"""The protocols by name, in the order of the page's menu."""
