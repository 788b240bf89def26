"""Scripts three complete Raft nodes and their etcd clients in the simulator, and traces them for a diagram.

The trace is a selection from the real traffic. It omits the membership group, connection management, and responses to
heartbeats. `ScriptedCluster.shown` selects among the remaining messages between nodes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from quorate.consensus.api.replica import Message, Role
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.checking.history import Operation
from quorate.lab.comparison.profiles import VARIANTS, NetworkProfile
from quorate.lab.comparison.testbed import (
    BenchmarkConfig,
    ClusterTestbed,
    connect,
    put_request,
    range_request,
    running_testbed,
)
from quorate.lab.simulation.harness.cluster import PEER_PORT, SERVICE_GROUP, node_host
from quorate.lab.simulation.runtime.gc_control import isolated_run
from quorate.lab.simulation.runtime.machine import Machine
from quorate.lab.simulation.runtime.network import Address
from quorate.lab.simulation.tracing.labels import describe_http2, split_frames
from quorate.lab.simulation.tracing.trace import FAULTS_PLACE, Trace, TraceEvent
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd.etcd_pb2 import RangeResponse
from quorate.node.replication.messages import frame_decoder
from quorate.services.sharded import AnyService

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
_RESPONSE: Final = "response"
"""The label of a response until the client has decoded it."""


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
    """Three simulated nodes, of which node 0 is the initial leader. Create it with `scripted_cluster`."""

    def __init__(self, testbed: ClusterTestbed) -> None:
        self.testbed = testbed
        self.simulation = testbed.simulation
        self.trace = Trace()
        self.history: list[Operation] = []
        """The clients' operations, for the linearizability checker."""
        self.last_latency_ms = 0.0
        """The duration of the most recent request."""
        self.shown = Traffic.ENTRIES | Traffic.READS
        """The messages between nodes that are currently traced."""
        self._start_s = self.simulation.now_s
        self._decode = frame_decoder(PROTOCOLS.values()).decode
        self._request_label = ""
        self._response_labels: dict[int | None, str] = {}
        self._match_indexes: dict[str, int] = {}
        self._roles: dict[int, str] = {}
        self.simulation.network.describe = self._describe
        self.simulation.trace = Trace()

    # --- diagram ---------------------------------------------------------------------------------------

    def start_diagram(self) -> None:
        """Let the setup settle, then start the diagram at time 0."""
        self.wait(0.5)
        self._start_s = self.simulation.now_s
        self.simulation.trace = self.trace
        self.note("node-0", "role", self._roles[0])

    def note(self, place: str, kind: str, text: str) -> None:
        self.trace.note(place, self.simulation.now_s, kind, text)

    def events(self) -> list[TraceEvent]:
        """Return the events of the diagram."""
        return [
            replace(e, time_s=e.time_s - self._start_s, text=self._response_labels.get(e.message, e.text))
            for e in self.trace.events
        ]

    # --- time and faults -------------------------------------------------------------------------------

    def wait(self, duration_s: float) -> None:
        for _ in range(round(duration_s * 100)):
            self.testbed.advance(0.01)
            self._note_role_changes()

    def isolate(self, node: int) -> None:
        """Cut all links between `node` and the other nodes. Its clients can still reach it."""
        self.note(FAULTS_PLACE, "fault", f"node-{node} is cut off from the other nodes")
        for link in _links_of(node):
            self.simulation.network.cut(*link)

    def reconnect(self, node: int) -> None:
        """Undo `isolate`. The messages that were sent in the meantime are lost."""
        self.note(FAULTS_PLACE, "fault", f"node-{node} is reconnected")
        for link in _links_of(node):
            self.simulation.network.reset(*link)
        for link in _links_of(node):
            self.simulation.network.heal(*link)

    # --- clients ---------------------------------------------------------------------------------------

    def client(self, name: str, node: int) -> ScriptedClient:
        machine = self.testbed.boot_client(node)
        machine.name = name
        return ScriptedClient(machine, self.simulation.run(machine, connect(node)))

    def put(self, client: ScriptedClient, key: str, value: str) -> bool:
        """Write a key, and return whether the write was acknowledged."""
        start_s = self.simulation.now_s
        ok = self._call(client, f"write {key} = {value}", put_request(key.encode(), value.encode())) is not None
        if ok:
            self._label_response(client, "ok")
        end_s = self.simulation.now_s if ok else None
        # After an unknown outcome, the checker requires a new process name.
        process = client.machine.name if ok else f"{client.machine.name} {len(self.history)}"
        self.history.append(Operation(process, "put", key, value, None, start_s, end_s, len(self.history) + 1))
        return ok

    def get(self, client: ScriptedClient, key: str, *, strong: bool = True) -> str | None:
        """Read an existing key, or return `None` if the read fails. etcd calls an eventual read "serializable"."""
        start_s = self.simulation.now_s
        label = f"{'strong' if strong else 'eventual'} read of {key}"
        response = self._call(client, label, range_request(key.encode(), serializable=not strong))
        if response is None:
            return None
        value = RangeResponse.FromString(response).kvs[0].value.decode()
        self._label_response(client, f"{key} = {value}")
        name, end_s = client.machine.name, self.simulation.now_s
        self.history.append(Operation(name, "get", key, None, value, start_s, end_s, len(self.history) + 1))
        return value

    def _call(self, client: ScriptedClient, label: str, request: tuple[str, bytes]) -> bytes | None:
        self._request_label, start_s = label, self.simulation.now_s
        try:
            return self.simulation.run(client.machine, client.channel.unary(*request, REQUEST_TIMEOUT_S))
        except GrpcError as error:
            self.note(client.machine.name, "note", f"fails: {error.code.name}")
            return None
        finally:
            self.last_latency_ms = (self.simulation.now_s - start_s) * 1000

    def _label_response(self, client: ScriptedClient, label: str) -> None:
        for event in self.trace.events:
            if event.place == client.machine.name and event.text == _RESPONSE:
                self._response_labels.setdefault(event.message, label)

    # --- tracing ---------------------------------------------------------------------------------------

    def _describe(self, source: Address, target: Address, data: bytes) -> str:
        """Return the label of the data that is being sent, or "" to omit it from the trace."""
        self._note_role_changes()
        if PEER_PORT not in (source[1], target[1]):
            if not self._request_label or "DATA" not in describe_http2(data):
                return ""
            return _RESPONSE if source[0] in map(node_host, NODES) else self._request_label
        messages: list[Message] = []
        for body in split_frames(data):
            with suppress(msgspec.MsgspecError):  # Handshakes and connection heartbeats are not consensus messages.
                messages += [message for group, message in self._decode(body) if group == SERVICE_GROUP]
        labels = [self._label(source[0], message) for message in messages]
        return ", ".join(label for kind, label in labels if kind & self.shown)

    def _label(self, sender: str, message: Message) -> tuple[Traffic, str]:
        match message:
            case raft.AppendEntries(entries=()):
                return Traffic.HEARTBEATS, f"heartbeat, term {message.term}"
            case raft.AppendEntries():
                return Traffic.ENTRIES, f"append entry {message.entries[-1].index}"
            case raft.AppendEntriesResponse() if message.match_index > self._match_indexes.get(sender, 0):
                self._match_indexes[sender] = message.match_index
                return Traffic.ENTRIES, f"stored entry {message.match_index}"
            case raft.AppendEntriesRejection():
                return Traffic.ELECTIONS, f"my term is {message.term}"
            case raft.RequestVote():
                return Traffic.ELECTIONS, f"{'pre-vote' if message.pre_vote else 'vote'} for term {message.term}?"
            case raft.RequestVoteResponse():
                return Traffic.ELECTIONS, "yes" if message.granted else "no"
            case raft.ReadIndexRequest():
                return Traffic.READS, "read index?"
            case raft.ReadIndexResponse():
                return Traffic.READS, f"read index is {message.index}"
            case _:
                return Traffic.NONE, ""

    def _note_role_changes(self) -> None:
        for node in NODES:
            group = self.testbed.cluster.group(node)
            assert group is not None
            view = group.leadership
            role = f"{view.role.value}, term {view.term}"
            if view.role is Role.CANDIDATE and group.replica.status().protocol_state["state"] == "pre-candidate":
                continue  # Its pre-vote requests already show this, and it repeats them until it gets an answer.
            if self._roles.get(node) != role and self.simulation.trace is self.trace:
                self.note(f"node-{node}", "role", role)
            self._roles[node] = role


def _links_of(node: int) -> list[tuple[str, str]]:
    others = [other for other in NODES if other != node]
    return [(node_host(a), node_host(b)) for other in others for a, b in ((node, other), (other, node))]


@contextmanager
def scripted_cluster(
    network: NetworkProfile = NETWORK, services: Sequence[AnyService] = ()
) -> Iterator[ScriptedCluster]:
    """Start a cluster that runs `services`, or etcd by default, and kill its machines when the context exits."""
    config = BenchmarkConfig(VARIANTS["raft"], len(NODES), network, "demo")
    with isolated_run(), running_testbed(config, services) as testbed:
        yield ScriptedCluster(testbed)
