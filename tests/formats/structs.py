"""Provides one sample of every struct that is sent to a peer or a worker process, or written to a file.

Fields are passed by keyword and have distinct values, so swapping two fields of the same type changes the bytes.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from quorate.common.retry_policy import Backoff
from quorate.consensus.api import membership
from quorate.consensus.api import records as consensus_records
from quorate.consensus.paxos import messages as paxos_messages
from quorate.consensus.raft import messages as raft_messages
from quorate.consensus.zab import messages as zab_messages
from quorate.crdt import context as crdt_context
from quorate.crdt import entries as crdt_entries
from quorate.crdt import replica as crdt_replica
from quorate.lab.textbook.single_decree_paxos import messages as single_decree_messages
from quorate.lab.textbook.two_phase_commit import messages as two_phase_commit_messages
from quorate.lab.textbook.two_phase_commit import records as two_phase_commit_records
from quorate.lab.textbook.two_phase_commit import table as two_phase_commit_table
from quorate.net.http1.batch import BatchedRequest, BatchedResponse
from quorate.net.peer import handshake, handshake_messages, shared_secret_auth, snapshot_transfer
from quorate.node.groups import metadata as group_metadata
from quorate.node.monitoring import event_log
from quorate.node.replication import messages as replication_messages
from quorate.node.replication import snapshot_header
from quorate.node.sharding import topology
from quorate.objects.model import schema as objects_schema
from quorate.objects.model import stored_state
from quorate.objects.protocol import eventual as objects_eventual
from quorate.objects.protocol import messages as objects_messages
from quorate.objects.protocol import session_token
from quorate.objects.protocol.indexes import Condition, Query
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.api import ConsistencyLevel, RejectReason
from quorate.services.common import schema_registry, shard_map
from quorate.services.etcd.mvcc import key_value as etcd_key_value
from quorate.services.etcd.store import auth_records
from quorate.services.etcd.store import auth_store as auth_store
from quorate.services.etcd.store import snapshot as etcd_snapshot
from quorate.services.membership import commands as cluster_commands
from quorate.services.membership import credentials, directory, sharding
from quorate.services.membership import store as cluster_store
from quorate.services.objects.eventual import messages as eventual_messages
from quorate.services.objects.eventual import records as eventual_records
from quorate.services.objects.eventual import requests as eventual_requests
from quorate.services.objects.eventual import views as eventual_views
from quorate.services.objects.execution.quota import Purpose
from quorate.services.objects.execution.result import ObjectReadOptions, RequestResult
from quorate.services.objects.routing import messages as routing_messages
from quorate.services.objects.store import commands as objects_commands
from quorate.services.objects.store import ownership as objects_ownership
from quorate.services.objects.store import snapshot as objects_snapshot
from quorate.services.objects.store import state as objects_state
from quorate.services.objects.store import two_phase as objects_two_phase
from quorate.services.zookeeper.store import session as zookeeper_session
from quorate.services.zookeeper.store import snapshot as zookeeper_snapshot
from quorate.simulation.runtime import plan
from quorate.simulation.tracing import trace
from quorate.statemachine import store as statemachine_store
from quorate.storage import backup
from quorate.storage.datadir import atomic_rename, metadata
from quorate.values import layout
from tests.formats.consul_acl_structs import ACL_SAMPLES
from tests.formats.consul_catalog_structs import CATALOG_SAMPLES
from tests.formats.consul_kv_structs import KV_SAMPLES
from tests.formats.consul_session_structs import SESSION_SAMPLES

_TYPE = layout.Type(name="s1", args=(layout.Type("s2"),), constraints=("s3",))
_FIELD = layout.Field(key="s4", type=_TYPE, presence=layout.Presence.CONSTANT_DEFAULT, default=b"b5")
_RECORD = layout.Record({"s6": _FIELD}, members={"s7": "s8"}, tag=("s9", 10), subclasses=("s11",), tracks_unset=True)
_LAYOUT = layout.Layout(name="s12", records={"s13": _RECORD})
_CONTEXT = crdt_context.CausalContext(bounds={"s90": (91, 92)})
_SLOTS = SlotContext(start=93, end=94, context=_CONTEXT)
_DELTA = eventual_records.ObjectDelta(key=b"b95", state=b"b96", context=_CONTEXT)
_FENCE = schema_registry.SchemaFence(version=70, parts=(SchemaPart(71, "s72"),), indexes=(("s73", "s74"),))
_RETIREMENT = schema_registry.Retirement(node=73, parts=(SchemaPart(74, "s75"),), timeout_ms=76)
_PROBLEM = objects_messages.Problem("s80", "s81", "s82")
_VIEW = eventual_views.View(voters={71: "s72"}, learners={73: "s74"})
_VIEW_HISTORY = eventual_views.ViewHistory(start=75, end=76, settled=_VIEW, later=(_VIEW,))
_DIGEST = eventual_messages.Digest(key=b"b77", context=_CONTEXT, state=78)
_EVENTUAL_OPTIONS = eventual_requests.EventualOptions(
    replicas=eventual_requests.Replicas.QUORUM, required=(_SLOTS,), timeout_s=83.5
)
_EVENTUAL_RESULT = eventual_requests.EventualResult(value=b"b84", problem=_PROBLEM, observed=(_SLOTS,), revision=85)
_RANGE_SUMMARY = eventual_messages.RangeSummary(start=86, end=87, hash=88, contexts=[_SLOTS], handoff_id=89)

SAMPLES: tuple[msgspec.Struct, ...] = (
    membership.Configuration(version=1, voters={2: "s3"}, learners={4: "s5"}, old_voters={6: "s7"}),
    paxos_messages.AcceptedValue(entry=consensus_records.Entry(index=1, term=2, payload=b"b3"), ballot=4),
    paxos_messages.PreVote(ballot=1, commit_index=2),
    paxos_messages.PreVoteResponse(ballot=1, granted=True),
    paxos_messages.Prepare(ballot=1, first_index=2, transfer=True),
    paxos_messages.Promise(
        ballot=1,
        commit_index=2,
        first_index=3,
        last_index=4,
        complete=True,
        accepted=(
            paxos_messages.AcceptedValue(entry=consensus_records.Entry(index=5, term=6, payload=b"b7"), ballot=8),
        ),
    ),
    paxos_messages.Rejected(ballot=1, rejected_ballot=2),
    paxos_messages.Accept(
        ballot=1,
        sent_index=2,
        commit_index=3,
        round=4,
        entries=(consensus_records.Entry(index=5, term=6, payload=b"b7"),),
        timeout_extension_ms=8,
    ),
    paxos_messages.Accepted(ballot=1, round=2, first_index=3, last_index=4),
    paxos_messages.Missing(ballot=1, round=2, first_index=3),
    paxos_messages.Chosen(ballot=1, commit_index=2),
    paxos_messages.TimeoutNow(ballot=1),
    paxos_messages.ReadIndexRequest(ballot=1, read_nonce=2, read_id=3),
    paxos_messages.ReadIndexResponse(ballot=1, read_nonce=2, read_id=3, index=4),
    raft_messages.RequestVote(term=1, last_index=2, last_term=3, pre_vote=True, transfer=False),
    raft_messages.RequestVoteResponse(term=1, granted=True, pre_vote=False),
    raft_messages.AppendEntries(
        term=1,
        previous_index=2,
        previous_term=3,
        commit_index=4,
        round=5,
        entries=(consensus_records.Entry(index=6, term=7, payload=b"b8"),),
        timeout_extension_ms=9,
    ),
    raft_messages.AppendEntriesResponse(term=1, round=2, match_index=3),
    raft_messages.AppendEntriesRejection(term=1, round=2, rejected_index=3, hint_index=4, hint_term=5),
    raft_messages.Commit(term=1, commit_index=2),
    raft_messages.TimeoutNow(term=1),
    raft_messages.ReadIndexRequest(term=1, read_nonce=2, read_id=3),
    raft_messages.ReadIndexResponse(term=1, read_nonce=2, read_id=3, index=4),
    consensus_records.Entry(index=1, term=2, payload=b"b3"),
    single_decree_messages.Prepare(ballot=single_decree_messages.Ballot(round=1, node=2)),
    single_decree_messages.Promise(
        ballot=single_decree_messages.Ballot(round=1, node=2),
        accepted=single_decree_messages.Proposal(ballot=single_decree_messages.Ballot(round=3, node=4), value=b"b5"),
    ),
    single_decree_messages.Accept(ballot=single_decree_messages.Ballot(round=1, node=2), value=b"b3"),
    single_decree_messages.Accepted(ballot=single_decree_messages.Ballot(round=1, node=2), value=b"b3"),
    single_decree_messages.Rejected(
        ballot=single_decree_messages.Ballot(round=1, node=2), promised=single_decree_messages.Ballot(round=3, node=4)
    ),
    zab_messages.Vote(current_epoch=1, term=2, index=3, node=4, deprioritized=True),
    zab_messages.Notification(
        epoch=1,
        round=2,
        vote=zab_messages.Vote(current_epoch=3, term=4, index=5, node=6, deprioritized=True),
        looking=False,
    ),
    zab_messages.Leading(epoch=1),
    zab_messages.FollowerInfo(epoch=1, promised_to=2),
    zab_messages.NewEpoch(epoch=1, established=True),
    zab_messages.AckEpoch(epoch=1, current_epoch=2, term=3, index=4),
    zab_messages.Truncate(epoch=1, round=2, previous_index=3, previous_term=4),
    zab_messages.Diff(
        epoch=1,
        round=2,
        previous_index=3,
        previous_term=4,
        entries=(consensus_records.Entry(index=5, term=6, payload=b"b7"),),
    ),
    zab_messages.NewLeader(
        epoch=1,
        round=2,
        previous_index=3,
        previous_term=4,
        entries=(consensus_records.Entry(index=5, term=6, payload=b"b7"),),
    ),
    zab_messages.Propose(
        epoch=1,
        round=2,
        previous_index=3,
        previous_term=4,
        commit_index=5,
        entries=(consensus_records.Entry(index=6, term=7, payload=b"b8"),),
    ),
    zab_messages.Ping(epoch=1, round=2, previous_index=3, previous_term=4, commit_index=5, timeout_extension_ms=6),
    zab_messages.UpToDate(epoch=1, commit_index=2),
    zab_messages.Commit(epoch=1, commit_index=2),
    zab_messages.Ack(epoch=1, round=2, index=3),
    zab_messages.AckLeader(epoch=1, round=2, index=3),
    zab_messages.OutOfSync(epoch=1, round=2, rejected_index=3, hint_index=4, hint_term=5),
    zab_messages.TransferRequest(epoch=1),
    zab_messages.TakeOver(epoch=1),
    zab_messages.ReadIndexRequest(epoch=1, read_nonce=2, read_id=3),
    zab_messages.ReadIndexResponse(epoch=1, read_nonce=2, read_id=3, index=4),
    handshake_messages._FrameType(type="s1"),
    handshake._HelloPreamble(wire_version=1, release="s2"),
    handshake_messages.Hello(
        wire_version=1,
        release="s2",
        cluster="s3",
        cluster_id="s4",
        protocol="s5",
        node=6,
        incarnation="s7",
        to_node=8,
        purpose=handshake_messages.ConnectionPurpose.MESSAGES,
        admin="s9",
        address="s10",
        founders={11: "s12"},
        joining=True,
        configured_founders=[13],
        services=("s14",),
        formats=(15, 16),
        is_replacement=False,
        format=17,
        credentials=("s18",),
    ),
    handshake_messages.HelloAck(
        release="s1",
        cluster_id="s2",
        node=3,
        incarnation="s4",
        admin="s5",
        address="s6",
        founders={7: "s8"},
        joining=True,
        configured_founders=[9],
        formats=(10, 11),
        format=12,
        credentials=("s13",),
    ),
    handshake_messages.HelloReject(reason="s1", code=handshake_messages.RejectionCode.INCOMPATIBLE, cluster_id="s2"),
    handshake_messages.NodeInfo(
        wire_version=1,
        release="s2",
        cluster="s3",
        cluster_id="s4",
        protocol="s5",
        node=6,
        incarnation="s7",
        address="s8",
        services=("s9",),
    ),
    shared_secret_auth.AuthRequest(to_node=1, nonce=b"b2", proof=b"b3"),
    shared_secret_auth.AuthChallenge(nonce=b"b1", proof=b"b2"),
    shared_secret_auth.AuthResponse(proof=b"b1", hello=b"b2"),
    snapshot_transfer.SnapshotOffer(
        group=1, term=2, index=3, index_term=4, size_bytes=5, service="s6", replica_ids=(7, 8)
    ),
    snapshot_transfer.SnapshotChunk(offset=1, data=b"b2"),
    snapshot_transfer.SnapshotAck(error_message="s1", is_corrupt=True),
    snapshot_header.SnapshotHeader(
        time_ms=1, configuration=b"b2", format=3, marks=(snapshot_header.LogMark(4, 5, None),)
    ),
    snapshot_header.LogMark(index=1, term=2, checksum=3),
    replication_messages.Batch(origin=1, boot_id=2, sequence=3, commands=[b"b4"]),
    replication_messages.Payload(
        time_ms=1, batches=[replication_messages.Batch(origin=2, boot_id=3, sequence=4, commands=[b"b5"])], format=6
    ),
    replication_messages.Forward(
        term=1, batch=replication_messages.Batch(origin=2, boot_id=3, sequence=4, commands=[b"b5"]), format=6
    ),
    replication_messages.ForwardRejected(boot_id=1, sequence=2, disk_full=True),
    replication_messages.ServiceMessage(content=b"b1"),
    replication_messages.DiskStatus(write_bytes=1, cleanup_bytes=2, lacks_descriptors=True),
    replication_messages.SnapshotRequest(commit_index=7, max_bytes=4096),
    replication_messages.PauseForwarding(term=1),
    replication_messages.ForwardingPaused(term=1),
    replication_messages.ResumeForwarding(term=1),
    replication_messages.ChecksumRequest(index=1, part=b"b2", format=3),
    replication_messages.Checksum(index=1, part_name_crc=2, value=3),
    replication_messages.AppliedIndexes(
        applied={1: 2},
        checksum_requests={3: replication_messages.ChecksumRequest(index=4, part=b"b5", format=6)},
        checksums={7: replication_messages.Checksum(index=8, part_name_crc=9, value=10)},
        membership_version=11,
        format=12,
        quotas={"s13": replication_messages.QuotaReport(limit_bytes=14, used_bytes=15)},
        leaders={15: 16},
        is_lagging=True,
    ),
    replication_messages.QuotaReport(limit_bytes=1, used_bytes=2),
    replication_messages.BootstrapPeers(incarnations={1: "s2"}),
    replication_messages.Stopping(),
    replication_messages.StatusRequest(after_ms=1, wants_samples=True),
    replication_messages.StatusResponse(
        status=b"b1",
        events=[
            event_log.ClusterEvent(
                at_ms=2, kind="s3", service="s4", node=5, term=6, previous_leader=7, reason="s8", duration_ms=9
            )
        ],
        samples=b"b10",
    ),
    replication_messages.TransferRequest(target=1),
    replication_messages.ShardReport(terms={1: 2}, is_full=True, can_lead=False),
    replication_messages.BalanceLeader(group=1, term=2, target=3),
    replication_messages.Fitness((1,), (3,), 1, ("etcd",), 2, True),
    replication_messages.NodeHeartbeat(
        True,
        False,
        replication_messages.Fitness((1,), (3,), 1, ("etcd",), 2, True),
        {2: replication_messages.Fitness()},
        True,
    ),
    replication_messages.Sleep(term=1, index=2),
    replication_messages.WakeUp(),
    replication_messages.LogSummary(
        term=1, commit_index=2, last_index=3, marks=(snapshot_header.LogMark(4, 5, 6),), conflict=("s7", 8)
    ),
    replication_messages.BackupRequest(cut_id=1, group=2, step=replication_messages.BackupStep.READ, offset=3),
    replication_messages.BackupResponse(
        request=replication_messages.BackupRequest(cut_id=1, group=2, step=replication_messages.BackupStep.DESCRIBE),
        problem="s3",
        should_retry=True,
        data=b"b4",
    ),
    replication_messages.ServiceQuery(query_id=1, check="s2"),
    replication_messages.LedShard(group=1, term=2, stats={"s3": 4}),
    replication_messages.ServiceReport(
        query_id=1,
        addresses={"s2": "s3"},
        groups={"s4": 5},
        serving=[6],
        problems={"s7": "s8"},
        led_shards=(replication_messages.LedShard(group=9, term=10, stats={"s11": 12}),),
        eventual=replication_messages.EventualReport(lag_ms=13, divergent_slots=14, handoff_slots=15, shard_count=16),
    ),
    replication_messages.EventualReport(lag_ms=1, divergent_slots=2, handoff_slots=3, shard_count=4),
    replication_messages.ReplicaEnvelope(sender_replica=1, recipient_replica=2, content=b"b3"),
    event_log.LoadSample(at_ms=1, requests={"s2": 3}, syncs=4, sync_s=5.5),
    stored_state.StoredObject(schema=4, version=1, fields=msgspec.Raw(bytes([2])), shared=[3]),
    objects_messages.ObjectName(type_name="s1", key="s2"),
    objects_messages.Problem(code="s1", name="s2", message="s3", details=b"b4"),
    objects_messages.TaskSpec(
        due_ms=1,
        url="s2",
        body=b"b3",
        headers=(("s4", "s5"),),
        name="s6",
        origin=objects_messages.ObjectName(type_name="s7", key="s8"),
        is_timer=True,
    ),
    objects_messages.TraceContext(traceparent="s1", tracestate="s2", depth=3),
    objects_messages.Call(method="s1", arguments=b"b2", request_id="s3", task_name="s4", caller="s5"),
    objects_messages.TransactionCall(arguments=b"b1", request_id="s2", caller="s3"),
    objects_messages.Deletion(request_id="s1", caller="s2"),
    objects_messages.ReadFields(),
    objects_messages.ReadIndexEntries(),
    objects_messages.Repair(arguments=b"b1"),
    objects_messages.CallBatch(
        work_id=1,
        target=objects_messages.ObjectName(type_name="s2", key="s3"),
        revision=4,
        state=b"b5",
        calls=(objects_messages.Call(method="s6", arguments=b"b7", request_id="s8", task_name="s9"),),
        cache_tag=10,
    ),
    objects_messages.CallResult(
        value=b"b1",
        problem=objects_messages.Problem(code="s2", name="s3", message="s4", details=b"b5"),
        has_changed=True,
        tasks=(
            objects_messages.TaskSpec(
                due_ms=6,
                url="s7",
                body=b"b8",
                headers=(("s9", "s10"),),
                name="s11",
                origin=objects_messages.ObjectName(type_name="s12", key="s13"),
                is_timer=False,
            ),
        ),
    ),
    objects_messages.BatchResult(
        work_id=1,
        results=(
            objects_messages.CallResult(
                value=b"b2",
                problem=objects_messages.Problem(code="s3", name="s4", message="s5", details=b"b6"),
                has_changed=True,
                tasks=(
                    objects_messages.TaskSpec(
                        due_ms=7,
                        url="s8",
                        body=b"b9",
                        headers=(("s10", "s11"),),
                        name="s12",
                        origin=objects_messages.ObjectName(type_name="s13", key="s14"),
                        is_timer=False,
                    ),
                ),
            ),
        ),
        state=b"b15",
        needs_state=True,
        problem=objects_messages.Problem(code="s16", name="s17", message="s18", details=b"b19"),
        duration_s=20.5,
        cache_tag=21,
    ),
    objects_messages.ReadObject(work_id=1, target=objects_messages.ObjectName(type_name="s2", key="s3")),
    objects_messages.ObjectState(
        work_id=1, target=objects_messages.ObjectName(type_name="s2", key="s3"), revision=4, state=b"b5"
    ),
    objects_messages.RunTransaction(
        work_id=1,
        transaction="s2",
        arguments=b"b3",
        request_id="s4",
        prefetched=(
            objects_messages.ObjectState(
                work_id=5, target=objects_messages.ObjectName(type_name="s6", key="s7"), revision=8, state=b"b9"
            ),
        ),
    ),
    objects_messages.ObjectWrite(
        target=objects_messages.ObjectName(type_name="s1", key="s2"), state=b"b3", was_deleted=True
    ),
    objects_messages.TransactionResult(
        work_id=1,
        value=b"b2",
        problem=objects_messages.Problem(code="s3", name="s4", message="s5", details=b"b6"),
        writes=(
            objects_messages.ObjectWrite(
                target=objects_messages.ObjectName(type_name="s7", key="s8"), state=b"b9", was_deleted=True
            ),
        ),
        tasks=(
            objects_messages.TaskSpec(
                due_ms=10,
                url="s11",
                body=b"b12",
                headers=(("s13", "s14"),),
                name="s15",
                origin=objects_messages.ObjectName(type_name="s16", key="s17"),
                is_timer=False,
            ),
        ),
        unused_prefetches=(objects_messages.ObjectName(type_name="s18", key="s19"),),
        needs_revision=True,
    ),
    objects_messages.CancelWork(work_id=1),
    objects_messages.OutboundRequest(work_id=1, url="s2", body=b"b3", headers=(("s4", "s5"),)),
    BatchedRequest("POST", "s1", "s2", "s3", "s4"),
    BatchedResponse(1, 2, (("s3", "s4"),), msgspec.Raw(b"5")),
    objects_messages.RunActivity(1, "s2", b"b3", 4, "s5", 6, 7.5, True),
    objects_messages.ActivityResult(work_id=1, value=b"b2", outcome_unknown=True),
    objects_messages.ActivityOptions(attempts=1, timeout_s=2.5, concurrency=3, backoff=Backoff(4, 5, jitter=False)),
    objects_messages.JobSchedule("s1", "s2", "s3", "s4", "s5", b"b6", True),
    objects_messages.Callback(path="s1", parameter="s2", schema=3, arguments=b"b4", is_secret=True),
    objects_messages.Catalogue(
        digest="s1", type_names=("s2",), transactions=("s3",), openapi=b"b4", disabled=(("s5", "s6"),)
    ),
    crdt_context.CausalContext(bounds={"s1": (2, 3)}),
    crdt_entries.Element(path=("s1", 2), value="s3"),
    crdt_entries.Assignment(path=("s1",), value=b"b2", timestamp=3),
    crdt_entries.Sibling(path=("s1",), value=2),
    crdt_entries.Tally(path=("s1",), added=2, subtracted=3, reset_added=4, reset_subtracted=5),
    crdt_replica.State(
        _entries={("s1", 2): crdt_entries.Element(path=("s3",), value=4)},
        _context=crdt_context.CausalContext(bounds={"s5": (6, 7)}),
    ),
    objects_eventual.Changes(entries={("s1", 2): crdt_entries.Element(path=("s3",), value=4)}, removed=[("s5", 6)]),
    _SLOTS,
    _DELTA,
    _EVENTUAL_OPTIONS,
    _EVENTUAL_RESULT,
    _RANGE_SUMMARY,
    eventual_requests.EventualPage(keys=("s1",), has_more=True, problem=_PROBLEM, observed=(_SLOTS,)),
    eventual_records.Update(objects=(_DELTA,), contexts=(_SLOTS,)),
    eventual_records.DropSlots(start=1, end=2),
    eventual_records.SetIdentity(replica_id="s1", last_dot=2, sealed=((3, 4),)),
    eventual_records.LoadRows(rows=[(b"b1", b"b2")], extra_contexts={b"b3": _CONTEXT}, reset_keys=[b"b4"]),
    eventual_messages.Push(records=[b"b1"]),
    _VIEW,
    _VIEW_HISTORY,
    _DIGEST,
    eventual_records.SetViews(histories=[_VIEW_HISTORY]),
    eventual_records.Patch(key=b"b1", changed=b"b2", removed=[("s3", 4)], context=_CONTEXT),
    eventual_messages.WriteReplica(digest=_DIGEST, timeout_s=1.5),
    eventual_messages.FetchBuckets(key=b"b1", hashes=[2]),
    eventual_messages.FetchedBuckets(buckets={1: b"b2"}, context=_CONTEXT),
    eventual_messages.ConfirmResets(objects=[(b"b1", b"b2", (3,))]),
    eventual_messages.ConfirmedResets(dots=[("s1", 2)], members={3: "s4"}),
    eventual_messages.ListViews(ranges=[(1, 2)]),
    eventual_messages.ViewList(histories=[_VIEW_HISTORY]),
    eventual_messages.Logged(view=_VIEW),
    eventual_messages.ReadReplica(key=b"b1"),
    eventual_messages.ReplicaState(digest=_DIGEST, view=_VIEW, peers=(1,)),
    eventual_messages.Forward(
        target=objects_messages.ObjectName("s1", "s2"),
        call=objects_messages.Call("s3", b"b4", "s5"),
        options=_EVENTUAL_OPTIONS,
    ),
    eventual_messages.Forwarded(result=_EVENTUAL_RESULT),
    eventual_messages.ListKeys(type_name="s1", after_key="s2", limit=3),
    eventual_messages.KeyList(keys=["s1"], contexts=[_SLOTS], held=[(2, 3, _VIEW)], peers=(1,)),
    eventual_messages.Summaries(ranges=[_RANGE_SUMMARY]),
    eventual_messages.HandedOff(handoff_id=1),
    eventual_messages.DescribeSpans(start=1, end=2, spans=[(3, 4)]),
    eventual_messages.SpanDescriptions(contexts=[_SLOTS], spans=[[1], {b"b2": 3}]),
    eventual_messages.FetchObjects(keys=[b"b1"]),
    eventual_messages.FetchedObjects(objects=[_DELTA]),
    eventual_messages.Envelope(body=eventual_messages.Logged(view=_VIEW), call_id=1, is_response=True),
    objects_messages.SetSchemas(schemas=("s1",), retired=((2, "s3"),)),
    SchemaPart(number=1, name="s2"),
    _TYPE,
    _FIELD,
    _RECORD,
    _LAYOUT,
    objects_schema.StateSchema(layout=_LAYOUT, version=2, has_upgrade=True, base_versions={"s3": 4}),
    objects_schema.Schema(
        digest="s1",
        classes={"s2": objects_schema.StateSchema(layout=_LAYOUT, version=4)},
        functions={"s5": layout.Layout("s6", {})},
        results={"s7": layout.Layout("s11", {})},
        transactions=("s8",),
        example=("s9", "s10"),
    ),
    cluster_commands.Member(
        node=1,
        address="s2",
        admin="s3",
        incarnation="s4",
        voter=True,
        auto_promote=False,
        replaces=5,
        voter_since_version=6,
        name="s7",
        client_addresses=(("s8", "s9"),),
    ),
    cluster_commands.FormCluster(
        cluster_id="s1",
        members=[
            cluster_commands.Member(
                node=2,
                address="s3",
                admin="s4",
                incarnation="s5",
                voter=True,
                auto_promote=False,
                replaces=6,
                voter_since_version=7,
                name="s8",
                client_addresses=(("s9", "s10"),),
            )
        ],
        records=[],
    ),
    cluster_commands.JoinDataNode(node=1, incarnation="s2", address="s3", admin="s4"),
    cluster_commands.Add(expected_version=1, node=2, address="s3", replaces=4, auto_promote=True),
    cluster_commands.Promote(expected_version=1, node=2),
    cluster_commands.Remove(expected_version=1, node=2),
    cluster_commands.Swap(expected_version=1, node=2),
    cluster_commands.BindIncarnation(node=1, incarnation="s2", address="s3", admin="s4", previous_incarnation="s5"),
    cluster_commands.Resync(node=1, incarnation="s2", address="s3", admin="s4", previous_incarnation="s5"),
    cluster_commands.UpdateAddresses(
        node=1, incarnation="s2", address="s3", admin="s4", name="s5", client_addresses=(("s6", "s7"),)
    ),
    cluster_commands.VersionReached(group=1, version=2, replica_set_version=3),
    cluster_commands.CreateGroup(service="s1", protocol="s2", nodes=(3,), is_exclusive=False),
    cluster_commands.DropGroup(group=1),
    cluster_commands.IncrementVersion(expected_version=1),
    cluster_commands.SetReplicas(group=1, nodes=(2,)),
    directory.ReplicaSet(nodes=(1,), replica_ids={2: 3}, version=4, reached_version=5),
    directory.GroupRecord(group=1, service="s2", protocol="s3", replica_set=directory.ReplicaSet((4,), {5: 6})),
    directory.GroupDirectory(version=1, next_group=2, groups={}),
    cluster_commands.NodeLabels(host="s1", zone="s2"),
    session_token.SessionToken(version=1, indexes=((2, 3),), era=4),
    group_metadata.SavedRecord(group=1, service="s2", protocol="s3", shard=4),
    topology.Topology(
        directory_version=1,
        service="s2",
        shard_map=shard_map.ShardMap({3: 4}),
        replicas={5: (6,)},
        next_shard=7,
        lost_incarnations={"s8": 9},
        incoming={8: (9,)},
    ),
    directory.Epoch(first_replica_id=1, source=2, first_index=3, term=4, map_version=5),
    cluster_commands.FenceNodes(incarnations={1: "s2"}, revision_bump=3),
    cluster_commands.StartEpoch(membership_version=1, replica_set_version=2, shard=3, source=4, first_index=5, term=6),
    cluster_commands.FinishRecovery(map_version=1, move=shard_map.SlotMove(2, 3, 4, 5, 6), lost_slots=((7, 8),)),
    sharding.ShardRecovery(1, nodes=(2,), revision_bump=3, shards=(4,), lost_slots=((5, 6),), is_finished=True),
    replication_messages.ReplicaReport(
        1,
        "s2",
        membership.Configuration(3, {4: "s5"}),
        True,
        6,
        7,
        8,
        9,
        10,
        replication_messages.LogSummary(6, 7, 9, (), None),
        True,
    ),
    objects_commands.Reconcile(version=1, slots=((2, 3),), map_version=4, min_revision=5, era=6),
    objects_ownership.RecoveryState(1, 2, 3, ((4, 5),), shard_map.SlotMove(6, 7, 8, 9, 10), ((11, 12),), 13, 14),
    routing_messages.PollWrites(7),
    routing_messages.PolledWrites(9, (b"order\0a",)),
    routing_messages.ReconcileSlots(objects_commands.Reconcile(1)),
    routing_messages.ReconcileOutcome(
        slots=((1, 2),), ownership_version=3, lost_slots=((4, 5),), in_doubt_count=6, first_index=7
    ),
    shard_map.SlotRange(start=1, end=2, shard=3),
    shard_map.SlotMove(version=1, source=2, target=3, start=4, end=5),
    shard_map.ShardMap(groups={1: 2}, version=3, ranges=(shard_map.SlotRange(4, 5, 6),), target=(), is_cancelled=True),
    cluster_commands.StartReshard(
        map_version=1, directory_version=2, service="s3", shard_count=4, replica_count=5, placements={6: (7,)}
    ),
    cluster_commands.CancelReshard(),
    cluster_commands.FinishSlotMove(move=shard_map.SlotMove(1, 2, 3, 4, 5)),
    cluster_commands.PlaceShard(directory_version=1, shard=2, nodes=(3,), is_pinned=True),
    cluster_commands.Drain(node=1, is_draining=False),
    cluster_commands.Rebalance(),
    cluster_commands.MarkBalanced(sharding_version=1, nodes=(2,)),
    cluster_commands.SetLabels(node=1, incarnation="s2", labels=cluster_commands.NodeLabels("s3", "s4")),
    cluster_commands.SetLeaderZone(zone="s1"),
    cluster_commands.ChangeSchemas(group=1, registry_version=2, change=schema_registry.SetRetirement(None)),
    schema_registry.RunSchema(node=1, release="s2", record=schema_registry.SchemaRecord("s3", "s4", "s5"), stranded=()),
    schema_registry.ConfirmAccess(),
    routing_messages.ChangedFunctions(schema_count=1, names=("s2",)),
    schema_registry.SetRetirement(retirement=_RETIREMENT),
    schema_registry.SchemaRecord(digest="s1", json="s2", release="s3"),
    schema_registry.SchemaRegistry(
        version=1,
        group=2,
        records=(schema_registry.SchemaRecord("s3", "s4", "s5"),),
        members={5: 6},
        releases={"s9": 10},
        retired=(SchemaPart(7, "s8"),),
        retirement=_RETIREMENT,
    ),
    _RETIREMENT,
    _FENCE,
    group_metadata.SavedDirectory(version=1, topology=None, schemas=schema_registry.SchemaRegistry(2)),
    objects_commands.SetFence(fence=_FENCE),
    routing_messages.ScanParts(parts=(SchemaPart(1, "s2"),), fence=_FENCE),
    routing_messages.ScannedParts(parts=(SchemaPart(1, "s2"),), slots=((3, 4),)),
    sharding.ShardingState(
        version=1,
        labels={2: cluster_commands.NodeLabels("s3", "s4")},
        shard_map=shard_map.ShardMap({5: 6}),
        next_shard=7,
        reshard_slot_count=8,
        replica_count=9,
        leader_zone="s10",
        draining=(11,),
        balanced=(12,),
        pinned=(13,),
        revision_floor=14,
    ),
    cluster_commands.Recover(
        cluster_id="s1",
        member=cluster_commands.Member(
            node=2,
            address="s3",
            admin="s4",
            incarnation="s5",
            voter=True,
            auto_promote=False,
            replaces=6,
            voter_since_version=7,
            name="s8",
            client_addresses=(("s9", "s10"),),
        ),
        founding_records=[],
        version=12,
        revision_floor=13,
    ),
    cluster_store._MembershipState(
        format=1,
        cluster_id="s2",
        version=3,
        members=[
            cluster_commands.Member(
                node=4,
                address="s5",
                admin="s6",
                incarnation="s7",
                voter=True,
                auto_promote=False,
                replaces=8,
                voter_since_version=9,
                name="s10",
                client_addresses=(("s11", "s12"),),
            )
        ],
        leaving=[
            cluster_commands.Member(
                node=13,
                address="s14",
                admin="s15",
                incarnation="s16",
                voter=True,
                auto_promote=False,
                replaces=17,
                voter_since_version=18,
                name="s19",
                client_addresses=(("s20", "s21"),),
            )
        ],
        removed={"s22": 23},
        group_versions={24: 25},
        directory=directory.GroupDirectory(4),
        sharding=sharding.ShardingState(5),
        schemas=schema_registry.SchemaRegistry(6),
    ),
    cluster_store._StateWithCredentials(
        format=1,
        cluster_id="s2",
        version=3,
        members=[],
        leaving=[],
        removed={"s4": 5},
        group_versions={6: 7},
        directory=directory.GroupDirectory(8),
        sharding=sharding.ShardingState(9),
        schemas=schema_registry.SchemaRegistry(10),
        credentials=credentials.CredentialState(("s11",)),
    ),
    credentials.CredentialState(required=("s1",), reports={2: cluster_commands.CredentialReport(("s3",))}),
    cluster_commands.CredentialReport(
        required=("s1",), optional=("s2",), unchecked=("s3",), protected_services=("s4",)
    ),
    cluster_commands.ReportCredentials(node=1, incarnation="s2", report=cluster_commands.CredentialReport(("s3",))),
    cluster_commands.RequireCredentials(names=("s1",)),
    auth_store.AuthState(enabled=True, revision=1, enabled_revision=2),
    auth_records.Permission(kind=1, key=b"b2", range_end=b"b3"),
    auth_records.Role(name="s1", permissions=(auth_records.Permission(kind=2, key=b"b3", range_end=b"b4"),)),
    auth_records.User(name="s1", has_password=True, password=b"b2", roles=("s3",)),
    etcd_snapshot.SnapshotHeader(
        format_version=1,
        revision=2,
        compacted_revision=3,
        time_ms=4,
        lease_epoch=5,
        size_bytes=6,
        lease_count=7,
        version_count=8,
        compactor_revision=9,
        compactor_kept_count=10,
        auth_state=auth_store.AuthState(enabled=True, revision=11, enabled_revision=12),
        auth_record_count=13,
        alarms=((14, 15),),
    ),
    etcd_snapshot.LeaseChunk(leases=[(1, 2, 3)]),
    etcd_snapshot.VersionChunk(
        versions=[
            etcd_key_value.KeyVersion(key=b"b1", value=b"b2", create_revision=3, mod_revision=4, version=5, lease=6)
        ]
    ),
    etcd_snapshot.AuthChunk(
        users=[auth_records.User(name="s1", has_password=True, password=b"b2", roles=("s3",))],
        roles=[
            auth_records.Role(name="s4", permissions=(auth_records.Permission(kind=5, key=b"b6", range_end=b"b7"),))
        ],
    ),
    etcd_key_value.KeyVersion(key=b"b1", value=b"b2", create_revision=3, mod_revision=4, version=5, lease=6),
    objects_commands.CachedResult(
        value=b"b1",
        problem=objects_messages.Problem(code="s2", name="s3", message="s4", details=b"b5"),
        fingerprint=6,
        nonce=7,
    ),
    objects_commands.Task(
        spec=objects_messages.TaskSpec(
            due_ms=1,
            url="s2",
            body=b"b3",
            headers=(("s4", "s5"),),
            name="s6",
            origin=objects_messages.ObjectName(type_name="s7", key="s8"),
            is_timer=True,
        ),
        origin=b"b9",
        attempts=10,
    ),
    objects_commands.Commit(
        reads=((b"b1", 2),),
        writes=((b"b3", b"b4"),),
        results=((b"b5", b"b6"),),
        tasks=(
            objects_commands.Task(
                spec=objects_messages.TaskSpec(
                    due_ms=7,
                    url="s8",
                    body=b"b9",
                    headers=(("s10", "s11"),),
                    name="s12",
                    origin=objects_messages.ObjectName(type_name="s13", key="s14"),
                    is_timer=True,
                ),
                origin=b"b15",
                attempts=16,
            ),
        ),
        completed_tasks=("s17",),
        deleted=(b"b18",),
    ),
    objects_commands.Postpone(task_id="s1", due_ms=2),
    objects_commands.StartAttempt(task_id="s1", revision=2, attempt_id=3, slot=5, is_renewal=True),
    objects_commands.AttemptFailure(error="s1", time_ms=2, is_permanent=True),
    objects_commands.StoredTask(
        objects_messages.TaskSpec(due_ms=1, url="s2", body=b"b3"), failure=objects_commands.AttemptFailure("s4", 5)
    ),
    objects_commands.RetryTask(task_id="s1"),
    objects_commands.CancelTask(task_id="s1"),
    routing_messages.ScanTasks(start=b"b1", end=b"b2", limit=3, state="failed", options=ObjectReadOptions()),
    routing_messages.ScannedTasks(tasks={}, last_key=b"b1", slots=((2, 3),)),
    objects_commands.Sweep(expire_before_ms=1, time_ms=2, horizon_ms=3),
    objects_commands.EnableOutbound(),
    objects_commands.Attempt(id=b"b1", primary_slot=2, deadline_ms=3),
    objects_commands.Prepare(
        attempt=objects_commands.Attempt(id=b"b1", primary_slot=2, deadline_ms=3),
        commit=objects_commands.Commit(reads=((b"b4", 5),), slot=6, participants=(7,), forbidden_by=("s8", "s9")),
    ),
    objects_commands.Resolve(attempt_id=b"b1", is_committed=True),
    objects_commands.Decide(attempt=objects_commands.Attempt(id=b"b1", primary_slot=2, deadline_ms=3)),
    objects_commands.Forget(attempt_ids=(b"b1",)),
    objects_commands.Drain(move=shard_map.SlotMove(1, 2, 3, 4, 5)),
    objects_commands.Release(move=shard_map.SlotMove(1, 2, 3, 4, 5)),
    objects_commands.SourceState(
        revision=1, clock_ms=2, evicted=((3, 4),), outbound_paused=True, fence=_FENCE, era=6, min_session_era=5
    ),
    objects_commands.Adopt(
        move=shard_map.SlotMove(1, 2, 3, 4, 5),
        objects=[(b"b6", 7, b"b8")],
        results=[(b"b9", 10, b"b11")],
        tasks=[(b"b12", 13, b"b14")],
        decisions=[(b"b15", 16, b"b17")],
        stored_ms={b"b18": 19},
    ),
    objects_commands.Purge(
        move=shard_map.SlotMove(1, 2, 3, 4, 5),
        objects=[b"b6"],
        results=[b"b7"],
        tasks=[b"b8"],
        decisions=[b"b9"],
        stored_ms={b"b10": 11},
        is_last=True,
    ),
    routing_messages.OfferSlots(move=shard_map.SlotMove(1, 2, 3, 4, 5), size_bytes=6),
    routing_messages.OfferOutcome(obstacle=shard_map.MoveObstacle.QUOTA),
    objects_two_phase.Decision(
        attempt=objects_commands.Attempt(id=b"b1", primary_slot=2, deadline_ms=3), is_committed=True, participants=(4,)
    ),
    objects_state.Aborted(reason=objects_state.AbortReason.WRONG_SHARD, key=b"b1", slot=2),
    routing_messages.ForwardRequest(
        call_id=1,
        target=objects_messages.ObjectName(type_name="s2", key="s3"),
        call=objects_messages.Call(method="s4", arguments=b"b5", request_id="s6", task_name="s7"),
        timeout_ms=8,
        attempt=9,
        is_retry=True,
    ),
    routing_messages.ForwardResponse(
        call_id=1,
        value=b"b2",
        problem=objects_messages.Problem(code="s3", name="s4", message="s5", details=b"b6"),
        token=7,
        attempt=8,
    ),
    routing_messages.HandOver(session_id=1, step=2, work=None),
    routing_messages.HandOverResponse(session_id=1, step=2, output=None, is_running=True),
    routing_messages.DueActivity(b"b1", 2, objects_commands.StoredTask(objects_messages.TaskSpec(3, "s4", b"b5"))),
    routing_messages.FindLeader(shard=1),
    routing_messages.FindShard(shard=1, map_version=2),
    routing_messages.ShardLocation(shard=1, replicas=(2, 3), shard_map=None),
    routing_messages.LeaderStatus(shard=1, leader=2, term=3),
    routing_messages.ReadObjects(
        targets=(objects_messages.ObjectName(type_name="s1", key="s2"),), yields_to_locks=True, lock_id=3
    ),
    routing_messages.ObjectRows(rows={b"b1": (2, b"b3"), b"b4": None}, refusal=None),
    routing_messages.ReleaseObjects(lock_id=1),
    routing_messages.ValidateReads(reads=((b"b1", 2),)),
    routing_messages.PreparePart(
        prepare=objects_commands.Prepare(objects_commands.Attempt(b"b1", 2, 3), objects_commands.Commit(())),
        lock_id=4,
        purpose=Purpose.UPDATE,
    ),
    routing_messages.Vote(refusal=None, is_over_quota=True, is_disk_full=True),
    routing_messages.ResolveAttempts(outcomes=(objects_commands.Resolve(b"b1", True),)),
    routing_messages.AskOutcome(attempt=objects_commands.Attempt(b"b1", 2, 3)),
    routing_messages.RunTask(
        target=objects_messages.ObjectName(type_name="s1", key="s2"),
        call=objects_messages.Call(method="s3", arguments=b"b4"),
        claim=(),
        primary_slot=5,
        deadline_ms=6,
    ),
    routing_messages.FindTask(
        task=objects_commands.Task(
            objects_messages.TaskSpec(due_ms=1, url="s2", body=b"b3"), slot=4, role=objects_commands.TaskRole.MARKED
        )
    ),
    routing_messages.TaskOutcome(status=routing_messages.TaskStatus.ABSENT, problem=None, attempt_id=b"b1"),
    routing_messages.SubmitCommand(command=b"b1", rows=2, obeys_quota=True),
    routing_messages.CommandOutcome(result=1, rejection=RejectReason.DISK_FULL, index=2, version=3),
    routing_messages.ShardRequest(call_id=1, shard=2, body=routing_messages.SubmitCommand(b"b3")),
    routing_messages.ShardResponse(call_id=1, body=None, was_refused=True),
    routing_messages.ReadCall(
        target=objects_messages.ObjectName(type_name="s1", key="s2"),
        call=objects_messages.Call(method="s3", arguments=b"b4"),
        options=ObjectReadOptions(),
        timeout_ms=5,
    ),
    routing_messages.ReadOutcome(result=None),
    routing_messages.ScanKeys(start=b"b1", end=b"b2", limit=3, options=ObjectReadOptions(), query=Query("s4")),
    Query(type_name="s1", conditions=(Condition("s2"),), order=Condition("s3"), is_descending=True, key_prefix=b"b4"),
    Condition(index_id="s1", start=b"b2", end=b"b3"),
    routing_messages.ScannedKeys(sizes={b"b1": 2}, resume_key=b"b3", slots=((4, 5),), result=RequestResult()),
    RequestResult(value=b"b1", level=ConsistencyLevel.BOUNDED, age_ms=2, revision=3),
    ObjectReadOptions(level=ConsistencyLevel.BOUNDED, max_age_ms=1),
    objects_snapshot.SnapshotHeader(
        format_version=1,
        revision=2,
        time_ms=3,
        horizon_ms=4,
        row_counts=(5,),
        log_time_ms=6,
        evicted=((7, 8),),
        opaque_bytes=9,
        outbound_paused=True,
        outbound_resumed=False,
        clock_ms=10,
        shard=11,
        slots=(),
        ownership_version=12,
        released=None,
        recovery=objects_ownership.RecoveryState(),
        fence=_FENCE,
    ),
    objects_snapshot.RowChunk(rows=[(b"b1", 2, b"b3")], table=4),
    zookeeper_session.Session(session_id=1, timeout_ms=2, password=b"b3", owner=4, epoch=5),
    zookeeper_snapshot.HeaderChunk(
        format_version=1,
        zxid=2,
        time_ms=3,
        node_count=4,
        session_count=5,
        container_count=6,
        ttl_count=7,
    ),
    zookeeper_snapshot.SessionsChunk(
        sessions=[zookeeper_session.Session(session_id=1, timeout_ms=2, password=b"b3", owner=4, epoch=5)]
    ),
    zookeeper_snapshot.ContainersChunk(paths=[b"b1"]),
    zookeeper_snapshot.TtlsChunk(paths=[b"b1"], ttls_ms=[2]),
    zookeeper_snapshot.ZnodeColumns(names=[b"b1"], data_buffers=[b"b2"], stats=[b"b3"], acl_indexes=[4]),
    zookeeper_snapshot.ChildrenChunk(
        acl_table=[b"b1"],
        groups=[
            (
                b"b2",
                zookeeper_snapshot.ZnodeColumns(names=[b"b3"], data_buffers=[b"b4"], stats=[b"b5"], acl_indexes=[6]),
            )
        ],
    ),
    zookeeper_snapshot.PreimagesChunk(
        acl_table=[b"b1"],
        nodes=zookeeper_snapshot.ZnodeColumns(names=[b"b2"], data_buffers=[b"b3"], stats=[b"b4"], acl_indexes=[5]),
    ),
    plan.Injection(fault="s1", at_s=2.5, for_s=3.5, target="s4", amount=5.5),
    plan.Plan(
        seed=1,
        protocol="s2",
        service="s3",
        nodes=4,
        clients=5,
        operations_per_s=6.5,
        duration_s=7.5,
        faults=("s8",),
        injections=(plan.Injection(fault="s9", at_s=10.5, for_s=11.5, target="s12", amount=13.5),),
        client_numbers=(14,),
        max_operations=15,
    ),
    trace._TraceLine(
        number=1, time_s=2.5, place="s3", kind="s4", text="s5", lamport=6, vector={"s7": 8}, message=9, peer="s10"
    ),
    statemachine_store._SnapshotHeader(applied_count=1, now_ms=2, state_bytes=3, format=4),
    backup.BackupHeader(
        created_ms=1, quorate_version="s2", cluster="s3", cluster_id="s4", protocol="s5", members=b"b6"
    ),
    backup.BackupGroup(group=1, service="s2", index=3, term=4, size_bytes=5),
    backup._BackupTrailer(group_count=1, snapshot_bytes=2, file_bytes=3),
    metadata._IdentityRecord(
        format=1,
        cluster="s2",
        cluster_id="s3",
        node=4,
        incarnation="s5",
        founders={6: "s7"},
        discovered_founders={8: "s9"},
        addresses={10: "s11"},
        voters=[12],
        recovered_from="s13",
        exclusion="s15",
        protocol="s14",
    ),
    metadata._FormatHeader(format=1),
    atomic_rename.RenamePlan(
        purpose=atomic_rename.RenamePurpose.QUARANTINE,
        archive_dir="s1",
        reason="s2",
        to_archive=(("s3", "s4"),),
        to_install=(("s5", "s6"),),
    ),
    two_phase_commit_messages.TransactionId(coordinator="s1", number=2),
    two_phase_commit_messages.Prepare(
        transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2),
        participants=("s3",),
        finished_below=4,
        operation=b"b5",
    ),
    two_phase_commit_messages.Vote(
        transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2),
        yes=True,
        result=b"b3",
        reason="s4",
    ),
    two_phase_commit_messages.Decision(
        transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2), committed=True
    ),
    two_phase_commit_messages.Acknowledgement(
        transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2)
    ),
    two_phase_commit_messages.Inquiry(transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2)),
    two_phase_commit_messages.Outcome(
        transaction=two_phase_commit_messages.TransactionId(coordinator="s1", number=2),
        committed=True,
        results={"s3": b"b4"},
        reason="s5",
    ),
    two_phase_commit_records.IncarnationStarted(incarnation=1, preceding_records=2),
    two_phase_commit_records.Committed(incarnation=1, number=2, participants=("s3",)),
    two_phase_commit_records.Forgotten(incarnation=1, number=2),
    two_phase_commit_records.Prepared(
        incarnation=1,
        transaction=two_phase_commit_messages.TransactionId(coordinator="s2", number=3),
        participants=("s4",),
        finished_below=5,
        reads=("s6",),
        writes={"s7": b"b8"},
        result=b"b9",
    ),
    two_phase_commit_records.Resolved(
        incarnation=1, transaction=two_phase_commit_messages.TransactionId(coordinator="s2", number=3), committed=True
    ),
    two_phase_commit_table.Read(key="s1"),
    two_phase_commit_table.Create(key="s1", value=2),
    two_phase_commit_table.Add(key="s1", amount=2, at_least=3),
    two_phase_commit_table.Delete(key="s1"),
    *ACL_SAMPLES,
    *CATALOG_SAMPLES,
    *KV_SAMPLES,
    *SESSION_SAMPLES,
)

GOLDEN_STRUCTS = Path(__file__).parent / "golden" / "structs.txt"
"""The result of `encode_samples`, one sample per line."""


def encode_samples() -> list[str]:
    """Return the MessagePack encoding of each sample as a bytes literal, sorted."""
    return sorted(repr(msgspec.msgpack.encode(sample)) for sample in SAMPLES)
