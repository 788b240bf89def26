"""Mutants that the simulator's liveness phase must find, and of the bugs that it has found."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_TESTS: Final = "tests/simulation/runner/test_liveness.py"

MUTANTS: Final = (
    Mutant(
        "silence_never_fails_a_node",
        "A healthy core serves its clients: they stay with a node that sends nothing",
        (Change("quorate.net.failover", "else node.silent_ticks + 1", "else 1"),),
        check=f"{_TESTS}::test_the_core_serves[etcd-silent-zone-5-1-80]",
    ),
    Mutant(
        "distant_follower_never_reads",
        "A follower with a leader serves reads: they expire before a slow link delivers the read index",
        (Change("quorate.consensus.common.base_follower", " + self.forwarded_reads.extension_ms", ""),),
        check="tests/components/client/test_failover.py::test_follower_far_from_the_quorum_serves_linearizable_reads",
    ),
    Mutant(
        "znode_watch_ends_with_its_connection",
        "A watch survives a failover: the read after an event is not repeated",
        (Change("quorate.client.zookeeper.tree_watch", "suppress(ConnectionLoss)", "suppress(KeyError)"),),
        check="tests/components/client/test_failover.py::test_znode_watch_survives_a_failover_between_an_event_and_its_read",
    ),
)
