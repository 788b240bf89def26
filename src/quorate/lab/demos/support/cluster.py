"""Scripts three complete Raft nodes and their etcd clients in the simulator, and traces them for a diagram.

The trace is a selection from the real traffic. It omits the membership group, connection management, and responses to
heartbeats. `ScriptedCluster.shown` selects among the remaining messages between nodes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from quorate.consensus.api.replica import Message, Role
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.comparison.profiles import VARIANTS, NetworkProfile
from quorate.lab.comparison.testbed import (
    BenchmarkConfig,
    ClusterTestbed,
    connect,
    put_request,
    range_request,
    running_testbed,
)
from quorate.lab.demos.support.narration import MessageText, NarratedTrace
from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd.etcd_pb2 import RangeResponse
from quorate.node.replication.messages import frame_decoder
from quorate.player.frames import EntryState, EntryView, StateView
from quorate.player.text import Text
from quorate.simulation.harness.cluster import PEER_PORT, SERVICE_GROUP, node_host
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.network import Address
from quorate.simulation.tracing.labels import describe_http2, split_frames
from quorate.simulation.tracing.recording import ROLE_VIEWS
from quorate.simulation.tracing.trace import FAULTS_PLACE, Trace

NODES: Final = range(3)
NETWORK: Final = NetworkProfile(
    "demo",
    "demo",
    "messages take 5 ms between nodes, and 1 ms between a client and its node",
    ("a", "b", "c"),
    dict.fromkeys([(0, 1), (0, 2), (1, 2)], (0.005, 0.005)),
    same_site_s=(0.001, 0.001),
)
REQUEST_TIMEOUT_S: Final = 1.0
_RESPONSE: Final = MessageText("response")
"""The label of a response until the client has decoded it."""


def node_name(node: int) -> str:
    """Return the name that a reader sees. The simulator counts nodes from 0, and all scenarios count from 1."""
    return f"node-{node + 1}"


class Traffic(enum.Flag):
    """The kinds of messages between nodes that a demo's diagram can show."""

    NONE = 0
    HEARTBEATS = enum.auto()
    ENTRIES = enum.auto()
    READS = enum.auto()
    ELECTIONS = enum.auto()


@dataclass(frozen=True, slots=True)
class ScriptedClient:
    """A demo's etcd client, which is connected to one node and never fails over."""

    machine: Machine
    channel: Channel


