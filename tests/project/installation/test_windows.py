"""Runs tests/support/installation/windows_checks.py under Wine, and in CI on a Python without its POSIX features."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.installation.resolver import uv_pip
from tests.support.paths import ROOT
from tests.support.programs import report_missing

WINDOWS_IMITATION = """
import asyncio, os, select, shutil, signal, socket, subprocess, sys, threading
sys.modules.update(dict.fromkeys(["fcntl", "resource", "uvloop", "re2"]))
del os.fork, os.register_at_fork, os.killpg, os.pread, os.pwrite, os.statvfs, os.geteuid, os.O_DIRECTORY
del signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGPIPE, signal.SIGKILL, signal.pthread_sigmask, select.poll
subprocess.Popen.kill = subprocess.Popen.terminate
socket.socket.recvmsg = asyncio.SelectorEventLoop.add_signal_handler = None

def recv(self, *arguments, original=socket.socket.recv):
    # The default event loop of Windows passes a bytearray to protocols. The test server uses another loop.
    data = original(self, *arguments)
    return data if threading.current_thread().name == "quorate-testing" else bytearray(data)
socket.socket.recv = recv
"""

WINE_PYTHON_VERSION = "3.15"
WINE_PACKAGES = ("bcrypt==4.0.1", "cryptography==42.0.0")
"""Newer versions need bcryptprimitives.dll, which Wine 8 lacks."""


def run_checks(python: Sequence[str | Path], directory: Path, variables: Mapping[str, str]) -> None:
    shutil.copy(ROOT / "tests/support/installation/windows_checks.py", directory)
    plugins = ("-p", "quorate.pytest_plugin", "-p", "pytest_timeout")
    result = subprocess.run(
        [*python, "-m", "pytest", *plugins, "--timeout=600", "windows_checks.py"],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **variables},
        input=b"",  # Under Wine, Python starts only if its standard streams are pipes or a terminal.
        capture_output=True,
    )
    assert result.returncode == 0, (result.stdout + result.stderr).decode(errors="replace")


@pytest.mark.integration
def test_supported_features_work_without_posix(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(WINDOWS_IMITATION)
    run_checks([sys.executable], tmp_path, {"PYTHONPATH": str(tmp_path)})


@pytest.mark.soak
@pytest.mark.needs("micromamba")
@pytest.mark.timeout(scaled(1800))
def test_supported_features_work_under_wine(tmp_path: Path) -> None:
    wine = shutil.which("wine") or report_missing("wine (run `make wine`)")
    prefix = tmp_path / "python"
    create = ["micromamba", "create", "--yes", "--quiet", "--no-pyc", "--override-channels", "--channel=conda-forge"]
    subprocess.run([*create, "--platform=win-64", f"--prefix={prefix}", f"python={WINE_PYTHON_VERSION}"], check=True)
    shutil.rmtree(prefix / "lib", ignore_errors=True)  # micromamba puts pip there, and Wine confuses it with Lib.
    target = ("--python-platform=windows", f"--python-version={WINE_PYTHON_VERSION}")
    packages = ("--reinstall-package=quorate-cluster", ".", "pytest", "pytest-timeout", *WINE_PACKAGES)
    uv_pip("install", *target, f"--target={prefix}/Lib/site-packages", *packages)
    variables = {"WINEPREFIX": str(tmp_path / "wine"), "WINEDEBUG": "-all", "WINEPATH": f"Z:{prefix}/Library/bin"}
    try:
        run_checks([wine, prefix / "python.exe"], tmp_path, variables)
    finally:
        subprocess.run(["wineserver", "--kill"], env={**os.environ, **variables})  # Only the one of this WINEPREFIX.
