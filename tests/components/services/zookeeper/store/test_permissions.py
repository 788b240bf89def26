"""Tests for the matching of ACLs, and for their enforcement when the store applies a write."""

from __future__ import annotations

import pytest

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import NULL, pack_buffer
from quorate.net.wire.zookeeper.protocol import (
    OPEN_ACL_UNSAFE,
    AclEntry,
    Check,
    Create,
    Delete,
    Op,
    SetACL,
    SetData,
    pack_acl,
    pack_multi,
)
from quorate.services.zookeeper.server.audit import multi_error
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, SUPERUSER, Identities, Permission
from quorate.services.zookeeper.store.store import ZooKeeperStore
from tests.support.zookeeper.store_helpers import Writer, apply_all

ANN = Identities([(b"ip", b"10.1.2.3"), (b"digest", b"ann:hash")])
BOB = Identities([(b"ip", b"2001:db8::1"), (b"sasl", b"bob"), (b"x509", b"CN=bob")])
GUEST = Identities([(b"ip", b"192.168.0.1")])
CREATOR = (AclEntry(31, b"auth", b""),)
ANN_ONLY = (AclEntry(31, b"digest", b"ann:hash"),)
Request = Create | Delete | SetData | SetACL | Check


class Client(Writer):
    """A session that sends each write with the given identities."""

    def send(self, identities: Identities, op: int, body: bytes) -> int:
        error, _, reply, _ = self.apply(commands.write(self.session_id, self.epoch, op, body, identities))
        return error or multi_error(reply)

    def run(self, identities: Identities, request: Request) -> int:
        if isinstance(request, Check):
            return self.multi(identities, request)
        return self.send(identities, request.op, request.encode())

    def multi(self, identities: Identities, *requests: Request) -> int:
        return self.send(identities, Op.MULTI, pack_multi(requests))  # type: ignore[arg-type]

    def acl(self, path: bytes) -> bytes:
        node = self.store.tree.get(path)
        assert node is not None
        return node.acl


@pytest.mark.parametrize(
    ("scheme", "name", "matching"),
    [
        (b"world", b"anyone", [ANN, BOB, GUEST, NO_IDENTITIES]),
        (b"auth", b"", []),
        (b"digest", b"ann:hash", [ANN]),
        (b"digest", b"ann:other", []),
        (b"sasl", b"bob", [BOB]),
        (b"sasl", b"CN=bob", []),
        (b"x509", b"CN=bob", [BOB]),
        (b"ip", b"10.1.2.3", [ANN]),
        (b"ip", b"10.1.2.2", []),
        (b"ip", b"10.1.2.2/31", [ANN]),
        (b"ip", b"0.0.0.0/0", [ANN, GUEST]),
        (b"ip", b"::/0", [BOB]),
        (b"ip", b"2001:db8::/32", [BOB]),
    ],
)
@pytest.mark.parametrize("padding", [0, 2000])
def test_entry_matches_only_its_clients(scheme: bytes, name: bytes, matching: list[Identities], padding: int) -> None:
    acl = pack_acl((AclEntry(31, b"digest", b"x:x" + bytes(padding)), AclEntry(Permission.WRITE, scheme, name)))
    clients = [ANN, BOB, GUEST, NO_IDENTITIES]
    assert [client for client in clients if client.allows(acl, Permission.WRITE)] == matching
    assert not any(client.allows(acl, Permission.ALL & ~Permission.WRITE) for client in clients)
    assert SUPERUSER.allows(acl, Permission.READ)


@pytest.mark.parametrize(
    ("permission", "requests"),
    [
        (Permission.CREATE, [Create(b"/p/new", b"")]),
        (Permission.CREATE, [Create(b"/p/new%d" % number, b"") for number in range(8)]),
        (Permission.DELETE, [Delete(b"/p/0")]),
        (Permission.DELETE, [Delete(b"/p/%d" % number) for number in range(8)]),
        (Permission.WRITE, [SetData(b"/p", b"")]),
        (Permission.ADMIN, [SetACL(b"/p", OPEN_ACL_UNSAFE)]),
        (Permission.READ, [Check(b"/p", -1)]),
    ],
)
def test_write_needs_exactly_its_permission(permission: int, requests: list[Request]) -> None:
    client = Client()
    acl = (AclEntry(permission, b"digest", b"ann:hash"), AclEntry(31 & ~permission, b"world", b"anyone"))
    children = [Create(b"/p/%d" % number, b"") for number in range(8)]
    assert client.multi(SUPERUSER, Create(b"/p", b"", acl), *children) == 0
    for identities in (BOB, NO_IDENTITIES):
        assert client.run(identities, requests[0]) == ErrorCode.NO_AUTH
        if not isinstance(requests[0], SetACL):
            assert client.multi(identities, Create(b"/first", b""), *requests) == ErrorCode.NO_AUTH
    assert client.store.tree.node_count == 13
    assert (client.multi(ANN, *requests) if len(requests) > 1 else client.run(ANN, requests[0])) == 0


