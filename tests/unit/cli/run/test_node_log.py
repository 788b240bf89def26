"""The file that takes a node's output, while a process has it open."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.cli.run.node_log import shorten, tail


def test_tail(tmp_path: Path) -> None:
    file = tmp_path / "log"
    file.write_bytes(b"".join(b"line %d \xff\n" % number for number in range(1000)))
    assert tail(file, 2) == ["line 998 \ufffd", "line 999 \ufffd"]
    file.write_bytes(b"")
    assert tail(file, 2) == []


def test_a_long_log_is_shortened_under_the_hands_of_its_writer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.run.node_log.LIMIT_BYTES", 20)
    monkeypatch.setattr("quorate.cli.run.node_log.KEPT_BYTES", 10)
    log = tmp_path / "node.log"
    with log.open("ab", buffering=0) as node:
        node.write(b"first\nsecond\nthird.\n")
        shorten(log)
        assert log.read_bytes() == b"first\nsecond\nthird.\n", "not too long yet"
        node.write(b"4\n")
        shorten(log)
        node.write(b"fifth\n")
        assert log.read_bytes() == b"third.\n4\nfifth\n", "whole lines, and the writer goes on at the end"
        node.write(b"one line that is longer than all that is kept")
        shorten(log)
        assert log.read_bytes() == b"at is kept"
    assert list(tmp_path.iterdir()) == [log]
