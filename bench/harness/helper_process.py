"""Processes that a benchmark starts beside its servers: both ends of how they get ready, begin and end.

The process says that it is ready and waits for a line on its stdin.  When its stdin ends, which it also does should the
benchmark be killed, it prints what it found and ends.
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

READY_S = 120.0
END_S = 15.0


def wait_for_begin(end: Callable[[], None]) -> None:
    """In the process: return when the benchmark says so.  `end` is called by another thread, once it is to end."""
    print("ready", flush=True)
    sys.stdin.readline()

    def wait_for_end() -> None:
        sys.stdin.read()
        end()

    threading.Thread(target=wait_for_end, daemon=True).start()


@contextlib.contextmanager
def deaf_to_interrupts() -> Iterator[None]:
    """Processes that are started here do not hear Ctrl-C, which a terminal sends to all: their parent ends them."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


class Helper:
    """The benchmark's end.  A context manager; the process is ready once it is entered."""

    def __init__(self, arguments: Sequence[str], niceness: int = 0) -> None:
        self._name = " ".join(arguments)
        command = ["nice", "-n", str(niceness), sys.executable, *arguments]
        with deaf_to_interrupts():
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=BENCH_DIR)

    def __enter__(self) -> Helper:
        output = self._process.stdout
        assert output is not None
        if not select.select([output], [], [], READY_S)[0] or not output.readline():
            self.__exit__()
            raise BenchmarkError(f"{self._name}: failed, or was not ready after {READY_S:g} s")
        return self

    def __exit__(self, *reason: object) -> None:
        self._process.kill()
        self._process.communicate()

    def begin(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"begin\n")
        self._process.stdin.flush()

    def cpu_s(self) -> float:
        """Used so far; 0 where it has ended."""
        with contextlib.suppress(OSError):
            return cpu_seconds(self._process.pid)
        return 0.0

    def end(self) -> bytes:
        """What it printed.  Raises BenchmarkError where it had ended by itself."""
        if self._process.poll() is not None:
            raise BenchmarkError(f"{self._name}: ended early, with {self._process.returncode}")
        try:
            return self._process.communicate(timeout=END_S)[0]
        except subprocess.TimeoutExpired as error:
            raise BenchmarkError(f"{self._name}: did not end within {END_S:g} s") from error
