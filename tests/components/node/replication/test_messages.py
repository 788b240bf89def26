"""Tests for decoding peer messages. Whatever arrives, a group never receives a message of another protocol."""

from collections.abc import Mapping
from random import Random
from typing import Any, get_args

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.common.runtime import format_version
from quorate.common.runtime.framing import FrameError
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry, RecoveredState
from quorate.consensus.api.replica import ConsensusProtocol, Message, Receive, ReplicaConfig
from quorate.consensus.paxos import messages as paxos
from quorate.consensus.raft import messages as raft
from quorate.consensus.registry import PROTOCOLS
from quorate.consensus.zab import messages as zab
from quorate.net.wire.zookeeper.protocol import Op
from quorate.node.replication.messages import (
    MAX_CACHED_PAYLOADS,
    AppliedIndexes,
    Batch,
    Checksum,
    ChecksumRequest,
    Fitness,
    Forward,
    ForwardingPaused,
    ForwardRejected,
    NodeHeartbeat,
    NodeMessage,
    PauseForwarding,
    Payload,
    PayloadCodec,
    PeerFrameDecoder,
    ServiceMessage,
)
from quorate.services.zookeeper.store.commands import write
from quorate.simulation.harness.cluster import SERVICE_GROUP
from tests.support.node.simulated_cluster import ZooKeeperCluster

GROUPS = {0: PROTOCOLS["raft"], 1: PROTOCOLS["zab"], 2: PROTOCOLS["paxos"]}


def decoder_for(groups: Mapping[int, ConsensusProtocol], payloads: PayloadCodec) -> PeerFrameDecoder:
    decoder = PeerFrameDecoder(groups.values(), payloads)
    for group, protocol in groups.items():
        decoder.add_group(group, protocol)
    return decoder


READER = decoder_for(GROUPS, PayloadCodec())
MESSAGE_TYPES: Mapping[str, tuple[type[Message], ...]] = {
    name: get_args(protocol.message_type) for name, protocol in PROTOCOLS.items()
}

values = st.recursive(
    st.integers(-(2**63), 2**64 - 1) | st.booleans() | st.binary(max_size=4) | st.none() | st.text(max_size=4),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=8,
)
tags = st.sampled_from(
    [message_type.__struct_config__.tag for message_types in MESSAGE_TYPES.values() for message_type in message_types]
)


@st.composite
def messages(draw: st.DrawFn) -> Any:
    """Generate protocol messages, about half of them with correctly typed fields and the rest with arbitrary fields."""
    message_type = draw(
        st.sampled_from([*(message_type for message_types in MESSAGE_TYPES.values() for message_type in message_types)])
    )
    return (
        draw(st.from_type(message_type)) if draw(st.booleans()) else [draw(tags), *draw(st.lists(values, max_size=8))]
    )


def test_message_tags_are_unique_across_protocols() -> None:
    tags = [
        message_type.__struct_config__.tag
        for message_types in (*MESSAGE_TYPES.values(), get_args(NodeMessage))
        for message_type in message_types
    ]
    assert len(tags) == len(set(tags))
    names = [message_type.__name__ for message_types in MESSAGE_TYPES.values() for message_type in message_types]
    assert len(names) > len(set(names)), "the test is only meaningful if some protocols share class names"


@pytest.mark.parametrize("group", GROUPS)
@pytest.mark.parametrize("name", PROTOCOLS)
def test_group_accepts_only_messages_of_its_own_protocol(group: int, name: str) -> None:
    [request] = [message_type for message_type in MESSAGE_TYPES[name] if message_type.__name__ == "ReadIndexRequest"]
    items = [(0, AppliedIndexes({1: 2})), (group, request(4, 5, 6))]
    body = msgspec.msgpack.encode(items)
    if GROUPS[group].name == name:
        assert READER.read(body) == items
    else:
        problem = f"group {group} uses {GROUPS[group].name}, which has no message type '{name}.ReadIndexRequest'"
        with pytest.raises(FrameError, match=problem):
            READER.read(body)


