"""Tests which local cluster the admin commands use by default."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from quorate.cli.common.discovery import LOCK_FILE, local_cluster_dir

RUNNING, STOPPED = str(os.getpid()), str(2**22 + 1)


@pytest.mark.parametrize(
    ("holders", "expected"),
    [
        ({}, "quorate"),
        ({"shop": RUNNING, "quorate": STOPPED}, "shop"),
        ({"shop": RUNNING, "quorate": RUNNING}, "quorate"),
        ({"shop": RUNNING, "bank": RUNNING}, "quorate"),
        ({"shop": RUNNING, "empty": "", "huge": "9" * 30}, "shop"),
    ],
)
def test_only_running_cluster_is_preferred(
    holders: dict[str, str], expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, holder in holders.items():
        Path(f"{name}-data").mkdir()
        Path(f"{name}-data", LOCK_FILE).write_text(holder)
    assert local_cluster_dir() == Path(f"{expected}-data")
