"""Tests for the peer handshake: which nodes are admitted, and which reasons rejected nodes receive."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate._version import __version__
from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.common.security.principal import AuthMethod, Principal
from quorate.net.peer.connection import MAX_HANDSHAKE_FRAME_BYTES
from quorate.net.peer.handshake import (
    WIRE_VERSION,
    Handshake,
    LocalIdentity,
    make_hello,
    parse_probe_reply,
)
from quorate.net.peer.handshake_messages import (
    ANY_NODE,
    ConnectionPurpose,
    HandshakeError,
    Hello,
    HelloAck,
    HelloReject,
    NodeInfo,
    PeerIdentity,
    RejectionCode,
)
from quorate.storage.disk.api import DiskFullError
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity, incarnation

WIPED = "ff" * 16
CLUSTER_ID, RECOVERED_ID = "ab" * 16, "cd" * 16

encode = msgspec.msgpack.encode


def hello(to_node: int = 1, purpose: ConnectionPurpose = ConnectionPurpose.MESSAGES, **changes: Any) -> bytes:
    """Return node 0's encoded `Hello`, with `changes` applied to its identity."""
    return encode(make_hello(identity(0, **changes), to_node, purpose))


def expect_rejection(handshake: Handshake, body: bytes) -> HandshakeError:
    with pytest.raises(HandshakeError) as caught:
        handshake.accept(body)
    return caught.value


def test_members_of_same_cluster_admit_each_other() -> None:
    formation = {0: incarnation(0), 1: incarnation(1)}
    node0 = FakePeerAdmission(identity(0, cluster_id=CLUSTER_ID, founders=formation, configured_founders=[0, 1]))
    node1 = FakePeerAdmission(identity(1, release="0.9", joining=True))
    message, ack = node1.handshake.accept(encode(node0.handshake.hello(1, ConnectionPurpose.MESSAGES)))
    assert (message.node, message.purpose) == (0, ConnectionPurpose.MESSAGES)
    assert isinstance(ack, HelloAck)
    assert encode(node0.handshake.verify_reply(1, encode(ack))) == encode(ack)
    assert [peer.is_outgoing for peer in (*node0.admitted, *node1.admitted)] == [True, False]
    assert msgspec.msgpack.decode(encode(node1.admitted), type=list[PeerIdentity]) == [
        PeerIdentity(
            node=0,
            incarnation=incarnation(0),
            cluster_id=CLUSTER_ID,
            founders=formation,
            admin="10.0.0.1:80",
            address="10.0.0.1:7400",
            release=__version__,
            joining=False,
            configured_founders=[0, 1],
            formats=(OLDEST, NEWEST),
            format=OLDEST,
        )
    ]
    assert msgspec.msgpack.decode(encode(node0.admitted), type=list[PeerIdentity]) == [
        PeerIdentity(
            node=1,
            incarnation=incarnation(1),
            cluster_id="",
            founders={},
            admin="10.0.0.2:80",
            address="10.0.0.2:7400",
            release="0.9",
            joining=True,
            configured_founders=[],
            formats=(OLDEST, NEWEST),
            format=OLDEST,
        )
    ]
    assert node0.rejections == node1.rejections == []


def test_handshake_reflects_identity_changed_during_admission() -> None:
    """The last founding member's `Hello` forms the cluster, so the reply must already carry the new cluster ID."""

    class FormingAdmission(FakePeerAdmission):
        """Acquires a cluster ID when it admits a peer."""

        def admit(self, peer: PeerIdentity) -> None:
            super().admit(peer)
            self.identity = dataclasses.replace(self.identity, cluster_id=CLUSTER_ID)

    admission = FormingAdmission(identity(1))
    handshake = admission.handshake
    assert handshake.hello(0, ConnectionPurpose.MESSAGES).cluster_id == ""
    _, ack = handshake.accept(hello())
    assert ack.cluster_id == handshake.hello(0, ConnectionPurpose.MESSAGES).cluster_id == CLUSTER_ID


