"""Tests the directories that `quorate certs cluster` writes, and that the other commands keep them current."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from quorate import __version__
from quorate.cli.ops.hosts import directories
from quorate.common.security.ca import describe_certificate
from quorate.node.config.variables import resolve_config
from tests.support.cli.certs import certs, certs_error

HOSTS = ("db1.example", "10.0.0.2", "fd00::3")


@pytest.fixture
def root(tmp_path: Path) -> Path:
    umask = os.umask(0)
    try:
        certs(tmp_path / "certs", "cluster", "production", *HOSTS)
    finally:
        os.umask(umask)
    return tmp_path / "certs"


def contents(directory: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in directory.rglob("*") if file.is_file()}


def test_each_host_gets_a_valid_configuration_and_its_own_certificate(root: Path) -> None:
    certs(root, "node", "3", "db4.example")
    for node, host in enumerate((*HOSTS, "db4.example")):
        config = resolve_config(root / "hosts" / host / "node.toml", {}, {})
        assert (config.node, config.members[node].host, config.join, config.services) == (node, host, True, ("etcd",))
        assert config.tls is not None and config.tls.crl is not None and config.tls.crl.exists()
        assert describe_certificate(config.tls.cert).hosts == (host,)


def test_keys_are_private_and_each_directory_has_only_its_own(root: Path) -> None:
    keys = {file: content for file, content in contents(root).items() if b"PRIVATE KEY" in content}
    assert {file.stat().st_mode & 0o777 for file in keys} == {0o600}
    assert {directory.stat().st_mode & 0o777 for directory in root.glob("**/")} == {0o700}
    assert [file for file in keys if keys[file] == keys[root / "ca.key"]] == [root / "ca.key"]
    assert sorted(file.parent for file in keys if file.parent != root) == sorted(root.glob("*/*"))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("p a b A", "listed twice"),
        ("p a b:3181", "without a port"),
        ("p a ../b", "one host name"),
        ("p 10.0.0.01", "one host name or IP address"),
        ("p a ..", "invalid host name"),
        ("p 0.0.0.0", "can connect to"),
        ("p a localhost", "loopback"),
        ("p a b c d e f g h i j", "members"),
        ("10.0.0.1 10.0.0.2 10.0.0.3", "looks like a host"),
        ("db1 db2 db3", "name first"),
        ("p a --operator a/b", "not valid"),
        *((f"p a --client {name}", "must not be") for name in ("root", "quorate", "admin", "0")),
        ("p a --wheels /", "contains no"),
    ],
)
def test_invalid_input_writes_nothing(tmp_path: Path, arguments: str, message: str) -> None:
    assert message in certs_error(tmp_path / "new/certs", "cluster", *arguments.split())
    assert not [*tmp_path.iterdir()]


def test_failure_while_writing_leaves_nothing(tmp_path: Path) -> None:
    unreadable = tmp_path / f"quorate_cluster-{__version__}-py3-none-any.whl"
    unreadable.mkdir()
    assert unreadable.name in certs_error(tmp_path / "certs", "cluster", "p", "a", "--wheels", str(tmp_path))
    assert [*tmp_path.iterdir()] == [unreadable]


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("cluster other a", "already exists"),
        ("node 3 db1.example", "belongs to another node"),
        ("client admin", "same etcd user"),
        ("operator app", "same etcd user"),
    ],
)
def test_conflict_changes_nothing(root: Path, command: str, message: str) -> None:
    before = contents(root)
    assert message in certs_error(root, *command.split())
    assert contents(root) == before


def test_renewal_and_revocation_update_the_copies_but_keep_edits(root: Path) -> None:
    host = root / "hosts" / HOSTS[0]
    (host / "node.toml").write_text("node = 0")
    for command in ("node 0 other.example", "revoke app", "client app"):
        certs(root, *command.split())
    files = contents(root)
    assert files[host / "node.toml"] == b"node = 0"
    assert files[host / "crl.pem"] == files[root / "crl.pem"]
    for suffix in ("pem", "key"):
        assert files[host / f"node.{suffix}"] == files[root / f"node-0.{suffix}"]
        assert files[root / f"credentials/client-app/client-app.{suffix}"] == files[root / f"client-app.{suffix}"]


def test_credentials_can_be_moved(root: Path, tmp_path: Path) -> None:
    moved = shutil.move(root / "credentials/client-app", tmp_path / "my app")
    script = 'source "my app/env.sh"; echo "$QUORATE_KEY $QUORATE_URL"'
    output = subprocess.check_output(["bash", "-c", script], cwd=tmp_path, text=True)
    assert output == f"{moved}/client-app.key db1.example:2379,10.0.0.2:2379,[fd00::3]:2379\n"


@pytest.mark.parametrize("docs_url", ["", "https://docs.example/"])
def test_only_a_release_installs_from_pypi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, docs_url: str) -> None:
    monkeypatch.setattr(directories, "DOCS_URL", docs_url)
    certs(tmp_path / "certs", "cluster", "p", "a")
    requirements = [file.read_text() for file in tmp_path.rglob("requirements.txt")]
    assert requirements == ([f"quorate-cluster[re2]=={__version__}\n"] if docs_url else [])


def test_client_cannot_get_an_operators_name_without_host_directories(root: Path) -> None:
    shutil.rmtree(root / "hosts")
    assert "same etcd user" in certs_error(root, "client", "admin")
