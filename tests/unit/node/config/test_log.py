"""What nodes log, as `[log]` says."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

SPEAKER = """
import logging
from quorate.runtime.log_config import LogConfig, set_up_logging
set_up_logging(LogConfig("warning", "%s"), 2)
log = logging.getLogger("quorate.node.disk")
log.info("nothing new")
log.warning("%%d ms\\nfor a sync", 75)
try:
    {}["key"]
except KeyError:
    log.exception("broken")
"""


@pytest.mark.parametrize("format_", ["text", "json"])
def test_lines(format_: str) -> None:
    said = subprocess.run([sys.executable, "-c", SPEAKER % format_], capture_output=True, text=True, check=True)
    assert not said.stdout
    if format_ == "text":
        assert " WARNING node-2 quorate.node.disk: 75 ms\nfor a sync\n" in said.stderr
        assert "nothing new" not in said.stderr
        return
    slow, broken = map(json.loads, said.stderr.splitlines())
    assert slow.pop("time").endswith("Z")
    assert slow == {"level": "warning", "node": 2, "logger": "quorate.node.disk", "message": "75 ms\nfor a sync"}
    assert (broken["level"], broken["message"]) == ("error", "broken")
    assert broken["stacktrace"].endswith("KeyError: 'key'")
