"""Tests that a node's process exits with the right code and logs one clear error."""

from __future__ import annotations

import asyncio
import gc
import logging
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from quorate.common.runtime.format_version import NEWEST
from quorate.consensus.api.records import SaveState
from quorate.consensus.common.base_replica import BaseReplica
from quorate.node import main
from quorate.node.config.address import Address
from quorate.node.config.config import ListenConfig, NodeConfig, StorageConfig, TlsConfig
from quorate.node.disaster_recovery import inspect_wal
from quorate.node.main import EXIT_BAD_CONFIG, EXIT_CORRUPT_DATA, EXIT_FAILED, EXIT_OK
from quorate.node.membership.peer_admission import SINGLE_NODE_WAIT_MS
from quorate.node.security.tls_reloader import load_tls_files
from quorate.services.registry import SERVICES
from quorate.simulation.runtime.disk import SimulatedDisk
from quorate.simulation.runtime.scheduler import Simulation
from quorate.storage.datadir.metadata import Identity
from quorate.storage.wal.log import WriteAheadLog
from tests.support.deadlines import scaled
from tests.support.programs import require_program

HOST = "10.0.0.1"
SEGMENT_BYTES = 1 << 16
SEGMENT = "log/0000000000000001.segment"


@pytest.fixture(autouse=True)
def keep_objects_frozen() -> Iterator[None]:
    """Keep the full collection at a node's startup from scanning all objects of pytest, which takes a second."""
    with pytest.MonkeyPatch.context() as patch:  # Some tests undo the `monkeypatch` fixture.
        patch.setattr(gc, "unfreeze", lambda: None)
        yield


BOTH_SERVICES = ("zookeeper", "etcd")


def run_node(
    disk: SimulatedDisk,
    while_serving: Callable[[], None] = lambda: None,
    services: tuple[str, ...] = ("zookeeper",),
    protocol: str | None = None,
) -> int:
    """Run a single-node cluster on a simulated machine and return its exit code.

    `while_serving` is called once the node serves clients. Two seconds later, the node is stopped as if by SIGTERM.
    """
    address = Address(HOST, 3181)
    listen = ListenConfig(address, Address(HOST, 4181), {"zookeeper": Address(HOST, 2181), "etcd": Address(HOST, 2379)})
    storage = StorageConfig(segment_bytes=SEGMENT_BYTES)
    config = NodeConfig(
        "paris", 0, Path("unused"), {0: address}, listen, storage=storage, services=services, protocol=protocol
    )

    async def scenario() -> int:
        stopping = asyncio.Event()
        running = asyncio.get_running_loop().create_task(main.run_until_stopped(config, disk, stopping))
        # A single founding member forms its cluster shortly after startup. It then elects itself and persists its vote.
        await asyncio.sleep(SINGLE_NODE_WAIT_MS / 1000 + 0.1)
        while_serving()
        await asyncio.wait([running], timeout=2)
        stopping.set()
        return await running

    simulation = Simulation()
    machine = simulation.boot(HOST)
    disk.attach(machine)
    try:
        return simulation.run(machine, scenario())
    finally:
        disk.detach()


def initialize(disk: SimulatedDisk) -> SimulatedDisk:
    """Write the identity file and WAL of a node that has run before, and return the disk."""
    Identity.open(disk, "paris", 0, "0" * 32, "raft")
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.close()
    return disk


def unreadable_hard_state() -> SimulatedDisk:
    disk = initialize(SimulatedDisk())
    log, _ = WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)
    log.append(SERVICES["zookeeper"].group_id, [SaveState(b"?")])
    log.close()
    return disk


def corrupt_wal() -> SimulatedDisk:
    disk = initialize(SimulatedDisk())
    disk.flip_bit("log/0000000000000001.segment", 8 * 70)
    return disk


def missing_wal() -> SimulatedDisk:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 0, "0" * 32, "raft")
    return disk


def another_node() -> SimulatedDisk:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 1, "0" * 32, "raft")
    WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)[0].close()
    return disk


def newer_release() -> SimulatedDisk:
    disk = initialize(SimulatedDisk())
    identity = Identity.load(disk)
    assert identity is not None
    identity.upgrade_format(NEWEST + 1)
    return disk


def failing_disk() -> SimulatedDisk:
    disk = initialize(SimulatedDisk())
    disk.failing_syncs = True
    return disk


