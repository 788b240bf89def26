"""Tests the `[backup]` section of the configuration."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from quorate.node.config.config import ConfigError, config_to_dict, make_config

SETTINGS = {"cluster": "shop", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}}


@pytest.mark.parametrize(("destination", "expected"), [("saved", "/etc/saved"), ("s3://a/b", "s3://a/b")])
def test_only_a_directory_is_made_absolute(destination: str, expected: str) -> None:
    config = make_config(SETTINGS, {"backup.destination": destination, "backup.keep": "3"}, directory=Path("/etc"))
    assert (config.backup.destination, config.backup.keep) == (expected, 3)
    assert make_config(config_to_dict(config)).backup == config.backup


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ({"keep": 3}, "backup.destination is not set"),
        ({"destination": "gs://a"}, "must be a directory or s3://"),
        ({"destination": "s3://a//b"}, "must not have two slashes"),
        ({"destination": "s3://a/b//c"}, "must not have two slashes"),
        ({"destination": "s3://"}, "must be a directory or s3://"),
        ({"destination": "a", "keep": 0}, "backup.keep = 0"),
        ({"destination": "s3://a", "s3_endpoint": "host:9000"}, "must start with https://"),
        ({"destination": "s3://key:secret@a"}, '"(hidden)": must not contain credentials'),
        ({"destination": "s3://key:sec/ret@a"}, '"(hidden)": must not contain credentials'),
        ({"destination": "s3://a", "s3_endpoint": "https://key:sec/ret@a"}, '"(hidden)": must not contain'),
    ],
)
def test_invalid_section_is_rejected(section: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(problem)):
        make_config({**SETTINGS, "backup": section})
