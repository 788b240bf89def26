"""Tests which virtual environments the Makefile recreates."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.install_venv import remove_if_unsupported

OLD_PYTHON = f"""#!/bin/sh
exec {sys.executable} -c "import sys; sys.version_info = (3, 14, 8); $2"
"""


@pytest.mark.parametrize("python", ["supported", "old", "gone"])
def test_environment_is_kept_only_with_a_supported_python(python: str, tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    (tmp_path / ".stamp-dev").touch()
    (tmp_path / "conda").mkdir()
    program = tmp_path / "bin" / "python"
    if python != "supported":
        program.unlink()
    if python == "old":
        program.write_text(OLD_PYTHON)
        program.chmod(0o755)
    remove_if_unsupported(tmp_path)
    assert {(tmp_path / name).exists() for name in (".stamp-dev", "bin", "lib")} == {python == "supported"}
    assert (tmp_path / "conda").exists()
