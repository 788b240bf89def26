"""Maps protocol names to the Raft, Multi-Paxos and ZAB implementations.

Every service can run on any of them.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from quorate.consensus.api.replica import ConsensusProtocol
from quorate.consensus.paxos import PROTOCOL as PAXOS
from quorate.consensus.raft import PROTOCOL as RAFT
from quorate.consensus.zab import PROTOCOL as ZAB

PROTOCOLS: Mapping[str, ConsensusProtocol] = MappingProxyType(
    {protocol.name: protocol for protocol in (RAFT, PAXOS, ZAB)}
)
