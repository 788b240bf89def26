"""Provides sample commands for each service, and functions that describe the resulting state.

A `commands` function takes the format version. Add a new command or field under `if version >= N`, so that the samples
of older versions stay the same. A `describe` function must read the state through attributes that do not depend on the
format version.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec

import quorate
from quorate.common.runtime.format_version import FIRST
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.zookeeper.protocol import (
    AclEntry,
    Check,
    Create,
    CreateTTL,
    Delete,
    Op,
    SetACL,
    SetData,
    SetDataIfZxid,
    pack_multi,
)
from quorate.objects.protocol.messages import ObjectName, Problem, TaskSpec
from quorate.services.common.shard_map import SlotMove
from quorate.services.consul.store import configured_tokens
from quorate.services.consul.store import kv as consul_kv
from quorate.services.consul.store.acl_rows import Token
from quorate.services.consul.store.store import ConsulStore
from quorate.services.consul.store.txn import Operation, Outcome, Transaction
from quorate.services.etcd.store import auth_store
from quorate.services.etcd.store import commands as etcd
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.membership import commands as cluster
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.store.commands import (
    Adopt,
    Attempt,
    AttemptFailure,
    CachedResult,
    CancelTask,
    Command,
    Commit,
    Decide,
    Drain,
    EnableOutbound,
    Forget,
    Postpone,
    Prepare,
    Purge,
    Release,
    Resolve,
    RetryTask,
    SourceState,
    Sweep,
    Task,
    commit_id,
    make_result_key,
    object_key,
    object_slot,
)
from quorate.services.objects.store.state import AbortReason
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.zookeeper.store import commands as zookeeper
from quorate.services.zookeeper.store.permissions import Identities
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.statemachine.store import MachineDefinition, StateMachineStore
from tests.support.etcd.store_helpers import apply_all, encode_command
from tests.support.membership_store import address, incarnation_of, voter

NOW_MS = 1_800_000_000_000


@dataclass(frozen=True)
class ServiceSample:
    """The functions that create a service's store, apply sample commands to it and describe its state."""

    create_store: Callable[[], Any]
    commands: Callable[[int], list[bytes]]
    apply: Callable[[Any, Sequence[bytes]], object]
    """Applies the commands to a store and describes the results."""
    describe: Callable[[Any], object]
    since: int = FIRST
    """The format version that introduced the service."""


# --- ZooKeeper -------------------------------------------------------------------------------