@pytest.mark.parametrize(
    ("overrides", "to_node", "reason", "code"),
    [
        ({"cluster": "stock"}, 1, "cluster 'stock', but this node belongs to 'orders'", RejectionCode.OTHER_CLUSTER),
        (
            {"protocol": "zab"},
            1,
            "protocol zab, but node 1 runs raft: a cluster keeps its original protocol",
            RejectionCode.INCOMPATIBLE,
        ),
        ({"node": 7}, 1, "node 7 is not a member", RejectionCode.UNKNOWN),
        ({"node": 1}, 1, "claims to be node 1, which is this node", RejectionCode.OTHER),
        ({}, 2, "tried to reach node 2, but this is node 1", RejectionCode.MISDIRECTED),
        ({"incarnation": WIPED}, 1, "a different data directory", RejectionCode.OTHER_INCARNATION),
        (
            {"cluster_id": RECOVERED_ID},
            1,
            "id cdcdcdcd, but node 1 has cluster id abababab: a recovered cluster has a new id",
            RejectionCode.OTHER_CLUSTER,
        ),
        *(
            ({"incarnation": bad}, 1, "must be 32 hexadecimal", RejectionCode.OTHER)
            for bad in ("x", "FF" * 16, "0" * 33)
        ),
        ({"cluster_id": "ab"}, 1, "cluster id 'ab': it must be 32 hexadecimal digits", RejectionCode.OTHER),
        ({"founders": {2: "me"}}, 1, "an invalid incarnation for a founding member", RejectionCode.OTHER),
        *(
            ({"address": bad}, 1, 'it must be "host:port"', RejectionCode.OTHER)
            for bad in ("", "here", "here:0", "here:65536", "a b:1", ":1")
        ),
    ],
)
def test_invalid_hello_is_rejected_with_reason(
    overrides: dict[str, Any], to_node: int, reason: str, code: RejectionCode
) -> None:
    admission = FakePeerAdmission(identity(1, cluster_id=CLUSTER_ID), {0, 1, 2})
    admission.incarnations[0] = incarnation(0)
    error = expect_rejection(admission.handshake, hello(to_node, **overrides))
    assert reason in str(error)
    assert error.code is code
    assert admission.admitted == []
    dialer = FakePeerAdmission(identity(0))
    with pytest.raises(HandshakeError, match="it rejected this node: ") as caught:
        dialer.handshake.verify_reply(1, encode(admission.handshake.make_rejection(error)))
    assert caught.value.code is code
    assert dialer.rejections == [(1, code, CLUSTER_ID, str(error))]


@pytest.mark.parametrize(("local_id", "remote_id"), [("", CLUSTER_ID), (CLUSTER_ID, ""), (CLUSTER_ID, CLUSTER_ID)])
def test_missing_cluster_id_is_left_to_admission_check(local_id: str, remote_id: str) -> None:
    admission = FakePeerAdmission(identity(1, cluster_id=local_id))
    admission.handshake.accept(hello(cluster_id=remote_id))
    assert [peer.cluster_id for peer in admission.admitted] == [remote_id]


def test_nodes_must_run_the_same_services() -> None:
    handshake = FakePeerAdmission(identity(1, services=("zookeeper", "etcd"))).handshake
    error = expect_rejection(handshake, hello())
    assert error.code is RejectionCode.INCOMPATIBLE
    assert "node 0 serves zookeeper, but node 1 serves zookeeper and etcd: give every node the `services`" in str(error)
    handshake.accept(hello(services=("zookeeper", "etcd")))


def test_services_may_differ_once_the_group_directory_decides() -> None:
    member: dict[str, Any] = {"services": ("etcd",), "protocol": "cluster=raft,etcd=paxos", "cluster_id": CLUSTER_ID}
    handshake = FakePeerAdmission(identity(1, **member)).handshake
    handshake.accept(hello(protocol="raft"))
    assert "runs the protocol paxos" in str(expect_rejection(handshake, hello(protocol="paxos")))
    strict_cases: list[dict[str, Any]] = [{"has_fixed_services": True}, {"founders": {0: incarnation(0)}}]
    for case in strict_cases:
        handshake = FakePeerAdmission(identity(1, **member, **case)).handshake
        assert "node 1 serves etcd" in str(expect_rejection(handshake, hello(cluster_id="")))


def test_wire_version_is_checked_before_other_fields() -> None:
    later = {"type": "Hello", "wire_version": 99, "release": "7.0", "node": "zero", "purpose": "gossip", "cluster": 5}
    handshake = FakePeerAdmission(identity(1)).handshake
    error = expect_rejection(handshake, encode(later))
    assert f"wire version 99, but this node uses {WIRE_VERSION} (Quorate 7.0 and {__version__})" in str(error)
    assert error.code is RejectionCode.INCOMPATIBLE


