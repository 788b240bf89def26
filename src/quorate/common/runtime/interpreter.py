"""Defines the interpreters on which Quorate may rely on CPython's implementation details.

These modules require `is_tested_interpreter`:

- `quorate.client.concurrency.handoff` reads opcodes and reference counts. Otherwise, `__exit__` is an ordinary method.
- `quorate.objects.worker.executor` uses reference counts. Otherwise, every call gets a newly decoded instance.
- `quorate.node.host.gc_tuning` schedules the collector's generations. Otherwise, the default collector runs.

These require only `has_tested_stdlib`:

- `quorate.client.concurrency.finalizer` relies on when `atexit` drops its references. Otherwise, an ordinary exit
  handler closes the clients.
- `quorate.common.runtime.background_loop` swaps asyncio's running loop and task. Otherwise, it refuses gevent.

docs/internals/dependencies.md also lists the private interfaces that are used without a check, as in the simulator.

Before adding a version, run the tests and `bench/gc_pauses.py` on it.
"""

from __future__ import annotations

import sys
from typing import Final

TESTED_VERSIONS: Final = frozenset({(3, 14), (3, 15)})
"""In a browser, the laboratory runs its simulated workers on Python 3.14."""


def has_tested_stdlib() -> bool:
    """Return whether `atexit` and asyncio are those of a tested CPython, in any build and on any platform."""
    return sys.implementation.name == "cpython" and sys.version_info[:2] in TESTED_VERSIONS


def is_tested_interpreter() -> bool:
    """Return whether this is a tested version of CPython with the GIL.

    A free-threaded build is untested even while its GIL is enabled, because its reference counting and its garbage
    collector differ.
    """
    return has_tested_stdlib() and "t" not in getattr(sys, "abiflags", "t")  # Windows has no flags, and is untested.
