"""Tests that the classification of IP addresses does not depend on the Python version."""

from __future__ import annotations

import re

import pytest

from quorate.common.security.ip_addresses import is_loopback, is_public, parse_ip
from quorate.services.consul.dns_settings import parse_recursor
from quorate.services.membership.addresses import normalize_address
from tests.support.source_modules import MODULES


def test_only_internet_addresses_are_public() -> None:
    public = ["8.8.8.8", "::ffff:8.8.8.8", "172.32.0.1", "2001:4860:4860::8888"]
    internal = ["10.0.0.1", "192.0.0.64", "::ffff:100.64.0.1", "::10.0.0.1", "2002:a00:1::", "3fff::1", "fec0::1"]
    assert [text for text in public + internal if is_public(parse_ip(text))] == public


def test_mapped_address_is_treated_as_its_ipv4_address() -> None:
    assert is_loopback("::ffff:127.0.0.1")
    assert normalize_address("[::ffff:10.0.0.1]:1") == "10.0.0.1:1"  # Replicas on different versions must agree.
    for parse in (normalize_address, parse_recursor):
        with pytest.raises(ValueError, match="address"):
            parse("[::ffff:0.0.0.0]:1")


def test_source_classifies_only_addresses_from_parse_ip() -> None:
    for name, module in MODULES.items():
        if name != parse_ip.__module__ and re.search("ip_?address", module.text):
            assert not re.search(r"\.is_(global|private|reserved)\b", module.text), f"{name} must use is_public"
            if re.search(r"\.is_(loopback|link_local|unspecified|multicast)\b", module.text):
                assert not re.search(r"\bip_address\(", module.text), f"{name} must use parse_ip"
