"""Tests for the log level and format that the `[log]` section configures."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.deadlines import scaled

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
        assert " WARNING node-2 quorate.node.disk: 75 ms\n    for a sync\n" in result.stderr
        assert "nothing new" not in result.stderr
        return
    warning, error = map(json.loads, result.stderr.splitlines())
    assert warning.pop("time").endswith("Z")
    assert warning == {"level": "warning", "node": 2, "logger": "quorate.node.disk", "message": "75 ms\nfor a sync"}
    assert (error["level"], error["message"]) == ("error", "broken")
    assert error["stacktrace"].endswith("KeyError: 'key'")


FLOODING_SCRIPT = """
import logging, sys
from quorate.common.runtime.log_config import LogConfig, configure_logging
from quorate.common.runtime import log_config
log_config.FLUSH_WAIT_S = %d
configure_logging(LogConfig(format="json"), 2)
for number in range(300):
    logging.info("%%d %%s", number, "x" * 10_000)
print("not blocked", flush=True)
"""


def test_stalled_log_reader_does_not_block_and_dropped_lines_are_counted() -> None:
    command = [sys.executable, "-c", FLOODING_SCRIPT % 60]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None and process.stderr is not None
        assert process.stdout.readline() == "not blocked\n"
        *messages, notice = [json.loads(line)["message"] for line in process.stderr]
    assert [int(message.split()[0]) for message in messages] == [*range(len(messages))]
    assert notice.startswith(f"dropped {300 - len(messages)} log messages")


def test_stalled_log_reader_does_not_prevent_the_exit() -> None:
    with subprocess.Popen([sys.executable, "-c", FLOODING_SCRIPT % 0], stderr=subprocess.PIPE) as process:
        assert process.wait(scaled(60)) == 0
