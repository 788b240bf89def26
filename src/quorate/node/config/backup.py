"""Reads the `[backup]` section of the configuration, which schedules backups."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from quorate.node.config.reader import SettingsReader
from quorate.services.settings import REDACTED, int_setting
from quorate.storage.s3 import URL_PATTERN, is_url


@dataclass(frozen=True, slots=True)
class BackupConfig:
    """The `[backup]` section: scheduled backups. Use the same values on every node."""

    destination: str = ""
    """An existing directory, or `s3://BUCKET/PREFIX`, which needs the `s3` extra. If unset, nothing is scheduled."""
    interval_s: int = int_setting(3_600, 1, 366 * 86_400)
    """Seconds between backups."""
    keep: int = int_setting(24, 1, 100_000)
    """The number of backups to keep. Older ones are deleted after each successful backup."""
    timeout_s: int = int_setting(1_800, 1, 86_400)
    """Seconds after which an unfinished backup fails."""
    s3_endpoint: str = ""
    """The URL of an S3-compatible server. Defaults to `AWS_ENDPOINT_URL`, or to Amazon S3."""


def read_backup(reader: SettingsReader) -> BackupConfig:
    """Read the `[backup]` section, and make a directory absolute. Invalid values are reported to `reader`."""
    config = reader.read_fields("backup", BackupConfig) or BackupConfig()
    destination = config.destination
    for key, url in (("destination", destination), ("s3_endpoint", config.s3_endpoint)):
        # Observers can read the settings in the node's status. An AWS secret key may contain slashes.
        if re.match(r"\w+://[^/]*(:.*)?@", url):
            advice = "must not contain credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead"
            reader.report_invalid(f"backup.{key}", REDACTED, advice)
            return config
    if config.s3_endpoint and not re.match(r"https?://[^/]", config.s3_endpoint):
        reader.report_invalid("backup.s3_endpoint", config.s3_endpoint, "must start with https:// or http://")
    if not destination:
        if config != BackupConfig():
            reader.report_missing("backup.destination", "give a directory or s3://BUCKET/PREFIX")
    elif not is_url(destination):
        return replace(config, destination=str(reader.read_path("backup.destination", destination, "directory")))
    elif not URL_PATTERN.fullmatch(destination):
        reader.report_invalid("backup.destination", destination, "must be a directory or s3://BUCKET/PREFIX")
    return config
