"""CRDT replication in the laboratory. Every node holds a replica of one `crdt.Set`, and accepts writes.

A write adds its value, or removes it if the node already has it. As on a server, a change is sent only when it is
durable. Anti-entropy is simpler than a server's: it compares one hash of the whole state instead of a Merkle tree.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import count, cycle
from typing import Final

from quorate import crdt
from quorate.crdt.context import context_of
from quorate.crdt.entries import Element
from quorate.lab.interactive.checkers import ConvergenceChecker
from quorate.lab.interactive.run import LabProtocol, Rule, Run, System, Write
from quorate.player.frames import ContentView, EntryView, StateView
from quorate.player.text import Text

ANTI_ENTROPY_INTERVAL_MS: Final = (150, 250)

REMEMBER_REMOVALS: Final = Rule(
    "remember-removals", Text("A replica uses its causal context to tell a removed element from a new one."), "crdts"
)


@dataclass(frozen=True)
class _Changes:
    """A delta or a full state, on a disk or in a message."""

    state: crdt.State
    updates: frozenset[int]
    """The checker's numbers of the updates in `state`."""

    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(self.state.to_bytes()).digest()


@dataclass(slots=True)
class _Process:
    """The memory of a running node."""

    replica: crdt.Replica[crdt.Set[str]]
    updates: frozenset[int]
    deadline_ms: int


