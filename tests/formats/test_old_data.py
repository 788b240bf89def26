"""Tests that directories and peers that this release cannot use are refused, and that no file changes.

`format_9.tar.gz` holds a one-node directory of `quorate up` and its backup, as the last build of format 9 wrote them.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import msgspec
import pytest

import quorate
from quorate.cli.common.cluster_dir import locked_directory, remove_cluster
from quorate.cli.common.data_format import check_configured_format
from quorate.cli.common.errors import InvalidConfigError
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.net.peer.handshake import parse_probe_reply
from quorate.net.peer.handshake_messages import HandshakeError
from quorate.net.peer.shared_secret_auth import ServerAuthenticator, SharedSecret
from quorate.node.replication.messages import Payload, PayloadCodec
from tests.formats.frozen.archive import extract_archive
from tests.support.deadlines import scaled
from tests.support.net.fake_peer_admission import FakePeerAdmission, identity
from tests.support.net.socket_peers import free_ports

DATA = "up/node-0/data"
REFUSAL = r"has format \d, but Quorate .* Nothing was changed: use the older release that wrote it"
COMMANDS = (
    r"(?s)has format 9, .* Nothing was changed\..*5652e788.*\n  quorate snapshot save old.quorate --endpoint 127.0.0.1:"
    r".*\n  quorate snapshot restore old.quorate --data restored --node 0 --peer 127.0.0.1:"
)


class Counter(quorate.StateMachine):
    """A minimal state machine."""

    value: int = 0

    @quorate.command
    def add(self) -> None:
        self.value += 1


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """Return a directory with the old data, and with the other files that the commands need."""
    extract_archive(Path(__file__).with_name("format_9.tar.gz"), tmp_path)
    peer, admin, etcd = (f'"127.0.0.1:{port}"' for port in free_ports(3))
    (tmp_path / "node.toml").write_text(
        f'cluster = "old"\nnode = 0\ndata = "{DATA}"\nservices = ["etcd"]\n[members]\n0 = {peer}\n'
        f"[listen]\npeer = {peer}\nadmin = {admin}\netcd = {etcd}\n"
    )
    (tmp_path / "renamed.toml").write_text(f'data = "{DATA}"\nsecret = "secret"\n[admin]\noperators = "operators"\n')
    (tmp_path / "app.py").write_text("import quorate\nclass Counter(quorate.Object):\n    value: int = 0\n")
    return tmp_path


def contents_of(directory: Path) -> dict[Path, bytes | None]:
    paths = (path for path in directory.rglob("*") if "__pycache__" not in path.parts)
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize(
    "command",
    [
        "up --data up",
        "serve app.py --data up",
        "node --config node.toml",
        "serve app.py --config node.toml --set services=etcd,objects",
        f"wal inspect {DATA}",
        f"wal inspect {DATA} --verify-only",
        f"recover --yes --data {DATA}",
        "node --config renamed.toml",
    ],
)
def test_command_refuses_old_data_and_changes_nothing(old: Path, command: str) -> None:
    assert_refused(old, command, COMMANDS)


@pytest.mark.integration
@pytest.mark.processes
def test_restore_command_of_the_refusal_works(old: Path) -> None:
    save, restore = re.findall(r"^  quorate (.*)", run(old, "node --config node.toml").stderr, re.MULTILINE)
    assert f'admin = "{save.split()[-1]}"' in (old / "node.toml").read_text()
    (old / "backup.quorate").rename(old / "old.quorate")
    result = run(old, restore)
    assert result.returncode == 0 and "restored old.quorate to restored" in result.stdout, result.stderr


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize("command", ["node --config node.toml", f"wal inspect {DATA}/log --verify-only"])
def test_old_wal_without_identity_file_is_refused_and_not_quarantined(old: Path, command: str) -> None:
    (old / DATA / "identity.json").unlink()
    assert_refused(old, command)


@pytest.mark.integration
@pytest.mark.processes
def test_old_snapshots_without_identity_file_and_wal_are_refused(old: Path) -> None:
    (old / DATA / "identity.json").unlink()
    shutil.rmtree(old / DATA / "log")
    assert_refused(old, "node --config node.toml")


def run(old: Path, command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "quorate", *command.split()],
        cwd=old,
        capture_output=True,
        text=True,
        timeout=scaled(120),
        check=False,
    )


def assert_refused(old: Path, command: str, message: str = REFUSAL) -> None:
    before = contents_of(old)
    result = run(old, command)
    assert result.returncode and re.search(message, result.stderr) and "Traceback" not in result.stderr, result.stderr
    assert contents_of(old) == before


def test_embedded_nodes_refuse_old_data_and_change_nothing(old: Path) -> None:
    before, members = contents_of(old), {0: f"127.0.0.1:{free_ports(1)[0]}"}
    with (
        pytest.raises(quorate.CannotStart, match=COMMANDS),
        quorate.Replicated(Counter, node=0, members=members, data_dir=old / DATA),
    ):
        pass
    with pytest.raises(quorate.CannotStart, match=COMMANDS), quorate.Server(old / DATA):
        pass
    assert contents_of(old) == before


@pytest.mark.parametrize(
    ("lines", "options"),
    [
        ('[admin]\noperators = "tokens"', " --token-file {old}/tokens"),
        ('[tls]\nca = "ca.pem"', " --ca {old}/ca.pem --cert OPERATOR.pem --key OPERATOR.key"),
        ('[listen]\nadmin = "0.0.0.0:4181"', ""),
        ('listen = "anywhere"\nadmin = 1', ""),
    ],
)
def test_save_command_of_the_refusal_has_the_credentials(old: Path, lines: str, options: str) -> None:
    (old / "node.toml").write_text(f'data = "{DATA}"\n{lines}')
    with pytest.raises(InvalidConfigError) as refusal:
        check_configured_format(old / "node.toml", None)
    assert f"--endpoint 127.0.0.1:4181{options.format(old=old)}\n" in refusal.value.message


def test_fresh_deletes_an_old_cluster(old: Path) -> None:
    with locked_directory(old / "up"):
        remove_cluster(old / "up")
    assert not (old / DATA).exists()


def test_old_log_entry_is_refused() -> None:
    codec = PayloadCodec()
    with pytest.raises(UnknownFormatError, match=REFUSAL):
        codec.decode(codec.encode(Payload(0, [], 9)))


def test_old_peer_is_reported_as_incompatible() -> None:
    """Format 9 had other tags. The error must not blame the secret, or claim that the peer is not Quorate."""
    handshake = FakePeerAdmission(identity(1)).handshake
    incompatible, encode = "it runs an incompatible release of Quorate", msgspec.msgpack.encode
    with pytest.raises(HandshakeError, match=incompatible):
        handshake.accept(encode({"type": "hello", "wire_version": 4}))
    with pytest.raises(HandshakeError, match=incompatible):
        ServerAuthenticator(SharedSecret(b"secret", Random(0)), 1).on_frame(encode({"type": "opening"}))
    with pytest.raises(HandshakeError, match=incompatible):
        handshake.verify_reply(0, encode({"type": "unwelcome"}))
    with pytest.raises(HandshakeError, match=incompatible):
        parse_probe_reply(encode({"type": "unwelcome"}))