def test_message_of_an_unused_protocol_fails_to_decode() -> None:
    [request] = [message_type for message_type in MESSAGE_TYPES["zab"] if message_type.__name__ == "ReadIndexRequest"]
    reader = decoder_for({0: PROTOCOLS["raft"]}, PayloadCodec())
    with pytest.raises(msgspec.DecodeError):
        reader.read(msgspec.msgpack.encode([(0, request(4, 5, 6))]))


def test_message_for_an_unknown_group_is_passed_on_to_the_node() -> None:
    [request] = [message_type for message_type in MESSAGE_TYPES["zab"] if message_type.__name__ == "ReadIndexRequest"]
    items = [(7, request(4, 5, 6))]
    assert READER.read(msgspec.msgpack.encode(items)) == items


@pytest.mark.integration
@given(st.lists(st.tuples(st.sampled_from([0, 1, 2, 2**63]), messages()), max_size=3))
def test_replica_can_process_any_message_that_decodes(items: list[tuple[int, Any]]) -> None:
    """Any other input must raise one of the errors that close the connection."""
    try:
        decoded = READER.read(msgspec.msgpack.encode(items))
    except msgspec.DecodeError, FrameError:
        return
    except OverflowError:
        return  # MessagePack cannot encode such a number, so no peer can send it.
    config = ReplicaConfig(0, Configuration.make(1, dict.fromkeys(range(3), "")))
    for group, message in decoded:
        if group in GROUPS:
            replica = GROUPS[group].build(config, RecoveredState(), Random(1), 0)
            replica.step(Receive(1, message), 1)


@given(st.binary(max_size=40), st.integers(0, 100))
def test_corrupt_frame_is_decoded_or_rejected_cleanly(noise: bytes, offset: int) -> None:
    [commit] = [message_type for message_type in MESSAGE_TYPES["raft"] if message_type.__name__ == "Commit"]
    valid = msgspec.msgpack.encode([(0, commit(4, 5)), (1, AppliedIndexes({3: 4}))])
    for body in (noise, valid[:offset], valid[:offset] + noise + valid[offset + len(noise) :]):
        try:
            READER.read(body)
        except msgspec.DecodeError, FrameError:
            continue


def test_message_of_another_protocol_closes_only_the_connection(caplog: pytest.LogCaptureFixture) -> None:
    [commit] = [message_type for message_type in MESSAGE_TYPES["raft"] if message_type.__name__ == "Commit"]
    cluster = ZooKeeperCluster(3, protocol="zookeeper=zab")
    leader = cluster.start_all()
    sender, receiver = (node for node in cluster.initial_members if node != leader)
    link = cluster.nodes[sender]._links.links[receiver]
    for message in (commit(4, 5), [1, 2, 3], b"\xff"):
        caplog.clear()
        link.enqueue((SERVICE_GROUP, message))
        cluster.pass_time(1.0)
        [log_line] = [text for text in caplog.messages if text.startswith(f"closed the connection from node {sender}")]
        assert (
            isinstance(message, list | bytes) or "group 1 uses zab, which has no message type 'raft.Commit'" in log_line
        )
        assert link.is_connected, "the sender must have reconnected"
    assert cluster.leader() == leader
    cluster.close()


def messages_with_payload(payload: bytes) -> list[tuple[int, Message]]:
    """Return (group, message) pairs for the message types of each protocol that carry an entry."""
    entry = Entry(1, 1, payload)
    return [
        (0, raft.AppendEntries(1, 0, 0, 0, 0, (entry,))),
        (1, zab.Propose(1, 0, 0, 0, 0, (entry,))),
        (1, zab.Diff(1, 0, 0, 0, (entry,))),
        (2, paxos.Accept(1, 1, 0, 0, (entry,))),
        (2, paxos.Promise(1, 0, 1, 1, True, (paxos.AcceptedValue(entry, 1),))),
    ]


INVALID_PAYLOADS = {
    "not a payload": b"nonsense",
    "commands of the wrong type": msgspec.msgpack.encode([1, [[0, 0, 0, [1, 2]]]]),
    "timestamp out of range": msgspec.msgpack.encode([1 << 62, []]),
    "newer format": msgspec.msgpack.encode([1, [], 99]),
}