def zookeeper_commands(version: int) -> list[bytes]:
    password = b"0123456789abcdef"

    def write(op: int, body: bytes) -> bytes:
        return zookeeper.write(0x1000, 1, op, body)

    def write_as(identities: Identities, request: Create | SetData) -> bytes:
        return zookeeper.write(0x1000, 1, request.op, request.encode(), identities)

    ann = Identities([(b"ip", b"10.0.0.1"), (b"digest", b"ann:hash")])
    samples = [
        zookeeper.create_session(0x1000, 4000, password, 1),
        zookeeper.create_session(0x2000, 5000, password, 2),
        zookeeper.create_session(0x3000, 6000, password, 2),
        zookeeper.attach(0x2000, 2, password, 7000, 0),
        write(Op.CREATE, Create(b"/a", b"1").encode()),
        write(Op.CREATE2, Create(b"/a/sequential-", None, flags=2).encode()),
        write(Op.CREATE, Create(b"/a/ephemeral", b"2", flags=1).encode()),
        write(Op.CREATE_CONTAINER, Create(b"/container", b"", flags=4).encode()),
        write(Op.SET_DATA, SetData(b"/a", b"3", 0).encode()),
        write(Op.SET_DATA, SetData(b"/a", b"4", 0).encode()),
        write(Op.SET_ACL, SetACL(b"/a", (AclEntry(31, b"world", b"anyone"),)).encode()),
        write(Op.MULTI, pack_multi((Check(b"/a", 1), Create(b"/d", b""), SetData(b"/d", b"5")))),
        write(Op.MULTI, pack_multi((SetData(b"/d", b"6"), Check(b"/a", 7)))),
        write(Op.DELETE, Delete(b"/a").encode()),
        write(Op.DELETE, Delete(b"/d").encode()),
        zookeeper.delete_container(b"/missing"),
        zookeeper.close_session(0x2000, 4),
        zookeeper.expire_session(0x3000, 3),
        write_as(ann, Create(b"/private", b"", (AclEntry(31, b"auth", b""), AclEntry(1, b"sasl", b"bob")))),
        write_as(ann, SetData(b"/private", b"7")),
        write_as(Identities([(b"sasl", b"bob")]), SetData(b"/private", b"8")),
        write_as(Identities(), SetData(b"/private", b"9")),
        write(Op.CREATE_TTL, CreateTTL(b"/a/ttl-", b"10", 60_000, flags=6).encode()),
        zookeeper.delete_ttl_node(b"/a/ttl-0000000002", 22),
        write(Op.CREATE, Create(b"/zookeeper/quota/a", b"").encode()),
        write(Op.CREATE, Create(b"/zookeeper/quota/a/zookeeper_limits", b"countHardLimit=4").encode()),
        write(Op.MULTI, pack_multi((Create(b"/zookeeper/quota/a/zookeeper_stats", b""),))),
        write(Op.CREATE, Create(b"/a/over-quota", b"").encode()),
        zookeeper.publish_config(0, b"server.1=a:3181:0:participant;a:2181\nversion=1"),
        zookeeper.publish_config(0, b"version=2"),
        write(Op.SET_DATA, SetData(b"/private", b"11").encode()),
        write_as(ann, SetData(b"/private", b"12")),
    ]
    samples.append(zookeeper.create_session(0x4000, 4000, password, 1))
    edit = SetDataIfZxid(b"/private", b"13", mzxid=20).encode()
    samples += [zookeeper.write(0x4000, len(samples), Op.SET_DATA_IF_ZXID, edit, ann)] * 2
    return samples


def apply_zookeeper(store: ZooKeeperStore, commands: Sequence[bytes]) -> object:
    # The ACL of an event is neither stored nor sent.
    return [
        (int(error), zxid, body, tuple(event[:2] for event in events))
        for error, zxid, body, events in store.apply(commands, NOW_MS)
    ]


def describe_zookeeper(store: ZooKeeperStore) -> object:
    paths = sorted(path for part in store.checksum_parts() for path in part.split(b"\0"))
    return {
        "zxid": store.zxid,
        "sessions": [(s.session_id, s.timeout_ms, s.password, s.owner, s.epoch) for s in store.sessions.values()],
        "znodes": [(path, node.data_buffer, node.stat, node.acl) for path in paths if (node := store.tree.get(path))],
        "ephemerals": sorted(path for owned in store.tree.ephemerals.values() for path in owned),
        "containers": sorted(store.tree.containers),
        **({"ttls": sorted(store.tree.ttls.items())} if store.tree.ttls else {}),
    }


# --- etcd ------------------------------------------------------------------------------------


