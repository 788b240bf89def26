"""Tests that run the console examples in `docs/guides/shell.md` in a terminal and compare their output."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import quorate
from tests.support.cli.runner import Terminal
from tests.support.paths import DOCS

PAGE = DOCS / "cli.md"


def test_console_examples_print_the_documented_output() -> None:
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL))
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", session, re.MULTILINE)
    # Print a NUL separator after each command, preserving the command's exit code.
    script = "".join(f"{command}\nlast=$?; printf '\\0'; (exit $last)\n" for command, _ in steps)
    with quorate.Server() as server:
        environment = {
            **os.environ,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "QUORATE_URL": server.address,
            "ZOOKEEPER_URL": f"zookeeper://{server.zookeeper}",
        }
        terminal = Terminal(["bash", "-c", script], environment)
        terminal.wait()
    outputs = terminal.output.split("\0")
    actual_steps = [(command, output) for (command, _), output in zip(steps, outputs, strict=False)]
    assert [*map(mask_numbers, actual_steps)] == [*map(mask_numbers, steps)]


def mask_numbers(step: tuple[str, str]) -> tuple[str, str]:
    """Mask all numbers except exit codes, because revisions depend on how many sessions were opened earlier."""
    command, output = step
    return command, output if command == "echo $?" else re.sub(r" *\d+", " N", output)
