"""Tests for the log level and format that the `[log]` section configures."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

LOGGING_SCRIPT = """
import logging
from quorate.common.runtime.log_config import LogConfig, configure_logging
configure_logging(LogConfig("warning", "%s"), 2)
log = logging.getLogger("quorate.node.disk")
log.info("nothing new")
log.warning("%%d ms\\nfor a sync", 75)
try:
    {}["key"]
except KeyError:
    log.exception("broken")
"""


@pytest.mark.parametrize("format_", ["text", "json"])
def test_log_output_follows_the_configured_level_and_format(format_: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", LOGGING_SCRIPT % format_], capture_output=True, text=True, check=True
    )
    assert not result.stdout
    if format_ == "text":
        assert " WARNING node-2 quorate.node.disk: 75 ms\nfor a sync\n" in result.stderr
        assert "nothing new" not in result.stderr
        return
    warning, error = map(json.loads, result.stderr.splitlines())
    assert warning.pop("time").endswith("Z")
    assert warning == {"level": "warning", "node": 2, "logger": "quorate.node.disk", "message": "75 ms\nfor a sync"}
    assert (error["level"], error["message"]) == ("error", "broken")
    assert error["stacktrace"].endswith("KeyError: 'key'")
