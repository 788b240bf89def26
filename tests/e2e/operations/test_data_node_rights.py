"""A data node's certificate is enough to join, serve and leave, and a stolen one gives no further rights."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import msgspec
import pytest

import quorate
from quorate.common.runtime.format_version import NEWEST
from quorate.common.runtime.framing import FrameEncoder
from quorate.common.security.ca import CertificateAuthority
from quorate.common.security.certificate_identity import IdentityKind
from quorate.consensus.raft.messages import AppendEntries, RequestVote, TimeoutNow
from quorate.net.peer.connection import read_frame
from quorate.net.peer.handshake import LocalIdentity, make_hello
from quorate.net.peer.handshake_messages import ConnectionPurpose, HelloAck
from quorate.net.peer.snapshot_transfer import SnapshotOffer
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication import messages
from quorate.services.membership import commands
from tests.support.e2e import bank
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, fail, succeed
from tests.support.e2e.cluster import quorate as run_quorate
from tests.support.marks import soak

pytestmark = pytest.mark.processes


class TlsCluster(Cluster):
    """Core nodes with two shards, to which tests add data nodes."""

    def __init__(self, directory: Path, protocol: str, core_count: int = 1) -> None:
        self.authority = CertificateAuthority.create(directory, "tested", 1)
        self.authority.issue("operator", "ann", [], 1)
        tokens = directory / "operators"
        tokens.touch(0o600)
        tokens.write_text("tests " + "0123456789abcdef" * 2)
        settings = {"objects": {"code": bank.__file__}, "admin": {"operator_token_file": str(tokens)}}
        super().__init__(directory, core_count, settings, services=["etcd", "objects"], protocol=protocol)
        self.core, *_ = [self.secure(node, "node") for node in self.nodes]

    def secure(self, node: Node, kind: IdentityKind) -> Node:
        cert = self.authority.issue(kind, str(node.node), ["127.0.0.1"], 1)
        with node.config_path.open("a") as file:
            file.write(f'\n[tls]\ncert = "{cert}"\nkey = "{cert.with_suffix(".key")}"\nca = "../ca.pem"\n')
        return node

    def start_with_data_node(self) -> Node:
        self.start()
        succeed(self.run_as("operator-ann", "shard", "reshard", "--shards", "2", "--replicas", "1"))
        node = self.secure(self.new_node(1, role="data"), "data-node")
        self.start_node(node)

        def is_balanced() -> bool:
            listing = self.core.get_json("/shards") or {"nodes": []}
            return [each["replica_count"] for each in listing["nodes"]] == [1, 1]

        eventually(is_balanced, "the data node has a shard")
        return node

    def run_as(self, holder: str, *arguments: str, through: Node | None = None) -> subprocess.CompletedProcess[str]:
        stem, endpoint = self.directory / holder, (through or self.core).config.listen.admin
        options = [f"--ca={self.directory}/ca.pem", f"--cert={stem}.pem", f"--key={stem}.key", f"--endpoint={endpoint}"]
        return run_quorate(*arguments, *options)

    def tls(self, holder: str) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.directory / "ca.pem")
        context.load_cert_chain(self.directory / f"{holder}.pem", self.directory / f"{holder}.key")
        return context

    def request(self, holder: str, path: str, body: object = None) -> tuple[int, str]:
        with closing(HTTPSConnection(*self.core.config.listen.admin, context=self.tls(holder))) as connection:
            method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, content, {"content-type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()


@pytest.mark.parametrize("protocol", ["raft", *soak("paxos", "zab")])
def test_data_node_joins_serves_and_removes_itself(tmp_path: Path, protocol: str) -> None:
    with closing(TlsCluster(tmp_path, protocol)) as cluster:
        node, ca, backup = cluster.start_with_data_node(), str(tmp_path / "ca.pem"), str(tmp_path / "backup")
        with quorate.Objects(f"https://{node.config.listen['objects']}", ca=ca, timeout=READY_TIMEOUT_S) as objects:
            for key in range(20):
                objects.call(bank.Account.add, str(key), 1)
        succeed(cluster.run_as("operator-ann", "shard", "reshard", "--shards", "3"))
        succeed(cluster.run_as("operator-ann", "snapshot", "save", backup))
        assert "to a core node" in fail(cluster.run_as("operator-ann", "shard", "drain", "1", through=node))

        succeed(cluster.run_as("data-node-1", "member", "remove", "1"))

        assert node.exit_code() == 0
        url = f"https://{cluster.core.config.listen['objects']}"
        with quorate.Objects(url, ca=ca, timeout=READY_TIMEOUT_S) as objects:
            assert [account.money for account in objects.list(bank.Account)] == [1] * 20
        assert "has no right" not in cluster.core.log_text()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    """A cluster in which the tests take the place of data node 1. Node 2 is a core node that has yet to start."""
    with closing(TlsCluster(tmp_path_factory.mktemp("stolen"), "raft")) as cluster:
        node = cluster.start_with_data_node()
        succeed(cluster.run_as("operator-ann", "member", "add", "2", cluster.new_node(2).peer))
        cluster.authority.issue("data-node", "2", [], 1)
        node.kill()
        yield cluster


def test_admin_api_denies_everything_else(cluster: TlsCluster) -> None:
    removal = {"change": "remove", "node": 1, "dry_run": True}
    assert cluster.request("data-node-1", "/members", removal)[0] == 200
    paths = cluster.request("data-node-1", "/missing")[1].partition("paths: ")[2].strip().split(", ")
    changes: list[dict[str, object]] = [{"node": 0}, {"node": True}, {"force": True}, {"change": "promote"}]
    requests = [
        ("/backup", None),
        ("/tasks", None),
        *((path, removal) for path in paths if path != "/members"),
        *(("/members", removal | change) for change in changes),
    ]
    for path, body in requests:
        assert cluster.request("data-node-1", path, body)[0] == 403, (path, body)
    for node in (1, 2):
        assert cluster.request("data-node-2", "/members", removal | {"node": node})[0] == 403


def identity_of(cluster: TlsCluster, node: int) -> LocalIdentity:
    status = cluster.core.require_status().raw
    member = status["members"][node]
    return LocalIdentity(
        cluster.name,
        "raft",
        node,
        member["incarnation"],
        member["peer"],
        cluster_id=status["cluster_id"],
        is_data_node=True,
    )


def send_as(cluster: TlsCluster, holder: str, frame: object = None, **claims: Any) -> Any:
    """Connect to the core node's peer port, send a frame, and return the last reply. `claims` change the `Hello`."""
    identity = identity_of(cluster, 1)
    is_snapshot = isinstance(frame, SnapshotOffer)
    hello = make_hello(identity, 0, ConnectionPurpose.SNAPSHOT if is_snapshot else ConnectionPurpose.MESSAGES)

    async def exchange() -> bytes:
        reader, writer = await asyncio.open_connection(*cluster.core.config.listen.peer, ssl=cluster.tls(holder))
        writer.write(FrameEncoder().encode(msgspec.structs.replace(hello, **claims)))
        reply = await read_frame(reader, 1 << 16)
        if frame is not None:
            writer.write(FrameEncoder().encode(frame))
        if is_snapshot:
            reply = await read_frame(reader, 1 << 16)
        writer.close()
        await writer.wait_closed()
        return reply

    return msgspec.msgpack.decode(asyncio.run(exchange()))


