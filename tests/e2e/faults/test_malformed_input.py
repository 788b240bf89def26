"""Tests that real nodes log malformed input and abusive clients clearly, without affecting other clients."""

from __future__ import annotations

import random
import resource
import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import msgspec
import pytest

from quorate.common.runtime.format_version import NEWEST, OLDEST
from quorate.common.runtime.framing import FrameEncoder
from quorate.net.peer.handshake import WIRE_VERSION
from quorate.net.peer.handshake_messages import ConnectionPurpose, Hello, HelloReject
from quorate.node.config.address import Address
from tests.support.e2e.cluster import LOAD_PAUSE_S, READY_TIMEOUT_S, Cluster, Node, eventually, running
from tests.support.e2e.raw_zookeeper_client import (
    RawClient,
    connect_body,
    create_body,
    frame,
    get_data_body,
    request_body,
)
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

MIB = 1 << 20
MARSHALLING_ERROR, UNIMPLEMENTED = -5, -6


@pytest.fixture
def others_unaffected(cluster: Cluster) -> Iterator[None]:
    """Run a kazoo client that writes and reads throughout the test, and assert that it never loses its connection."""
    states: list[Any] = []
    rounds: list[int] = []
    target = cluster.nodes[0]

    def work(stopping: threading.Event) -> None:
        client = cluster.client([target])
        client.add_listener(states.append)
        client.ensure_path("/others")
        while not stopping.wait(LOAD_PAUSE_S):
            version = client.set("/others", b"x" * 100).version
            assert client.get("/others")[1].version == version
            rounds.append(1)
        client.remove_listener(states.append)

    leader = cluster.wait_ready()
    term = leader.require_status().term
    with running(work):
        eventually(lambda: len(rounds) > 5, "the background client is running")
        yield
        count = len(rounds)
        eventually(lambda: len(rounds) > count + 20, "the background client still makes progress")
    assert states == [], f"the background client's connection changed state: {states}"
    assert cluster.leader().require_status().term == term, "the leader changed"
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text()


def read_until_closed(connection: socket.socket) -> bytes:
    """Wait for the node to close the connection, and return everything that it sent."""
    connection.settimeout(READY_TIMEOUT_S)
    parts = []
    try:
        while part := connection.recv(1 << 16):
            parts.append(part)
    except ConnectionResetError:
        pass
    return b"".join(parts)


def send_and_expect_close(address: Address, data: bytes) -> bytes:
    with socket.create_connection(address) as connection:
        connection.sendall(data)
        return read_until_closed(connection)


# --- client port ----------------------------------------------------------------------------------------

OVERSIZED_LENGTH = struct.pack(">i", MIB + 1)


