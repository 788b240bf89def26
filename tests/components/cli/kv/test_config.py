"""Tests for `quorate config`."""

from __future__ import annotations

import json

from quorate import Client, Server
from tests.support.cli.runner import invoke_cli


def test_values_are_set_atomically_and_shown(quorate_server: Server) -> None:
    url = quorate_server.address
    assert invoke_cli(url, "config", "set", "a/b", "low", "-5", "banner", '"你好\\n\\u009b"').exit_code == 0
    assert invoke_cli(url, "config", "show", "a/b").stdout == 'banner = "你好\\n\\u009b"\nlow = -5\n'
    assert invoke_cli(url, "config", "show", "a/b", "low").stdout == "-5\n"
    assert invoke_cli(url, "config", "show", "a/b", "high").exit_code == 1
    with Client(url) as client:
        shown = json.loads(invoke_cli(url, "config", "show", "a/b", "--json").stdout)
        assert client.config("a/b") == shown == {"low": -5, "banner": "你好\n\x9b"}
        assert len({entry.revision for entry in client.scan("quorate/config/")}) == 1
    for arguments in (["low"], ["low", "1", "--froce"], ["--froce", "1"], ["", "1"]):
        assert invoke_cli(url, "config", "set", "a/b", *arguments).exit_code == 2


def test_invalid_json_and_changed_types_are_refused_unless_forced(quorate_server: Server) -> None:
    url = quorate_server.address
    invoke_cli(url, "config", "set", "shop", "enabled", "false", "rate", "1")
    for value in ("False", "", "NaN", "[" * 5000, "0", '"false"', "null"):
        result = invoke_cli(url, "config", "set", "shop", "rate", "2", "enabled", value)
        assert result.exit_code == 1 and "--force" in result.stderr, value
    assert invoke_cli(url, "config", "show", "shop").stdout == "enabled = false\nrate = 1\n"
    assert invoke_cli(url, "config", "set", "shop", "rate", "0.5").exit_code == 0
    assert invoke_cli(url, "config", "set", "shop", "enabled", "0", "rate", "x\x1b", "--force").exit_code == 0
    result = invoke_cli(url, "config", "show", "shop")
    assert result.stdout == "enabled = 0\nrate = x\\x1b\n" and "'rate' is not valid JSON" in result.stderr
    assert invoke_cli(url, "config", "show", "shop", "--json").exit_code == 1
    assert invoke_cli(url, "config", "set", "shop", "rate", "3").exit_code == 0
