"""Kills the machine of a single node, or exhausts its cgroup's memory, while the host writes through the etcd API.

Killing QEMU discards the guest's page cache. Every write that has reached the virtual disk survives on the host,
so these tests do not cover a disk that loses, reorders or tears writes in its own cache. Only the simulator does.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import random
import socket
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event
from typing import TypeAlias

import msgspec
import pytest

from quorate.net.port_reservation import PortReservation
from quorate.net.wire.admin import NodeStatus
from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.conformance.driver import Refused
from tests.support.conformance.drivers import EtcdClient
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import SMALL_STORAGE, eventually, quorate, running
from tests.virtual_machines.machine import TEST_TIMEOUT_S, Machine

pytestmark = [pytest.mark.soak, pytest.mark.timeout(TEST_TIMEOUT_S)]

RecordFigure: TypeAlias = Callable[[str, int], None]

KILLS = int(os.environ.get("QUORATE_MACHINE_KILLS", "30"))
MIB = 1 << 20
TIMEOUT_S = scaled(300)
FREQUENT_SNAPSHOTS = {f"QUORATE_STORAGE_{name.upper()}": size for name, size in SMALL_STORAGE["storage"].items()}
SCRIPT = """
if [ "$MEMORY_LIMIT" ]; then
    # Cache the machine code outside the cgroup. Otherwise, the kernel evicts and rereads it for minutes before a kill.
    cat /opt/python/bin/python3 /lib/*/lib[cm].so.6 $(find /opt/packages /opt/python/lib -name '*.so') >/dev/null
    cd /sys/fs/cgroup
    echo +memory >cgroup.subtree_control
    mkdir node
    echo $MEMORY_LIMIT >node/memory.max
    echo 0 >node/cgroup.procs
fi
export QUORATE_CLUSTER=guest QUORATE_MEMBERS=0=127.0.0.1:3181 QUORATE_INSECURE=true
exec python3 -m quorate node --node 0 --data /data/node --listen-etcd 0.0.0.0:{etcd} --listen-admin 0.0.0.0:{admin} \
    --set timing.election_timeout_ms=5000
"""


class GuestNode(Machine):
    """A machine that runs one node, and the host's record of the writes that the node has acknowledged."""

    def __init__(self, directory: Path) -> None:
        self._ports = PortReservation()
        etcd, admin = self._ports.take(2)
        super().__init__(directory, "amd64", SCRIPT.format(etcd=etcd, admin=admin), etcd, admin)
        self._etcd_address = ("127.0.0.1", etcd)
        self.admin_address = f"127.0.0.1:{admin}"
        self._numbers = itertools.count()
        self.acknowledged: dict[bytes, bytes] = {}
        """The SHA-256 hash of each key's value."""

    def start(self, **variables: object) -> None:
        def is_ready() -> bool:
            self.assert_running()
            with suppress(OSError):
                if self.status(timeout_s=2).ready:
                    with self.client() as client:
                        return client.read("absent") is None
            return False

        self.boot(**variables)
        eventually(is_ready, "the node serves reads", TIMEOUT_S)

    def status(self, timeout_s: float = TIMEOUT_S) -> NodeStatus:
        with urllib.request.urlopen(f"http://{self.admin_address}/status", timeout=timeout_s) as response:
            return msgspec.json.decode(response.read(), type=NodeStatus)

    @contextmanager
    def client(self) -> Iterator[EtcdClient]:
        with socket.create_connection(self._etcd_address, TIMEOUT_S) as connection:
            yield EtcdClient(connection, None)

    def write_until_error(self, value_bytes: int, padding_bytes: int = 0) -> None:
        """Create keys. The padding is only logged, so that the WAL grows faster than the snapshots."""
        unused = pb.RequestOp(request_put=pb.PutRequest(key=b"padding", value=random.randbytes(padding_bytes)))
        with self.client() as client:
            for number in self._numbers:
                put = pb.PutRequest(key=b"%08d" % number, value=random.randbytes(value_bytes))
                client.call("KV/Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=put)], failure=[unused]))
                self.acknowledged[put.key] = hashlib.sha256(put.value).digest()

    def kill_under_writes(self) -> None:
        def write(killing: Event) -> None:
            with pytest.raises(ConnectionError):
                self.write_until_error(64, padding_bytes=4096)
            assert killing.is_set(), "a connection ended before the kill"

        target = len(self.acknowledged) + random.randrange(100, 400)
        with running(write, count=4) as killing:
            eventually(lambda: len(self.acknowledged) >= target, "the node acknowledges writes", TIMEOUT_S)
            killing.set()
            self.kill()

    def lost_keys(self) -> list[bytes]:
        """Return the acknowledged keys that are missing or have another value."""
        stored = {}
        request = pb.RangeRequest(key=b"0", range_end=b"\0", limit=100)
        with self.client() as client:
            while entries := pb.RangeResponse.FromString(client.call("KV/Range", request)).kvs:
                stored.update({entry.key: hashlib.sha256(entry.value).digest() for entry in entries})
                request.key = entries[-1].key + b"\0"
        return [key for key, digest in self.acknowledged.items() if stored.get(key) != digest]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[GuestNode]:
    with closing(GuestNode(tmp_path)) as node:
        yield node


def test_killed_machine_loses_no_acknowledged_write(node: GuestNode, record_property: RecordFigure) -> None:
    snapshot_indexes: set[int] = set()
    node.start(**FREQUENT_SNAPSHOTS)
    for kill in range(1, KILLS + 1):
        node.kill_under_writes()
        node.start(**FREQUENT_SNAPSHOTS)
        assert not node.lost_keys(), f"after kill {kill}"
        snapshot_indexes |= {group.snapshot_index for group in node.status().groups if group.service == "etcd"}
    assert len(snapshot_indexes - {0}) > KILLS // 3, "too few rounds included a snapshot"
    record_property("machine kills", KILLS)
    record_property("writes acknowledged before machine kills", len(node.acknowledged))


def test_same_check_finds_losses_if_syncing_is_disabled(node: GuestNode, record_property: RecordFigure) -> None:
    node.start(**FREQUENT_SNAPSHOTS)  # The data directory is created with syncing, so that the node can start again.
    node.kill()
    node.start(**FREQUENT_SNAPSHOTS, LD_PRELOAD="libeatmydata.so")
    node.kill_under_writes()
    node.start(**FREQUENT_SNAPSHOTS)
    lost = node.lost_keys()
    assert lost
    record_property("writes lost in the control without syncing", len(lost))


def test_default_quota_keeps_the_node_within_its_memory_limit(node: GuestNode) -> None:
    """Checks "Memory and quotas" in docs/operations/tuning.md."""
    limit_bytes = 1536 * MIB
    node.start(MEMORY_LIMIT=limit_bytes)
    status = node.status()
    assert status.memory_limit_bytes == limit_bytes
    assert (status.quotas["etcd"].limit_bytes, status.client_memory_bytes) == (limit_bytes // 16, limit_bytes // 4)
    with pytest.raises(Refused, match="database space exceeded"):
        node.write_until_error(MIB // 8)
    assert node.status().quotas["etcd"].is_reached
    assert not node.lost_keys()
    with node.client() as client:
        client.delete("00000000")
        assert client.read("00000000") is None


def test_oom_kill_loses_no_acknowledged_write(node: GuestNode, record_property: RecordFigure) -> None:
    node.start(MEMORY_LIMIT=128 * MIB, QUORATE_LIMITS_QUOTA_BYTES=1024 * MIB)
    assert "when its quotas are full" in " ".join(quorate("doctor", "--endpoint", node.admin_address).stdout.split())
    with pytest.raises(ConnectionError):
        node.write_until_error(MIB // 8)
    node.wait_for_script(code=137)
    assert "Memory cgroup out of memory: Killed process" in node.log_text()
    node.start()
    assert node.acknowledged and not node.lost_keys()
    record_property("writes acknowledged before the OOM kill", len(node.acknowledged))
