"""A watchdog process that kills a command before its lock expires, even if the lock holder crashes or hangs.

Two processes supervise the command. The *holder*, which the user started, keeps the lock alive and starts the command.
The *watchdog* is forked from the holder at startup and leads the command's process group. The holder repeatedly sends
it deadlines up to which the lock is guaranteed to be held. At the first deadline the watchdog sends SIGTERM to the
group. At the second it sends SIGKILL, which also kills the watchdog.

A process that leaves the process group, such as a daemon, is not killed.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from math import inf
from struct import Struct
from typing import Final, NoReturn

_DEADLINES: Final = Struct("dd")
"""The message format: the SIGTERM and SIGKILL deadlines in `time.monotonic` seconds, a clock that all processes on a
machine share.
"""
_IGNORED_SIGNALS: Final = (
    "SIGHUP",
    "SIGINT",
    "SIGQUIT",
    "SIGTERM",
    "SIGPIPE",
    "SIGUSR1",
    "SIGUSR2",
    "SIGTSTP",
    "SIGTTIN",
    "SIGTTOU",
    "SIGALRM",
    "SIGWINCH",
)
"""The watchdog ignores these signals, because signals sent to the group are meant for the command."""


class Watchdog:
    """A handle to a forked process that kills the command of `quorate lock` before its lock can expire.

    The constructor forks, so call it before starting any threads. The command must run in the process group `pgid`.
    """

    def __init__(self) -> None:
        read_fd, self._write_fd = os.pipe()
        self.pgid = os.fork()
        if not self.pgid:
            try:
                os.close(self._write_fd)
                _run_watchdog(read_fd)
            finally:
                os._exit(1)
        os.close(read_fd)
        self._is_alive = True
        # Both processes call setpgid(), because either may run first.
        with contextlib.suppress(PermissionError, ProcessLookupError):
            os.setpgid(self.pgid, self.pgid)

    def set_deadlines(self, terminate_at_s: float, kill_at_s: float) -> None:
        """Set the `time.monotonic` times at which the group receives SIGTERM and SIGKILL."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._write_fd, _DEADLINES.pack(terminate_at_s, kill_at_s))

    def kill(self) -> None:
        """Kill the process group immediately."""
        self.send_signal(signal.SIGKILL)

    def send_signal(self, signum: int) -> None:
        """Send a signal to the command and its children."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left.
            os.killpg(self.pgid, signum)

    def is_alive(self) -> bool:
        """Return whether the watchdog is still running. Without it, nothing would stop the command in time."""
        self._is_alive = self._is_alive and not os.waitpid(self.pgid, os.WNOHANG)[0]
        return self._is_alive

    def close(self) -> None:
        """Stop the watchdog after the command has exited. Any processes that the command left behind keep running."""
        os.close(self._write_fd)
        if self.is_alive():
            os.kill(self.pgid, signal.SIGKILL)
            os.waitpid(self.pgid, 0)


def _run_watchdog(read_fd: int) -> NoReturn:
    """Run the main loop of the watchdog process, reading deadlines from `read_fd`."""
    with contextlib.suppress(PermissionError):
        os.setpgid(0, 0)
    for name in _IGNORED_SIGNALS:
        signal.signal(signal.Signals[name], signal.SIG_IGN)
    for fd in range(3):
        os.close(fd)  # readers of the command's output must not wait for the watchdog
    with contextlib.suppress(OSError), open("/proc/self/comm", "w") as comm_file:
        comm_file.write("quorate-guard")  # so that `killall quorate` does not kill it
    terminate_at_s = kill_at_s = inf
    holder_is_alive, sent_sigterm = True, False
    while True:
        next_deadline_s = kill_at_s if sent_sigterm else min(terminate_at_s, kill_at_s)
        timeout_s = None if next_deadline_s == inf else max(next_deadline_s - time.monotonic(), 0.0)
        if select.select([read_fd] if holder_is_alive else [], [], [], timeout_s)[0]:
            if data := os.read(read_fd, 1 << 16):
                terminate_at_s, kill_at_s = _DEADLINES.unpack(data[-_DEADLINES.size :])
                continue
            if kill_at_s == inf:
                os._exit(0)  # the lock was never acquired
            # The holder died, so send SIGTERM now. No other client can acquire the lock before `kill_at_s`.
            holder_is_alive, terminate_at_s = False, 0.0
        now_s = time.monotonic()
        if now_s >= kill_at_s:
            os.killpg(0, signal.SIGKILL)
        if now_s >= terminate_at_s and not sent_sigterm:
            sent_sigterm = True
            os.killpg(0, signal.SIGTERM)
