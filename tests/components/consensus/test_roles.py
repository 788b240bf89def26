"""Tests that each of the three protocols implements all abstract methods of the shared base classes.

The base classes do not derive from `abc.ABC`, because that makes `isinstance` slow and a replica checks its role at
every step. Without these tests, a missing method would only be noticed when it is called.
"""

from __future__ import annotations

import pytest

from quorate.consensus.common.pre_vote import PreVoteReplica
from quorate.consensus.paxos.candidate import Candidate as PaxosCandidate
from quorate.consensus.paxos.follower import Follower as PaxosFollower
from quorate.consensus.paxos.leader import Leader as PaxosLeader
from quorate.consensus.paxos.replica import PaxosReplica
from quorate.consensus.paxos.state import PaxosState
from quorate.consensus.raft.candidate import Candidate as RaftCandidate
from quorate.consensus.raft.follower import Follower as RaftFollower
from quorate.consensus.raft.leader import Leader as RaftLeader
from quorate.consensus.raft.replica import RaftReplica
from quorate.consensus.raft.state import RaftState
from quorate.consensus.zab.follower import Follower as ZabFollower
from quorate.consensus.zab.leader import Leader as ZabLeader
from quorate.consensus.zab.replica import ZabReplica
from quorate.consensus.zab.state import ZabState

RAFT = (RaftReplica, RaftState, RaftFollower, RaftCandidate, RaftLeader)
PAXOS = (PaxosReplica, PaxosState, PaxosFollower, PaxosCandidate, PaxosLeader)
ZAB = (ZabReplica, ZabState, ZabFollower, ZabLeader)


def abstract_methods(role_class: type) -> list[str]:
    return [name for name in dir(role_class) if getattr(getattr(role_class, name), "__isabstractmethod__", False)]


@pytest.mark.parametrize(
    "role_class", [*RAFT, *PAXOS, *ZAB], ids=lambda role_class: f"{role_class.__module__}.{role_class.__name__}"
)
def test_protocol_class_implements_all_abstract_methods(role_class: type) -> None:
    assert abstract_methods(role_class) == []


def test_unimplemented_abstract_methods_are_detected() -> None:
    assert "_become_leader" in abstract_methods(PreVoteReplica) and "_receive" in abstract_methods(PreVoteReplica)