def test_handshake_denies_the_role_and_the_id_of_a_core_node(cluster: TlsCluster) -> None:
    assert send_as(cluster, "data-node-1")["type"] == "HelloAck"
    assert "its certificate is for" in send_as(cluster, "data-node-1", node=2)["reason"]
    assert (
        "cannot be a core node" in send_as(cluster, "data-node-2", node=2, cluster_id="", is_data_node=False)["reason"]
    )
    assert "registered as a core node" in send_as(cluster, "data-node-2", node=2)["reason"]


def test_peer_port_denies_commands_backups_and_leadership(cluster: TlsCluster) -> None:
    before = cluster.core.require_status().raw
    groups = {group["service"]: group for group in before["groups"]}
    term, etcd = groups["cluster"]["term"], groups["etcd"]["group"]
    applied_index = groups["etcd"]["applied_index"]

    def forward(command: commands.AnyCommand) -> messages.Forward:
        return messages.Forward(term, messages.Batch(1, 1, 1, [commands.encode(command)]))

    def set_zone(node: int, zone: str) -> messages.Forward:
        return forward(commands.SetLabels(node, before["members"][node]["incarnation"], commands.NodeLabels("", zone)))

    denied = [
        forward(commands.Remove(0, 2)),
        forward(commands.DropGroup(etcd)),
        set_zone(0, "forged"),
        messages.BackupRequest(1, etcd, messages.BackupStep.RESERVE),
        messages.TransferRequest(0),
        *(  # The node would stop if it tried to compute the checksum of this part.
            messages.AppliedIndexes({etcd: 0}, {etcd: messages.ChecksumRequest(applied_index, b"invalid", format)})
            for format in range(NEWEST + 1)
        ),
        AppendEntries(term + 5, 0, 0, 0, 0),
        RequestVote(term + 5, 0, 0, pre_vote=False, transfer=True),
        TimeoutNow(term + 5),
    ]
    frame = [(group, message) for group in (CLUSTER_GROUP, etcd) for message in denied]
    send_as(cluster, "data-node-1", [*frame, (CLUSTER_GROUP, set_zone(1, "permitted"))])

    eventually(lambda: "permitted" in str(cluster.core.get_json("/shards")), "the last command is applied")
    after = cluster.core.require_status().raw
    assert after["membership"]["version"] == before["membership"]["version"]
    assert "forged" not in str(cluster.core.get_json("/shards"))
    cluster.core.wait_for_log("no right to send this BackupRequest")
    terms = {group["service"]: group["term"] for group in after["groups"]}
    for service in ("cluster", "etcd"):
        assert terms[service] == groups[service]["term"]
        offer = SnapshotOffer(groups[service]["group"], term + 5, 1000, term + 5, 100, service)
        assert "is not a shard" in send_as(cluster, "data-node-1", offer)["error_message"]


