"""Finds the memory limit of the node's process, and derives the default quotas and the budget for clients from it."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from quorate.common.runtime.memory import DEFAULT_MEMORY_BYTES, MIN_MEMORY_BYTES, MIN_MEMORY_PER_REQUEST_BYTE
from quorate.node.config.config import NodeConfig
from quorate.services.common.quota import MAX_DEFAULT_QUOTA_BYTES, StorageQuota
from quorate.services.registry import SERVICES

PROCESS_BYTES: Final = 256 << 20
"""An allowance for the idle process, the cached log and the writes in flight."""
MEMORY_PER_QUOTA_BYTE: Final = 2
"""The conformance test checks that no service's data needs more memory than this per byte of quota."""


def read_memory_limit(root: Path = Path("/")) -> int:
    """Return the smallest of the machine's memory and the limits of the process's cgroup and its ancestors."""
    texts = [_read(file).strip() for file in _limit_files(root)]  # Without a limit, a file is missing or says "max".
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return min([machine_bytes, *(int(text) for text in texts if text.isdecimal())])


def read_anonymous_bytes() -> int:
    """Return the resident memory of the process that no file backs, or 0 if it is unknown."""
    pages = _read(Path("/proc/self/statm")).split()
    return (int(pages[1]) - int(pages[2])) * os.sysconf("SC_PAGE_SIZE") if pages else 0


def _limit_files(root: Path) -> Iterator[Path]:
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, name = root / "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):  # cgroup v1
            mount, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        # A container may see the host's path, but has its own cgroup at the mount point.
        cgroup = Path(path.lstrip("/"))
        yield from (mount / directory / name for directory in (cgroup, *cgroup.parents))


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def quota_bytes(config: NodeConfig, memory_limit_bytes: int | None) -> int:
    """Return a node's own quota for each service.

    By default, the data of all services may use half of the memory. Services that are not enabled get their share too,
    because enabling one must not shrink the quotas of the others.
    """
    configured = config.limits.quota_bytes
    if configured is not None or memory_limit_bytes is None:
        return configured or MAX_DEFAULT_QUOTA_BYTES
    return min(memory_limit_bytes // 2 // MEMORY_PER_QUOTA_BYTE // len(SERVICES), MAX_DEFAULT_QUOTA_BYTES)


def client_memory_bytes(config: NodeConfig, memory_limit_bytes: int | None) -> int:
    """Return `limits.memory_bytes`. By default, it is a quarter of the memory, but enough for the largest request."""
    if config.limits.memory_bytes is not None or memory_limit_bytes is None:
        return config.limits.memory_bytes or DEFAULT_MEMORY_BYTES
    share_bytes = min(memory_limit_bytes // 4, DEFAULT_MEMORY_BYTES)
    return max(share_bytes, MIN_MEMORY_BYTES, MIN_MEMORY_PER_REQUEST_BYTE * config.limits.largest_request_bytes)


def needed_memory_bytes(quotas_bytes: Iterable[int], client_bytes: int) -> int:
    """Return the memory that a node may need if these quotas, their headroom and its budget for clients are used up."""
    data_bytes = sum(StorageQuota(limit_bytes).hard_limit_bytes for limit_bytes in quotas_bytes)
    return PROCESS_BYTES + MEMORY_PER_QUOTA_BYTE * data_bytes + client_bytes
