"""Both sides of the start and stop protocol between a benchmark and its helper processes.

A helper prints "ready" and waits for a line on stdin. When stdin is closed, which also happens if the benchmark is
killed, the helper prints its results and exits.
"""

from __future__ import annotations

import contextlib
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

from harness.cluster import BENCH_DIR, BenchmarkError, cpu_seconds

READY_TIMEOUT_S = 120.0
EXIT_TIMEOUT_S = 15.0


def wait_for_start_signal(on_stop: Callable[[], None]) -> None:
    """Report that this helper is ready, and block until the benchmark starts it.

    `on_stop` is called from another thread when stdin is closed.
    """
    print("ready", flush=True)
    sys.stdin.readline()

    def wait_for_eof() -> None:
        sys.stdin.read()
        on_stop()

    threading.Thread(target=wait_for_eof, daemon=True).start()


@contextlib.contextmanager
def sigint_blocked() -> Iterator[None]:
    """Block SIGINT, so that processes started in this context ignore Ctrl-C and are stopped by their parent."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


class HelperProcess:
    """The benchmark's handle on a helper subprocess. Entering the context waits until the helper is ready."""

    def __init__(self, arguments: Sequence[str], niceness: int = 0) -> None:
        self._name = " ".join(arguments)
        command = ["nice", "-n", str(niceness), sys.executable, *arguments]
        with sigint_blocked():
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=BENCH_DIR)

    def __enter__(self) -> HelperProcess:
        output = self._process.stdout
        assert output is not None
        if not select.select([output], [], [], READY_TIMEOUT_S)[0] or not output.readline():
            self.__exit__()
            raise BenchmarkError(f"{self._name}: failed, or was not ready after {READY_TIMEOUT_S:g} s")
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._process.kill()
        self._process.communicate()

    def start(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"begin\n")
        self._process.stdin.flush()

    def cpu_s(self) -> float:
        """Return the helper's CPU time so far, or 0 if it no longer exists."""
        with contextlib.suppress(OSError):
            return cpu_seconds(self._process.pid)
        return 0.0

    def finish(self) -> bytes:
        """Stop the helper and return its output. Raise `BenchmarkError` if it exited early or does not exit."""
        if self._process.poll() is not None:
            raise BenchmarkError(f"{self._name}: exited early with code {self._process.returncode}")
        try:
            return self._process.communicate(timeout=EXIT_TIMEOUT_S)[0]
        except subprocess.TimeoutExpired as error:
            raise BenchmarkError(f"{self._name}: did not exit within {EXIT_TIMEOUT_S:g} s") from error
