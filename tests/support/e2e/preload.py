"""Libraries for `LD_PRELOAD` that give a real process a slow disk or a wrong clock."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.programs import require_program

SLOW_SYNCS = r"""
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    struct timespec now;
    if (access(getenv("SLOW_SYNCS_WHILE"), F_OK) == 0) {
        clock_gettime(CLOCK_MONOTONIC, &now);
        usleep(200000 + now.tv_nsec % 300000);
    }
    return syscall(SYS_fdatasync, descriptor);
}
"""
"""Each sync takes 200 to 500 ms while the file that `SLOW_SYNCS_WHILE` names exists."""

FAST_CLOCK = r"""
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (clock == CLOCK_REALTIME) now->tv_sec += 5;
    return result;
}
"""
"""The wall clock is five seconds ahead."""


def build_library(directory: Path, source: str) -> Path:
    """Compile C source into a shared library in `directory`, or skip the test if that is not possible."""
    compiler = require_program("cc")
    library = directory / "preload.so"
    subprocess.run(
        [compiler, "-shared", "-fPIC", "-x", "c", "-", "-o", str(library)], input=source.encode(), check=True
    )
    return library
