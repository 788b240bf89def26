"""Tests for reading and trimming a node's log file while the node has it open."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.run.node_log import tail, trim_log


def test_tail_returns_last_lines_and_replaces_invalid_utf8(tmp_path: Path) -> None:
    file = tmp_path / "log"
    file.write_bytes(b"".join(b"line %d \xff\n" % number for number in range(1000)))
    assert tail(file, 2) == ["line 998 \ufffd", "line 999 \ufffd"]
    file.write_bytes(b"")
    assert tail(file, 2) == []


def test_long_log_is_trimmed_while_writer_has_it_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.run.node_log.MAX_LOG_BYTES", 20)
    monkeypatch.setattr("quorate.cli.run.node_log.RETAINED_BYTES", 10)
    log = tmp_path / "node.log"
    with log.open("ab", buffering=0) as node:
        node.write(b"first\nsecond\nthird.\n")
        trim_log(log)
        assert log.read_bytes() == b"first\nsecond\nthird.\n", "a log within the limit must not be trimmed"
        node.write(b"4\n")
        trim_log(log)
        node.write(b"fifth\n")
        assert log.read_bytes() == b"third.\n4\nfifth\n", (
            "trimming must keep whole lines, and the writer must continue at the end"
        )
        node.write(b"one line that is longer than all that is kept")
        trim_log(log)
        assert log.read_bytes() == b"at is kept"
    assert list(tmp_path.iterdir()) == [log]