def etcd_commands(version: int) -> list[bytes]:
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"d", value=b"5"))
    greater = pb.Compare(result=pb.Compare.GREATER, target=pb.Compare.VERSION, key=b"a", version=1)
    permission = pb.Permission(permType=pb.Permission.READWRITE, key=b"a", range_end=b"z")
    no_password = pb.UserAddOptions(no_password=True)
    changes = [
        (auth_store.ADD_USER, pb.AuthUserAddRequest(name="root", options=no_password)),
        (auth_store.ADD_USER, pb.AuthUserAddRequest(name="ann", hashedPassword="aGFzaA==")),
        (auth_store.ADD_ROLE, pb.AuthRoleAddRequest(name="writer")),
        (auth_store.GRANT_PERMISSION, pb.AuthRoleGrantPermissionRequest(name="writer", perm=permission)),
        (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="ann", role="writer")),
        (auth_store.GRANT_ROLE, pb.AuthUserGrantRoleRequest(user="root", role="root")),
        (auth_store.ENABLE, pb.AuthEnableRequest()),
    ]
    alarm = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=5, alarm=pb.NOSPACE)
    return [
        etcd.grant(7, 10),
        etcd.grant(8, 20),
        etcd.grant(9, 30),
        encode_command(pb.PutRequest(key=b"a", value=b"1")),
        encode_command(pb.PutRequest(key=b"b", value=b"2", lease=7)),
        encode_command(pb.PutRequest(key=b"a", value=b"3", prev_kv=True)),
        encode_command(pb.TxnRequest(compare=[greater], success=[put])),
        encode_command(pb.DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True)),
        encode_command(pb.CompactionRequest(revision=4)),
        encode_command(pb.PutRequest(key=b"c", lease=6)),
        encode_command(pb.PutRequest(key=b"e", value=b"6", lease=9)),
        etcd.revoke(7),
        etcd.expire(8, 2),
        *(etcd.AUTH + kind + request.SerializeToString() for kind, request in changes),
        etcd.encode_user_prefix("ann", 7) + encode_command(pb.PutRequest(key=b"f", value=b"7")),
        etcd.encode_user_prefix("root", 7) + etcd.ALARM + alarm.SerializeToString(),
    ]


def apply_etcd(store: EtcdStore, commands: Sequence[bytes]) -> object:
    results = apply_all(store, [*commands], NOW_MS)
    return [(result.revision, result.body, result.error and result.error.message) for result in results]


def describe_etcd(store: EtcdStore) -> object:
    history = store.changes_since(store.compacted_revision)
    return {
        "revision": store.revision,
        "compacted_revision": store.compacted_revision,
        "history": [(v.key, v.value, v.create_revision, v.mod_revision, v.version, v.lease) for v in history],
        "leases": [(lease.lease_id, lease.ttl_s, lease.epoch) for lease in store.leases.values()],
        "auth": (store.auth_store.enabled, store.auth_store.revision),
        "users": [(user.name, user.password, user.roles) for user in store.auth_store.users.values()],
        "roles": [
            (role.name, [(p.kind, p.key, p.range_end) for p in role.permissions])
            for role in store.auth_store.roles.values()
        ],
        "alarms": store.alarms,
    }


# --- cluster membership ----------------------------------------------------------------------


def cluster_commands(version: int) -> list[bytes]:
    def version_reached_commands(members_version: int) -> list[cluster.AnyCommand]:
        return [cluster.VersionReached(group, members_version) for group in (0, 1)]

    commands: list[cluster.AnyCommand] = [
        cluster.FormCluster(
            "b" * 32, [voter(1), voter(9)], [GroupRecord(0, "cluster", "raft"), GroupRecord(1, "zookeeper", "zab")]
        ),
        cluster.Recover("c" * 32, voter(1), [], 2),
        cluster.Add(0, 2, address(2), auto_promote=True),
        cluster.BindIncarnation(2, incarnation_of(2), address(2), "10.0.0.2:4181", ""),
        *version_reached_commands(4),
        cluster.Promote(4, 2),
        *version_reached_commands(5),
        cluster.Resync(2, incarnation_of(2, 2), address(2), "", incarnation_of(2)),
        *version_reached_commands(6),
        cluster.Add(0, 3, address(3), replaces=1),
        cluster.BindIncarnation(3, incarnation_of(3), address(3), "10.0.0.3:4181"),
        *version_reached_commands(8),
        cluster.Swap(0, 3),
        *version_reached_commands(9),
        cluster.UpdateAddresses(
            3, incarnation_of(3), address(3), "10.0.0.3:4182", "third", (("etcd", "10.0.0.3:2379"),)
        ),
        cluster.Remove(1, 2),
        cluster.Remove(0, 2),
        *version_reached_commands(10),
        cluster.Add(0, 4, address(4)),
        cluster.BindIncarnation(4, incarnation_of(4), address(4), ""),
        *version_reached_commands(12),
        cluster.Promote(0, 4),
        *version_reached_commands(13),
        cluster.CreateGroup("etcd", "paxos"),
        cluster.CreateGroup("etcd", "raft", (3,), is_exclusive=False),
        cluster.SetReplicas(101, (3, 4)),
        cluster.VersionReached(101, 13, 1),
        cluster.SetReplicas(101, (4,)),
        cluster.DropGroup(1),
    ]
    commands += [cluster.IncrementVersion(12), cluster.IncrementVersion(13)]
    commands += [
        *(cluster.VersionReached(group, 14) for group in (0, 100)),
        cluster.SetLabels(3, incarnation_of(3), cluster.NodeLabels("host", "zone")),
        cluster.StartReshard(0, 8, "etcd", 2, 1, {0: (3,), 1: (4,)}),
        cluster.FinishSlotMove(SlotMove(2, 0, 1, 8192, 8200)),
        cluster.CancelReshard(),
        cluster.SetLeaderZone("zone"),
        cluster.Drain(4),
        cluster.JoinDataNode(5, incarnation_of(5), address(5), ""),
    ]
    if version >= 27:
        report = cluster.CredentialReport(("etcd.user", "objects.token"), ("consul.acl",), ("admin.login",), ("etcd",))
        commands += [
            cluster.RequireCredentials(("consul.acl", "zookeeper.login")),
            *(cluster.ReportCredentials(node, incarnation_of(node), report) for node in (3, 4)),
        ]
    return [cluster.encode(command) for command in commands]