@pytest.mark.parametrize(
    ("local_formats", "write_format", "remote_formats", "advice"),
    [
        ((3, 3), 3, (4, 5), "reads formats 4 to 5; node 1 writes format 3: give node 0 an older release"),
        ((3, 4), 4, (3, 3), "reads format 3; node 1 writes format 4: give node 0 a newer release"),
        ((3, 4), 3, (3, 3), None),
        ((3, 4), 4, (4, 5), None),
    ],
)
def test_peer_must_support_local_write_format(
    local_formats: tuple[int, int], write_format: int, remote_formats: tuple[int, int], advice: str | None
) -> None:
    admission = FakePeerAdmission(identity(1, formats=local_formats, format=write_format))
    if advice is None:
        admission.handshake.accept(hello(formats=remote_formats))
        admission.handshake.verify_reply(0, ack_from(0, formats=remote_formats))
        assert [peer.formats for peer in admission.admitted] == [remote_formats, remote_formats]
        return
    error = expect_rejection(admission.handshake, hello(formats=remote_formats))
    assert advice in str(error) and error.code is RejectionCode.INCOMPATIBLE
    with pytest.raises(HandshakeError, match=advice):
        admission.handshake.verify_reply(0, ack_from(0, formats=remote_formats))


def test_unknown_rejection_code_maps_to_other() -> None:
    admission = FakePeerAdmission(identity(1))
    with pytest.raises(HandshakeError, match="it rejected this node: full moon"):
        admission.handshake.verify_reply(0, encode({"type": "HelloReject", "reason": "full moon", "code": "moon"}))
    assert [rejection[1] for rejection in admission.rejections] == [RejectionCode.OTHER]


def ack_from(node: int, **changes: Any) -> bytes:
    _, ack = FakePeerAdmission(identity(node, **changes)).handshake.accept(hello(to_node=node, node=9))
    return encode(ack)


def test_dialing_node_validates_reply() -> None:
    admission = FakePeerAdmission(identity(0, cluster_id=CLUSTER_ID))
    admission.incarnations[1] = incarnation(1)
    for to_node, body, expected_error, code in (
        (2, ack_from(1), "node 1 answered at the address of node 2", RejectionCode.MISDIRECTED),
        (1, ack_from(1, incarnation=WIPED), "a different data directory", RejectionCode.OTHER_INCARNATION),
        (1, ack_from(1, cluster_id=RECOVERED_ID), "a new id", RejectionCode.OTHER_CLUSTER),
        (1, ack_from(1, incarnation="me"), "32 hexadecimal digits", RejectionCode.OTHER),
        (1, ack_from(1, address="nowhere"), 'must be "host:port"', RejectionCode.OTHER),
    ):
        with pytest.raises(HandshakeError, match=expected_error) as caught:
            admission.handshake.verify_reply(to_node, body)
        assert caught.value.code is code
    assert admission.admitted == []
    assert admission.rejections == [], "the peer did not reject this node"


def test_peer_is_rejected_if_its_incarnation_cannot_be_saved() -> None:
    class DiskFullAdmission(FakePeerAdmission):
        """Fails every admission with `DiskFullError`."""

        def admit(self, peer: PeerIdentity) -> None:
            raise DiskFullError("no space left")

    handshake = DiskFullAdmission(identity(1)).handshake
    assert "node 1 cannot save the incarnation of node 0: no space left" in str(expect_rejection(handshake, hello()))
    with pytest.raises(HandshakeError, match="node 1 cannot save the incarnation of node 0: no space left"):
        handshake.verify_reply(0, ack_from(0))


def test_probe_does_not_require_membership() -> None:
    admission = FakePeerAdmission(identity(1, cluster_id=CLUSTER_ID), set())
    anonymous = LocalIdentity(cluster="stock", protocol="", node=ANY_NODE, incarnation="", address="")
    message, info = admission.handshake.accept(encode(make_hello(anonymous, ANY_NODE, ConnectionPurpose.PROBE)))
    assert message.purpose is ConnectionPurpose.PROBE
    assert admission.admitted == []
    expected = NodeInfo(
        WIRE_VERSION, __version__, "orders", CLUSTER_ID, "raft", 1, incarnation(1), identity(1).address, ("zookeeper",)
    )
    assert parse_probe_reply(encode(info)) == expected
    with pytest.raises(HandshakeError, match="it rejected this node: too old") as caught:
        parse_probe_reply(encode(HelloReject("too old", RejectionCode.INCOMPATIBLE)))
    assert caught.value.code is RejectionCode.INCOMPATIBLE


