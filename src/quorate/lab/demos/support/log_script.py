"""Scripts a demo of Raft, Multi-Paxos or ZAB."""

from __future__ import annotations

from typing import Final

from quorate.consensus.api.replica import Role
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.run import Rule
from quorate.lab.interactive.systems.replica_step import label_entry
from quorate.lab.interactive.systems.replicated_log import ReplicatedLog


class LogScript(Script):
    """A scripted run of a replicated log, in which `rule` is switched off if the run is `broken`."""

    def __init__(self, protocol: str, nodes: int, rule: Rule, broken: bool) -> None:
        super().__init__(protocol, nodes, [rule.name] if broken else [])
        assert isinstance(self.run.system, ReplicatedLog)
        self.system: Final = self.run.system

    def leaders(self) -> list[int]:
        """Return the running nodes that consider themselves the leader."""
        running = [node for node in self.run.nodes if node not in self.run.crashed]
        return [node for node in running if self.system.processes[node].status.role is Role.LEADER]

    def elect(self, node: int) -> None:
        """Let a node time out until it wins, and stop before its first messages as the leader arrive."""
        while node not in self.leaders() and self.run.violation is None:
            self.do(f"timeout:{node}")
            self.settle(until=lambda: node in self.leaders())

    def entry_at(self, node: int, index: int) -> str:
        return label_entry(self.system.processes[node].log.entries[index])

    def applied(self, node: int) -> str:
        """Return the values that a node has applied, separated by commas."""
        return ", ".join(self.system.processes[node].applied_values)
