"""Refuses a data directory that this release can neither open nor convert, before a command writes anything."""

from __future__ import annotations

import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorate.cli.common.errors import InvalidConfigError
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.common.user_files import read_text


def check_node_format(data_dir: Path, config_file: Path | None = None, token_file: Path | None = None) -> None:
    """Raise `InvalidConfigError` for such a directory.

    The commands in the message use the node's `config_file`, and `token_file` in place of the one that it names.
    """
    from quorate.storage.datadir.metadata import IDENTITY_FILE_NAME, OldDirectoryError, check_identity_format

    try:
        identity = (data_dir / IDENTITY_FILE_NAME).read_bytes()
    except OSError, ValueError:
        return  # The node itself handles a missing or unreadable file.
    try:
        try:
            check_identity_format(identity)
        except OldDirectoryError:
            from quorate.conversion.refusal import check_convertible

            settings = _read_settings(config_file) if config_file is not None else {}
            check_convertible(identity, settings, config_file if settings else None, token_file)
    except UnknownFormatError as error:
        raise InvalidConfigError(f"{data_dir}: {error}") from error


def check_configured_format(config_file: Path, data_override: object) -> None:
    """Call `check_node_format` for the directory of a configuration file, which need not be valid."""
    if data_override:
        check_node_format(Path(str(data_override)), config_file)
    elif isinstance(data := _read_settings(config_file).get("data"), str):
        check_node_format(config_file.parent / data, config_file)


def _read_settings(file: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError):
        return tomllib.loads(read_text(file))
    return {}
