"""Tests for znode path validation, ACL validation and the ACL cache."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.jute import NULL, JuteReader
from quorate.net.wire.zookeeper.protocol import OPEN_ACL_UNSAFE, AclEntry, pack_acl
from quorate.services.zookeeper.store.acls import AclCache
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, OPEN_ACL
from quorate.services.zookeeper.store.znode import is_valid_path


@pytest.mark.parametrize(
    "path", ["/", "/a", "/a/b", "/...", "/..a", "/a..", "/.a", "/ ", "/~", "/é", "/\u00a0", "/\uf900", "/\uffef"]
)
def test_valid_paths_are_accepted(path: str) -> None:
    assert is_valid_path(path.encode())


@pytest.mark.parametrize(
    "path",
    [
        b"",
        b"a",
        b"//",
        b"/a/",
        b"/a//b",
        b"/.",
        b"/..",
        b"/a/./b",
        b"/a/../b",
        b"/\0",
        b"/\x1f",
        b"/\x7f",
        b"/\xff",
        b"/" + b"a" * 4_096,
    ],
)
def test_invalid_paths_are_rejected(path: bytes) -> None:
    assert not is_valid_path(path)


def test_path_length_is_limited() -> None:
    assert is_valid_path(b"/" + b"a" * 4_095) and not is_valid_path(b"/" + b"a" * 4_096)


@pytest.mark.parametrize("character", ["\u0080", "\u009f", "\ue000", "\uf8ff", "\ufff0", "\uffff", "\U0001f600"])
def test_characters_forbidden_by_zookeeper_are_rejected(character: str) -> None:
    assert not is_valid_path(b"/a" + character.encode())


@pytest.mark.parametrize(
    ("scheme", "identity", "valid"),
    [
        (b"world", b"anyone", True),
        (b"world", b"someone", False),
        (b"auth", b"", False),
        (b"super", b"", False),
        (b"sasl", b"bob", True),
        (b"sasl", b"zk/host@REALM", True),
        (b"sasl", b"a@b@c", False),
        (b"x509", b"CN=a\\, b,OU=x+O=y, 1.2.840=z", True),
        (b"x509", b"bob", False),
        (b"x509", b"CN=a,", False),
        (b"digest", b"user:hash", True),
        (b"digest", b":hash", True),
        (b"digest", b"user:", False),
        (b"digest", b"user", False),
        (b"ip", b"10.0.0.0/8", True),
        (b"ip", b"10.0.0.1", True),
        (b"ip", b"::1", True),
        (b"ip", b"10.0.0.0/33", False),
        (b"ip", b"host", False),
        (b"x", b"y", False),
    ],
)
def test_acl_identity_is_validated_per_scheme(scheme: bytes, identity: bytes, valid: bool) -> None:
    encoded = pack_acl((AclEntry(1, scheme, identity),))
    assert AclCache().read(JuteReader(encoded), NO_IDENTITIES) == (encoded if valid else None)


def test_empty_and_null_acls_are_invalid() -> None:
    assert AclCache().read(JuteReader(bytes(4)), NO_IDENTITIES) is None
    assert AclCache().read(JuteReader(NULL), NO_IDENTITIES) is None


def test_duplicate_entries_are_dropped_and_equal_acls_are_interned() -> None:
    acls = AclCache()
    first = acls.read(JuteReader(pack_acl(OPEN_ACL_UNSAFE)), NO_IDENTITIES)
    duplicated = pack_acl(OPEN_ACL_UNSAFE + OPEN_ACL_UNSAFE)
    assert first == OPEN_ACL
    assert acls.read(JuteReader(duplicated), NO_IDENTITIES) is first
    assert acls.lookup(duplicated, NO_IDENTITIES) is first


def test_acl_cache_is_bounded() -> None:
    acls = AclCache()
    for number in range(10_000):
        acls.read(JuteReader(pack_acl((AclEntry(1, b"digest", b"user:%d" % number),))), NO_IDENTITIES)
    assert len(acls._requested) <= 4096 and len(acls._shared) <= 4096
    long_acl = pack_acl((AclEntry(1, b"digest", b"user:" + b"x" * 2000),))
    assert acls.read(JuteReader(long_acl), NO_IDENTITIES) == long_acl
    assert acls.lookup(long_acl, NO_IDENTITIES) is None
