"""Runs the child process of `quorate lock` and `quorate elect`, forwarding signals and sharing the terminal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Final

from quorate.cli.kv.watchdog import Watchdog

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Lock

SIGTERM_TTL_FRACTION: Final = 0.2
"""The child receives SIGTERM when `lock.remaining` falls to this fraction of the TTL."""
SIGKILL_TTL_FRACTION: Final = 0.05
"""The same for SIGKILL. `lock.remaining` already excludes 5% of the TTL (`CLOCK_MARGIN`), so at least 25% and 10% of
the TTL remain on the server when the two signals are sent.
"""
UPDATES_PER_TTL: Final = 20

FORWARDED_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGWINCH", "SIGTSTP")


class ChildProcess:
    """The command that `quorate lock` or `quorate elect` runs, with signal forwarding and terminal job control.

    The group starts without the terminal, so that `quorate lock NAME -- report | less` works. If the command reads from
    the terminal or changes its settings, the kernel stops it like any background job. This class then gives it the
    terminal and resumes it.
    """

    def __init__(self, watchdog: Watchdog, command: tuple[str, ...], environment: Mapping[str, str]) -> None:
        """Start the command, or raise `OSError` if it cannot be started."""
        self._watchdog = watchdog
        self._loop = asyncio.get_running_loop()
        self._status: asyncio.Future[int] = self._loop.create_future()
        self.shutdown_requested = False
        """Whether this process received a termination signal and forwarded it to the command."""
        self._has_terminal = False
        self._tty_fd: int | None = None
        with contextlib.suppress(OSError):
            self._tty_fd = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        signums = [signal.Signals[name] for name in FORWARDED_SIGNALS]
        self._handled_signals = [signum for signum in signums if signal.getsignal(signum) != signal.SIG_IGN]
        """Ignored signals, such as SIGHUP under nohup, get no handler, so the command ignores them too."""
        for signum in self._handled_signals:
            self._loop.add_signal_handler(signum, self._on_signal, signum)
        self._loop.add_signal_handler(signal.SIGCHLD, self._on_sigchld)
        self._pid = os.posix_spawnp(
            command[0], command, environment, setpgroup=watchdog.pgid, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ)
        )

    async def wait(self) -> int:
        """Wait for the command to exit and return its exit code, or -N if signal N killed it."""
        try:
            return os.waitstatus_to_exitcode(await self._status)
        finally:
            self._reclaim_terminal()
            for signum in (*self._handled_signals, signal.SIGCHLD):
                self._loop.remove_signal_handler(signum)

    def _on_signal(self, signum: int) -> None:
        self.shutdown_requested |= signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
        self._watchdog.send_signal(signum)
        if signum == signal.SIGTSTP:
            self._suspend(os.getpid())

    def _on_sigchld(self) -> None:
        pid, status = os.waitpid(self._pid, os.WNOHANG | os.WUNTRACED) if not self._status.done() else (0, 0)
        if not pid:
            if not self._watchdog.is_alive():
                self._watchdog.kill()
        elif not os.WIFSTOPPED(status):
            self._status.set_result(status)
        elif os.WSTOPSIG(status) in (signal.SIGTTIN, signal.SIGTTOU):
            if not self._give_terminal():
                self._suspend(0)  # stop like any background job that needs the terminal
            self._watchdog.send_signal(signal.SIGCONT)
        elif os.WSTOPSIG(status) == signal.SIGTSTP and self._has_terminal:
            self._suspend(0)  # Ctrl-Z: the shell must see the whole job stop

    def _suspend(self, pid: int) -> None:
        """Stop this process, or its whole group if `pid` is 0, until the shell resumes it.

        The watchdog's deadlines still apply in the meantime.
        """
        had_terminal = self._reclaim_terminal()
        os.kill(pid, signal.SIGSTOP)
        if had_terminal:
            self._give_terminal()
        self._watchdog.send_signal(signal.SIGCONT)

    # --- Terminal control --------------------------------------------------------------------

    def _give_terminal(self) -> bool:
        """Give the terminal to the command, and return whether that succeeded. Only the foreground group can do so."""
        with contextlib.suppress(OSError):
            if self._tty_fd is not None and os.tcgetpgrp(self._tty_fd) == os.getpgrp():
                os.tcsetpgrp(self._tty_fd, self._watchdog.pgid)
                self._has_terminal = True
                return True
        return False

    def _reclaim_terminal(self) -> bool:
        """Take the terminal back, and return whether the command had it."""
        had_terminal, self._has_terminal = self._has_terminal, False
        if had_terminal and self._tty_fd is not None:
            # A background process that calls tcsetpgrp() is stopped unless it blocks SIGTTOU.
            previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._tty_fd, os.getpgrp())
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        return had_terminal


class WatchdogFeeder:
    """Postpones the deadlines at which the watchdog kills the command of `quorate lock`, as the lock is renewed."""

    def __init__(self, lock: Lock, ttl_s: float, watchdog: Watchdog) -> None:
        self._lock = lock
        self._ttl_s = ttl_s
        self._watchdog = watchdog
        self._terminate_at_s = inf
        self._lost = False
        self._renewed_at_s: float | None = None
        """The time of the last update, or `None` if a renewal of the lock was overdue then."""
        self.stalled_s = 0.0
        """The duration of the stall of this process that has cost the lock, or 0."""
        lock.on_lost(watchdog.kill)
        self._send_deadlines()

    def _send_deadlines(self) -> None:
        now_s = time.monotonic()
        expires_at_s = now_s + self._lock.remaining
        self.is_lost()
        self._renewed_at_s = now_s if expires_at_s - now_s > self._ttl_s / 2 else None
        self._terminate_at_s = expires_at_s - SIGTERM_TTL_FRACTION * self._ttl_s
        self._watchdog.set_deadlines(self._terminate_at_s, expires_at_s - SIGKILL_TTL_FRACTION * self._ttl_s)

    def is_lost(self) -> bool:
        """Return whether the lock was lost, or came so close to expiring that the watchdog signaled the command."""
        now_s = time.monotonic()
        if not self._lost and now_s >= self._terminate_at_s and self._renewed_at_s is not None:
            self.stalled_s = now_s - self._renewed_at_s
        self._lost = self._lost or not self._lock.remaining or now_s >= self._terminate_at_s
        return self._lost

    async def run(self) -> None:
        """Update the deadlines `UPDATES_PER_TTL` times per TTL, until the lock is lost or this task is cancelled."""
        while self._lock.remaining:
            await asyncio.sleep(self._ttl_s / UPDATES_PER_TTL)
            self._send_deadlines()
