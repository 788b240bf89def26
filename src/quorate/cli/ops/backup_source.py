"""Verifies and loads a backup for `quorate snapshot inspect` and `restore`, after converting it if it is old."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from quorate.cli.common.errors import CliError
from quorate.cli.common.progress import ProgressDisplay, spinner
from quorate.cli.common.tables import format_bytes
from quorate.cli.common.terminal import echo
from quorate.common.runtime.format_version import UnknownFormatError

if TYPE_CHECKING:
    from quorate.node.disaster_recovery import RecoverySource
    from quorate.storage.backup import BackupInfo


@contextmanager
def open_backup(file: Path) -> Iterator[tuple[Path, BackupInfo, RecoverySource]]:
    """Yield the file to restore from, the description of the backup, and its loaded snapshots.

    For an old backup, the first is a converted copy that exists until the block ends.

    Raises:
        CliError: The file is unreadable or corrupt, or this release does not support its format.
    """
    from quorate.node.disaster_recovery import RecoveryError, inspect_backup
    from quorate.storage.backup import CorruptBackupError, OldBackupError, inspect

    with ExitStack() as stack:
        path = file
        try:
            try:
                with spinner(sys.stderr, f"verifying {file} ..."):
                    info = inspect(file)
            except OldBackupError:
                path, info = _convert(file, stack)
            with spinner(sys.stderr, f"loading {file} ..."):
                source = inspect_backup(path)
        except UnknownFormatError as error:
            raise CliError(str(error).replace(str(path), str(file))) from error
        except RecoveryError as error:
            raise CliError(f"{file}: {error}. It cannot be restored; use another backup.") from error
        except CorruptBackupError as error:
            raise CliError(f"{error}. It cannot be restored; use another backup.") from error
        except OSError as error:
            raise CliError(f"cannot read {file}: {error.strerror}") from error
        yield path, info, source


def _convert(file: Path, stack: ExitStack) -> tuple[Path, BackupInfo]:
    """Return a converted copy, which `stack` deletes, and the description of the original."""
    from quorate.conversion.backup import convert_backup

    # The copy has all of the cluster's secrets, so SIGTERM must delete it too.
    stack.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
    notes: list[str] = []
    with ProgressDisplay(sys.stderr) as display:

        def on_progress(done: int, total: int) -> None:
            display.update(lambda: f"converting {file}: {format_bytes(done)} of {format_bytes(total)}", done, total)

        try:
            copy = Path(stack.enter_context(TemporaryDirectory(prefix="quorate-")), file.name)
            with copy.open("xb") as output:
                info = convert_backup(file, output, notes.append, on_progress)
        except OSError as error:
            raise CliError(
                f"cannot convert {file}: {error.strerror}. Nothing was changed. The temporary copy needs about the "
                "size of the backup; set TMPDIR to use another directory."
            ) from error
    for note in dict.fromkeys(notes):
        echo(f"warning: {note}", err=True)
    return copy, info
