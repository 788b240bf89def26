"""Workload activities for ACLs, credentials, persistent watches, TTL nodes, hard quotas and read-only mode.

All clients use the same few paths, so that ACL changes race with reads, writes and watches.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from random import Random
from typing import Final

from quorate.checking.zookeeper.model import ADMIN, ALL, OPEN_ACL, READ
from quorate.checking.zookeeper.model_replay import QUOTA_ROOT, QUOTA_USAGE_NAME
from quorate.checking.zookeeper.records import (
    NO_AUTH,
    NODE_EXISTS,
    OK,
    QUOTA_EXCEEDED,
    Acl,
    CallType,
    Grant,
    ModeledOp,
    Quota,
)
from quorate.client.zookeeper.client import SessionState
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.workloads.zookeeper.client import WorkloadClient
from quorate.simulation.workloads.zookeeper.large_requests import ZNODE_COUNT_RANGE
from quorate.simulation.workloads.zookeeper.modeled.command_log import MODELED_ROOT
from quorate.simulation.workloads.zookeeper.modeled.users import USERS, digest_id
from quorate.simulation.workloads.zookeeper.session import RecordedSession

ACL_DIRS: Final = (f"{MODELED_ROOT}/a", f"{MODELED_ROOT}/b")
"""These always exist, but their ACLs change."""
TTL_DIR: Final = f"{MODELED_ROOT}/ttl"
QUOTA: Final = Quota(f"{MODELED_ROOT}-quota", max_count=7, max_bytes=70)
"""It is beside `MODELED_ROOT`, because the store avoids its bulk path in all of a top-level znode with a quota."""
_LIMITS_DIR: Final = QUOTA_ROOT + QUOTA.path
NAME_COUNT: Final = 3
BULK_COUNT: Final = 5
"""Enough siblings for the store's bulk path."""
TTL_RANGE_MS: Final = (300, 4_000)
MAX_EXPIRY_DELAY_S: Final = 3.0
"""The time within which a healthy cluster must delete an expired TTL node."""
MAX_PERSISTENT_WATCHES: Final = 2
"""Per session."""
PROBE_INTERVAL_RANGE_S: Final = (0.5, 1.5)
READ_ONLY_TIMEOUT_MS: Final = 1_000
READ_ONLY_READ_COUNT: Final = 6
_READ_TYPES: Final = (CallType.GET, CallType.GET, CallType.EXISTS, CallType.CHILDREN, CallType.GET_ACL)
_MULTI_TYPES: Final = (CallType.CREATE, CallType.SET, CallType.SET, CallType.DELETE, CallType.CHECK)
_WRITE_TYPES: Final = (*[CallType.CREATE] * 2, *[CallType.SET] * 3, CallType.DELETE, *[CallType.SET_ACL] * 2)


async def create_modeled_subtree(session: RecordedSession) -> bool:
    """Create the permanent znodes and the quota. Return whether all of them are confirmed to exist."""
    paths = (MODELED_ROOT, *ACL_DIRS, TTL_DIR, QUOTA.path)
    tree = await session.send(*(ModeledOp(CallType.CREATE, path, acl=OPEN_ACL) for path in paths))
    if not tree.has_reliable_zxid() or tree.code not in (OK, NODE_EXISTS):
        return False
    limits = f"count=-1,bytes=-1=;byteHardLimit={QUOTA.max_bytes};countHardLimit={QUOTA.max_count}"
    for path, value in (
        (_LIMITS_DIR, None),
        (f"{_LIMITS_DIR}/zookeeper_limits", limits),
        (f"{_LIMITS_DIR}/{QUOTA_USAGE_NAME}", "count=0,bytes=0"),
    ):
        created = await session.create(path, value)
        if not created.has_reliable_zxid() or created.code not in (OK, NODE_EXISTS):
            return False
    return True


# --- ACLs ----------------------------------------------------------------------------------------------


async def use_protected_znode(client: WorkloadClient, session: RecordedSession) -> None:
    """Read or write a znode with a random ACL, change an ACL, or run a few writes in a multi."""
    random = client.random
    roll = random.random()
    if roll < 0.35:
        ops = [_random_read(random, session)]
    elif roll < 0.85:
        ops = [_random_write(client, random.choice(_WRITE_TYPES))]
    else:
        ops = [_random_write(client, random.choice(_MULTI_TYPES)) for _ in range(random.randrange(2, 4))]
    call = await session.send(*ops)
    coverage = client.shared.recorder.coverage
    if call.code == NO_AUTH:
        coverage["reads denied by ACL" if call.kind in _READ_TYPES else "writes denied by ACL"] += 1
    elif call.is_ok() and any(grant.scheme == "auth" for op in ops for grant in op.acl):
        coverage["auth ACLs expanded"] += 1