@pytest.mark.parametrize(
    ("make_disk", "code", "message"),
    [
        (unreadable_hard_state, EXIT_BAD_CONFIG, "ZAB hard state has 1 bytes, expected 25"),
        (corrupt_wal, EXIT_CORRUPT_DATA, "log/0000000000000001.segment"),
        (missing_wal, EXIT_CORRUPT_DATA, "its WAL is missing"),
        (another_node, EXIT_BAD_CONFIG, "belongs to node 1, not node 0"),
        (newer_release, EXIT_BAD_CONFIG, f"identity.json has format {NEWEST + 1}, but Quorate "),
        (failing_disk, EXIT_FAILED, "the WAL could not be opened for writing"),
        (lambda: SimulatedDisk(capacity_bytes=SEGMENT_BYTES - 1), EXIT_FAILED, "no space left"),
    ],
)
def test_startup_failure_logs_one_error_and_sets_the_exit_code(
    make_disk: Callable[[], SimulatedDisk], code: int, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.ERROR):
        assert run_node(make_disk()) == code
    (record,) = caplog.records
    assert message in record.getMessage()
    assert record.exc_info is None


def test_graceful_stop_exits_successfully(caplog: pytest.LogCaptureFixture) -> None:
    disk = SimulatedDisk()
    with caplog.at_level(logging.ERROR):
        assert run_node(disk) == EXIT_OK
    assert caplog.records == []
    disk.lose_power(Random(1))
    assert run_node(disk) == EXIT_OK


def test_disk_failure_stops_the_node_with_one_log_line(caplog: pytest.LogCaptureFixture) -> None:
    disk = SimulatedDisk()

    def fail() -> None:
        disk.failing_syncs = True

    with caplog.at_level(logging.ERROR):
        assert run_node(disk, fail) == EXIT_FAILED
    (record,) = caplog.records
    assert "the WAL could not be written to disk: [Errno 5] input/output error" in record.getMessage()
    assert not record.exc_info


