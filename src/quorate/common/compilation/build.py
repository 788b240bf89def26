"""Compiles a temporary copy of the package with mypyc, and installs the extension modules unless they are current."""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from importlib.util import find_spec
from pathlib import Path

from quorate.common.compilation.finder import (
    DIGEST_FILE_NAME,
    NODE,
    PACKAGE_DIR,
    BuildState,
    Target,
    build_state,
    source_digest,
)
from quorate.common.platforms import IS_POSIX

if IS_POSIX:
    import fcntl


class CompilationError(Exception):
    """mypyc or the C compiler failed. The message contains their output."""


class MissingToolsError(CompilationError):
    """A tool that is required for compiling is not installed. The message says how to install it."""


def check_tools() -> None:
    """Raise `MissingToolsError` unless mypyc, a C compiler and Python's header files are available."""
    if find_spec("mypyc") is None or find_spec("setuptools") is None:
        raise MissingToolsError("mypyc is not installed: pip install 'mypy[mypyc]>=2.0'")
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    if shutil.which(compiler) is None:
        raise MissingToolsError(f"no C compiler was found ({compiler}); on Debian and Ubuntu: apt-get install gcc")
    if not (Path(sysconfig.get_path("include")) / "Python.h").is_file():
        raise MissingToolsError("Python's header files are missing; on Debian and Ubuntu: apt-get install python3-dev")


def build(target: Target = NODE, package_dir: Path = PACKAGE_DIR) -> None:
    """Compile and install the target's modules unless they are up to date.

    Raises:
        CompilationError: A tool is missing or failed.
        OSError: The build directory is not writable.
    """
    check_tools()
    build_dir = target.build_dir
    build_dir.parent.mkdir(parents=True, exist_ok=True)
    with open(build_dir.parent / "lock", "w") as lock_file:
        fcntl.flock(lock_file, fcntl.LOCK_EX)
        if build_state(target, package_dir) is not BuildState.CURRENT:
            # Work outside the package, so that files left by an interrupted build cannot be mistaken for a part of it.
            with tempfile.TemporaryDirectory(prefix="quorate-compile-") as temp_dir:
                _install(_compile_copy(target, Path(temp_dir), package_dir), build_dir)
            # With a read-only installation or PYTHONDONTWRITEBYTECODE, every start would parse the other modules again.
            compileall.compile_dir(package_dir, quiet=2)


def _compile_copy(target: Target, temp_dir: Path, package_dir: Path) -> Path:
    """Compile a copy of the package in `temp_dir`, and return a directory with the files to install."""
    source_dir, output_dir = temp_dir / "copy", temp_dir / "made"
    shutil.copytree(package_dir, source_dir / "quorate", ignore=shutil.ignore_patterns("__pycache__", "built", ".*"))
    digest = source_digest(source_dir / "quorate", target.source_paths)
    command = [sys.executable, "-m", "quorate.common.compilation.translation", target.name]
    process = subprocess.run(command, cwd=source_dir, capture_output=True, text=True)
    if process.returncode != 0:
        raise CompilationError(f"mypyc or the C compiler failed:\n{(process.stdout + process.stderr)[-4000:]}")
    for file in target.extension_files().values():
        (output_dir / file).parent.mkdir(parents=True, exist_ok=True)
        (source_dir / file).rename(output_dir / file)
    (output_dir / DIGEST_FILE_NAME).write_text(digest, encoding="ascii")
    return output_dir


def _install(output_dir: Path, build_dir: Path) -> None:
    """Replace `build_dir` with a copy of `output_dir`. Running nodes keep the files that they have open."""
    staging_dir, previous_dir = (
        build_dir.with_name(f"{build_dir.name}.new"),
        build_dir.with_name(f"{build_dir.name}.old"),
    )
    for leftover in (staging_dir, previous_dir):
        shutil.rmtree(leftover, ignore_errors=True)
    shutil.copytree(output_dir, staging_dir)
    if build_dir.exists():
        build_dir.rename(previous_dir)
    staging_dir.rename(build_dir)
    shutil.rmtree(previous_dir, ignore_errors=True)