class ReplicatedSet(System):
    """Runs the production replicas. A message is either `_Changes`, or the digest with which anti-entropy begins."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.processes: Final[dict[int, _Process]] = {}
        self._disks = dict.fromkeys(run.nodes, _Changes(crdt.State(), frozenset()))
        self._peers = {node: cycle(run.nodes[node:] + run.nodes[: node - 1]) for node in run.nodes}
        self._write_numbers = count()
        self._checker = ConvergenceChecker()

    def start(self, node: int) -> None:
        disk = self._disks[node]
        self.processes[node] = _Process(_load_replica(node, disk.state), disk.updates, self._next_deadline_ms(node))

    def crash(self, node: int) -> None:
        del self.processes[node]

    def write(self, node: int | None, write: Write) -> Text:
        if not self.processes:
            return Text("All nodes are down, so the write fails.")
        node = node or sorted(self.processes)[next(self._write_numbers) % len(self.processes)]
        process, value = self.processes[node], write.value
        if is_removal := value in process.replica.data:
            process.replica.data.discard(value)
            sentence = Text("Node {node} already has {value}, so this write removes it.", node=node, value=value)
        else:
            process.replica.data.add(value)
            sentence = Text("Node {node} adds {value} to its set, without asking another node.", node=node, value=value)
        self.run.note(
            node, "note", Text("removes {value}", value=value) if is_removal else Text("adds {value}", value=value)
        )
        update = self._checker.on_update(process.updates, value, is_removal)
        process.updates |= {update}
        delta = _Changes(process.replica.take_delta(), frozenset({update}))
        saved = _Changes(process.replica.state(), process.updates)
        self.run.persist(node, partial(self._on_write_durable, node, saved, delta, write))
        return sentence

    def _on_write_durable(self, node: int, saved: _Changes, delta: _Changes, write: Write) -> Text:
        self._disks[node] = saved
        self.run.on_committed(write)
        label = f"Delta {'+' if delta.state._entries else '-'}{write.value}"
        for peer in self.run.nodes:
            if peer != node:
                self.run.send(node, peer, delta, label, "request")
        return Text(
            "Node {node} has the write on disk, so it responds to the client and broadcasts the delta.", node=node
        )

    def receive(self, node: int, sender: int, message: _Changes | bytes) -> Text:
        if isinstance(message, _Changes):
            return self._merge(node, sender, message)
        disk = self._disks[node]
        if message == disk.digest:
            return Text(
                "Node {node} has the same hash as node {sender}, so there is nothing to repair.",
                node=node,
                sender=sender,
            )
        self.run.send(node, sender, disk, f"State {_format_elements(disk.state)}", "response")
        return Text(
            "Node {node} has a different hash, so it sends its state to node {sender}.", node=node, sender=sender
        )

    def _merge(self, node: int, sender: int, changes: _Changes) -> Text:
        process = self.processes[node]
        before = process.replica.state()
        if REMEMBER_REMOVALS.name in self.run.rules_off:
            entries = crdt.State(before._entries, context_of(before._entries)).merge(changes.state)._entries
            process.replica = _load_replica(node, crdt.State(entries, before._context.union(changes.state._context)))
        else:
            process.replica.merge(changes.state)
        after, updates = process.replica.state(), process.updates | changes.updates
        if (after, updates) == (before, process.updates):
            return Text("Node {node} has seen all these updates, so merging them changes nothing.", node=node)
        process.updates = updates
        words = {"node": node, "sender": sender, "elements": _format_elements(after)}
        self.run.note(node, "note", Text("has {elements}", elements=words["elements"]))
        self.run.check(self._checker.check, node, updates, process.replica.data.to_plain())
        self.run.persist(node, partial(self._on_merge_durable, node, _Changes(after, updates)))
        if changes.state._entries.keys() - after._entries.keys():
            return Text("Node {node} skips an entry that it knows to be removed, and now has {elements}.", **words)
        if before._entries.keys() - after._entries.keys():
            return Text(
                "Node {node} removes an entry that node {sender} has seen but no longer has, leaving {elements}.",
                **words,
            )
        return Text("Node {node} merges the updates from node {sender}, and now has {elements}.", **words)

    def _on_merge_durable(self, node: int, saved: _Changes) -> Text:
        self._disks[node] = saved
        if all(disk.updates == saved.updates for disk in self._disks.values()):
            return Text("Node {node} has the merged state on disk, and all replicas have converged.", node=node)
        return Text("Node {node} has the merged state on disk.", node=node)

    def deadline_ms(self, node: int) -> int:
        return self.processes[node].deadline_ms

    def tick(self, node: int) -> Text:
        self.processes[node].deadline_ms = self._next_deadline_ms(node)
        peer = next(self._peers[node])
        self.run.send(node, peer, self._disks[node].digest, "Hash", "heartbeat")
        return Text(
            "Node {node} starts anti-entropy: it sends node {peer} a hash of its state, to find missed updates.",
            node=node,
            peer=peer,
        )

    def _next_deadline_ms(self, node: int) -> int:
        return self.run.clock_ms(node) + self.run.random.randint(*ANTI_ENTROPY_INTERVAL_MS)

    def view_content(self, message: _Changes | bytes) -> ContentView:
        if isinstance(message, bytes):
            return ContentView("Hash", {"sha256": message.hex()})
        return super().view_content(message.state)

    def view(self, node: int) -> StateView:
        """Show the entries with their dots. An entry is committed as soon as it is durable."""
        durable = self._disks[node].state
        state = self.processes[node].replica.state() if node in self.processes else durable
        elements = sorted((entry.value, dot) for dot, entry in state._entries.items() if isinstance(entry, Element))
        log = [
            EntryView(index, value, "committed" if dot in durable._entries else "volatile", f"{dot[0]}:{dot[1]}")
            for index, (value, dot) in enumerate(elements, 1)
        ]
        vector = ",".join(str(state._context.prefix_of(str(each))) for each in self.run.nodes)
        return StateView(Text("replica"), detail=Text("seen [{vector}]", vector=vector), log=log)


def _load_replica(node: int, state: crdt.State) -> crdt.Replica[crdt.Set[str]]:
    replica = crdt.Replica(crdt.Set[str], str(node))
    replica.merge(state)
    return replica


def _format_elements(state: crdt.State) -> str:
    text = ",".join(sorted({entry.value for entry in state._entries.values() if isinstance(entry, Element)}))
    return f"{{{text if len(text) <= 16 else text[:15].rpartition(',')[0] + ',…'}}}"


CRDT: Final = LabProtocol(
    "crdt",
    Text("CRDT replication"),
    Text("Every running node accepts writes under any crashes and network faults, so replicas can differ for a while."),
    ReplicatedSet,
    (REMEMBER_REMOVALS,),
    {
        "convergence": Text(
            "A removed element has returned. The set now depends on the order of the messages, "
            "so replicas with the same updates can differ."
        )
    },
    write_hint=Text("A write adds its value to a set. To remove a value, write it to a node that has it."),
    counts_votes=False,
)
