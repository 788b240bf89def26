"""Users, part by part: sets of keys, records in snapshots, tokens, passwords."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from random import Random

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.etcd.auth import passwords
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.auth.jwt_tokens import JwtTokens, read_keys
from quorate.services.etcd.auth.passwords import Passwords
from quorate.services.etcd.auth.tokens import SimpleTokens
from quorate.services.etcd.common.config import EtcdOptions
from quorate.services.etcd.rpc import auth_interceptor
from quorate.services.etcd.service import make_service
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.key_ranges import NO_END, Ranges
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import apply_all, sweep
from tests.support.etcd.watch_harness import bench, creation

KEYS = [bytes(key) for key in (b"\0", b"a", b"a\0", b"aa", b"b", b"ba", b"c", b"\xff")]
KEY = st.sampled_from(KEYS)
RANGE = st.tuples(KEY, st.sampled_from([b"", NO_END, *KEYS[1:]]))


def is_in(key: bytes, range_: tuple[bytes, bytes]) -> bool:
    start, end = range_
    return key == start if not end else start <= key and (end == NO_END or key < end)


@given(st.lists(RANGE, max_size=5), RANGE)
def test_a_range_is_covered_if_each_of_its_keys_is(
    ranges: list[tuple[bytes, bytes]], asked: tuple[bytes, bytes]
) -> None:
    """`KEYS` are close enough to one another that a gap between ranges has one of them in it, or none at all."""
    sound = [(start, end) for start, end in ranges if end in (b"", NO_END) or start < end]
    covered = Ranges(sound)
    for key in KEYS:
        assert covered.has(key) == any(is_in(key, range_) for range_ in sound)
    if covered.covers(*asked):
        assert all(covered.has(key) for key in KEYS if is_in(key, asked))
    elif any(is_in(asked[0], range_) and _holds(range_, asked) for range_ in sound):
        pytest.fail("one of the ranges alone covers it")


def _holds(range_: tuple[bytes, bytes], asked: tuple[bytes, bytes]) -> bool:
    ends = [b"\xff\xff" if end == NO_END else end or start + b"\0" for start, end in (range_, asked)]
    return range_[0] <= asked[0] and ends[1] <= ends[0]


# --- records -------------------------------------------------------------------------------------------


def change(which: bytes, request: Message) -> bytes:
    return commands.ACCOUNTS + which + request.SerializeToString()


def guarded_store() -> Store:
    store = Store()
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=b"a")
    changes = [
        change(auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
        change(auth_store.ADD_USER, pb.AuthUserAddRequest(name="ann", hashedPassword="YW5u")),
        change(auth_store.ADD_ROLE, pb.AuthRoleAddRequest(name="r")),
        change(auth_store.GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)),
        change(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        change(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="ann", role="r")),
        change(auth_store.ENABLE, pb.AuthEnableRequest()),
    ]
    assert [result.error for result in apply_all(store, changes)] == [None] * len(changes)
    return store


def put(key: bytes) -> bytes:
    return commands.PUT + pb.PutRequest(key=key, value=b"1").SerializeToString()


def test_a_snapshot_has_users_and_roles_and_what_they_may() -> None:
    store, restored = guarded_store(), Store()
    loader = restored.restore()
    for slice_ in store.snapshot():
        loader.feed(slice_)
    loader.finish()
    assert restored.digest() == store.digest()
    assert [*map(restored.checksum, restored.parts())] == [*map(store.checksum, store.parts())]
    revision = store.accounts.revision
    asked = [commands.as_user("ann", revision) + put(key) for key in (b"a", b"b")]
    asked += [commands.as_user("ann", revision - 1) + put(b"a"), put(b"a"), commands.expire(1, 1), commands.AS]
    for each in (store, restored):
        assert [result.error for result in apply_all(each, asked)] == [
            *(None, EtcdError.PERMISSION_DENIED, EtcdError.AUTH_REVISION_OLD, EtcdError.NO_USER),
            *(None, EtcdError.MALFORMED),
        ]
    sweep(store)


def test_replicas_with_different_roles_are_told_apart() -> None:
    one, other = guarded_store(), guarded_store()
    other.accounts.roles["r"] = type(other.accounts.roles["r"])("r")
    differing = [part for part in one.parts() if one.checksum(part) != other.checksum(part)]
    assert len(differing) == 1


def test_users_and_roles_have_no_more_room_than_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth_store, "MAX_BYTES", 1_000)
    store = Store()
    add = [change(auth_store.ADD_ROLE, pb.AuthRoleAddRequest(name=f"r{number}")) for number in range(5)]
    assert [result.error for result in apply_all(store, add)] == [None] * 3 + [EtcdError.NO_SPACE] * 2
    assert (
        apply_all(store, [change(auth_store.DELETE_ROLE, pb.AuthRoleDeleteRequest(role="r0")), add[3]])[1].error is None
    )


# --- tokens --------------------------------------------------------------------------------------------


def call_with(token: str) -> RecordedCall:
    call = RecordedCall()
    call.metadata = {"token": token}
    return call


def test_a_token_lives_from_use_to_use_on_each_node() -> None:
    store = guarded_store()
    store.time_ms = 1_000_000
    tokens = SimpleTokens(store.accounts, 300)
    here, there = (Callers(store, tokens, now_ms) for now_ms in (50, 7_000))
    call = call_with(tokens.issue(store.accounts.users["ann"], here.cluster_ms))
    for now_ms in range(50, 2_000, 250):
        here.tick(now_ms)
        assert here.rights(call).name == "ann"
    there.tick(7_299)
    assert there.rights(call).name == "ann"
    store.accounts.apply(auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="other").SerializeToString())
    there.tick(7_550)
    assert there.rights(call).name == "ann", "a change of others is none of its own"
    there.tick(7_900)
    late = Callers(store, tokens, 0)
    late.tick(301)
    for callers in (there, late):
        with pytest.raises(Refusal, match="invalid auth token"):
            callers.rights(call)


def test_a_token_of_the_first_moment_is_valid_in_the_next() -> None:
    store = guarded_store()
    store.time_ms = 0
    tokens = SimpleTokens(store.accounts, 300)
    callers = Callers(store, tokens, 50)
    store.time_ms = 1_000_000
    call = call_with(tokens.issue(store.accounts.users["ann"], callers.cluster_ms))
    callers.tick(100)
    assert callers.rights(call).name == "ann"


def test_a_token_is_remembered_as_it_was_given_out() -> None:
    """Else whoever has one fills the memory."""
    store = guarded_store()
    tokens = SimpleTokens(store.accounts, 300)
    callers = Callers(store, tokens, 0)
    token = tokens.issue(store.accounts.users["ann"], callers.cluster_ms)
    assert callers.rights(call_with(f"Bearer {token}")).name == "ann"
    for written in (f"{token}!", f"{token[:9]} {token[9:]}", f"{token}===", f"Bearer Bearer {token}"):
        with pytest.raises(Refusal, match="invalid auth token"):
            callers.rights(call_with(written))
    assert len(callers._known) == 1


def pem_files(folder: Path, key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> tuple[Path, Path]:
    private, public = folder / "jwt.key", folder / "jwt.pem"
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return private, public


def test_jwt_with_a_deeply_nested_header_is_invalid(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """PyJWT 2.8 parses the header as this test does, and lets the RecursionError escape."""
    (tmp_path / "key").write_bytes(bytes(32))
    tokens = JwtTokens(read_keys(f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"), guarded_store().accounts, int)
    monkeypatch.setattr(jwt, "decode", lambda token, *_: json.loads(token))
    assert tokens.read("[" * 1_000_000, 0) is None


def test_a_signed_token_ends_with_its_time_and_with_any_change_of_users(tmp_path: Path) -> None:
    private, public = pem_files(tmp_path, ec.generate_private_key(ec.SECP256R1()))
    store = guarded_store()
    clock_ms = [5_000_000]
    keys = read_keys(f"jwt,sign-method=ES256,priv-key={private},pub-key={public},ttl=1m30s")
    tokens = JwtTokens(keys, store.accounts, lambda: clock_ms[0])
    verifier = JwtTokens(read_keys(f"jwt,sign-method=ES256,pub-key={public}"), store.accounts, lambda: clock_ms[0])
    token = tokens.issue(store.accounts.users["ann"], 0)
    claims = jwt.decode(token, public.read_bytes(), ["ES256"], {"verify_exp": False})
    assert claims == {"username": "ann", "revision": store.accounts.revision, "exp": 5_090}
    callers = Callers(store, verifier, 0)
    assert callers.rights(call_with(token)).may_write(b"a")
    assert callers.rights(call_with(f"Bearer {token}")).may_write(b"a")
    store.accounts.apply(auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="other").SerializeToString())
    assert callers.rights(call_with(token)).key_error is EtcdError.AUTH_REVISION_OLD
    clock_ms[0] += 90_001
    callers.tick(90_001)
    with pytest.raises(Refusal, match="invalid auth token"):
        callers.rights(call_with(token))
    with pytest.raises(Refusal, match="verify-only"):
        verifier.issue(store.accounts.users["ann"], 0)


@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        ("paper", "must be"),
        ("jwt,sign-method=none", "sign-method must be one of"),
        ("jwt,sign-method=RS256", "needs a priv-key or a pub-key"),
        ("jwt,sign-method=HS256", "needs a priv-key"),
        ("jwt,sign-method=RS256,ttl=soon", "ttl=soon"),
        ("jwt,sign-method=RS256,colour=red", "must be"),
        ("jwt,sign-method=RS256,priv-key=/nowhere/jwt.key", "No such file"),
    ],
)
def test_a_setting_for_tokens_that_cannot_be_is_refused(setting: str, problem: str) -> None:
    with pytest.raises(OSError, match=problem):
        make_service(EtcdOptions(auth_token=setting))


# --- passwords -----------------------------------------------------------------------------------------


def test_passwords_are_checked_beside_the_loop_by_turns_and_known_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "MAX_WAITING", 8)

    async def use() -> None:
        checker = Passwords(4, Random(1))
        hashed: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        checker.hash("right", RecordedCall(), hashed.set_result)
        right = await hashed
        done: list[tuple[str, bool]] = []
        all_done = asyncio.Event()
        many, one = RecordedCall(), RecordedCall()
        many.peer, one.peer = "many", "one"

        def note(who: str) -> Callable[[bool], None]:
            def then(is_right: bool) -> None:
                done.append((who, is_right))
                if len(done) == 6:
                    all_done.set()

            return then

        with pytest.raises(Refusal, match="too many requests"):
            for number in range(100):
                checker.check(f"wrong {number}", right, many, note("many"))
        before = len(done)
        assert not before, "nothing was checked in the loop"
        checker.stop()
        checker = Passwords(4, Random(1))
        for number in range(5):
            checker.check(f"wrong {number}", right, many, note("many"))
        checker.check("right", right, one, note("one"))
        gone = RecordedCall()
        gone.finished = True
        checker.check("right", right, gone, note("gone"))
        await all_done.wait()
        assert ("one", True) in done[:-1], "it did not wait for all of the others"
        assert done.count(("many", False)) == 5
        checker.check("right", right, one, note("again"))
        assert done[-1] == ("again", True), "at once"
        checker.stop()

    asyncio.run(asyncio.wait_for(use(), 20))


# --- streams of somebody whom a node does not know yet -------------------------------------------------


def test_a_stream_that_ends_with_its_first_message_leaves_nothing() -> None:
    """Messages wait for a barrier, and are handed over together."""
    with bench() as it:
        call = RecordedCall()
        waiting = call.handler = auth_interceptor._Waiting(call, it.watching.open)
        for message in (b"no request", creation(b"a").SerializeToString()):
            waiting.message(message)
        it.do(waiting.go_on)
        it.turns(10)
        assert call.failure is not None
        assert it.watching.count() == 0