async def use_protected_siblings(client: WorkloadClient, session: RecordedSession) -> None:
    """Create or delete siblings in one multi, sometimes together with their parent or very many at once."""
    random = client.random
    roll = random.random()
    parent, count = random.choice(ACL_DIRS), BULK_COUNT
    if roll < 0.3:
        parent += "/group"
        count = random.randrange(*ZNODE_COUNT_RANGE) if roll < 0.03 else count
    paths, acl = [f"{parent}/bulk{number}" for number in range(count)], _random_acl(random)
    ephemeral = roll > 0.8
    creates = [ModeledOp(CallType.CREATE, path, acl=acl, ephemeral=ephemeral) for path in paths]
    deletes = [ModeledOp(CallType.DELETE, path) for path in paths]
    if parent in ACL_DIRS:
        call = await session.send(*random.choice((creates, deletes)))
    else:
        # The parent's ACL is set by the same multi that it governs. Removing it all again keeps the tree small.
        create_parent = ModeledOp(CallType.CREATE, parent, acl=_random_acl(random))
        call = await session.send(create_parent, *creates, *deletes, ModeledOp(CallType.DELETE, parent))
    client.shared.recorder.coverage["bulk multis denied by ACL"] += call.code == NO_AUTH


async def authenticate_behind_requests(client: WorkloadClient, session: RecordedSession) -> None:
    """Pipeline a write, a read and new credentials. The credentials must not apply to the two earlier requests."""
    random = client.random
    ops = (_random_write(client, random.choice(_WRITE_TYPES)), _random_read(random, session))
    tasks = [asyncio.ensure_future(session.send(op)) for op in ops]
    await asyncio.sleep(0)
    credentials = random.choice(USERS)
    # While disconnected, the credentials would overtake the queued requests.
    is_added = session.zk.state is SessionState.CONNECTED and session.authenticate(credentials)
    await asyncio.gather(*tasks)
    if is_added:
        client.shared.recorder.coverage["credentials added behind requests"] += 1
        if not (await session.sync()).is_ok():
            # The checker could not tell apart equal writes with unknown outcomes and different identities.
            session.abandon()


def _random_path(random: Random) -> str:
    return f"{random.choice(ACL_DIRS)}/{random.randrange(NAME_COUNT)}" + ("/child" if random.random() < 0.1 else "")


def _random_read(random: Random, session: RecordedSession) -> ModeledOp:
    kind = random.choice(_READ_TYPES)
    is_dir = random.random() < (0.8 if kind is CallType.CHILDREN else 0.1)
    path = random.choice(ACL_DIRS) if is_dir else _random_path(random)
    # Avoid mixing types of one-shot watches on a znode. After a reconnection, ZooKeeper sends one event per type.
    may_watch = is_dir if kind is CallType.CHILDREN else not is_dir and kind is not CallType.GET_ACL
    return ModeledOp(kind, path, watch=may_watch and path not in session.one_shot_paths and random.random() < 0.4)


def _random_write(client: WorkloadClient, kind: CallType) -> ModeledOp:
    random = client.random
    path, version = _random_path(random), random.randrange(2) if random.random() < 0.1 else -1
    if kind is CallType.CREATE:
        return ModeledOp(kind, path, client.new_text(), _random_acl(random), ephemeral=random.random() < 0.2)
    if kind is CallType.SET_ACL:
        path = random.choice(ACL_DIRS) if random.random() < 0.4 else path
        return ModeledOp(kind, path, acl=_random_acl(random), version=version)
    return ModeledOp(kind, path, client.new_text() if kind is CallType.SET else "", version=version)


def _random_acl(random: Random) -> Acl:
    """Return one of a few ACLs, so that caches are hit. Its first entry lets some clients change it again."""
    roll = random.random()
    if roll < 0.15:
        return OPEN_ACL
    permissions = random.choice((ALL, ALL, ALL, ADMIN, ALL & ~READ))
    user = digest_id(random.choice(USERS))
    owner = Grant(permissions, "auth", "") if roll < 0.5 else Grant(permissions, "digest", user)
    if random.random() < 0.3:
        return (owner,)
    scheme, name = random.choice(
        (("world", "anyone"), ("world", "anyone"), ("digest", digest_id(USERS[0])), ("ip", f"{client_host(4)}/30"))
    )
    return owner, Grant(ALL & ~(1 << random.randrange(5)) if random.random() < 0.7 else READ, scheme, name)


async def probe_read_only_mode(client: WorkloadClient) -> None:
    """Keep looking for a server in read-only mode. This is not an activity, because those stall without a quorum."""
    while client.should_continue():
        await asyncio.sleep(client.random.uniform(*PROBE_INTERVAL_RANGE_S))
        if client.shared.is_set_up:
            await _use_read_only_mode(client)


