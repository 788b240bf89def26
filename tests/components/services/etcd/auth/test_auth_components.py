"""Unit tests for the parts of etcd auth: key range sets, snapshot records, tokens and passwords."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable
from pathlib import Path
from random import Random

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from google.protobuf.message import Message
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.etcd.auth import passwords
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.auth.jwt_tokens import JwtTokens, load_jwt_config
from quorate.services.etcd.auth.passwords import PasswordHasher
from quorate.services.etcd.auth.tokens import SimpleTokens
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.rpc import auth_interceptor
from quorate.services.etcd.service import create_service
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.key_ranges import NO_END, KeyRangeSet
from quorate.services.etcd.store.store import EtcdStore
from tests.support.deadlines import scaled
from tests.support.etcd.recorded_call import RecordedCall
from tests.support.etcd.store_helpers import apply_all, finish_compaction
from tests.support.etcd.watch_harness import create_request, watch_harness

KEYS = [bytes(key) for key in (b"\0", b"a", b"a\0", b"aa", b"b", b"ba", b"c", b"\xff")]
KEY = st.sampled_from(KEYS)
RANGE = st.tuples(KEY, st.sampled_from([b"", NO_END, *KEYS[1:]]))


def is_in(key: bytes, range_: tuple[bytes, bytes]) -> bool:
    start, end = range_
    return key == start if not end else start <= key and (end == NO_END or key < end)


@given(st.lists(RANGE, max_size=5), RANGE)
def test_range_is_covered_only_if_all_its_keys_are(
    ranges: list[tuple[bytes, bytes]], requested: tuple[bytes, bytes]
) -> None:
    """`KEYS` is dense enough that every non-empty gap between ranges contains one of its keys."""
    valid_ranges = [(start, end) for start, end in ranges if end in (b"", NO_END) or start < end]
    covered = KeyRangeSet(valid_ranges)
    for key in KEYS:
        assert covered.contains(key) == any(is_in(key, range_) for range_ in valid_ranges)
    if covered.covers(*requested):
        assert all(covered.contains(key) for key in KEYS if is_in(key, requested))
    elif any(is_in(requested[0], range_) and _contains_range(range_, requested) for range_ in valid_ranges):
        pytest.fail("a single range of the set covers the requested range")


def _contains_range(range_: tuple[bytes, bytes], requested: tuple[bytes, bytes]) -> bool:
    ends = [b"\xff\xff" if end == NO_END else end or start + b"\0" for start, end in (range_, requested)]
    return range_[0] <= requested[0] and ends[1] <= ends[0]


# --- records -------------------------------------------------------------------------------------------


def auth_command(opcode: bytes, request: Message) -> bytes:
    return commands.AUTH + opcode + request.SerializeToString()


def auth_enabled_store() -> EtcdStore:
    store = EtcdStore()
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=b"a")
    changes = [
        auth_command(auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", hashedPassword="cm9vdA==")),
        auth_command(auth_store.ADD_USER, pb.AuthUserAddRequest(name="ann", hashedPassword="YW5u")),
        auth_command(auth_store.ADD_ROLE, pb.AuthRoleAddRequest(name="r")),
        auth_command(auth_store.GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)),
        auth_command(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        auth_command(auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="ann", role="r")),
        auth_command(auth_store.ENABLE, pb.AuthEnableRequest()),
    ]
    assert [result.error for result in apply_all(store, changes)] == [None] * len(changes)
    return store


def put(key: bytes) -> bytes:
    return commands.PUT + pb.PutRequest(key=key, value=b"1").SerializeToString()


def test_snapshot_preserves_users_roles_and_permissions() -> None:
    store, restored = auth_enabled_store(), EtcdStore()
    loader = restored.restore()
    for chunk in store.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert restored.digest() == store.digest()
    assert [*map(restored.checksum, restored.checksum_parts())] == [*map(store.checksum, store.checksum_parts())]
    revision = store.auth_store.revision
    batch = [commands.encode_user_prefix("ann", revision) + put(key) for key in (b"a", b"b")]
    batch += [
        commands.encode_user_prefix("ann", revision - 1) + put(b"a"),
        put(b"a"),
        commands.expire(1, 1),
    ]
    for replica in (store, restored):
        assert [result.error for result in apply_all(replica, batch)] == [
            None,
            EtcdError.PERMISSION_DENIED,
            EtcdError.AUTH_REVISION_OLD,
            EtcdError.NO_USER,
            None,
        ]
    finish_compaction(store)


def test_checksum_detects_different_roles() -> None:
    store, other = auth_enabled_store(), auth_enabled_store()
    other.auth_store.roles["r"] = type(other.auth_store.roles["r"])("r")
    differing = [part for part in store.checksum_parts() if store.checksum(part) != other.checksum(part)]
    assert len(differing) == 1


def test_auth_store_has_its_own_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth_store, "MAX_AUTH_STORE_BYTES", 1_000)
    store = EtcdStore()
    add = [auth_command(auth_store.ADD_ROLE, pb.AuthRoleAddRequest(name=f"r{number}")) for number in range(5)]
    assert [result.error for result in apply_all(store, add)] == [None] * 3 + [EtcdError.NO_SPACE] * 2
    assert (
        apply_all(store, [auth_command(auth_store.DELETE_ROLE, pb.AuthRoleDeleteRequest(role="r0")), add[3]])[1].error
        is None
    )


# --- tokens --------------------------------------------------------------------------------------------


def call_with(token: str) -> RecordedCall:
    call = RecordedCall()
    call.metadata = {"token": token}
    return call


def test_token_ttl_is_extended_by_use_on_each_node() -> None:
    store = auth_enabled_store()
    store.time_ms = 1_000_000
    tokens = SimpleTokens(store.auth_store, 300)
    issuing_node, other_node = (Authenticator(store, tokens, now_ms) for now_ms in (50, 7_000))
    call = call_with(tokens.issue(store.auth_store.users["ann"], issuing_node.cluster_time_ms))
    for now_ms in range(50, 2_000, 250):
        issuing_node.tick(now_ms)
        assert issuing_node.permissions(call).name == "ann"
    other_node.tick(7_299)
    assert other_node.permissions(call).name == "ann"
    store.auth_store.apply(auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="other").SerializeToString())
    other_node.tick(7_550)
    assert other_node.permissions(call).name == "ann", "an unrelated auth change must not invalidate the token"
    other_node.tick(7_900)
    late_node = Authenticator(store, tokens, 0)
    late_node.tick(301)
    for authenticator in (other_node, late_node):
        with pytest.raises(EtcdRequestError, match="invalid auth token"):
            authenticator.permissions(call)


def test_token_issued_right_after_cluster_time_is_set_stays_valid() -> None:
    store = auth_enabled_store()
    store.time_ms = 0
    tokens = SimpleTokens(store.auth_store, 300)
    authenticator = Authenticator(store, tokens, 50)
    store.time_ms = 1_000_000
    call = call_with(tokens.issue(store.auth_store.users["ann"], authenticator.cluster_time_ms))
    authenticator.tick(100)
    assert authenticator.permissions(call).name == "ann"


def test_only_canonical_token_encoding_is_accepted_and_cached() -> None:
    """Otherwise a client could exhaust memory by sending many spellings of one valid token."""
    store = auth_enabled_store()
    tokens = SimpleTokens(store.auth_store, 300)
    authenticator = Authenticator(store, tokens, 0)
    token = tokens.issue(store.auth_store.users["ann"], authenticator.cluster_time_ms)
    assert authenticator.permissions(call_with(f"Bearer {token}")).name == "ann"
    for variant in (f"{token}!", f"{token[:9]} {token[9:]}", f"{token}===", f"Bearer Bearer {token}"):
        with pytest.raises(EtcdRequestError, match="invalid auth token"):
            authenticator.permissions(call_with(variant))
    assert len(authenticator._users_by_token) == 1


def pem_files(directory: Path, key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey) -> tuple[Path, Path]:
    private, public = directory / "jwt.key", directory / "jwt.pem"
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    public.write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    return private, public


def test_jwt_with_a_deeply_nested_header_is_invalid(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(bytes(32))
    tokens = JwtTokens(
        load_jwt_config(f"jwt,sign-method=HS256,priv-key={tmp_path / 'key'}"), auth_enabled_store().auth_store, int
    )
    assert tokens.verify(base64.urlsafe_b64encode(b"[" * 999_999).decode() + ".e30.AAAA", 0) is None


def test_jwt_is_invalidated_by_expiry_and_by_any_auth_change(tmp_path: Path) -> None:
    private, public = pem_files(tmp_path, ec.generate_private_key(ec.SECP256R1()))
    store = auth_enabled_store()
    clock_ms = [5_000_000]
    keys = load_jwt_config(f"jwt,sign-method=ES256,priv-key={private},pub-key={public},ttl=1m30s")
    tokens = JwtTokens(keys, store.auth_store, lambda: clock_ms[0])
    verifier = JwtTokens(
        load_jwt_config(f"jwt,sign-method=ES256,pub-key={public}"), store.auth_store, lambda: clock_ms[0]
    )
    token = tokens.issue(store.auth_store.users["ann"], 0)
    claims = jwt.decode(token, jwt.Key.load(public.read_bytes(), "ES256"), ["ES256"], {"verify_exp": False})
    assert claims.pop("credential")
    assert claims == {"username": "ann", "revision": store.auth_store.revision, "exp": 5_090}
    authenticator = Authenticator(store, verifier, 0)
    assert authenticator.permissions(call_with(token)).may_write(b"a")
    assert authenticator.permissions(call_with(f"Bearer {token}")).may_write(b"a")
    store.auth_store.apply(auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="other").SerializeToString())
    assert authenticator.permissions(call_with(token)).key_error is EtcdError.AUTH_REVISION_OLD
    clock_ms[0] += 90_001
    authenticator.tick(90_001)
    with pytest.raises(EtcdRequestError, match="invalid auth token"):
        authenticator.permissions(call_with(token))
    with pytest.raises(EtcdRequestError, match="verify-only"):
        verifier.issue(store.auth_store.users["ann"], 0)


@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        ("paper", "must be"),
        ("jwt,sign-method=none", "sign-method must be one of"),
        ("jwt,sign-method=RS256", "needs a priv-key or a pub-key"),
        ("jwt,sign-method=HS256", "needs a priv-key"),
        ("jwt,sign-method=RS256,ttl=soon", "ttl=soon"),
        ("jwt,sign-method=RS256,ttl=0", "ttl=0"),
        ("jwt,sign-method=RS256,ttl=-5m", "ttl=-5m"),
        ("jwt,sign-method=RS256,colour=red", "must be"),
        ("jwt,sign-method=RS256,priv-key=/nowhere/jwt.key", "No such file"),
    ],
)
def test_invalid_auth_token_setting_is_rejected(setting: str, problem: str) -> None:
    with pytest.raises(OSError, match=problem):
        create_service(EtcdConfig(auth_token=setting))


def test_jwt_key_of_another_kind_than_its_method_is_rejected(tmp_path: Path) -> None:
    key, _ = pem_files(tmp_path, ec.generate_private_key(ec.SECP256R1()))
    with pytest.raises(ValueError, match="does not suit sign-method=RS256"):
        load_jwt_config(f"jwt,sign-method=RS256,priv-key={key}")


def test_jwt_key_with_a_passphrase_is_rejected(tmp_path: Path) -> None:
    key, path = ec.generate_private_key(ec.SECP256R1()), tmp_path / "jwt.key"
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"secret")))
    with pytest.raises(OSError, match=r"etcd\.auth_token: priv-key has a passphrase"):
        create_service(EtcdConfig(auth_token=f"jwt,sign-method=ES256,priv-key={path}"))


# --- passwords -----------------------------------------------------------------------------------------


def test_password_checks_run_off_loop_round_robin_and_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "MAX_QUEUED_JOBS", 8)

    async def run() -> None:
        hasher = PasswordHasher(4, Random(1))
        hashed: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        hasher.hash("right", RecordedCall(), hashed.set_result)
        password_hash = await hashed
        done: list[tuple[str, bool]] = []
        all_done = asyncio.Event()
        busy_client, quiet_client = RecordedCall(), RecordedCall()
        busy_client.peer, quiet_client.peer = "many:1", "one:1"

        def make_callback(label: str) -> Callable[[bool], None]:
            def on_checked(is_valid: bool) -> None:
                done.append((label, is_valid))
                if len(done) == 6:
                    all_done.set()

            return on_checked

        with pytest.raises(EtcdRequestError, match="too many requests"):
            for number in range(100):
                hasher.check(f"wrong {number}", password_hash, busy_client, make_callback("many"))
        before = len(done)
        assert not before, "no check may run on the event loop"
        for peer in ("many:2", "other:1"):
            later_client = RecordedCall()
            later_client.peer = peer
            hasher.check("right", password_hash, later_client, lambda is_valid: None)
        assert busy_client.failure == EtcdError.TOO_MANY_REQUESTS.value, "other connections replace its checks"
        busy_client.failure = None
        hasher.stop()
        hasher = PasswordHasher(4, Random(1))
        for number in range(5):
            hasher.check(f"wrong {number}", password_hash, busy_client, make_callback("many"))
        hasher.check("right", password_hash, quiet_client, make_callback("one"))
        finished_call = RecordedCall()
        finished_call.finished = True
        hasher.check("right", password_hash, finished_call, make_callback("gone"))
        await all_done.wait()
        assert ("one", True) in done[:-1], "the quiet client must not wait for all checks of the busy client"
        assert done.count(("many", False)) == 5
        hasher.check("right", password_hash, quiet_client, make_callback("again"))
        assert done[-1] == ("again", True), "a cached result is returned immediately"
        hasher.stop()

    asyncio.run(asyncio.wait_for(run(), scaled(20)))


# --- streams whose token the node cannot verify yet ----------------------------------------------------


def test_deferred_stream_failing_on_first_message_leaks_no_watch() -> None:
    """The messages wait for a read index and are then delivered together."""
    with watch_harness() as harness:
        call = RecordedCall()
        deferred = call.handler = auth_interceptor._DeferredStream(call, harness.manager.open)
        for message in (b"no request", create_request(b"a").SerializeToString()):
            deferred.on_message(message)
        harness.call_in_loop(deferred.open)
        harness.run_iterations(10)
        assert call.failure is not None
        assert harness.manager.watcher_count() == 0