def apply_cluster(store: ClusterStore, commands: Sequence[bytes]) -> object:
    return [(outcome.version, outcome.changed) for outcome in store.apply(commands, NOW_MS)]


def describe_cluster(store: ClusterStore) -> object:
    credentials = {"credentials": msgspec.to_builtins(store.credentials)} if store.credentials.reports else {}
    return {
        "directory": msgspec.to_builtins(store.directory),
        "sharding": msgspec.to_builtins(store.sharding),
        "cluster_id": store.cluster_id,
        "version": store.version,
        "members": [
            (m.node, m.address, m.admin, m.incarnation, m.voter, m.name, m.client_addresses)
            for m in store.members.values()
        ],
        "leaving": sorted(store.leaving),
        "removed": sorted(store.removed.items()),
        "reached": sorted(store.group_versions.items()),
        **credentials,
    }


# --- objects ---------------------------------------------------------------------------------


def objects_commands(version: int) -> list[bytes]:
    apples, pears = (object_key(ObjectName("stock", key)) for key in ("apples", "pears"))
    call = Task(TaskSpec(NOW_MS + 5, "/stock/apples/rot", b"{}", (), "rot"), apples)
    post = Task(TaskSpec(NOW_MS + 6, "https://example.com/hook", b"[1]", (("a", "b"),)), apples)
    timer = TaskSpec(NOW_MS + 7, "/restock", b"{}", is_timer=True)
    success = (make_result_key(f"{NOW_MS}-request1"), msgspec.msgpack.encode(CachedResult(b"1", None, 11, 12)))
    problem = Problem("object_error", "SoldOut", "no pears", b"{}")
    failure = (make_result_key(f"{NOW_MS}-request2"), msgspec.msgpack.encode(CachedResult(b"", problem, 13)))
    first = Commit(((apples, 0),), ((apples, b"10"), (pears, b"20")), (success,), (call, post, post))
    commands: list[Command] = [
        first,
        first,
        Commit(((apples, 0),)),
        Commit(
            ((pears, commit_id(*success)),), ((pears, None),), (failure,), completed_tasks=(f"{NOW_MS}-00000001.2",)
        ),
        Postpone(f"{NOW_MS}-00000001.1", NOW_MS + 9),
        Sweep(0, NOW_MS - 1),
        Commit((), (), ((make_result_key("opaque"), success[1]),), (Task(timer, apples), Task(timer, pears))),
        Commit((), deleted=(pears,)),
        EnableOutbound(),
    ]
    resolved, pending, forgotten, committed, aborted = (Attempt(b"%d" % n, 5, NOW_MS + 8) for n in range(5))
    slotted = (make_result_key(f"{NOW_MS}-request3"), msgspec.msgpack.encode(CachedResult(b"3", slot=5)))
    named = Task(TaskSpec(NOW_MS + 8, "/stock/pears/rot", b"{}", (), "rot"))
    commands += [
        Prepare(resolved, Commit(((pears, 0),), ((pears, b"30"),), tasks=(named,), slot=5)),
        Resolve(resolved.id, True),
        Prepare(pending, Commit((), ((pears, b"40"),), slot=5)),
        Commit((), ((pears, b"50"),)),
        Commit((), slot=5, attempt=forgotten, participants=(1,)),
        Commit((), (), (slotted,), slot=5, attempt=committed, participants=(1, 2)),
        Decide(aborted),
        Forget((forgotten.id,)),
        *slot_move_commands(),
    ]
    first_id = f"{NOW_MS}-00000001.1"
    commands += [
        Postpone(first_id, NOW_MS, failure=AttemptFailure("status 401", NOW_MS, is_permanent=True)),
        RetryTask(first_id),
        Postpone(first_id, NOW_MS, failure=AttemptFailure("status 403", NOW_MS, is_permanent=True)),
        CancelTask(f"{NOW_MS}-00000001.0"),
    ]
    return [msgspec.msgpack.encode(command) for command in commands]