@pytest.mark.usefixtures("others_unaffected")
def test_malformed_input_on_client_port_is_rejected_and_logged(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    address = node.config.listen["zookeeper"]
    cases = [
        (b"GET / HTTP/1.1\r\n\r\n", "neither a connect request nor a supported four-letter command"),
        (b"\xff" * 64, "not a valid size for a connect request"),
        (OVERSIZED_LENGTH + b"x" * 100, "not a valid size for a connect request"),
        (struct.pack(">i", -5), "not a valid size for a connect request"),
        (
            frame(connect_body(10_000)) + OVERSIZED_LENGTH + b"x" * 1000,
            f"sent a frame of {MIB + 1} bytes, but the limit is {MIB}",
        ),
        (frame(connect_body(10_000)) + struct.pack(">i", 7) + b"x" * 7, "sent a frame of 7 bytes"),
        (frame(connect_body(10_000)) + struct.pack(">i", -1), "sent a frame of -1 bytes"),
    ]
    for data, expected_message in cases:
        since = len(node.log_text())
        send_and_expect_close(address, data)
        assert "127.0.0.1:" in node.wait_for_log(expected_message, since), "the log line must identify the client"
    assert node.log_text().count("WARNING quorate.zookeeper") <= 3 * len(cases)


@pytest.mark.usefixtures("others_unaffected")
def test_malformed_request_in_session_returns_error(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    with RawClient(node.config.listen["zookeeper"]) as client:
        client.open_session(10_000)
        assert client.call(request_body(1, 4242, b"whatever"))[0] == UNIMPLEMENTED
        assert client.call(request_body(2, 4, b"\0\0\0\x09/a"))[0] == MARSHALLING_ERROR
        assert client.call(request_body(3, 1, b"\xff" * 30))[0] == MARSHALLING_ERROR
        assert client.call(request_body(4, 14, struct.pack(">i?i", 1, False, -1) + b"\xff" * 9))[0] == MARSHALLING_ERROR
        # The connection is still usable, and its framing is intact.
        assert client.call(create_body(5, "/after-nonsense", b""))[0] == 0
    assert "requested unsupported operation 4242" in node.log_text()


@pytest.mark.usefixtures("others_unaffected")
def test_node_survives_random_bytes_on_every_port(cluster: Cluster) -> None:
    """For any input, the node either closes the connection or waits for more. It never crashes."""
    rng = random.Random(2181)
    node = cluster.nodes[0]
    listen = node.config.listen
    for _ in range(40):
        noise = rng.randbytes(rng.randrange(1, 3000))
        for address in (listen["zookeeper"], listen.peer, listen.admin):
            with socket.create_connection(address) as connection:
                connection.sendall(noise)
        with RawClient(listen["zookeeper"]) as client:
            client.open_session(4_000)
            client.socket.sendall(frame(rng.randbytes(rng.randrange(8, 200))) + noise)
    assert node.is_running()


@pytest.mark.usefixtures("others_unaffected")
def test_incomplete_connect_request_times_out(cluster: Cluster) -> None:
    """The node waits at most ten seconds for the rest of a connect request."""
    node = cluster.nodes[0]
    with socket.create_connection(node.config.listen["zookeeper"]) as connection:
        connection.sendall(frame(connect_body(10_000))[:20])
        assert read_until_closed(connection) == b""
    node.wait_for_log("did not open a session in time")


# --- peer port ------------------------------------------------------------------------------------------


def hello(target: Node, **changes: Any) -> bytes:
    """Return the handshake that another member would send to `target`, with `changes` applied."""
    other = (target.node + 1) % 3
    valid = Hello(
        wire_version=WIRE_VERSION,
        release="0",
        cluster=target.config.cluster,
        cluster_id="",
        protocol=target.require_status().raw["protocol"],
        node=other,
        incarnation="0" * 32,
        to_node=target.node,
        purpose=ConnectionPurpose.MESSAGES,
        admin="127.0.0.1:1",
        address=str(target.config.members[other]),
        founders={},
        formats=(OLDEST, NEWEST),
        format=NEWEST,
        services=target.config.services,
    )
    return bytes(FrameEncoder().encode(msgspec.structs.replace(valid, **changes)))


@pytest.mark.usefixtures("others_unaffected")
def test_invalid_peer_handshake_is_rejected_with_reason_and_logged(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    cases = [
        (hello(node, cluster="another"), "belongs to cluster 'another', but this node belongs to 'tested'"),
        (hello(node, wire_version=99), "uses wire version 99"),
        (hello(node, protocol="viewstamped"), "runs the protocol viewstamped"),
        (hello(node, to_node=7), "tried to reach node 7, but this is node 0"),
        (hello(node, node=9), "is not a member of cluster tested: add it with"),
        (hello(node, cluster_id="f" * 32), "does not accept nodes of the old one"),
        (hello(node, address="127.0.0.1:9"), "is registered at"),
        (hello(node), "has a different data directory"),
        (struct.pack(">I", 1 << 30), "frame length of 1073741824 bytes is not from 0 to 4096"),
        (frame(b"not msgpack at all"), "not a Quorate handshake"),
        (frame(msgspec.msgpack.encode({"type": "Hello"})), "not a Quorate handshake"),
        (b"GET / HTTP/1.1\r\n\r\n", "bytes is not from 0 to 4096"),
    ]
    for data, expected_message in cases:
        since = len(node.log_text())
        response = send_and_expect_close(node.config.listen.peer, data)
        rejection = msgspec.msgpack.decode(response[4:], type=HelloReject)
        assert expected_message in rejection.reason
        assert expected_message in node.wait_for_log("rejected a peer connection from ('127.0.0.1'", since)


@pytest.mark.usefixtures("others_unaffected")
def test_silent_peer_connection_times_out(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    with socket.create_connection(node.config.listen.peer) as connection:
        response = read_until_closed(connection)
    assert b"the handshake timed out" in response
    node.wait_for_log("the handshake timed out")


# --- the admin port -----------------------------------------------------------------------------


@pytest.mark.usefixtures("others_unaffected")
def test_malformed_input_on_admin_port_returns_http_error(cluster: Cluster) -> None:
    address = cluster.nodes[0].config.listen.admin
    for data in (
        b"\0\1\2\3\r\n\r\n",
        b"GET / HTTP/9.9\r\nHost: x\r\n\r\n",
        b"GET /" + b"x" * 100_000 + b" HTTP/1.1\r\n\r\n",
    ):
        assert send_and_expect_close(address, data).startswith(b"HTTP/1.1 4")
    missing = send_and_expect_close(address, b"GET /nothing HTTP/1.1\r\nHost: x\r\n\r\n")
    assert missing.startswith(b"HTTP/1.1 404") and b"/status" in missing
    wrong = send_and_expect_close(address, b"GET /snapshot HTTP/1.1\r\nHost: x\r\n\r\n")
    assert wrong.startswith(b"HTTP/1.1 405")


# --- many connections, and slow or stalled clients ------------------------------------------------------


@contextmanager
def raised_file_limit(count: int) -> Iterator[None]:
    """Temporarily allow this process to open `count` files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < count:
        pytest.skip(f"only {hard} open files are allowed here, {count} are needed")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, count), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize("with_session", [pytest.param(True, id="sessions"), pytest.param(False, id="bare")])
@pytest.mark.usefixtures("new_interpreters", "others_unaffected")
def test_two_thousand_idle_connections_use_bounded_memory(cluster: Cluster, with_session: bool) -> None:
    node = cluster.nodes[0]
    before_bytes = node.resident_bytes()
    with raised_file_limit(4096), ExitStack() as stack:
        clients = [stack.enter_context(RawClient(node.config.listen["zookeeper"])) for _ in range(2000)]
        if with_session:
            for client in clients:
                client.socket.sendall(frame(connect_body(40_000)))
            sessions = {struct.unpack_from(">iiq", client.read_frame())[2] for client in clients}
            assert len(sessions) == 2000
            # The node serves these connections, rather than just keeping them open.
            for client in clients[::100]:
                assert client.call(get_data_body(1, "/others"))[0] == 0
        status = eventually(
            lambda: (
                frontend
                if (frontend := node.require_status().raw["groups"][0]["frontend"])["connections"] >= 2000
                else None
            ),
            "the node counts its connections",
        )
        assert status["connections"] < 2010
        grown_bytes = node.resident_bytes() - before_bytes
        print(f"2,000 idle connections took {grown_bytes / MIB:.1f} MiB")
        assert grown_bytes < 40 * MIB


def test_connections_over_the_limit_are_rejected(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(settings={"limits": {"max_connections": 20}}).start()
    node = cluster.nodes[0]
    existing = cluster.client([node])
    with ExitStack() as stack:
        clients = [stack.enter_context(RawClient(node.config.listen["zookeeper"])) for _ in range(19)]
        for client in clients:
            client.open_session(10_000)
        assert send_and_expect_close(node.config.listen["zookeeper"], frame(connect_body(10_000))) == b""
        node.wait_for_log("exceeds the limit of 20 connections")
        assert existing.connected
    eventually(
        lambda: node.require_status().raw["groups"][0]["frontend"]["connections"] == 1,
        "the extra connections are closed",
    )
    with RawClient(node.config.listen["zookeeper"]) as late:
        assert late.open_session(10_000) == 10_000


@pytest.mark.usefixtures("new_interpreters", "others_unaffected")
def test_client_that_never_reads_uses_bounded_memory(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    setter = cluster.client([node])
    setter.create("/large", b"x" * 900_000)
    limit_bytes = node.config.limits.max_output_buffer_bytes
    before_bytes = node.resident_bytes()
    peak_bytes = [0]
    request = frame(get_data_body(1, "/large"))

    with RawClient(node.config.listen["zookeeper"], receive_buffer_bytes=4096) as stalled:
        assert stalled.open_session(2_000) == 2_000
        # Request 2,000 replies of 900 kB each, and read none of them.
        stalled.socket.settimeout(1)
        sent = 0
        try:
            for _ in range(100):
                stalled.socket.sendall(request * 20)
                sent += 20
                peak_bytes[0] = max(peak_bytes[0], node.resident_bytes() - before_bytes)
        except TimeoutError, ConnectionError:
            pass
        # The node stops reading from the client, so the session expires and the connection is closed.
        node.wait_for_log("did not read its last replies")
        peak_bytes[0] = max(peak_bytes[0], node.resident_bytes() - before_bytes)
    print(f"{sent} requests of a client that reads nothing took {peak_bytes[0] / MIB:.1f} MiB")
    assert peak_bytes[0] < 8 * limit_bytes


@pytest.mark.usefixtures("others_unaffected")
def test_near_limit_transaction_and_session_cleanup_do_not_disturb_others(cluster: Cluster) -> None:
    client = cluster.client([cluster.nodes[1]])
    transaction = client.transaction()
    for number in range(9_000):
        transaction.create(f"/many-{number:05}", ephemeral=True)
    assert transaction.commit() == [f"/many-{number:05}" for number in range(9_000)]
    other = cluster.client([cluster.nodes[2]])
    other.sync("/")
    assert len(other.get_children("/")) > 9_000
    client.stop()
    eventually(lambda: len(other.get_children("/")) < 10, "the session's znodes are gone")