def test_bulk_operations_check_each_parent() -> None:
    client = Client()
    assert client.multi(ANN, Create(b"/a", b""), Create(b"/b", b"", CREATOR)) == 0
    paths = [b"/%b/%d" % (parent, number) for parent in (b"a", b"b") for number in range(8)]
    for requests in ([Create(path, b"") for path in paths], [Delete(path) for path in paths]):
        assert client.multi(BOB, *requests) == ErrorCode.NO_AUTH
        assert client.multi(ANN, *requests) == 0


@pytest.mark.parametrize(
    ("write", "code"),
    [
        (Create(b"/p/child", b""), ErrorCode.NO_AUTH),
        (Create(b"/p/..", b""), ErrorCode.NO_AUTH),
        (Create(b"//x", b""), ErrorCode.NO_AUTH),
        (Create(b"/p/\0", b""), ErrorCode.BAD_ARGUMENTS),
        (Create(b"/p/new", b"", CREATOR), ErrorCode.INVALID_ACL),
        (Create(b"/p/missing/new", b""), ErrorCode.NO_NODE),
        (Delete(b"/p/missing"), ErrorCode.NO_AUTH),
        (Delete(b"/p/child", 7), ErrorCode.NO_AUTH),
        (Delete(b"/p/missing/child"), ErrorCode.NO_NODE),
        (Delete(b"/zookeeper"), ErrorCode.BAD_ARGUMENTS),
        (SetData(b"/p", b"", 7), ErrorCode.NO_AUTH),
        (SetACL(b"/p", ()), ErrorCode.INVALID_ACL),
        (SetACL(b"/p", OPEN_ACL_UNSAFE, 7), ErrorCode.NO_AUTH),
        (Check(b"/p", 7), ErrorCode.NO_AUTH),
    ],
)
def test_errors_have_zookeepers_order(write: Request, code: ErrorCode) -> None:
    client = Client()
    for request in (Create(b"/p", b"", CREATOR), Create(b"/p/child", b""), SetACL(b"/", CREATOR)):
        assert client.run(ANN, request) == 0
    assert client.run(GUEST, write) == code


def test_server_deletes_ephemerals_and_containers_without_permission() -> None:
    client = Client()
    assert client.multi(ANN, Create(b"/p", b"", CREATOR), Create(b"/p/c", b"", CREATOR, 4)) == 0
    assert client.run(ANN, Create(b"/p/c/e", b"", flags=1)) == 0
    assert client.apply(commands.expire_session(client.session_id, client.epoch))[0] == 0
    assert client.apply(commands.delete_container(b"/p/c"))[0] == 0


def test_auth_entry_is_expanded_for_each_caller() -> None:
    client = Client()
    null_id = pack_acl(CREATOR)[:-4] + NULL
    bob_only = (AclEntry(31, b"sasl", b"bob"), AclEntry(31, b"x509", b"CN=bob"))
    for number, (identities, expected) in enumerate([(ANN, ANN_ONLY), (BOB, bob_only)] * 2):
        path = b"/%d" % number
        assert client.send(identities, Op.CREATE, pack_buffer(path) + NULL + null_id + bytes(4)) == 0
        assert client.acl(path) == pack_acl(expected)
    assert client.send(GUEST, Op.CREATE, pack_buffer(b"/x") + NULL + null_id + bytes(4)) == ErrorCode.INVALID_ACL


def test_stored_acl_with_duplicates_does_not_change_later_requests() -> None:
    client = Client()
    assert client.run(ANN, Create(b"/a", b"", CREATOR + ANN_ONLY)) == 0
    assert client.run(ANN, Create(b"/b", b"", ANN_ONLY * 2)) == 0
    assert (client.acl(b"/a"), client.acl(b"/b")) == (pack_acl(ANN_ONLY * 2), pack_acl(ANN_ONLY))


