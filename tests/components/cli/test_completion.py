"""Tests that the shell completion snippets in docs/guides/shell.md work in each shell."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import DOCS
from tests.support.programs import require_program

CLI_DOCS = DOCS / "guides" / "shell.md"
ENABLE_COMPLETION = {
    shell: line for line, shell in re.findall(r"^(.*_COMPLETE=(\w+)_source.*?) +# ", CLI_DOCS.read_text(), re.MULTILINE)
}
PREAMBLE = {"zsh": "autoload -Uz compinit; compinit -D\n_describe() { print -r -- ${(P)3} }\n"}
"""zsh only completes on a terminal, so the test calls its completion function directly and prints the candidates."""
REQUEST_COMPLETION = {
    "bash": 'COMP_WORDS=(quorate mem); COMP_CWORD=1; _quorate_completion quorate; echo "${COMPREPLY[@]}"',
    "zsh": "words=(quorate mem); CURRENT=2; $_comps[quorate]",
    "fish": 'complete -C "quorate mem"',
}


@pytest.mark.integration
@pytest.mark.parametrize("shell", REQUEST_COMPLETION)
def test_shell_completes_command_name(tmp_path: Path, shell: str) -> None:
    require_program(shell)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(tmp_path)}
    script = f"{PREAMBLE.get(shell, '')}{ENABLE_COMPLETION[shell]}\n{REQUEST_COMPLETION[shell]}"
    result = subprocess.run([shell, "-c", script], env=environment, capture_output=True, text=True)
    assert re.match(r"member\b", result.stdout), result.stdout + result.stderr