def test_largest_hello_fits_handshake_frame() -> None:
    formation = {node: incarnation(node) for node in range(50)}
    local = identity(0, founders=formation, cluster_id=CLUSTER_ID, address="a" * 255 + ":65535", admin="b" * 261)
    assert len(encode(make_hello(local, 1, ConnectionPurpose.MESSAGES))) < MAX_HANDSHAKE_FRAME_BYTES


# --- fuzzing ---------------------------------------------------------------------------------

TEXTS = st.text(max_size=40) | st.sampled_from(["orders", "raft", incarnation(0), "10.0.0.1:7400", "Hello", "messages"])
VALUES = (
    st.none() | st.integers(-(1 << 63), (1 << 63) - 1) | TEXTS | st.dictionaries(st.integers(-2, 9), TEXTS, max_size=3)
)
VALID_MESSAGES = {
    "Hello": msgspec.to_builtins(make_hello(identity(0), 1, ConnectionPurpose.MESSAGES)),
    "HelloAck": msgspec.msgpack.decode(ack_from(1)),
    "HelloReject": msgspec.msgpack.decode(encode(HelloReject("no"))),
    "NodeInfo": msgspec.msgpack.decode(
        encode(NodeInfo(WIRE_VERSION, "0", "orders", "", "raft", 1, incarnation(1), "h:1"))
    ),
}
BODIES = st.binary(max_size=200) | st.one_of(
    [
        st.dictionaries(st.sampled_from(sorted(valid)), VALUES, max_size=3).map(
            lambda changes, valid=valid: encode({**valid, **changes})  # type: ignore[misc]
        )
        for valid in VALID_MESSAGES.values()
    ]
)


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(body=BODIES)
def test_arbitrary_messages_are_parsed_or_rejected(body: bytes) -> None:
    admission = FakePeerAdmission(identity(1))
    try:
        message, reply = admission.handshake.accept(body)
    except HandshakeError as error:
        assert isinstance(error.code, RejectionCode)
        assert admission.admitted == []
    else:
        assert isinstance(message, Hello)
        assert isinstance(reply, NodeInfo) == (message.purpose is ConnectionPurpose.PROBE)
    try:
        FakePeerAdmission(identity(0)).handshake.verify_reply(1, body)
    except HandshakeError as error:
        assert isinstance(error.code, RejectionCode)
    try:
        parse_probe_reply(body)
    except HandshakeError as error:
        assert isinstance(error.code, RejectionCode)


@given(body=st.binary(max_size=200))
def test_random_bytes_are_rejected(body: bytes) -> None:
    admission = FakePeerAdmission(identity(0))
    with pytest.raises(HandshakeError):
        admission.handshake.accept(body)
    with pytest.raises(HandshakeError):
        admission.handshake.verify_reply(1, body)
    with pytest.raises(HandshakeError):
        parse_probe_reply(body)


@settings(deadline=None)
@given(valid=st.sampled_from(list(VALID_MESSAGES.values())), offset=st.integers(0, 400), byte=st.integers(0, 255))
def test_corrupt_byte_raises_only_handshake_error(valid: Any, offset: int, byte: int) -> None:
    """The corrupted messages include strings that are not valid UTF-8."""
    body = bytearray(encode(valid))
    body[offset % len(body)] = byte
    handshake = FakePeerAdmission(identity(1)).handshake
    for parse in (handshake.accept, lambda body: handshake.verify_reply(1, body), parse_probe_reply):
        with contextlib.suppress(HandshakeError):
            parse(bytes(body))


def test_data_node_can_neither_expel_nor_admit_a_node() -> None:
    data_node = Principal("0", AuthMethod.CERTIFICATE, CertificateIdentity("orders", "data-node", "0"))
    admission = FakePeerAdmission(identity(1))
    with pytest.raises(HandshakeError):
        admission.handshake.verify_reply(0, encode(HelloReject("removed", RejectionCode.REMOVED)), data_node)
    assert [rejection[1] for rejection in admission.rejections] == [RejectionCode.OTHER]
    with pytest.raises(HandshakeError, match="only a core node"):
        admission.handshake.verify_reply(0, ack_from(0, cluster_id=CLUSTER_ID, is_data_node=True), data_node)
