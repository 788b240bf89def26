"""Libraries for `LD_PRELOAD` that give a real process a faulty disk, a blocked port or a wrong clock."""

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

BLOCKED_PORT = r"""
#include <errno.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int connect(int descriptor, const struct sockaddr *address, socklen_t size) {
    const struct sockaddr_in *target = (const struct sockaddr_in *)address;
    if (address->sa_family == AF_INET && ntohs(target->sin_port) == atoi(getenv("BLOCKED_PORT"))) {
        errno = EHOSTUNREACH;
        return -1;
    }
    return syscall(SYS_connect, descriptor, address, size);
}
"""
"""Connections to the port in `BLOCKED_PORT` fail, as they do behind a wrong firewall rule."""

FAULTY_DISK = r"""
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is(const char *fault) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_FAULTS"), fault);
    return access(path, F_OK) == 0;
}

static int sync_with(long call, int descriptor) {
    if (is("slow")) usleep(30000);
    while (is("hung") || is("frozen")) usleep(20000);
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_with(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return sync_with(SYS_fdatasync, descriptor); }

ssize_t pwrite64(int descriptor, const void *data, size_t size, off64_t offset) {
    while (is("frozen")) usleep(20000);
    return syscall(SYS_pwrite64, descriptor, data, size, offset);
}

int posix_fallocate64(int descriptor, off64_t offset, off64_t size) {
    return is("full") ? ENOSPC : syscall(SYS_fallocate, descriptor, 0, offset, size) ? errno : 0;
}
"""
"""Each fault lasts while a file with its name exists in the directory `DISK_FAULTS`. Syncs take 30 ms while `slow`,
and do not return while `hung`. While `frozen`, writes do not return either. While `full`, no space can be reserved.
"""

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
