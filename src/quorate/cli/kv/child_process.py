"""Runs a command while a lock is held: its signals, its terminal, its end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Final

from quorate.cli.kv.watchdog import Guard

if TYPE_CHECKING:
    from quorate.cli.kv.connect import Held

ASK_SHARE: Final = 0.2
"""The command gets SIGTERM when this share of the time to live is left by the client's clock."""
KILL_SHARE: Final = 0.05
"""SIGKILL.  That clock is ahead by CLOCK_MARGIN, a twentieth: a quarter and a tenth are left on the server."""
ORDERS_PER_LIFE: Final = 20

FORWARDED: Final = (
    *(signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH),
)


class HeldCommand:
    """A running command, in the guard's process group.

    The group does not have the terminal, so that `quorate lock NAME -- report | less` works.  It gets it as soon as the
    command wants to read it or to change its settings: the kernel stops the command then, as a shell's background job.
    """

    def __init__(self, guard: Guard, command: tuple[str, ...], environment: Mapping[str, str]) -> None:
        """Raises OSError where the command cannot be started."""
        self._guard = guard
        self._loop = asyncio.get_running_loop()
        self._status: asyncio.Future[int] = self._loop.create_future()
        self.is_told_to_end = False
        """This process got a signal that asks it to end, and has passed it on."""
        self._has_terminal = False
        self._terminal: int | None = None
        with contextlib.suppress(OSError):
            self._terminal = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
        self._handled = [
            number for number in (*FORWARDED, signal.SIGTSTP) if signal.getsignal(number) != signal.SIG_IGN
        ]
        """Others are ignored by the command, too, for example SIGHUP below nohup."""
        for number in self._handled:
            self._loop.add_signal_handler(number, self._on_signal, number)
        self._loop.add_signal_handler(signal.SIGCHLD, self._on_child)
        self._pid = os.posix_spawnp(
            command[0], command, environment, setpgroup=guard.group, setsigdef=(signal.SIGPIPE, signal.SIGXFSZ)
        )

    async def wait(self) -> int:
        """Its exit code, negative for the signal that ended it."""
        try:
            return os.waitstatus_to_exitcode(await self._status)
        finally:
            self._take_terminal()
            for number in (*self._handled, signal.SIGCHLD):
                self._loop.remove_signal_handler(number)

    def _on_signal(self, number: int) -> None:
        self.is_told_to_end |= number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
        self._guard.signal(number)
        if number == signal.SIGTSTP:
            self._pause(os.getpid())

    def _on_child(self) -> None:
        pid, status = os.waitpid(self._pid, os.WNOHANG | os.WUNTRACED) if not self._status.done() else (0, 0)
        if not pid:
            if not self._guard.stands():
                self._guard.kill()
        elif not os.WIFSTOPPED(status):
            self._status.set_result(status)
        elif os.WSTOPSIG(status) in (signal.SIGTTIN, signal.SIGTTOU):
            if not self._give_terminal():
                self._pause(0)  # as any background job that wants the terminal
            self._guard.signal(signal.SIGCONT)
        elif os.WSTOPSIG(status) == signal.SIGTSTP and self._has_terminal:
            self._pause(0)  # Ctrl-Z: the shell must see that its whole job has stopped

    def _pause(self, process: int) -> None:
        """Stop this process (0: and its group) until the shell continues it.  The guard's clock runs on."""
        had_terminal = self._take_terminal()
        os.kill(process, signal.SIGSTOP)
        if had_terminal:
            self._give_terminal()
        self._guard.signal(signal.SIGCONT)

    # --- the terminal ------------------------------------------------------------------------

    def _give_terminal(self) -> bool:
        """To the command.  Only the foreground's process group can give it away."""
        with contextlib.suppress(OSError):
            if self._terminal is not None and os.tcgetpgrp(self._terminal) == os.getpgrp():
                os.tcsetpgrp(self._terminal, self._guard.group)
                self._has_terminal = True
                return True
        return False

    def _take_terminal(self) -> bool:
        """Whether the command had it."""
        had_terminal, self._has_terminal = self._has_terminal, False
        if had_terminal and self._terminal is not None:
            # Whoever is in the background and takes the terminal is stopped, unless it does not listen.
            before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
            with contextlib.suppress(OSError):
                os.tcsetpgrp(self._terminal, os.getpgrp())
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return had_terminal


class Keeper:
    """Tells the guard how long the lock is held."""

    def __init__(self, held: Held, ttl_s: float, guard: Guard) -> None:
        self._held = held
        self._ttl_s = ttl_s
        self._guard = guard
        self._ask_at_s = inf
        self._lost = False
        held.on_lost(guard.kill)
        self._give_order()

    def _give_order(self) -> None:
        now_s = time.monotonic()
        ends_at_s = now_s + self._held.remaining
        self._lost = self.is_lost()
        self._ask_at_s = ends_at_s - ASK_SHARE * self._ttl_s
        self._guard.allow_until(self._ask_at_s, ends_at_s - KILL_SHARE * self._ttl_s)

    def is_lost(self) -> bool:
        """Whether the guard had to end the command."""
        return self._lost or not self._held.remaining or time.monotonic() >= self._ask_at_s

    async def keep(self) -> None:
        while self._held.remaining:
            await asyncio.sleep(self._ttl_s / ORDERS_PER_LIFE)
            self._give_order()