class ScriptedCluster:
    """Three simulated nodes, of which the first is the initial leader. Create it with `scripted_cluster`."""

    def __init__(self, testbed: ClusterTestbed) -> None:
        self.testbed = testbed
        self.simulation = testbed.simulation
        self.trace = NarratedTrace(lambda: self.simulation.now_s, self._observe)
        self.last_latency_ms = 0.0
        """The duration of the most recent request."""
        self.shown = Traffic.ENTRIES | Traffic.READS
        """The messages between nodes that are currently traced."""
        self._decode = frame_decoder(PROTOCOLS.values()).decode
        self._request: MessageText | None = None
        self._latest_write: tuple[str, str] | None = None
        self._writes: dict[int, tuple[str, str]] = {}
        """The key and value of each client write, by log index."""
        self._clients: list[str] = []
        self._match_indexes: dict[str, int] = {}
        self._roles: dict[int, tuple[Role, int]] = {}
        for node in NODES:
            testbed.cluster.machine(node).name = node_name(node)
        self.simulation.network.describe = self._describe
        self.simulation.trace = Trace()
        self._note_role_changes()

    # --- diagram ---------------------------------------------------------------------------------------

    def start_diagram(self, caption: Text) -> None:
        """Let the setup settle, then start the diagram at time 0."""
        self.wait(0.5)
        self.trace.start_s, self.trace.caption = self.simulation.now_s, caption
        self.simulation.trace = self.trace
        self._note_role(0)

    def _observe(self) -> dict[str, StateView]:
        clients = dict.fromkeys(self._clients, StateView(Text("client")))
        return clients | {node_name(node): self._view(node) for node in NODES}

    def _view(self, node: int) -> StateView:
        """Return a node's role, the clients' entries in its log, and the latest committed one."""
        group = self.testbed.cluster.group(node)
        assert group is not None
        status, log, detail = group.replica.status(), [], ""
        # A node sends its acknowledgment just before it tells its replica that the write is durable.
        durable_index = max(status.durable_index, self._match_indexes.get(node_host(node), 0))
        for index, (key, value) in self._writes.items():
            state: EntryState = "durable" if index <= durable_index else "volatile"
            if index <= status.commit_index:
                state, detail = "committed", f"{key} = {value}"
            if index <= status.last_index:
                log.append(EntryView(index, value, state))
        role, term = self._roles[node]
        view = ROLE_VIEWS[role.value]
        return StateView(view.role, Text("term {term}", term=term), detail, log, view.emphasis)

    # --- time and faults -------------------------------------------------------------------------------

    def wait(self, duration_s: float) -> None:
        for _ in range(round(duration_s * 100)):
            self.testbed.advance(0.01)
            self._note_role_changes()

    def isolate(self, node: int) -> None:
        """Cut all links between `node` and the other nodes."""
        name = node_name(node)
        self.trace.isolated = (name,)
        explanation = Text("A partition cuts {node} off from the other nodes.", node=name)
        self.trace.explain(
            FAULTS_PLACE, "fault", Text("{node} is cut off from the other nodes", node=name), explanation
        )
        for link in _links_of(node):
            self.simulation.network.cut(*link)

    def reconnect(self, node: int) -> None:
        """Undo `isolate`. The messages that were sent in the meantime are lost."""
        self.trace.isolated = ()
        self.trace.explain(
            FAULTS_PLACE, "fault", Text("{node} is reconnected", node=node_name(node)), Text("The partition heals.")
        )
        for link in _links_of(node):
            self.simulation.network.reset(*link)
        for link in _links_of(node):
            self.simulation.network.heal(*link)

    # --- clients ---------------------------------------------------------------------------------------

    def client(self, name: str, node: int) -> ScriptedClient:
        machine = self.testbed.boot_client(node)
        machine.name = name
        self._clients.append(name)
        return ScriptedClient(machine, self.simulation.run(machine, connect(node)))

    def put(self, client: ScriptedClient, key: str, value: str) -> None:
        self._latest_write = key, value
        text = MessageText(
            Text("write {key} = {value}", key=key, value=value),
            received=Text("A write needs the leader and a majority of the nodes."),
        )
        self._call(client, text, put_request(key.encode(), value.encode()))
        reason = Text("A majority has stored the entry, so it is committed.")
        self._label_response(client, MessageText(Text("ok"), "response", reason))

    def get(self, client: ScriptedClient, key: str, *, strong: bool) -> str:
        """Read an existing key. etcd calls an eventual read "serializable"."""
        if strong:
            label = Text("strong read of {key}", key=key)
            plan = Text("Its copy may be stale, so it must ask the leader first.")
            reason = Text("It has applied the log up to the read index, so the value is current.")
        else:
            label = Text("eventual read of {key}", key=key)
            plan = Text("This read needs no other node.")
            reason = Text("The value comes from its own copy, which may be stale.")
        response = self._call(
            client, MessageText(label, received=plan), range_request(key.encode(), serializable=not strong)
        )
        value = RangeResponse.FromString(response).kvs[0].value.decode()
        self._label_response(client, MessageText(f"{key} = {value}", "response", reason))
        return value

    def _call(self, client: ScriptedClient, text: MessageText, request: tuple[str, bytes]) -> bytes:
        self._request, start_s = text, self.simulation.now_s
        response = self.simulation.run(client.machine, client.channel.unary(*request, REQUEST_TIMEOUT_S))
        self.last_latency_ms = (self.simulation.now_s - start_s) * 1000
        return response

    def _label_response(self, client: ScriptedClient, text: MessageText) -> None:
        for event in self.trace.events:
            if event.place == client.machine.name and self.trace.message_texts.get(event.message) is _RESPONSE:
                self.trace.message_texts[event.message] = text

    # --- tracing ---------------------------------------------------------------------------------------

    def _describe(self, source: Address, target: Address, data: bytes) -> str:
        """Return the label of the data that is being sent, or "" to omit it from the trace."""
        self._note_role_changes()
        if PEER_PORT not in (source[1], target[1]):
            if self._request is None or "DATA" not in describe_http2(data):
                return ""
            return self.trace.label_next(_RESPONSE if source[0] in map(node_host, NODES) else self._request)
        messages: list[Message] = []
        for body in split_frames(data):
            with suppress(msgspec.MsgspecError):  # Handshakes and connection heartbeats are not consensus messages.
                messages += [message for group, message in self._decode(body) if group == SERVICE_GROUP]
        labels = [self._label(source[0], message) for message in messages]
        texts = [text for kind, text in labels if kind & self.shown]
        assert len(texts) <= 1, "the player explains one message at a time"
        return self.trace.label_next(texts[0]) if texts else ""

    def _label(self, sender: str, message: Message) -> tuple[Traffic, MessageText]:
        match message:
            case raft.AppendEntries(entries=()):
                label = Text("heartbeat, term {term}", term=message.term)
                effect = Text("It restarts its election timer.")
                return Traffic.HEARTBEATS, MessageText(label, "heartbeat", received=effect)
            case raft.AppendEntries():
                index = message.entries[-1].index
                if self._latest_write is not None:
                    self._writes.setdefault(index, self._latest_write)
                effect = Text("It must write the entry to its disk before it responds.")
                return Traffic.ENTRIES, MessageText(Text("append entry {index}", index=index), received=effect)
            case raft.AppendEntriesResponse() if message.match_index > self._match_indexes.get(sender, 0):
                self._match_indexes[sender] = message.match_index
                return Traffic.ENTRIES, MessageText(Text("stored entry {index}", index=message.match_index), "response")
            case raft.ReadIndexRequest():
                effect = Text("The request shows that its sender still follows this leader. The two are a majority.")
                return Traffic.READS, MessageText(Text("read index?"), received=effect)
            case raft.ReadIndexResponse():
                reason = Text("No completed write has a higher index.")
                return Traffic.READS, MessageText(
                    Text("read index is {index}", index=message.index), "response", reason
                )
            case raft.AppendEntriesRejection() | raft.RequestVote() | raft.RequestVoteResponse():
                return Traffic.ELECTIONS, _election_text(message)
            case _:
                return Traffic.NONE, MessageText("")

    def _note_role_changes(self) -> None:
        for node in NODES:
            group = self.testbed.cluster.group(node)
            assert group is not None
            view = group.leadership
            if view.role is Role.CANDIDATE and group.replica.status().protocol_state["state"] == "pre-candidate":
                continue  # Its pre-vote requests already show this, and it repeats them until it gets an answer.
            previous, self._roles[node] = self._roles.get(node), (view.role, view.term)
            if previous != self._roles[node] and self.simulation.trace is self.trace:
                self._note_role(node, previous)

    def _note_role(self, node: int, previous: tuple[Role, int] | None = None) -> None:
        name, (role, term) = node_name(node), self._roles[node]
        if role is Role.LEADER:
            text = Text("{node} leads in term {term}, because a majority has voted for it.", node=name, term=term)
        elif role is Role.CANDIDATE:
            text = Text("{node} hears from no leader, so it starts an election for term {term}.", node=name, term=term)
        elif previous == (Role.LEADER, term):
            text = Text("{node} has not heard from a majority for too long, so it steps down.", node=name)
        else:
            text = Text("{node} learns of term {term}, and becomes a follower in that term.", node=name, term=term)
        self.trace.explain(name, "role", Text("{role}, term {term}", role=ROLE_VIEWS[role.value].role, term=term), text)


