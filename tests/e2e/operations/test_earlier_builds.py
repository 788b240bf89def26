"""Tests that the frozen backups and data directories of the builds before format 26 open with all their contents.

Never regenerate an archive to make these tests pass. See docs/internals/formats.md.
"""

from __future__ import annotations

import importlib.util
import json
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from kazoo.security import make_digest_acl_credential

from quorate import Replicated
from quorate.net.port_reservation import PortReservation
from quorate.node.config.config import NodeConfig, load_config
from tests.formats.frozen.archive import EARLIER_BUILDS, archive_path, extract_archive
from tests.formats.frozen.contents import ADMIN_TOKEN, PASSWORD
from tests.formats.frozen.earlier_contents import Target, check_batches
from tests.support.consul.token_files import write_token
from tests.support.e2e.cluster import Node, eventually, quorate, succeed
from tests.support.e2e.shards import wait_until_healthy
from tests.support.e2e.up_command import NODES, UP_PORTS, UpCommand
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.marks import soak

pytestmark = pytest.mark.processes

SERVE_PORTS = {f"{name}-port": name for name in ("objects", "etcd", "peer", "admin")}
BACKUPS = {"backup.quorate": "node", "up.quorate": "up", "serve.quorate": "serve"}
"""The key in `record.json` that describes each backup."""


@pytest.fixture
def old(tmp_path: Path, build: str) -> Path:
    """Extract the archive of a build. `COMMIT/EARLIER` names the data of EARLIER, after COMMIT has opened it."""
    extract_archive(archive_path(build.partition("/")[0]), tmp_path / build.partition("/")[0])
    return tmp_path / build


@pytest.fixture
def record(old: Path) -> Any:
    return json.loads((old / "record.json").read_bytes())


@pytest.fixture
def shop(old: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType | None:
    """Import the objects' code, after the only edit that this release requires."""
    if not (path := old / "shop.py").exists():
        return None
    path.write_text(path.read_text().replace("def upgrade(", "def __upgrade__("))
    return import_file(path, monkeypatch)


@pytest.fixture
def ports() -> Iterator[PortReservation]:
    reservation = PortReservation()
    yield reservation
    reservation.release()


def import_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, path.stem, module)
    spec.loader.exec_module(module)
    return module


def ports_of(config: NodeConfig) -> dict[str, int]:
    return {"admin": config.listen.admin.port, **{name: config.listen[name].port for name in config.services}}


def restore(backup: Path, data: Path, peer: str) -> None:
    before = backup.read_bytes()
    succeed(quorate("snapshot", "restore", str(backup), "--data", str(data), "--node", "0", "--peer", peer))
    assert backup.read_bytes() == before


def assert_clean(log: str) -> None:
    assert not re.findall(r".*(?:Traceback|corrupt|quarantine| ERROR ).*", log)


@pytest.mark.parametrize(
    ("build", "backup"),
    [
        *((build, "backup.quorate") for build in EARLIER_BUILDS),
        ("a9374b5", "serve.quorate"),
        ("5652e788/a9374b5", "serve.quorate"),
        *soak(*((build, "serve.quorate") for build in EARLIER_BUILDS[2:])),
        *soak(*((build, "up.quorate") for build in (*EARLIER_BUILDS, "5652e788/a9374b5"))),
    ],
)
def test_backup_is_restored(
    make_cluster: MakeCluster, old: Path, backup: str, record: Any, shop: ModuleType | None
) -> None:
    summary = json.loads(succeed(quorate("snapshot", "inspect", str(old / backup), "--json")))
    services = sorted({group["service"] for group in summary["groups"]} - {"cluster"})
    batches, token_file = record[BACKUPS[backup]], old / "operator.token"
    settings: dict[str, Any] = {"admin": {"operator_token_file": write_token(token_file, ADMIN_TOKEN)}}
    if "zookeeper" in services:
        settings["zookeeper"] = {"super_digest": make_digest_acl_credential("super", PASSWORD)}
    if "objects" in services:
        settings["objects"] = {"code": str(old / "shop.py")}
    if "token" in batches["first"].get("consul", ()):
        settings["consul"] = {"acl_enabled": True, "acl_management_token_file": str(old / "node-0" / "consul.token")}
    cluster = make_cluster(1, settings, name=summary["cluster"], services=services, protocol=None)
    [node] = cluster.nodes
    restore(old / backup, node.data, node.peer)
    wait_until_healthy(cluster.start())
    check_batches(Target(ports_of(node.config), token_file, True, shop), batches)
    shards = [group for group in node.require_status().raw["groups"] if group["service"] == "objects"]
    assert len(shards) == [group["service"] for group in summary["groups"]].count("objects")
    assert_clean(node.log_text())


@pytest.mark.parametrize("build", ["fc94db04"])
def test_node_opens_its_directory_and_configuration(
    old: Path, record: Any, shop: ModuleType, ports: PortReservation
) -> None:
    path = old / "node-0" / "node.toml"
    path.write_text(re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda _: str(ports.take(1)[0]), path.read_text()))
    config = load_config(path)
    with closing(Node(config, old / "unused", ())) as node:
        node.spawn([sys.executable, "-m", "quorate", "node", "--config", path])

        def is_serving() -> bool:
            node.assert_running()
            status = node.status()
            return status is not None and status.ready and all(group["serving"] for group in status.raw["groups"])

        eventually(is_serving, "every group serves")
        check_batches(Target(ports_of(config), old / "node-0" / "admin.token", False, shop), record["node"])
        assert_clean(node.log_text())


@pytest.mark.parametrize("build", ["fc94db04"])
@pytest.mark.parametrize("command", ["up", "serve"])
def test_local_cluster_opens_its_directory(old: Path, command: str, record: Any, shop: ModuleType) -> None:
    if command == "up":
        local, directory = UpCommand(old, ("up",), UP_PORTS), "quorate-data"
    else:
        local, directory = UpCommand(old, ("serve", str(old / "shop.py")), SERVE_PORTS), "shop-data"
    local.data = old / directory
    local.start()
    try:
        local.wait_until_ready()
        check_batches(Target(local.ports, local.data / "operators", False, shop), record[command])
    finally:
        exit_code = local.stop()
        print(local.log_tail())
    assert exit_code == 0
    for node in range(NODES):
        assert_clean((local.data / f"node-{node}" / "node.log").read_text())


@pytest.mark.parametrize(("build", "batch"), [*((build, "first") for build in EARLIER_BUILDS), ("fc94db04", "second")])
def test_embedded_state_machines_open(
    old: Path, batch: str, record: Any, ports: PortReservation, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first batch is restored from the backup. The second is only in the WAL of the directory."""
    stock = import_file(old / "stock.py", monkeypatch)
    for cls, result in ((stock.Stock, 4), (stock.Journal, 5 if batch == "first" else 9)):
        name, peer = cls.__name__.lower(), f"127.0.0.1:{ports.take(1)[0]}"
        data = old / (f"{name}-restored" if batch == "first" else f"{name}-0")
        if batch == "first":
            restore(old / f"{name}.quorate", data, peer)
        with Replicated(cls, node=0, members={0: peer}, data_dir=data) as machine:
            machine.wait_ready()
            assert machine.query(cls.describe) == record[cls.__name__][batch]
            assert machine.submit(cls.change, batch) == result
