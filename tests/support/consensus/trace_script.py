"""An interpreter for golden traces: scripts that drive a `SimCluster` and record everything that the replicas do.

A trace file contains commands (lines that start with `>`), comments (`#`), and the output of each command below it. The
language is the same for all protocols.

    start N [key=value ...]     create servers 1 to N; the keys are integer fields of ReplicaConfig,
                                or equal_timeouts=1, which gives all servers the same timeouts
    spare N,...                 before `start`: add servers that are not members yet
    recover N term=T log=T,T,...
                                before `start`: server N starts in term T with this log
                                (the term of each entry, or - for a hole)
    tick N                      advance the clock to N's deadline and tick N
    advance MS                  advance the clock, ticking every server whose deadline is reached
    run MS                      like `advance`, but settle after each tick
    propose N TEXT              ask N to append a batch
    read_index N ID             ask N for a read index
    change N V VOTERS [LEARNERS]
                                ask N for the next step towards membership version V; members are
                                written 1,2,3' and each ' denotes a later incarnation
    transfer_leader N [TARGET]  ask N to transfer its leadership
    wipe N                      before `restart`: erase N's data and give it a new incarnation
    persist N                   make all of N's unsynced records durable
    deliver [A->B]              deliver the messages now in flight (optionally on one link only)
    drop [A->B]                 drop the messages now in flight
    duplicate [A->B]            duplicate the messages now in flight
    settle                      persist and deliver until the cluster is idle
    partition A,B | C,...       drop all messages between the two sides from now on
    heal                        remove all partitions
    fill_disk N                 fill N's disk, so that it drops messages with entry payloads
    free_disk N                 free N's disk again
    crash N [surviving=K]       stop N; K of its unsynced records survive
    restart N                   restart N from its durable state
    disconnect N PEER           notify N that its connection to PEER has closed
    compact N INDEX             make N take a snapshot at INDEX
    finish_snapshot A->B [fails]
                                complete the snapshot transfer from A to B, or let it fail
    show                        print the state of every server
    quietly COMMAND             run COMMAND without printing its output
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration, decode_configuration, is_configuration
from quorate.consensus.api.records import CompactedThrough, Entry, Record, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import (
    ChangeMembers,
    ConsensusProtocol,
    Effects,
    Event,
    Message,
    NodeId,
    PeerDisconnected,
    Persisted,
    Propose,
    ReadIndex,
    Receive,
    ReplicaConfig,
    Send,
    Tick,
    TransferLeadership,
)
from quorate.consensus.paxos.messages import AcceptedValue
from tests.support.consensus.sim_cluster import Envelope, Server, SimCluster

HARD_STATE_KEYS = ("term", "voted_for", "ballot", "accepted_epoch", "current_epoch")


class EvenlySpread:
    """A deterministic random source that spreads the servers evenly over each range, with server 1 lowest."""

    def __init__(self, node: NodeId, nodes: int) -> None:
        self.node = node
        self.nodes = nodes

    def randrange(self, start: int, stop: int) -> int:
        return start + (stop - start) * (self.node - 1) // self.nodes


class ScriptRunner:
    """Runs trace commands against one cluster and collects their output."""

    def __init__(self, protocol: ConsensusProtocol, encode_state: Callable[[int], bytes]) -> None:
        self.protocol = protocol
        self.encode_state = encode_state
        """Maps a term to the encoded hard state of a server that has not voted in that term."""
        self.cluster: SimCluster | None = None
        self.recovered: dict[NodeId, RecoveredState] = {}
        self.spare: tuple[NodeId, ...] = ()
        self.cut_links: set[tuple[NodeId, NodeId]] = set()
        self.full_disks: set[NodeId] = set()
        self.output: list[str] = []

    def run(self, text: str) -> str:
        """Run a trace file, and return its text with the actual output below each command."""
        lines: list[str] = []
        for line in text.splitlines():
            if line.startswith("#"):
                if lines and lines[-1].startswith(">"):
                    lines.append("")
                lines.append(line)
            elif line.startswith(">"):
                lines.append(line)
                printed = self.command(line[1:].strip())
                if printed:
                    lines.extend([*printed, ""])
            elif not line and lines and lines[-1].startswith("#"):
                lines.append("")
        return "\n".join(lines).rstrip("\n") + "\n"

    def command(self, line: str) -> list[str]:
        """Run one command and return its output.

        Raises:
            ValueError: The command is unknown.
        """
        name, _, rest = line.partition(" ")
        if name == "quietly":
            self.command(rest)
            return []
        method: Callable[..., None] | None = getattr(self, f"_do_{name}", None)
        if method is None:
            raise ValueError(f"no such command: {line}")
        self.output = []
        method(*rest.split())
        return self.output

    # --- commands ------------------------------------------------------------------------

    def _do_recover(self, node: str, term: str, log: str = "log=") -> None:
        terms = [word for word in log.removeprefix("log=").split(",") if word]
        entries = tuple(Entry(i, int(t), b"%d" % i) for i, t in enumerate(terms, start=1) if t != "-")
        state = self.encode_state(int(term.removeprefix("term=")))
        self.recovered[int(node)] = RecoveredState(state, CompactedThrough(0, 0), entries)

    def _do_start(self, nodes: str, *options: str) -> None:
        voters = tuple(range(1, int(nodes) + 1))
        all_nodes = tuple(sorted({*voters, *self.spare}))
        settings = {key: int(value) for key, _, value in (option.partition("=") for option in options)}
        equal = settings.pop("equal_timeouts", 0)
        configs = [config_for(node, voters, settings) for node in all_nodes]
        self.cluster = SimCluster(
            self.protocol,
            configs,
            lambda node: EvenlySpread(1 if equal else node, len(all_nodes)),
            self.recovered,
        )
        self.cluster.step_observers.append(self._write_step)

    def _do_spare(self, nodes: str) -> None:
        self.spare = tuple(int(node) for node in nodes.split(","))

    def _do_tick(self, node: str) -> None:
        self._cluster().tick(int(node))

    def _do_advance(self, duration_ms: str) -> None:
        self._advance(int(duration_ms), lambda: None)

    def _do_run(self, duration_ms: str) -> None:
        self._advance(int(duration_ms), self._do_settle)

    def _advance(self, duration_ms: int, after_tick: Callable[[], None]) -> None:
        cluster = self._cluster()
        end_ms = cluster.now_ms + duration_ms
        while True:
            deadline_ms, node = min(
                (cluster.servers[node].running().deadline_ms(), node) for node in cluster.live_nodes()
            )
            if deadline_ms > end_ms:
                break
            cluster.tick(node)
            after_tick()
        cluster.now_ms = end_ms

    def _do_propose(self, node: str, text: str) -> None:
        self._cluster().step(int(node), Propose(text.encode()))

    def _do_read_index(self, node: str, read_id: str) -> None:
        self._cluster().step(int(node), ReadIndex(int(read_id)))

    def _do_change(self, node: str, version: str, voters: str, learners: str = "") -> None:
        target = Configuration.make(int(version), _parse_members(voters), _parse_members(learners))
        self._cluster().step(int(node), ChangeMembers(target))

    def _do_transfer_leader(self, node: str, target: str = "") -> None:
        self._cluster().step(int(node), TransferLeadership(int(target) if target else None))

    def _do_wipe(self, node: str) -> None:
        self._cluster().wipe(int(node))

    def _do_persist(self, node: str) -> None:
        cluster = self._cluster()
        for _ in range(len(cluster.servers[int(node)].unsynced)):
            cluster.persist(int(node))

    def _do_deliver(self, link: str = "") -> None:
        for envelope in self._take(link):
            self._deliver(envelope)

    def _do_drop(self, link: str = "") -> None:
        for envelope in self._take(link):
            self._write_lost(envelope)

    def _do_duplicate(self, link: str = "") -> None:
        network = self._cluster().network
        network.extend([envelope for envelope in list(network) if _is_on_link(envelope, link)])

    def _do_settle(self) -> None:
        cluster = self._cluster()
        while cluster.network or any(cluster.servers[node].unsynced for node in cluster.live_nodes()):
            for node in cluster.live_nodes():
                self._do_persist(str(node))
            self._do_deliver()

    def _do_partition(self, *words: str) -> None:
        left, _, right = "".join(words).partition("|")
        for a in left.split(","):
            for b in right.split(","):
                self.cut_links |= {(int(a), int(b)), (int(b), int(a))}

    def _do_heal(self) -> None:
        self.cut_links.clear()

    def _do_fill_disk(self, node: str) -> None:
        self.full_disks.add(int(node))

    def _do_free_disk(self, node: str) -> None:
        self.full_disks.remove(int(node))

    def _do_crash(self, node: str, surviving: str = "surviving=0") -> None:
        self._cluster().crash(int(node), int(surviving.removeprefix("surviving=")))

    def _do_restart(self, node: str) -> None:
        self._cluster().restart(int(node))
        self._show(int(node))

    def _do_disconnect(self, node: str, peer: str) -> None:
        self._cluster().step(int(node), PeerDisconnected(int(peer)))

    def _do_compact(self, node: str, index: str) -> None:
        self._cluster().compact(int(node), int(index))

    def _do_finish_snapshot(self, link: str, fails: str = "") -> None:
        cluster = self._cluster()
        for transfer in [t for t in cluster.transfers if f"{t.sender}->{t.to}" == link]:
            cluster.finish_transfer(transfer, arrives=not fails)

    def _do_show(self) -> None:
        for node in self._cluster().servers:
            self._show(node)

    # --- network -------------------------------------------------------------------------

    def _cluster(self) -> SimCluster:
        if self.cluster is None:
            raise ValueError("a trace must begin with `start`")
        return self.cluster

    def _take(self, link: str) -> list[Envelope]:
        cluster = self._cluster()
        taken = [envelope for envelope in cluster.network if _is_on_link(envelope, link)]
        cluster.network = [envelope for envelope in cluster.network if not _is_on_link(envelope, link)]
        return taken

    def _deliver(self, envelope: Envelope) -> None:
        dropped = envelope.to in self.full_disks and envelope.message.payload_bytes() > 0
        if (
            dropped
            or (envelope.sender, envelope.to) in self.cut_links
            or self._cluster().servers[envelope.to].replica is None
        ):
            self._write_lost(envelope)
        else:
            self._cluster().deliver(envelope)

    # --- output --------------------------------------------------------------------------

    def _write_lost(self, envelope: Envelope) -> None:
        self.output.append(f"lost {envelope.sender}->{envelope.to} {describe_message(envelope.message)}")

    def _write_step(self, server: Server, event: Event, effects: Effects) -> None:
        write = self.output.append
        write(f"{server.config.node_id} at {self._cluster().now_ms} ms: {describe_event(event)}")
        if effects.leadership is not None:
            leader = "none" if effects.leadership.leader is None else effects.leadership.leader
            ready = ", ready" if effects.leadership.ready else ""
            role, term = effects.leadership.role.value, effects.leadership.term
            write(f"    {role} in term {term}, leader {leader}{ready}")
        if effects.configuration is not None:
            is_committed = server.running().committed_config_version() == effects.configuration.version
            write(f"    {describe_configuration(effects.configuration)}{', committed' if is_committed else ''}")
        for record in effects.records:
            write(f"    save {describe_record(record, server)}")
        for send in effects.messages:
            write(f"    {describe_send(send)}")
        for send in effects.messages_after_persist:
            write(f"    once persisted {describe_send(send)}")
        if effects.install is not None:
            write(f"    install snapshot {effects.install.index}/{effects.install.term}")
        if effects.committed:
            write(f"    apply {describe_entries(tuple(effects.committed))}")
        for read in effects.reads_confirmed:
            write(f"    read {read.read_id} confirmed at index {read.index}")
        for read_id in effects.reads_failed:
            write(f"    read {read_id} failed")
        for request in effects.snapshots:
            write(f"    send snapshot to {request.to}")
        if effects.rejected is not None:
            write(f"    rejected: {effects.rejected.value}")

    def _show(self, node: NodeId) -> None:
        server = self._cluster().servers[node]
        if server.replica is None:
            self.output.append(f"{node}: down")
            return
        status = server.replica.status()
        words = " ".join(
            f"{key}={value}" for key, value in status.protocol_state.items() if key in (*HARD_STATE_KEYS, "state")
        )
        first, entries = server.written.compacted.index + 1, server.written.entries
        log = " ".join(str(entries[p].term) if p in entries else "-" for p in range(first, max(entries, default=0) + 1))
        indexes = f"commit={status.commit_index} applied={len(server.applied)}"
        self.output.append(f"{node}: {words} {indexes} log from {first}: {log}".rstrip())
        configuration = server.replica.configuration()
        if configuration.version != 1 or configuration.learners:
            self.output.append(f"   {describe_configuration(configuration)}")


def config_for(node: NodeId, voters: tuple[NodeId, ...], settings: dict[str, Any]) -> ReplicaConfig:
    initial = Configuration.make(1, dict.fromkeys(voters, "")) if node in voters else NO_CONFIGURATION
    return ReplicaConfig(node, initial, **settings)


def _parse_members(words: str) -> dict[NodeId, str]:
    return {int(word.rstrip("'")): "'" * word.count("'") for word in words.split(",") if word}


def _is_on_link(envelope: Envelope, link: str) -> bool:
    return not link or link == f"{envelope.sender}->{envelope.to}"


def describe_entries(entries: tuple[Entry | AcceptedValue, ...]) -> str:
    return "[" + ", ".join(map(describe_entry, entries)) + "]"


def describe_entry(entry: Entry | AcceptedValue) -> str:
    if isinstance(entry, AcceptedValue):
        return f"{describe_entry(entry.entry)} under {entry.ballot}"
    return f"{entry.index}/{entry.term} {describe_payload(entry.payload)}"


def describe_payload(payload: bytes) -> str:
    if is_configuration(payload):
        return "{" + describe_configuration(decode_configuration(payload)) + "}"
    return payload.decode("ascii") or "-"


def describe_configuration(configuration: Configuration) -> str:
    def members(incarnations: Mapping[NodeId, str]) -> str:
        return ",".join(f"{node}{incarnation}" for node, incarnation in incarnations.items())

    old = f"{members(configuration.old_voters)} and " if configuration.is_joint else ""
    learners = f" learners {members(configuration.learners)}" if configuration.learners else ""
    return f"version {configuration.version} voters {old}{members(configuration.voters) or 'none'}{learners}"


def describe_message(message: Message) -> str:
    words = [type(message).__name__]
    for field in msgspec.structs.fields(message):
        value = getattr(message, field.name)
        if field.name in ("transfer", "timeout_extension_ms") and not value:
            continue
        if isinstance(value, bool):
            words.append(f"{field.name}={'yes' if value else 'no'}")
        elif isinstance(value, tuple):
            words.append(describe_entries(value))
        else:
            words.append(f"{field.name}={value}")
    return " ".join(words)


def describe_send(send: Send) -> str:
    return f"to {send.to}: {describe_message(send.message)}"


def describe_record(record: Record, server: Server) -> str:
    if isinstance(record, SaveState):
        return " ".join(
            f"{key}={value}"
            for key, value in server.running().status().protocol_state.items()
            if key in HARD_STATE_KEYS
        )
    if isinstance(record, SaveEntry):
        return describe_entries((record.entry,))
    if isinstance(record, CompactedThrough):
        return f"compacted through {record.index}/{record.term}"
    return f"truncate from {record.index}"


def describe_event(event: Event) -> str:
    if isinstance(event, Receive):
        return f"from {event.sender}: {describe_message(event.message)}"
    if isinstance(event, Tick):
        return "tick"
    if isinstance(event, ChangeMembers):
        return f"ChangeMembers to {describe_configuration(event.target)}"
    if isinstance(event, Persisted):
        return f"Persisted ticket={event.ticket}"
    words = [
        f"{field.name}={getattr(event, field.name)}"
        for field in msgspec.structs.fields(event)
        if field.name != "configuration"
    ]
    return " ".join([type(event).__name__, *words])
