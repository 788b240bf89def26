"""Installs Quorate into a virtual environment, with the versions of the lock file. The Makefile runs this script.

    python scripts/install_venv.py .venv '.[dev]'

uv installs several times faster than pip, but does not read pip's configuration, so this script translates it. It uses
pip if uv is not available, or if it cannot translate a setting.
"""

from __future__ import annotations

import ast
import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

LOCK_FILE = "requirements-dev.txt"
VERSION_CHECK = "import sys; sys.exit(sys.version_info < (3, 15))"

UV_VARIABLES = {
    "cert": "SSL_CERT_FILE",
    "constraint": "UV_CONSTRAINT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "index-url": "UV_INDEX_URL",
    "no-cache-dir": "UV_NO_CACHE",
    "timeout": "UV_HTTP_TIMEOUT",
    "trusted-host": "UV_INSECURE_HOST",
}
"""Maps pip's settings to uv's environment variables. Unlike options, these do not show an index's password in `ps`."""

IRRELEVANT_SETTINGS = {"break-system-packages", "disable-pip-version-check", "progress-bar", "root-user-action"}


def uv_environment(pip_config: str) -> dict[str, str] | None:
    """Return the environment variables for uv that correspond to the output of `pip config list`, if possible."""
    environment = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # Like pip, take the best version from any index.
    for section in ("global.", "install.", ":env:."):  # Later sections take precedence.
        for line in pip_config.splitlines():
            name, _, value = line.removeprefix(section).partition("=")
            if not line.startswith(section) or name in IRRELEVANT_SETTINGS:
                continue
            if name not in UV_VARIABLES:
                print(f"Using pip, because its setting {name} cannot be passed to uv.", file=sys.stderr)
                return None
            text = ast.literal_eval(value)
            separator = "," if name == "find-links" else " "
            environment[UV_VARIABLES[name]] = text if name == "cert" else separator.join(text.split())
    return environment


def install(python: Path, requirement: str) -> int:
    """Install `requirement` in editable mode for the interpreter `python`, and return an exit code."""
    pip = [str(python), "-m", "pip", "--disable-pip-version-check"]
    # Most modules of the tools are never imported, and Python compiles the bytecode of the rest on first import.
    options = ["install", "--quiet", "--no-compile", "--constraint", LOCK_FILE]
    environment = uv_environment(subprocess.check_output([*pip, "config", "list"], text=True))
    uv = python.with_name("uv")
    if environment is not None and not uv.exists():
        # Without a wheel for this platform, pip would compile uv, which takes much longer than uv saves.
        subprocess.run([*pip, *options, "--only-binary=uv", "uv"], capture_output=True)
    if environment is not None and uv.exists():
        command = [str(uv), "pip", *options, "--no-config", "--python", str(python), "--editable", requirement]
        if subprocess.call(command, env={**os.environ, **environment}) == 0:
            return 0
    return subprocess.call([*pip, *options, "--editable", requirement])


def remove_if_unsupported(venv: Path) -> None:
    """Remove an environment whose Python is too old or is gone. The programs of `make peers` stay."""
    python = venv / "bin" / "python"
    if not (venv / "pyvenv.cfg").exists() or (python.exists() and subprocess.call([python, "-c", VERSION_CHECK]) == 0):
        return
    print(f"Recreating {venv}, because its Python is too old or is gone.", file=sys.stderr)
    for stamp in venv.glob(".stamp-*"):
        stamp.unlink()
    for name in ("bin", "include", "lib"):
        shutil.rmtree(venv / name, ignore_errors=True)


def main(venv: Path, requirement: str) -> int:
    venv.mkdir(exist_ok=True)
    with open(venv / ".install-lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # `make run` and `make test` may start at the same time.
        remove_if_unsupported(venv)
        if not (venv / "bin" / "pip").exists() and subprocess.call([sys.executable, "-m", "venv", venv]):
            shutil.rmtree(venv / "bin", ignore_errors=True)  # The next attempt may use another interpreter.
            sys.exit("Cannot create a virtual environment. See docs/getting-started/index.md for a complete Python.")
        return install(venv / "bin" / "python", requirement)


if __name__ == "__main__":
    try:
        sys.exit(main(Path(sys.argv[1]), sys.argv[2]))
    except KeyboardInterrupt:
        sys.exit(130)
