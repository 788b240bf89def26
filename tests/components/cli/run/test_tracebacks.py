"""Tests which parts of a node's log `quorate serve` copies to its terminal."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cli.run.tracebacks import FailureReader

WORKER = """
import logging, sys
from quorate.common.runtime.log_config import LogConfig, configure_logging
configure_logging(LogConfig(format=sys.argv[1]), 2)
for key in "ab":
    try:
        raise ValueError("\\x1b[2J")
    except ValueError:
        logging.getLogger("quorate.objects.worker.executor").exception("Bill.share of %r failed", key)
        logging.getLogger("quorate.node").exception("unrelated")
"""


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_only_new_failures_of_user_code_are_reported(tmp_path: Path, log_format: str) -> None:
    log = tmp_path / "node.log"
    reader = FailureReader(2, log)
    log.write_bytes(subprocess.run([sys.executable, "-c", WORKER, log_format], capture_output=True, check=True).stderr)
    first, second = reader.read()
    assert first.startswith("node 2: Bill.share of 'a' failed\n    Traceback")
    assert first.endswith(r"ValueError: \x1b[2J")
    assert second == r"node 2: Bill.share of 'b' failed: ValueError: \x1b[2J (same traceback)"
    assert not [*reader.read(), *FailureReader(2, log).read()]