def test_disk_error_during_shutdown_is_logged_in_one_line(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_io_error(_: WriteAheadLog) -> None:
        raise OSError("cannot write WAL segment 9")

    monkeypatch.setattr(WriteAheadLog, "close", raise_io_error)
    with caplog.at_level(logging.ERROR):
        assert run_node(SimulatedDisk()) == EXIT_FAILED
    (record,) = caplog.records
    assert "cannot write WAL segment 9" in record.getMessage()
    assert not record.exc_info


def test_internal_error_is_logged_with_a_traceback(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_bug(*_: object) -> None:
        monkeypatch.undo()
        raise AssertionError("injected bug")

    with caplog.at_level(logging.ERROR):
        assert run_node(SimulatedDisk(), lambda: monkeypatch.setattr(BaseReplica, "step", raise_bug)) == EXIT_FAILED
    (record,) = caplog.records
    assert "injected bug" in record.getMessage()
    assert record.exc_info


@pytest.mark.parametrize("started_with", [BOTH_SERVICES, ("etcd",)])
def test_services_setting_matters_only_at_the_first_start(
    started_with: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first run ends before the cluster is formed, so only the WAL's metadata lists its groups."""
    disk = SimulatedDisk()
    with monkeypatch.context() as patch:
        patch.setattr("quorate.node.membership.reconciler.MembershipReconciler._advance_membership", lambda *_: None)
        assert run_node(disk, services=("zookeeper",)) == EXIT_OK
    disk.lose_power(Random(1))
    assert run_node(disk, services=started_with) == EXIT_OK
    members = inspect_wal(disk).members
    assert [record.service for record in members.directory.groups.values()] == ["cluster", "zookeeper"]


@pytest.mark.parametrize(
    ("formed_with", "started_with", "message"),
    [
        (
            None,
            "raft",
            "cluster=raft,zookeeper=zab, but the configuration specifies raft, and a cluster cannot change its "
            "protocol",
        ),
        (
            "paxos",
            "zookeeper=zab",
            "specifies cluster=raft,zookeeper=zab, and a cluster cannot change its protocol: set ",
        ),
        ("zookeeper=paxos", "zab", 'cannot change its protocol: set protocol = "cluster=raft,zookeeper=paxos"'),
    ],
)
def test_protocol_cannot_change_after_bootstrap(
    formed_with: str | None, started_with: str, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    disk = SimulatedDisk()
    assert run_node(disk, protocol=formed_with) == EXIT_OK
    disk.lose_power(Random(1))
    # Add a torn tail, which a successful start would truncate.
    segment = disk.open(SEGMENT)
    segment.write_at(len(disk.read(SEGMENT).rstrip(b"\0")) + 8, b"torn")
    segment.sync()
    before = disk.written_bytes
    with caplog.at_level(logging.ERROR):
        assert run_node(disk, protocol=started_with) == EXIT_BAD_CONFIG
    (record,) = caplog.records
    assert message in record.getMessage()
    assert disk.written_bytes == before, "the start must be rejected before anything is written"


@pytest.mark.parametrize("formed_with", [None, "raft", "paxos", "cluster=zab,zookeeper=paxos"])
def test_omitted_protocol_defaults_to_that_of_the_data_dir(formed_with: str | None) -> None:
    disk = SimulatedDisk()
    assert run_node(disk, protocol=formed_with) == EXIT_OK
    disk.lose_power(Random(1))
    assert run_node(disk) == EXIT_OK
    disk.lose_power(Random(2))
    assert run_node(disk, protocol=formed_with) == EXIT_OK, "the stored protocol must be unchanged"


def test_protocol_is_preserved_when_the_data_is_quarantined() -> None:
    disk = SimulatedDisk()
    identity = Identity.open(disk, "paris", 0, "0" * 32, "paxos")
    identity.record_bootstrap("c" * 32, {0: "0" * 32, 1: "1" * 32})
    identity.save_members({0: f"{HOST}:3181", 1: "10.0.0.2:3181"}, [0, 1])
    assert run_node(disk) == EXIT_OK, "the WAL is missing, but the node can resync from another member"
    assert "damaged-1" in disk.list("")
    new_identity = Identity.load(disk)
    assert new_identity is not None
    assert (new_identity.protocol, new_identity.cluster_id) == ("paxos", "")


def test_protocol_can_change_before_the_node_joins_a_cluster() -> None:
    disk = SimulatedDisk()
    Identity.open(disk, "paris", 0, "0" * 32, "paxos")
    WriteAheadLog.open(disk, segment_bytes=SEGMENT_BYTES)[0].close()
    assert run_node(disk, protocol="zab") == EXIT_OK
    identity = Identity.load(disk)
    assert identity is not None
    assert identity.protocol == "zab"


@pytest.mark.parametrize(
    ("cert", "key", "client_ca", "message"),
    [
        ("absent", "key", None, "tls.cert: ABSENT cannot be read: No such file or directory"),
        ("cert", "absent", None, "tls.key: ABSENT cannot be read"),
        ("cert", "key", "absent", "tls.client_ca: ABSENT cannot be read"),
        ("nonsense", "key", None, "[tls]: "),
    ],
)
def test_error_names_the_unusable_tls_file(
    tmp_path: Path, cert: str, key: str, client_ca: str | None, message: str
) -> None:
    for name in ("cert", "key", "nonsense"):
        (tmp_path / name).write_text("no PEM at all")
    tls = TlsConfig(tmp_path / cert, tmp_path / key, tmp_path / client_ca if client_ca else None)
    config = NodeConfig("paris", 0, Path("unused"), {}, ListenConfig(Address(HOST, 1)), services=("etcd",), tls=tls)
    with pytest.raises(OSError, match=re.escape(message.replace("ABSENT", str(tmp_path / "absent")))):
        load_tls_files(config, "etcd")


def test_encrypted_tls_key_is_rejected_without_a_passphrase_prompt(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    require_program("openssl")
    options = ("-newkey", "rsa:2048", "-passout", "pass:secret", "-keyout", "key", "-out", "cert", "-subj", "/CN=a")
    subprocess.run(
        ["openssl", "req", "-x509", *options], cwd=tmp_path, check=True, capture_output=True, timeout=scaled(30)
    )
    tls = TlsConfig(tmp_path / "cert", tmp_path / "key")
    config = NodeConfig("paris", 0, Path("unused"), {}, ListenConfig(Address(HOST, 1)), services=("etcd",), tls=tls)
    code = asyncio.run(main.run_until_stopped(config, SimulatedDisk(), asyncio.Event()))
    assert code == EXIT_BAD_CONFIG
    (record,) = caplog.records
    assert f"cannot start: tls.key: {tmp_path / 'key'} is encrypted" in record.getMessage()
    assert "openssl pkey" in record.getMessage()