def slot_move_commands() -> list[Command]:
    """Return the commands with which the slot of one object leaves, returns, and leaves again."""
    plums, opaque = object_key(ObjectName("stock", "plums")), make_result_key("moved")
    slot = object_slot(plums)
    away, back, again = (SlotMove(n, 1 - n % 2, n % 2, slot, slot + 1) for n in (1, 2, 3))
    result = msgspec.msgpack.encode(CachedResult(b"4", slot=slot))
    source = SourceState(100, NOW_MS + 1, ((0, NOW_MS - 3),), False)
    return [
        Commit((), ((plums, b"60"),)),
        Drain(away),
        Release(away),
        Purge(away, [plums], is_last=True),
        Adopt(back, results=[(opaque, 98, result)], stored_ms={opaque: NOW_MS - 4}),
        Adopt(back, [(plums, 99, b"70")], source=source),
        Release(again),
    ]


def apply_objects(store: ObjectsStore, commands: Sequence[bytes]) -> object:
    labels = {AbortReason.DUPLICATE: "duplicate", AbortReason.CONFLICT: "conflict"}
    return [
        r if isinstance(r, int) else (labels.get(r.reason, r.reason.name), r.key) for r in store.apply(commands, NOW_MS)
    ]


def describe_objects(store: ObjectsStore) -> object:
    rows = {key: store.results.rows.get(key) for key in store.results.rows.keys(b"", None, 100)}
    responses = {key: msgspec.msgpack.decode(row[1], type=CachedResult) for key, row in rows.items() if row}
    tasks = {key: task for key in store.tasks.rows.keys(b"", None, 100) if (task := store.tasks.get_pending(key))}
    decisions = [store.decisions.get(key) for key in store.decisions.table.keys(b"", None, 100)]
    two_phase = {
        "prepared": [(attempt.id, attempt.primary_slot, attempt.deadline_ms) for attempt in store.prepared],
        "decisions": [(d.attempt.id, d.is_committed, d.participants) for d in decisions if d],
    }
    return {
        **(two_phase if decisions else {}),
        "revision": store.revision,
        "objects": [(key, store.objects.get(key)) for key in store.objects.keys(b"", None, 100)],
        "responses": [(key, r.value, r.problem and r.problem.name, r.fingerprint) for key, r in responses.items()],
        "tasks": [
            (key, t.origin, t.attempts, t.spec.due_ms, t.spec.url, t.spec.body, t.spec.headers, t.spec.name)
            for key, t in tasks.items()
        ],
    }


# --- Consul ----------------------------------------------------------------------------------