async def _use_read_only_mode(client: WorkloadClient) -> None:
    """Open an extra session that accepts read-only mode. If the server is in that mode, read and try to write."""
    extra = client.new_session(READ_ONLY_TIMEOUT_MS)
    extra.zk.accepts_read_only = True
    extra.authenticate(client.random.choice(USERS))
    if await extra.open(READ_ONLY_TIMEOUT_MS / 1000) and extra.is_local:
        recorder = client.shared.recorder
        ops = [replace(_random_read(client.random, extra), watch=False) for _ in range(READ_ONLY_READ_COUNT)]
        tasks = [asyncio.ensure_future(extra.send(op)) for op in (*ops, _random_write(client, CallType.SET))]
        await asyncio.wait(tasks, timeout=READ_ONLY_TIMEOUT_MS / 1000)
        extra.abandon()
        *_, write = await asyncio.gather(*tasks)
        if write.code == ErrorCode.NOT_READ_ONLY:
            recorder.coverage["read-only sessions"] += 1
        elif not write.is_unknown():
            text = f"a write in read-only session {extra.number} returned code {write.code}"
            recorder.report_violation("read-only mode", text, client.name)
    await extra.close()
    client.count_calls(extra)


# --- persistent watches --------------------------------------------------------------------------------


async def add_persistent_watch(client: WorkloadClient, session: RecordedSession) -> None:
    """Add a persistent or recursive watch. If the session has enough, move them to another server instead."""
    random = client.random
    if session.persistent_watch_count >= MAX_PERSISTENT_WATCHES:
        if random.random() < 0.3:
            session.zk.drop_connection()
        await session.sync()
        return
    path = random.choice((MODELED_ROOT, *ACL_DIRS, *ACL_DIRS, TTL_DIR, _random_path(random), _random_path(random)))
    added = await session.send(ModeledOp(CallType.ADD_WATCH, path, recursive=random.random() < 0.6))
    session.persistent_watch_count += added.is_ok()


# --- TTL nodes -----------------------------------------------------------------------------------------


async def use_ttl_node(client: WorkloadClient, session: RecordedSession) -> None:
    """Create, write, read or delete a TTL node, replace it with a persistent one, or add or remove its child."""
    random = client.random
    path, value = f"{TTL_DIR}/{random.randrange(NAME_COUNT)}", client.new_text()
    create = ModeledOp(CallType.CREATE, path, value, OPEN_ACL, ttl_ms=random.randrange(*TTL_RANGE_MS))
    write, delete = ModeledOp(CallType.SET, path, value), ModeledOp(CallType.DELETE, path)
    choices: dict[tuple[ModeledOp, ...], float] = {
        (create,): 6,
        (write,): 4,
        (delete,): 0.5,
        (ModeledOp(CallType.GET, path),): 1,
        (delete, create): 1,
        (delete, ModeledOp(CallType.CREATE, path, value, OPEN_ACL)): 0.3,
        # This multi fails, and its rollback must restore the TTL.
        (delete, write): 1,
        (ModeledOp(CallType.CREATE, f"{path}/child", value, OPEN_ACL),): 1,
        (ModeledOp(CallType.DELETE, f"{path}/child"),): 3,
    }
    ops = client.choose(choices)
    call = await session.send(*ops)
    client.shared.recorder.coverage["TTL nodes renewed"] += call.is_ok() and ops == (write,)


async def wait_for_ttl_nodes(client: WorkloadClient, session: RecordedSession, last_write_s: float) -> None:
    """Wait until `TTL_DIR` is empty or all TTLs must have run out. The checker reports TTL nodes that remain."""
    recorder = client.shared.recorder
    deadline_s = last_write_s + TTL_RANGE_MS[1] / 1000 + MAX_EXPIRY_DELAY_S
    while not session.has_ended():
        is_overdue = recorder.now_s() > deadline_s
        listing = await session.send(ModeledOp(CallType.CHILDREN, TTL_DIR))
        if listing.has_reliable_zxid() and not listing.children:
            return
        if is_overdue:
            recorder.history.ttls_expired_by = listing.zxid if listing.is_ok() else 0
            return
        await asyncio.sleep(1.0)


# --- quotas --------------------------------------------------------------------------------------------


async def use_quota(client: WorkloadClient, session: RecordedSession) -> None:
    """Write in the subtree that has hard limits, or read its usage."""
    random = client.random

    def random_write() -> ModeledOp:
        kind = random.choice((CallType.CREATE, CallType.CREATE, CallType.SET, CallType.DELETE))
        path, value = f"{QUOTA.path}/{random.randrange(NAME_COUNT)}", "x" * random.randrange(40)
        if kind is CallType.CREATE:
            return ModeledOp(kind, path, value, OPEN_ACL, ephemeral=random.random() < 0.4)
        return ModeledOp(kind, path, value)

    roll = random.random()
    if roll < 0.25:
        ops = [ModeledOp(CallType.GET, f"{_LIMITS_DIR}/{QUOTA_USAGE_NAME}")]
    elif roll < 0.7:
        ops = [random_write()]
    elif roll < 0.85:
        ops = [random_write(), random_write()]
    else:
        kind = random.choice((CallType.CREATE, CallType.DELETE))
        ops = [ModeledOp(kind, f"{QUOTA.path}/bulk{number}", "x", OPEN_ACL) for number in range(BULK_COUNT)]
    call = await session.send(*ops)
    client.shared.recorder.coverage["writes denied by quota"] += call.code == QUOTA_EXCEEDED
