"""Watches a user's file and the local modules that it imports, for `quorate serve --reload`.

Each edit is first loaded in a temporary process. If that fails, the error is printed and the nodes keep running.
File events only prompt a comparison of the files with their last known versions. An edit is therefore also noticed if
it was made while the nodes restarted, when nothing was watching.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import json
import os
import signal
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from subprocess import DEVNULL

from quorate.cli.common.errors import CliError
from quorate.cli.run.local_cluster import print_line
from quorate.objects.protocol.code_location import locate_code

POLL_INTERVAL_MS = 500
"""The files are also compared at this interval, because some file systems send no events."""


class CodeWatcher:
    """Waits until the user's code has changed to a version that loads."""

    def __init__(self, file: Path) -> None:
        """Raises `CliError` if watchfiles is not installed."""
        if importlib.util.find_spec("watchfiles") is None:
            raise CliError("--reload needs watchfiles: pip install 'quorate-cluster[reload]'")
        self._code = file.absolute()
        self._file = locate_code(self._code).file
        self._files = {self._file}
        self._has_error = False
        self._versions: dict[Path, tuple[int, int, int]] = {}
        """The versions that were last loaded. It is empty at first, so the first wait only loads the code."""

    async def wait_for_new_code(self) -> None:
        """Return once changed code has loaded. Print the error of each version that does not."""
        while True:
            await self._wait_for_change()
            self._accept(self._read_versions())
            # A further edit abandons the load, which may be in an endless loop.
            loading, change = asyncio.create_task(self._load()), asyncio.create_task(self._wait_for_change())
            try:
                await asyncio.wait([loading, change], return_when=asyncio.FIRST_COMPLETED)
            finally:
                loading.cancel()
                change.cancel()
                await asyncio.wait([loading, change])
            if loading.cancelled():
                change.result()
                continue
            files, error = loading.result()
            self._files = {self._file, *files, *(self._files if error else ())}
            self._has_error = bool(error)
            self._versions = {path: self._versions.get(path, new) for path, new in self._read_versions().items()}
            if not error:
                return
            print_line(f"Cannot load the code: {error}\nWaiting for the next change.")

    def _accept(self, versions: dict[Path, tuple[int, int, int]]) -> None:
        changed = [path for path, version in versions.items() if self._versions.get(path, version) != version]
        for path in changed:
            # Python trusts its bytecode cache after an edit that keeps the size and happens within the same second.
            with contextlib.suppress(OSError):
                os.unlink(importlib.util.cache_from_source(str(path)))
        if changed:
            print_line(f"{', '.join(sorted(map(os.path.relpath, changed)))} changed.")
        self._versions = versions

    def _directories(self) -> set[Path]:
        return {path.parent for path in self._files if path.parent.is_dir()}

    def _read_versions(self) -> dict[Path, tuple[int, int, int]]:
        paths: Iterable[Path] = self._files
        if self._has_error:  # The fix may be to create a missing module.
            patterns = ("*.py", "*/__init__.py")
            paths = [*paths, *(path for home in self._directories() for name in patterns for path in home.glob(name))]
        return {path: _version_of(path) for path in paths}

    async def _wait_for_change(self) -> None:
        import watchfiles

        while self._read_versions() == self._versions:
            events = watchfiles.awatch(
                *self._directories() or [Path(self._file.anchor)],
                recursive=False,
                rust_timeout=POLL_INTERVAL_MS,
                yield_on_timeout=True,
                ignore_permission_denied=True,
            )
            try:
                async with contextlib.aclosing(events):
                    async for _ in events:
                        if self._read_versions() != self._versions:
                            return
            except OSError, RuntimeError:  # A directory was removed, or the system's limit on watches is reached.
                await asyncio.sleep(POLL_INTERVAL_MS / 1000)

    async def _load(self) -> tuple[list[Path], str]:
        """Return the files that the code needs, and the error or an empty string."""
        command = (sys.executable, "-P", "-m", "quorate.objects.worker.user_files", str(self._code))
        # A pipe would stay open for as long as any process that the code has started.
        with tempfile.TemporaryFile() as output:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=DEVNULL, stdout=output, stderr=DEVNULL, start_new_session=True
            )
            try:
                await process.wait()
            finally:
                with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS: only zombies are left.
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
            output.seek(0)
            try:
                report = json.load(output)
            except ValueError:
                return [], f"{self._file} exited with code {process.returncode} while loading"
        return [Path(path) for path in report["files"]], report["error"]


def _version_of(path: Path) -> tuple[int, int, int]:
    try:
        status = path.stat()
    except OSError:
        return 0, 0, 0
    return status.st_mtime_ns, status.st_size, status.st_ino
