"""Runs `quorate node` and logs its garbage collections: `python gc_logging_node.py DIRECTORY node --config ...`.

Each line of `DIRECTORY/PID.pauses` has the kind of a collection (young, routine or full) and its CPU time in ms.
"""

from __future__ import annotations

import gc
import os
import runpy
import sys
import time
from pathlib import Path


def main() -> None:
    started_s = 0.0

    def on_collection(phase: str, info: dict[str, int]) -> None:
        nonlocal started_s
        if phase == "start":
            started_s = time.thread_time()
            return
        pause_ms = 1000 * (time.thread_time() - started_s)
        kind = "young"
        if info["generation"] == 2:
            # `gc.get_freeze_count` could tell the two apart too, but it visits every frozen object.
            kind = "full" if sys._getframe(2).f_code.co_name == "collect_all" else "routine"
        print(kind, pause_ms, file=log, flush=True)

    with Path(sys.argv.pop(1), f"{os.getpid()}.pauses").open("a") as log:
        gc.callbacks.append(on_collection)
        try:
            runpy.run_module("quorate", run_name="__main__")
        finally:
            gc.callbacks.remove(on_collection)


if __name__ == "__main__":
    main()
