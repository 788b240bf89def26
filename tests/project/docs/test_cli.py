"""docs/cli.md shows what is so: each of its sessions runs, in a terminal."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import quorate
from tests.support.cli.runner import Terminal
from tests.support.paths import DOCS

PAGE = DOCS / "cli.md"


def test_the_sessions_on_the_page() -> None:
    session = "".join(re.findall(r"```console\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL))
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", session, re.MULTILINE)
    # Behind each command, a mark that leaves its exit code as it is.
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
    printed = terminal.output.split("\0")
    found = [(command, output) for (command, _), output in zip(steps, printed, strict=False)]
    assert [*map(without_revisions, found)] == [*map(without_revisions, steps)]


def without_revisions(step: tuple[str, str]) -> tuple[str, str]:
    """They depend on how many sessions were opened before."""
    command, output = step
    return command, output if command == "echo $?" else re.sub(r" *\d+", " N", output)
