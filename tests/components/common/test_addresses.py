"""Tests of splitting and joining `host:port`."""

from __future__ import annotations

import pytest

from quorate.common.addresses import join_host_port, split_host_port


@pytest.mark.parametrize(("text", "host"), [("db:80", "db"), ("10.0.0.1:80", "10.0.0.1"), ("[::1]:80", "::1")])
def test_split_and_join_are_inverses(text: str, host: str) -> None:
    assert split_host_port(text) == (host, 80)
    assert join_host_port(host, 80) == text


@pytest.mark.parametrize("text", ["", "db", "db:", ":80", "[::1]", "db:-1", "db:\N{SUPERSCRIPT TWO}", "ann:secret@db"])
def test_invalid_address_is_rejected_without_its_password(text: str) -> None:
    with pytest.raises(ValueError, match="expected host:port") as caught:
        split_host_port(text)
    assert "secret" not in str(caught.value)
