"""The command line as a user of a cluster has it: real processes, with or without a terminal."""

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
from tests.support.e2e.cluster import READY_S, eventually

Process = subprocess.Popen[bytes]


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "quorate", *arguments]


def ask(url: str, *arguments: str, stdin: bytes = b"") -> Result:
    """Run it to its end, in this process: that is ten times as quick."""
    return CliRunner().invoke(main, arguments, input=stdin, env={"QUORATE_URL": url})


def run(url: str, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run it to its end, as a process."""
    return subprocess.run(
        command(*arguments), env=environment(url), capture_output=True, timeout=2 * READY_S, check=False
    )


@contextlib.contextmanager
def running(url: str, *arguments: str) -> Iterator[Process]:
    """In a process group of its own, as from a shell; killed at the end if it runs still."""
    process = subprocess.Popen(
        command(*arguments),
        env=environment(url),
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


def environment(url: str) -> dict[str, str]:
    return {**os.environ, "QUORATE_URL": url}


def in_terminal(url: str, *arguments: str) -> Terminal:
    return Terminal(command(*arguments), environment(url))


class Terminal:
    """A program that runs in a terminal of its own."""

    def __init__(self, program: list[str], environment: Mapping[str, str]) -> None:
        self._process, self._terminal = pty.fork()
        if not self._process:
            signal.signal(signal.SIGINT, signal.SIG_DFL)  # a shell has its background jobs ignore it
            os.execvpe(program[0], program, environment)
        self._said = b""

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def wait_for(self, text: str) -> None:
        eventually(lambda: text.encode() in self._read(), f"the terminal shows {text!r}")

    def _read(self) -> bytes:
        # After the last process has closed the terminal, reading it is an error.
        with contextlib.suppress(OSError):
            self._said += os.read(self._terminal, 1 << 16)
        return self._said

    def end(self) -> int:
        """Wait for its end.  Its exit code, negative for a signal."""
        with contextlib.suppress(OSError):
            while more := os.read(self._terminal, 1 << 16):
                self._said += more
        os.close(self._terminal)
        return os.waitstatus_to_exitcode(os.waitpid(self._process, 0)[1])

    @property
    def said(self) -> str:
        return self._said.decode().replace("\r\n", "\n")