def test_data_node_receives_no_checksums_of_other_services(tmp_path: Path) -> None:
    """A request names keys or sessions, and a checksum lets its reader test guesses of the values."""

    async def read_reports(ack: HelloAck) -> list[Any]:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(tmp_path / "data-node-2.pem", tmp_path / "data-node-2.key")
        reports: asyncio.Queue[Any] = asyncio.Queue()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(EOFError, OSError):
                await read_frame(reader, 1 << 16)
                writer.write(FrameEncoder().encode(ack))
                while True:
                    for _, message in msgspec.msgpack.decode(await read_frame(reader, 1 << 20)):
                        if message[0] == "AppliedIndexes" and etcd in message[1]:
                            reports.put_nowait(msgspec.convert(message, messages.AppliedIndexes))

        with closing(await asyncio.start_server(serve, *node.config.listen.peer, ssl=context)):
            return [await asyncio.wait_for(reports.get(), READY_TIMEOUT_S) for _ in range(6)]

    with closing(TlsCluster(tmp_path, "raft", core_count=2)) as cluster:
        cluster.start()
        node = cluster.secure(cluster.new_node(2, role="data"), "data-node")
        cluster.start_node(node)
        node.wait_for_log("admitted to cluster")
        eventually(lambda: len(cluster.core.require_status().raw["members"]) == 3, "the core node knows the data node")
        node.kill()
        [etcd] = [each["group"] for each in cluster.core.require_status().raw["groups"] if each["service"] == "etcd"]
        for report in asyncio.run(read_reports(HelloAck(**identity_of(cluster, 2).fields_for(HelloAck)))):
            assert etcd not in {*report.checksum_requests, *report.checksums}
