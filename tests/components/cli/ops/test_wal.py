"""Tests for `quorate wal inspect` on real WALs that are intact, corrupt, in use or missing."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from quorate.cli.main import main
from quorate.consensus.api.records import CompactedThrough, Entry, Record, SaveEntry, SaveState
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk.posix import PosixDisk
from quorate.storage.wal.log import WriteAheadLog

PAYLOADS = (b"first command", b"second command", b"third command")


def inspect(*arguments: str | Path) -> Result:
    return CliRunner().invoke(main, ["wal", "inspect", *map(str, arguments)])


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """The data directory of a node that wrote its hard state and three entries, and then shut down cleanly."""
    directory = tmp_path / "node-0" / "data"
    disk = PosixDisk(directory)
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    log.append(1, [SaveState(b"state")])
    log.commit()
    for index, payload in enumerate(PAYLOADS, 1):
        log.append(1, [SaveEntry(Entry(index, 7, payload))])
        log.commit()
    log.close()
    disk.close()
    return directory


def corrupt_payload(data_dir: Path, payload: bytes) -> Path:
    """Flip one bit of `payload` in the WAL and return the path of the affected segment."""
    for segment in sorted((data_dir / "log").iterdir()):
        content = bytearray(segment.read_bytes())
        offset = content.find(payload)
        if offset >= 0:
            content[offset] ^= 1
            segment.write_bytes(content)
            return segment
    raise AssertionError("payload not found in the WAL")


def test_intact_wal_prints_records_and_valid_checksums(data_dir: Path) -> None:
    result = inspect(data_dir)
    assert result.exit_code == 0, result.output
    entries = [line.split()[1:] for line in result.output.splitlines() if " entry " in line]
    assert entries == [["1", "entry", str(at), "7", str(len(payload))] for at, payload in enumerate(PAYLOADS, 1)]
    assert result.output.splitlines()[-1].endswith("all checksums are valid")


@pytest.mark.parametrize(
    ("protocol", "term", "expected"),
    [("raft", 7, "7"), ("cluster=paxos,zookeeper=zab", 7, "7"), ("cluster=raft,zookeeper=paxos", 7_000_000_002, "7.2")],
)
def test_terms_are_formatted_according_to_group_protocol(
    data_dir: Path, protocol: str, term: int, expected: str
) -> None:
    disk = PosixDisk(data_dir)
    Identity.create(disk, "lab", 0, "0" * 32, protocol)
    log, _ = WriteAheadLog.open(disk, segment_bytes=1 << 16)
    # Paxos may accept entries out of order. The compaction record refers to an entry without a term.
    records: list[Record] = [
        SaveEntry(Entry(5, term, b"")),
        SaveEntry(Entry(4, term, b"")),
        CompactedThrough(3, 0),
    ]
    log.append(1, records)
    log.close()
    disk.close()
    lines = [line.split()[1:5] for line in inspect(data_dir).output.splitlines()]
    at = lines.index(["1", "entry", "5", expected])
    assert lines[at + 1 : at + 3] == [["1", "entry", "4", expected], ["1", "compacted", "3", "-"]]


def test_node_directory_and_wal_directory_are_accepted(data_dir: Path) -> None:
    expected = inspect(data_dir)
    assert inspect(data_dir.parent).output == expected.output
    assert inspect(data_dir / "log").output == expected.output


def test_verify_only_prints_a_summary(data_dir: Path) -> None:
    result = inspect(data_dir, "--verify-only")
    assert result.exit_code == 0
    assert len(result.output.splitlines()) == 1


def test_corruption_is_reported_with_file_and_offset(data_dir: Path) -> None:
    segment = corrupt_payload(data_dir, PAYLOADS[0])
    result = inspect(data_dir, "--verify-only")
    assert result.exit_code == 1
    assert f"CORRUPT: {segment} at offset " in result.stderr
    assert "1 corrupt region" in result.stdout
    assert " entry " in inspect(data_dir).stdout, "records after the corruption must still be printed"


def test_directory_of_running_node_is_rejected(data_dir: Path) -> None:
    disk = PosixDisk(data_dir)
    try:
        result = inspect(data_dir)
    finally:
        disk.close()
    assert result.exit_code == 1
    assert result.output == (
        f"Error: {data_dir} is in use by a running node. Stop the node first, so that its log does not change while "
        "it is read.\n"
    )


def test_cluster_directory_is_rejected_with_hint(data_dir: Path) -> None:
    result = inspect(data_dir.parent.parent)
    assert result.exit_code == 1
    assert "Specify one node" in result.output


def test_directory_without_wal_is_rejected(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "nowhere"):
        result = inspect(directory)
        assert result.exit_code == 1
        assert "contains no log" in result.output
    assert list(tmp_path.iterdir()) == [], "inspecting must not create files"


def test_newer_wal_format_fails_without_traceback(data_dir: Path) -> None:
    from google_crc32c import value

    segment = sorted((data_dir / "log").iterdir())[0]
    content = bytearray(segment.read_bytes())
    content[8] = 9
    content[60:64] = value(bytes(content[:60])).to_bytes(4, "little")
    segment.write_bytes(content)
    result = inspect(data_dir)
    assert result.exit_code == 1
    assert "Traceback" not in result.output
