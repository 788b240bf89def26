"""Tests for the campaign journal: torn lines, other campaigns' files and locking."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from quorate.simulation.runner import journal as journal_module
from quorate.simulation.runner.campaign import Summary
from quorate.simulation.runner.journal import Journal, JournalError, open_journal
from quorate.simulation.runner.process_pool import DIED
from quorate.simulation.runtime.plan import Plan

SUMMARIES = (
    Summary(Plan(seed=1), coverage={"elections": 2}, digest="a", simulated_s=0.1 + 0.2),
    Summary(Plan(seed=0), "unlucky", "two\nlines", 1.5, digest="b"),
)


def opened(path: Path, nodes: int = 3) -> AbstractContextManager[Journal]:
    return open_journal(path, {"nodes": nodes, "faults": ("crash",)}, lambda seed: Plan(seed=seed))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    with opened(tmp_path / "journal") as journal:
        for summary in SUMMARIES:
            journal.append(summary, 7.0)
    return tmp_path / "journal"


@pytest.mark.integration
def test_journal_that_was_cut_at_any_byte_resumes(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.storage.disk.fsync.sync", lambda _: None)
    content = path.read_bytes()
    for size in range(len(content) + 1):
        path.write_bytes(content[:size])
        count = max(0, content[:size].count(b"\n") - 1)
        with opened(path) as journal:
            assert tuple(journal.finished.values()) == SUMMARIES[:count]
            for summary in SUMMARIES[count:]:
                journal.append(summary, 7.0)
        assert path.read_bytes() == content


def test_other_options_or_code_are_refused(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(JournalError, match="nodes was 3 and is now 5"), opened(path, nodes=5):
        pass
    monkeypatch.setattr(journal_module, "code_identity", lambda: "newer")
    with pytest.raises(JournalError, match=r'code was "CPython .* and is now "newer"'), opened(path):
        pass


@pytest.mark.parametrize("content", [b"notes", b"notes\nmore", b"[1]\n", b"\xff\n"])
def test_unrelated_file_is_refused_and_left_unchanged(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(JournalError, match="not a campaign journal"), opened(path):
        pass
    assert path.read_bytes() == content


def test_corrupt_line_is_refused(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b'"seed":1', b"\0\0"))
    with pytest.raises(JournalError, match="line 2"), opened(path):
        pass


def test_two_campaigns_cannot_share_a_journal(path: Path) -> None:
    with opened(path), pytest.raises(JournalError, match="in use"), opened(path):
        pass


def test_run_whose_process_died_is_not_recorded(path: Path) -> None:
    with opened(path) as journal:
        journal.append(Summary(Plan(seed=2), DIED), 8.0)
    with opened(path) as journal:
        assert (sorted(journal.finished), journal.elapsed_s) == ([0, 1], 7.0)
