"""Exercise: a participant in two-phase commit.

A real coordinator runs transactions on your participants. Each transaction must commit everywhere or nowhere, and must
commit if nothing goes wrong. Messages can be lost, late or duplicated, and nodes can crash.
The code below is wrong. To see why, run:

    quorate exercise check two_phase_participant.py
"""

EXERCISE = "two-phase-participant"


class Participant:
    def __init__(self, disk: dict[str, str]) -> None:
        """Start or restart. Only the contents of `disk` survive a crash. They are saved whenever a method returns."""
        self.disk = disk

    def state(self, transaction: str) -> str:
        """Return "unknown", "prepared", "committed" or "aborted". The node locks, applies or discards accordingly."""
        return self.disk.get(transaction, "unknown")

    def on_prepare(self, transaction: str, can_commit: bool) -> bool:
        """Return your vote. `can_commit` is False if this node cannot do its part, such as overdrawing an account."""
        if self.state(transaction) == "unknown":
            self.disk[transaction] = "prepared" if can_commit else "aborted"
        return self.state(transaction) != "aborted"

    def on_decision(self, transaction: str, commit: bool) -> None:
        """Handle a decision from the coordinator, or from a participant that this node has asked."""
        self.disk[transaction] = "committed" if commit else "aborted"

    def on_timeout(self, transaction: str) -> None:
        """Handle a long wait for the decision. If the transaction stays prepared, the node asks all others about it."""
        # The coordinator has probably crashed, and locks must not be held forever.
        self.disk[transaction] = "aborted"

    def on_inquiry(self, transaction: str) -> bool | None:
        """Answer a participant that asks for the decision: True to commit, False to abort, or None to stay silent."""
        if self.state(transaction) == "prepared":
            return None
        return self.state(transaction) == "committed"
