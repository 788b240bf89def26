"""Exercise: a Paxos acceptor.

Real proposers and learners use your acceptor. They must choose a value, and never two different ones.
Messages can be lost, late or duplicated, and nodes can crash. The code below is wrong. To see why, run:

    quorate exercise check paxos_acceptor.py
"""

from typing import Any

EXERCISE = "paxos-acceptor"

Ballot = tuple[int, int]  # (round, proposer). Compare ballots with < and >. Every real one is above (0, 0).
Proposal = tuple[Ballot, str]  # (ballot, value)


class Acceptor:
    def __init__(self, disk: dict[str, Any]) -> None:
        """Start or restart. Only the contents of `disk` survive a crash. They are saved whenever a method returns."""
        self.disk = disk
        self.disk.setdefault("accepted", None)
        self.promised = (0, 0)

    def on_prepare(self, ballot: Ballot) -> tuple[bool, Proposal | None]:
        """Phase 1. Return whether you promise to accept no lower ballot, and the accepted proposal to report."""
        if ballot < self.promised:
            return False, None
        self.promised = ballot
        return True, self.disk["accepted"]

    def on_accept(self, ballot: Ballot, value: str) -> bool:
        """Phase 2. Return whether you accept the proposal. It is chosen once a majority has accepted it."""
        if ballot < self.promised:
            return False
        self.promised = ballot
        # If every acceptor keeps the largest value, they all end up with the same one.
        if self.disk["accepted"] is None or value >= self.disk["accepted"][1]:
            self.disk["accepted"] = (ballot, value)
        return True