@pytest.mark.parametrize("index", range(len(messages_with_payload(b""))))
@pytest.mark.parametrize("case", INVALID_PAYLOADS)
def test_entry_with_an_invalid_payload_is_rejected_on_arrival(case: str, index: int) -> None:
    with pytest.raises((msgspec.DecodeError, FrameError)):
        READER.read(msgspec.msgpack.encode([messages_with_payload(INVALID_PAYLOADS[case])[index]]))


def test_payload_decoded_on_arrival_is_cached_until_it_is_used() -> None:
    payloads = PayloadCodec()
    payload = Payload(1, [Batch(0, 7, 1, [b"command"])])
    body = msgspec.msgpack.encode([messages_with_payload(payloads.encode(payload))[0]] * (MAX_CACHED_PAYLOADS + 1))
    arrived = [data for _, message in decoder_for(GROUPS, payloads).read(body) for data in message.payloads()]
    assert len(payloads._cache) == MAX_CACHED_PAYLOADS
    assert [payloads.decode(data) for data in arrived] == [payload] * (MAX_CACHED_PAYLOADS + 1)
    assert not payloads._cache


numbers = st.integers(-(2**63), 2**64 - 1) | st.integers(-2, 5)
commands = st.binary(max_size=60) | st.builds(lambda size, rest: bytes(size) + rest, st.integers(0, 40), st.binary())
checksum_requests = st.builds(ChecksumRequest, numbers, commands, st.sampled_from([format_version.NEWEST, 99]))
node_messages = (
    st.builds(ServiceMessage, commands)
    | st.builds(PauseForwarding, numbers)
    | st.builds(ForwardingPaused, numbers)
    | st.builds(ForwardRejected, numbers, numbers, st.booleans())
    | st.builds(
        AppliedIndexes,
        st.dictionaries(numbers, numbers, max_size=2),
        st.dictionaries(st.sampled_from([0, 1]), checksum_requests),
        st.dictionaries(st.sampled_from([0, 1]), st.builds(Checksum, numbers, numbers, numbers)),
    )
)
batches = st.builds(Batch, numbers, numbers, numbers, st.lists(commands, max_size=3))


@pytest.mark.integration
def test_arbitrary_peer_messages_do_not_crash_a_node() -> None:
    cluster = ZooKeeperCluster(3)
    leader = cluster.start_all()
    follower = next(node for node in cluster.initial_members if node != leader)

    def send(receiver: int, sender: int, message: Message) -> None:
        for group in (0, SERVICE_GROUP):
            cluster.nodes[sender]._links.links[receiver].enqueue((group, message))

    @settings(max_examples=60, deadline=None)
    @given(node_messages, batches)
    def exchange(message: Message, batch: Batch) -> None:
        term = cluster.nodes[leader].groups()[0].leadership.term
        send(follower, leader, message)
        send(leader, follower, message)
        send(leader, follower, Forward(term, batch))
        writes = [write(1, 1, Op.CREATE, body) for body in batch.commands]
        send(leader, follower, Forward(term, Batch(batch.origin, batch.boot_id, batch.sequence, writes)))
        cluster.pass_time(0.1)
        assert not any(node.failed.done() for node in cluster.nodes.values())

    exchange()
    assert cluster.nodes[leader].groups()[0].applied_index > 60, "the forwarded batches must have become entries"
    cluster.close()


@pytest.mark.parametrize(
    "fitness",
    [
        Fitness(unreachable=(1,) * 1000),
        Fitness(outside_core=(1,) * 1000),
        Fitness(failing_services=("etcd",) * 1000),
        Fitness(failing_services=("x" * 1000,)),
    ],
)
def test_fitness_that_is_too_large_to_relay_is_rejected(fitness: Fitness) -> None:
    largest_valid = NodeHeartbeat(fitness=Fitness(tuple(range(200)), tuple(range(200))))
    assert READER.read(msgspec.msgpack.encode([(0, largest_valid)])) == [(0, largest_valid)]
    with pytest.raises(msgspec.ValidationError, match="length"):
        READER.read(msgspec.msgpack.encode([(0, NodeHeartbeat(fitness=fitness))]))