def consul_commands(version: int) -> list[bytes]:
    commands = [
        consul_kv.SetKey("a/1", b"one", 7),
        consul_kv.SetKey("a/1", b"refused", cas=0),
        Transaction((Operation("set", "a/2", b"two"), Operation("cas", "b/1"), Operation("set", "c"))),
        Transaction((Operation("delete", "a/1"), Operation("get", "a/1"))),
        consul_kv.DeleteKey("c", cas=3),
        consul_kv.DeleteTree("b/"),
        consul_kv.DropTombstones(1),
    ]
    if version >= 27:
        commands += [
            configured_tokens.ReportConfiguredToken(0, Token("id-1", "replaced")),
            configured_tokens.ReportConfiguredToken(0, Token("id-2", "current")),
            configured_tokens.ReportConfiguredToken(1, None),
            configured_tokens.ReportConfiguredToken(2, Token("id-3", "replaced")),
            configured_tokens.WithdrawConfiguredToken(2),
            configured_tokens.DeleteConfiguredTokens((0, 1, 2)),
            configured_tokens.DeleteConfiguredTokens((0, 1)),
        ]
    return [msgspec.msgpack.encode(command) for command in commands]


def apply_consul(store: ConsulStore, commands: Sequence[bytes]) -> object:
    return [result.errors if isinstance(result, Outcome) else result for result in store.apply(commands, NOW_MS)]


def describe_consul(store: ConsulStore) -> object:
    return {"index": store.index, "min_index": store.min_index, "rows": list(store.scan(b""))}


# --- user-defined state machines -------------------------------------------------------------


class Color(enum.Enum):
    """A sample enum."""

    RED = "red"


@dataclass
class Item:
    """A sample dataclass."""

    name: str
    price: Decimal
    tags: list[str] = field(default_factory=list)


@dataclass
class Gift(Item):
    """A sample subclass that is stored in a field declared with its base class."""

    color: Color = Color.RED


@dataclass
class Values:
    """A sample that covers the plain types and the extension types of `quorate.values`."""

    items: list[Item]
    large: int
    ratio: float
    raw: bytes
    missing: str | None
    moment: datetime
    day: date
    span: timedelta
    uuid: UUID
    numbers: dict[int, None]
    pair: tuple[int, str]
    counts: Counter[str]


def sample_values() -> Values:
    shared = Item("tea", Decimal("1.50"), ["hot"])
    return Values(
        [shared, Gift("cup", Decimal(3)), shared],
        1 << 70,
        0.5,
        b"\x00\xff",
        None,
        datetime(2027, 1, 2, 3, 4, 5, tzinfo=UTC),
        date(2027, 1, 2),
        timedelta(seconds=90),
        UUID(int=7),
        {3: None, 1: None},
        (1, "one"),
        Counter("aab"),
    )


class Shelf(quorate.StateMachine):
    """A sample user-defined state machine that stores `Values` by key."""

    stored: dict[str, Values]

    def __init__(self) -> None:
        self.stored = {}

    @quorate.command
    def put(self, key: str, values: Values) -> int:
        self.stored[key] = values
        return len(self.stored)


SHELF = MachineDefinition(Shelf)

SERVICES = {
    "zookeeper": ServiceSample(ZooKeeperStore, zookeeper_commands, apply_zookeeper, describe_zookeeper),
    "etcd": ServiceSample(EtcdStore, etcd_commands, apply_etcd, describe_etcd),
    "cluster": ServiceSample(ClusterStore, cluster_commands, apply_cluster, describe_cluster),
    "objects": ServiceSample(ObjectsStore, objects_commands, apply_objects, describe_objects),
    "consul": ServiceSample(ConsulStore, consul_commands, apply_consul, describe_consul),
    "statemachine": ServiceSample(
        lambda: StateMachineStore(SHELF),
        lambda version: [SHELF.command_codec.encode(Shelf.put, ("key", sample_values()), {})],
        lambda store, commands: store.apply(commands, NOW_MS),
        lambda store: (store.applied_count, store.machine.now_ms, repr(store.machine.stored)),
    ),
}
