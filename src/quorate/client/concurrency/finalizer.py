"""Closes a blocking client when it is garbage collected, or after the last exit handler of the process.

Exit handlers run in reverse order of registration. If a handler closed the clients, as that of `weakref.finalize` does,
the application's earlier handlers would find them closed, and a client that a handler creates would keep its locks.
`atexit` drops its references to all handlers after the last one has run, while daemon threads still work. The clients
are therefore closed by the destructor of an object to which only `atexit` refers. Python does not promise this
order, so on an untested version, the handler itself closes them.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from quorate.common.runtime.interpreter import has_tested_stdlib


class _OpenClients:
    """The functions that close the clients of one process. The destructor calls them."""

    def __init__(self) -> None:
        self.closers: set[Callable[[], None]] = set()
        self._is_exiting = not threading.main_thread().is_alive()
        atexit.register(self._on_exit)

    def _on_exit(self) -> None:
        self._is_exiting = True
        if not has_tested_stdlib():
            self._close_all()

    def __del__(self) -> None:
        # A handler that another one has registered never runs, but then the interpreter itself is the caller. Any other
        # caller only discards the handlers, as `multiprocessing` does in a forked child.
        if has_tested_stdlib() and (self._is_exiting or sys._getframe().f_back is None):
            self._close_all()

    def _close_all(self) -> None:
        for close in [*self.closers]:
            with suppress(TimeoutError):  # A callback blocks this client's thread, so its leases have to expire.
                close()


_BY_PROCESS: Final[weakref.WeakValueDictionary[int, _OpenClients]] = weakref.WeakValueDictionary()
"""By process id. All clients share one exit handler, because `atexit` never frees the slot of an unregistered one."""


def close_automatically(client: object, close: Callable[[], None]) -> None:
    """Call `close` when `client` is garbage collected or the process exits. It must not refer to `client`."""
    clients = _BY_PROCESS[os.getpid()] = _BY_PROCESS.get(os.getpid()) or _OpenClients()
    closers = clients.closers
    closers.add(close)

    def on_collected() -> None:
        closers.discard(close)
        close()

    weakref.finalize(client, on_collected).atexit = False
