"""The lines of docs/cli.md have each shell complete our commands."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import DOCS

PAGE = DOCS / "cli.md"
LINES = {
    shell: line for line, shell in re.findall(r"^(.*_COMPLETE=(\w+)_source.*?) +# ", PAGE.read_text(), re.MULTILINE)
}
BEFORE = {"zsh": "autoload -Uz compinit; compinit -D\n_describe() { print -r -- ${(P)3} }\n"}
"""zsh completes on a terminal only, so that here the function is called which it would call, and shows its answer."""
ASK = {
    "bash": 'COMP_WORDS=(quorate mem); COMP_CWORD=1; _quorate_completion quorate; echo "${COMPREPLY[@]}"',
    "zsh": "words=(quorate mem); CURRENT=2; $_comps[quorate]",
    "fish": 'complete -C "quorate mem"',
}


@pytest.mark.parametrize("shell", [*ASK])
def test_a_command_is_completed(tmp_path: Path, shell: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not here; scripts/install-peers.sh installs it")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    script = f"{BEFORE.get(shell, '')}{LINES[shell]}\n{ASK[shell]}"
    said = subprocess.run([shell, "-c", script], env=environment, capture_output=True, text=True)
    assert re.match(r"member\b", said.stdout), said.stdout + said.stderr
