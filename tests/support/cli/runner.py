"""Helpers that run the `quorate` command in this process, in a subprocess or in a pseudo-terminal."""

from __future__ import annotations

import contextlib
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping

from click.testing import CliRunner, Result

from quorate.cli.main import main
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually

CliProcess = subprocess.Popen[bytes]


def cli_argv(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "quorate", *arguments]


def invoke_cli(url: str, *arguments: str, stdin: bytes = b"") -> Result:
    """Run the command to completion in this process, which is ten times faster than a subprocess."""
    return CliRunner().invoke(main, arguments, input=stdin, env={"QUORATE_URL": url})


def run_cli(url: str, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run the command to completion in a subprocess."""
    return subprocess.run(
        cli_argv(*arguments), env=cli_environment(url), capture_output=True, timeout=2 * READY_TIMEOUT_S, check=False
    )


@contextlib.contextmanager
def spawn_cli(url: str, *arguments: str) -> Iterator[CliProcess]:
    """Start the command in its own process group, as a shell would, and kill it on exit if it is still running."""
    process = subprocess.Popen(
        cli_argv(*arguments),
        env=cli_environment(url),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        process_group=0,
    )
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


def cli_environment(url: str) -> dict[str, str]:
    return {**os.environ, "QUORATE_URL": url}


def spawn_in_terminal(url: str, *arguments: str) -> Terminal:
    return Terminal(cli_argv(*arguments), cli_environment(url))


class Terminal:
    """A program running in its own pseudo-terminal."""

    def __init__(self, program: list[str], environment: Mapping[str, str]) -> None:
        self._pid, self._fd = pty.fork()
        if not self._pid:
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # Shells start background jobs with SIGINT ignored.
            os.execvpe(program[0], program, environment)
        self._output = b""

    def type(self, text: str) -> None:
        os.write(self._fd, text.encode())

    def wait_for(self, text: str) -> None:
        eventually(lambda: text.encode() in self._read(), f"the terminal shows {text!r}")

    def _read(self) -> bytes:
        # Reading fails after the last process has closed the terminal.
        with contextlib.suppress(OSError):
            self._output += os.read(self._fd, 1 << 16)
        return self._output

    def wait(self) -> int:
        """Wait for the program to exit and return its exit code, which is negative if a signal killed it."""
        with contextlib.suppress(OSError):
            while chunk := os.read(self._fd, 1 << 16):
                self._output += chunk
        os.close(self._fd)
        return os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])

    @property
    def output(self) -> str:
        return self._output.decode().replace("\r\n", "\n")