def test_expansion_is_limited() -> None:
    client = Client()
    large = Identities([(b"digest", b"u" * 4000 + b":hash")])
    many = Identities([(b"sasl", b"%d" % number) for number in range(30)])
    acls = [(AclEntry(number, b"auth", b""),) for number in range(300)]
    assert client.run(large, Create(b"/a", b"", sum(acls[:5], ()))) == ErrorCode.INVALID_ACL
    assert client.run(many, Create(b"/a", b"", sum(acls[:4], ()))) == ErrorCode.INVALID_ACL
    assert client.multi(large, *[Create(b"/%d" % n, b"", acls[n]) for n in range(300)]) == ErrorCode.INVALID_ACL
    assert client.multi(large, *[Create(b"/%d" % n, b"", acls[n % 2]) for n in range(300)]) == 0


def test_acls_are_enforced_on_running_and_restored_replicas() -> None:
    running = Client()
    assert running.run(GUEST, Create(b"/ann", b"", ANN_ONLY)) == 0

    restored = Client()
    restored.store = ZooKeeperStore()
    loader = restored.store.restore()
    for chunk in running.store.snapshot():
        loader.feed(chunk)
    loader.finish()
    for client in (running, restored):
        assert client.run(BOB, SetData(b"/ann", b"")) == ErrorCode.NO_AUTH
        assert client.run(ANN, Create(b"/expanded", b"", CREATOR)) == 0
        assert client.acl(b"/expanded") == pack_acl(ANN_ONLY)
        assert client.run(ANN, SetData(b"/ann", b"")) == 0
    assert running.store.digest() == restored.store.digest()


def test_truncated_command_with_identities_is_an_error() -> None:
    client = Client()
    command = commands.write(client.session_id, client.epoch, Op.CREATE, Create(b"/a", b"").encode(), ANN)
    body_offset = commands.read_operation(command)[1]
    for size in range(body_offset):
        with pytest.raises(UndecodableCommandError):
            client.apply(command[:size])
    assert {client.apply(command[:size])[0] for size in range(body_offset, len(command))} == {
        ErrorCode.MARSHALLING_ERROR
    }


def test_batch_checks_each_write_with_its_own_identities() -> None:
    client = Client()
    assert client.run(ANN, Create(b"/a", b"", CREATOR)) == 0
    impostor = Identities([(b"ip", b"10.1.2.3"), (b"digest", b"ann:hasH")])
    body = SetData(b"/a", b"").encode()
    good, bad = [commands.write(client.session_id, client.epoch, Op.SET_DATA, body, who) for who in (ANN, impostor)]
    results = apply_all(client.store, [good, good, bad, bad, good, bad[:-1], good], client.store.time_ms)
    expected = [0, 0, ErrorCode.NO_AUTH, ErrorCode.NO_AUTH, 0, ErrorCode.MARSHALLING_ERROR, 0]
    assert [result[0] for result in results] == expected


def many_networks(number: int) -> tuple[AclEntry, ...]:
    """Return an ACL that takes about a millisecond to parse."""
    return tuple(AclEntry(31, b"ip", b"1:2:3:4:5:6:%x:%x" % (number, host)) for host in range(100))


@pytest.mark.parametrize(
    ("op", "body"),
    [
        (Op.SET_DATA, SetData(b"/a", b"").encode()),
        (Op.MULTI, pack_multi((SetData(b"/a", b""),))),
        (Op.CREATE, Create(b"/b", b"", many_networks(1)).encode()),
        (Op.SET_ACL, SetACL(b"/b", many_networks(1)).encode()),
    ],
    ids=["setData", "multi", "create", "setACL"],
)
def test_long_acls_count_against_the_work_budget(op: Op, body: bytes) -> None:
    client = Client()
    assert client.run(GUEST, Create(b"/a", b"", many_networks(0))) == 0
    batch = [commands.write(client.session_id, client.epoch, op, body, GUEST)] * 64
    assert 0 < len(client.store.apply(batch, client.store.time_ms)) <= 4


def test_long_acls_count_against_the_size_of_snapshot_chunks_and_checksum_parts() -> None:
    client = Client()
    for number in range(12):
        acl = (AclEntry(31, b"digest", b"%d:" % number + bytes(1 << 19)),)
        assert client.run(GUEST, Create(b"/%d" % number, b"", acl)) == 0
    assert max(map(len, client.store.snapshot())) < 2 << 20
    assert max(part.count(b"\0") for part in client.store.checksum_parts()) < 6
