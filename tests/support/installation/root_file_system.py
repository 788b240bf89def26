"""Installs the Python of conda-forge in the root file systems of test machines and images. Debian's is too old."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

from tests.support.programs import require_program

PYTHON_VERSION: Final = "3.15"
PYTHON_PREFIX: Final = "/opt/python"
BASE_IMAGE: Final = f"python:{PYTHON_VERSION}-slim-bookworm"


def install_python(root: Path, *options: str) -> None:
    """Install Python in `PYTHON_PREFIX` of a root file system. The options go to micromamba."""
    command = [require_program("micromamba"), "create", "--yes", "--quiet", "--no-pyc", "--always-copy"]
    command += ["--override-channels", "--channel=conda-forge", *options]
    command += [f"--prefix={root}{PYTHON_PREFIX}", f"--relocate-prefix={PYTHON_PREFIX}", f"python={PYTHON_VERSION}"]
    subprocess.run(command, check=True)


def create_base_image(root: Path) -> None:
    """Create a substitute for `BASE_IMAGE` without a registry: Debian, its trusted CAs, and Python in /usr/local."""
    options = ["--variant=minbase", "--include=ca-certificates"]
    subprocess.run([require_program("mmdebstrap"), *options, "bookworm", root], check=True)
    install_python(root)
    for path in ("bin/python3", f"lib/python{PYTHON_VERSION}"):
        (root / "usr/local" / path).symlink_to(f"{PYTHON_PREFIX}/{path}")
