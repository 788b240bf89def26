"""Checks that revoking a credential ends its open streams and connections, and leaves those of other users alone."""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse, IncompleteRead
from pathlib import Path
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.node.admin.status_stream import MAX_SUBSCRIBERS
from tests.support.conformance.driver import Client, Driver, Refused
from tests.support.conformance.drivers import ROOT, ConsulClient, EtcdClient, ObjectsClient
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually

pytestmark = pytest.mark.processes

ANN, BOB, EVE = "a" * 32, "b" * 32, "e" * 32
ENDED = (Refused, ConnectionError)
"""These do not include the `TimeoutError` of a stream that stays open."""


@pytest.fixture(scope="module")
def token_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("admin") / "operators"
    path.touch(0o600)
    path.write_text(f"ann {ANN}\nbob {BOB}\neve {EVE}\n")
    return path


@pytest.fixture(scope="module")
def node_settings(token_file: Path) -> Mapping[str, Any]:
    return {"admin": {"operator_token_file": str(token_file)}, "objects": {"call_timeout_ms": 600_000}}


def is_refused(client: Client) -> bool:
    with suppress(*ENDED):
        client.read("watched")
        return False
    return True


def test_revocation_ends_only_the_streams_of_that_credential(driver: Driver) -> None:
    ann, bob = driver.grant("ann"), driver.grant("bob")
    writer, reader = driver.connect(ann), driver.connect(bob)
    writer.write("watched", b"old")
    assert not is_refused(reader)
    kept, revoked = driver.connect(ann), driver.connect(bob)
    kept.watch("watched")
    revoked.watch("watched")
    driver.revoke(bob)
    driver.node.send(signal.SIGHUP)
    eventually(lambda: is_refused(reader), "an open connection has lost its access")
    with pytest.raises(ENDED):
        revoked.wait_for_change()
    writer.write("watched", b"new")
    kept.wait_for_change()


