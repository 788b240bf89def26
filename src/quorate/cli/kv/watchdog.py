"""Runs a command only as long as a lock is held, whatever becomes of the process that holds it.

Two processes stand over the command.  The *holder*, which the user has started, keeps the lock and starts the command.
The *guard*, a fork of it made before anything else, leads the command's process group.  The holder tells it again and
again until when the lock is certainly held.  When that time comes near, the guard asks the group to end, and then kills
it, itself included.  So the command ends in time although the holder was killed or stands still.

A process that leaves its process group (a daemon) leaves the guard's reach, too.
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

_TIMES: Final = Struct("dd")
"""When to ask and when to kill, by time.monotonic, which all processes of a machine share."""
_IGNORED: Final = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGPIPE, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGALRM, signal.SIGWINCH),
)
"""What is sent to the group is meant for the command."""


class Guard:
    """Made while the process has no other thread.  `group` is the process group in which the command must run."""

    def __init__(self) -> None:
        reading, self._writing = os.pipe()
        self.group = os.fork()
        if not self.group:
            try:
                os.close(self._writing)
                _stand_guard(reading)
            finally:
                os._exit(1)
        os.close(reading)
        self._stands = True
        # The guard does it, too: whoever comes first.
        with contextlib.suppress(PermissionError, ProcessLookupError):
            os.setpgid(self.group, self.group)

    def allow_until(self, ask_at_s: float, kill_at_s: float) -> None:
        """The group gets SIGTERM and SIGKILL at these times of time.monotonic."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._writing, _TIMES.pack(ask_at_s, kill_at_s))

    def kill(self) -> None:
        """End the group at once."""
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        """To the command and its children."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.group, number)

    def stands(self) -> bool:
        """Whether the guard still lives.  Without it, nobody would end the command in time."""
        self._stands = self._stands and not os.waitpid(self.group, os.WNOHANG)[0]
        return self._stands

    def dismiss(self) -> None:
        """There is no command any more.  What it left running goes on without a guard."""
        os.close(self._writing)
        if self.stands():
            os.kill(self.group, signal.SIGKILL)
            os.waitpid(self.group, 0)


def _stand_guard(orders: int) -> NoReturn:
    """The guard's life."""
    with contextlib.suppress(PermissionError):
        os.setpgid(0, 0)
    for number in _IGNORED:
        signal.signal(number, signal.SIG_IGN)
    for stream in range(3):
        os.close(stream)  # whoever reads the command's output must not wait for the guard
    with contextlib.suppress(OSError), open("/proc/self/comm", "w") as name:
        name.write("quorate-guard")  # `killall quorate` is not meant for it
    ask_at_s = kill_at_s = inf
    holder_lives, asked = True, False
    while True:
        next_s = kill_at_s if asked else min(ask_at_s, kill_at_s)
        wait_s = None if next_s == inf else max(next_s - time.monotonic(), 0.0)
        if select.select([orders] if holder_lives else [], [], [], wait_s)[0]:
            if told := os.read(orders, 1 << 16):
                ask_at_s, kill_at_s = _TIMES.unpack(told[-_TIMES.size :])
                continue
            if kill_at_s == inf:
                os._exit(0)  # no lock was held yet
            # Nobody keeps the lock any more, and nobody else can have it before `kill_at_s`.
            holder_lives, ask_at_s = False, 0.0
        now_s = time.monotonic()
        if now_s >= kill_at_s:
            os.killpg(0, signal.SIGKILL)
        if now_s >= ask_at_s and not asked:
            asked = True
            os.killpg(0, signal.SIGTERM)