def _election_text(message: raft.RaftMessage) -> MessageText:
    match message:
        case raft.RequestVote(pre_vote=True):
            reason = Text("It asks whether it could win before it raises its term.")
            return MessageText(Text("pre-vote for term {term}?", term=message.term), sent=reason)
        case raft.RequestVote():
            return MessageText(Text("vote for term {term}?", term=message.term))
        case raft.RequestVoteResponse(granted=True):
            return MessageText(Text("yes"), "response")
        case raft.RequestVoteResponse():
            return MessageText(Text("no"), "rejection")
        case _:
            reason = Text("It rejects a leader whose term is lower than its own.")
            return MessageText(Text("my term is {term}", term=message.term), "rejection", reason)


def _links_of(node: int) -> list[tuple[str, str]]:
    others = [other for other in NODES if other != node]
    return [(node_host(a), node_host(b)) for other in others for a, b in ((node, other), (other, node))]


@contextmanager
def scripted_cluster(network: NetworkProfile = NETWORK) -> Iterator[ScriptedCluster]:
    """Start a cluster that runs etcd, and kill its machines when the context exits."""
    config = BenchmarkConfig(VARIANTS["raft"], len(NODES), network, "demo")
    with isolated_run(), running_testbed(config) as testbed:
        yield ScriptedCluster(testbed)