@pytest.mark.parametrize("service", ["etcd"])
@pytest.mark.parametrize("change", ["password", "role"])
def test_etcd_streams_end_with_the_password_or_role(driver: Driver, change: str) -> None:
    eve = driver.grant("eve")
    root, client = EtcdClient(driver.dial(), ROOT), EtcdClient(driver.dial(), eve)
    lease = pb.LeaseGrantResponse.FromString(client.call("Lease/LeaseGrant", pb.LeaseGrantRequest(TTL=600))).ID
    root.call("v3lockpb.Lock/Lock", pb.LockRequest(name=change.encode()))
    client.watch("watched")
    streams = [
        client.open("v3lockpb.Lock/Lock", pb.LockRequest(name=change.encode(), lease=lease)),
        client.open("v3electionpb.Election/Observe", pb.LeaderRequest(name=b"nobody")),
    ]
    if change == "password":
        streams.append(client.open("Lease/LeaseKeepAlive", pb.LeaseKeepAliveRequest(ID=lease), half_close=False))
        client.receive(streams[-1])
    eventually(lambda: root.read(f"{change}/{lease:x}") is not None, "the client waits for the lock")
    if change == "password":
        root.call("Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name="eve", password="other"))
    else:
        root.call("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="eve", role="user"))
    root.write("watched", b"secret")
    with pytest.raises(Refused):
        client.wait_for_change()
    for stream in streams:
        with pytest.raises(Refused):
            client.receive(stream)
    driver.revoke(eve)


@pytest.mark.parametrize("service", ["etcd"])
def test_etcd_snapshot_download_ends_with_the_root_role(driver: Driver) -> None:
    root = EtcdClient(driver.dial(), ROOT)
    root.create_many([f"large-{number}" for number in range(24)], b"v" * 1_000_000)
    eve = driver.grant("eve")
    root.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user="eve", role="root"))
    client = EtcdClient(driver.dial(), eve)
    stream = client.open("Maintenance/Snapshot", pb.SnapshotRequest())
    client.receive(stream)
    root.call("Auth/UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="eve", role="root"))
    with pytest.raises(Refused, match="permission denied"):
        while True:
            client.receive(stream)
    driver.revoke(eve)


def open_stream(connection: socket.socket, path: str, token: str) -> socket.socket:
    headers = f"host: localhost\r\nauthorization: Bearer {token}\r\nx-consul-token: {ROOT.secret}\r\n"
    connection.sendall(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
    assert connection.recv(12) == b"HTTP/1.1 200"
    return connection


def remove_token(driver: Driver, token_file: Path, token: str) -> None:
    replacement = token_file.with_name("replacement")
    replacement.touch(0o600)
    replacement.write_text("".join(line for line in token_file.read_text().splitlines(True) if token not in line))
    replacement.replace(token_file)
    driver.node.send(signal.SIGHUP)


def read_to_end(stream: socket.socket) -> None:
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    with suppress(ConnectionError):
        while stream.recv(1 << 20):
            assert time.monotonic() < deadline_s, "the stream is still open"


@pytest.mark.parametrize("service", ["consul"])
def test_admin_token_neither_takes_all_status_streams_nor_keeps_any(driver: Driver, token_file: Path) -> None:
    with ExitStack() as stack:

        def open_status_stream(token: str) -> socket.socket:
            connection = socket.create_connection(driver.node.config.listen.admin, READY_TIMEOUT_S)
            return open_stream(stack.enter_context(connection), "/-/stream", token)

        revoked = [open_status_stream(BOB) for _ in range(MAX_SUBSCRIBERS)]
        revoked.append(open_stream(driver.dial(), "/v1/agent/monitor", BOB))
        kept = [open_status_stream(ANN), open_stream(driver.dial(), "/v1/agent/monitor", ANN)]
        remove_token(driver, token_file, BOB)
        for stream in revoked:
            read_to_end(stream)
        for stream in kept:
            stream.setblocking(False)
            with pytest.raises(BlockingIOError):
                while stream.recv(1 << 20):
                    pass


DOWNLOAD_BYTES = 12_000_000
"""More than the sockets can buffer."""
DISCONNECTED = "its credentials no longer permit its request"


@pytest.mark.parametrize("service", ["consul"])
def test_backup_and_consul_snapshot_downloads_end_with_their_tokens(driver: Driver, token_file: Path) -> None:
    root = ConsulClient(driver.dial(), ROOT)
    for number in range(DOWNLOAD_BYTES // 500_000):
        root.write(f"large-{number}", os.urandom(500_000))
    policy = root.call("PUT", "/v1/acl/policy", {"Name": "backup", "Rules": 'acl = "write"'})
    token = root.call("PUT", "/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})
    admin, consul = driver.node.config.listen.admin, driver.node.config.listen["consul"]
    with ExitStack() as stack:

        def download(address: tuple[str, int], path: str, secret: str, connection: str) -> HTTPResponse:
            client = stack.enter_context(closing(HTTPConnection(*address, timeout=READY_TIMEOUT_S)))
            client.request("GET", path, headers={"authorization": f"Bearer {secret}", "connection": connection})
            response = stack.enter_context(client.getresponse())
            assert response.status == 200
            return response

        kept = download(consul, "/v1/snapshot", ROOT.secret, "close")
        revoked = [download(consul, "/v1/snapshot", token["SecretID"], mode) for mode in ("keep-alive", "close")]
        revoked.append(download(admin, "/backup", EVE, "close"))
        count = driver.node.log_text().count(DISCONNECTED) + len(revoked)
        root.call("DELETE", f"/v1/acl/policy/{policy['ID']}")
        remove_token(driver, token_file, EVE)
        eventually(lambda: driver.node.log_text().count(DISCONNECTED) >= count, "the node has ended the downloads")
        for response in revoked:
            with pytest.raises((IncompleteRead, ConnectionError)):
                response.read()
        assert len(kept.read()) > DOWNLOAD_BYTES


@pytest.mark.parametrize("service", ["objects"])
def test_waiting_object_call_ends_with_its_token(driver: Driver, tmp_path: Path) -> None:
    bob, marker = driver.grant("bob"), tmp_path / "running"
    client = ObjectsClient(driver.dial(), bob)
    client.extra_headers = {"quorate-timeout": "60"}
    client.send("POST", "/entry/slow/wait", {"path": str(marker)})
    eventually(marker.exists, "the method runs")
    try:
        driver.revoke(bob)
        with pytest.raises(ConnectionError):
            client.receive()
    finally:
        marker.unlink()
