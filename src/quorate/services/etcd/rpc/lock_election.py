"""Lock and Election: the recipes that etcd's servers do for their clients (v3lock, v3election).

Who wants a lock puts a key under its name, made of the lease: NAME/LEASE.  The key that was created first has the lock,
and the others wait for those before them.  An election is the same, with a value.  So these locks exclude those of
clients that do it themselves, as `etcdctl lock` does.

A client that goes away while it waits leaves its place.  Source: etcd 3.5's `client/v3/concurrency`.  One difference:
a campaign whose lease ended while it waited fails here; etcd says that it was won.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from quorate.net.grpc.api import Call, Method, StreamHandler
from quorate.net.grpc.status import Code
from quorate.services.etcd.pipeline.async_handlers import Client, Failed, answered_by
from quorate.services.etcd.rpc.local_client import InnerClient
from quorate.wire.etcd import etcd_pb2 as pb

RANGE: Final = "/etcdserverpb.KV/Range"
DELETE: Final = "/etcdserverpb.KV/DeleteRange"
TXN: Final = "/etcdserverpb.KV/Txn"
GRANT: Final = "/etcdserverpb.Lease/LeaseGrant"
TTL_S: Final = 60
"""Of the lease of whoever has none."""
SESSION_EXPIRED: Final = "mutex: session is expired"
NOT_LEADER: Final = "election: not leader"
NO_LEADER: Final = "election: no leader"
NO_LEADER_KEY: Final = '"leader" field must be provided'


class Claim(NamedTuple):
    """A place in the line under a name."""

    prefix: bytes
    key: bytes
    revision: int
    """That created the key."""


class Elections:
    """The methods of Lock and Election."""

    def __init__(self, methods: Mapping[str, Method]) -> None:
        """`methods` are those of KV, Watch and Lease."""
        self._inner = methods

    def methods(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        lock, election = "/v3lockpb.Lock/", "/v3electionpb.Election/"
        return {
            f"{lock}Lock": answered_by(pb.LockRequest, self._lock),
            f"{lock}Unlock": answered_by(pb.UnlockRequest, self._unlock),
            f"{election}Campaign": answered_by(pb.CampaignRequest, self._campaign),
            f"{election}Proclaim": answered_by(pb.ProclaimRequest, self._proclaim),
            f"{election}Leader": answered_by(pb.LeaderRequest, self._leader),
            f"{election}Observe": answered_by(pb.LeaderRequest, self._observe),
            f"{election}Resign": answered_by(pb.ResignRequest, self._resign),
        }

    # --- Lock --------------------------------------------------------------------------------

    async def _lock(self, client: Client, request: pb.LockRequest) -> pb.LockResponse:
        inner = InnerClient(self._inner, client.call)
        lease = await _lease(inner, request.lease)
        claim, _, header = await _claim(inner, request.name, lease, b"")
        try:
            header = await _wait_for_turn(inner, claim, header, SESSION_EXPIRED)
        except BaseException:
            inner.tell(DELETE, pb.DeleteRangeRequest(key=claim.key))
            raise
        return pb.LockResponse(header=header, key=claim.key)

    async def _unlock(self, client: Client, request: pb.UnlockRequest) -> pb.UnlockResponse:
        inner = InnerClient(self._inner, client.call)
        deleted = await inner.ask(DELETE, pb.DeleteRangeRequest(key=request.key), pb.DeleteRangeResponse)
        return pb.UnlockResponse(header=deleted.header)

    # --- Election ----------------------------------------------------------------------------

    async def _campaign(self, client: Client, request: pb.CampaignRequest) -> pb.CampaignResponse:
        inner = InnerClient(self._inner, client.call)
        lease = await _lease(inner, request.lease)
        claim, value, header = await _claim(inner, request.name, lease, request.value)
        try:
            if value != request.value:
                await _put(inner, claim.key, claim.revision, request.value, lease)
            await _wait_for_turn(inner, claim, header, NOT_LEADER)
        except BaseException:
            inner.tell(TXN, _resignation(claim.key, claim.revision))
            raise
        leader = pb.LeaderKey(name=request.name, key=claim.key, rev=claim.revision, lease=lease)
        return pb.CampaignResponse(header=header, leader=leader)

    async def _proclaim(self, client: Client, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
        if not request.HasField("leader"):
            raise Failed(Code.UNKNOWN, NO_LEADER_KEY)
        inner, leader = InnerClient(self._inner, client.call), request.leader
        lease = await _lease(inner, leader.lease)
        return pb.ProclaimResponse(header=await _put(inner, leader.key, leader.rev, request.value, lease))

    async def _resign(self, client: Client, request: pb.ResignRequest) -> pb.ResignResponse:
        """Whoever does not lead (any more) resigns as well, and changes nothing."""
        if not request.HasField("leader"):
            raise Failed(Code.UNKNOWN, NO_LEADER_KEY)
        inner, leader = InnerClient(self._inner, client.call), request.leader
        answer = await inner.ask(TXN, _resignation(leader.key, leader.rev), pb.TxnResponse)
        return pb.ResignResponse(header=answer.header)

    async def _leader(self, client: Client, request: pb.LeaderRequest) -> pb.LeaderResponse:
        inner = InnerClient(self._inner, client.call)
        answer = await inner.ask(RANGE, _first(_prefix(request.name)), pb.RangeResponse)
        if not answer.kvs:
            raise Failed(Code.UNKNOWN, NO_LEADER)
        return pb.LeaderResponse(header=answer.header, kv=answer.kvs[0])

    async def _observe(self, client: Client, request: pb.LeaderRequest) -> None:
        """Each value of each leader in turn, as long as the client listens and reads."""
        inner, prefix = InnerClient(self._inner, client.call), _prefix(request.name)
        while True:
            answer = await inner.ask(RANGE, _first(prefix), pb.RangeResponse)
            if answer.kvs:
                response = pb.LeaderResponse(header=answer.header, kv=answer.kvs[0])
            else:
                event = await _next_event(inner, prefix, _end(prefix), answer.header, pb.Event.PUT)
                if event is None:
                    continue
                response = pb.LeaderResponse(header=answer.header, kv=event.kv)
                response.header.revision = event.kv.mod_revision
            await client.send(response)
            await _follow(client, inner, response)


# --- inside ----------------------------------------------------------------------------------


async def _lease(inner: InnerClient, lease: int) -> int:
    """The client's own, or a new one that nobody keeps alive."""
    return lease or (await inner.ask(GRANT, pb.LeaseGrantRequest(TTL=TTL_S), pb.LeaseGrantResponse)).ID


async def _claim(inner: InnerClient, name: bytes, lease: int, value: bytes) -> tuple[Claim, bytes, pb.ResponseHeader]:
    """Take a place in the line; whoever has one under this lease keeps it, with the value that it has."""
    prefix = _prefix(name)
    key = b"%b%x" % (prefix, lease)
    request = pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=0)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))],
        failure=[pb.RequestOp(request_range=pb.RangeRequest(key=key))],
    )
    answer = await inner.ask(TXN, request, pb.TxnResponse)
    if answer.succeeded:
        return Claim(prefix, key, answer.header.revision), value, answer.header
    [present] = answer.responses[0].response_range.kvs
    return Claim(prefix, key, present.create_revision), present.value, answer.header


async def _wait_for_turn(
    inner: InnerClient, claim: Claim, header: pb.ResponseHeader, if_lost: str
) -> pb.ResponseHeader:
    """Until nobody is before this claim; the header of the state in which that was so.  Raises Failed."""
    before = pb.RangeRequest(
        key=claim.prefix,
        range_end=_end(claim.prefix),
        max_create_revision=claim.revision - 1,
        sort_target=pb.RangeRequest.CREATE,
        sort_order=pb.RangeRequest.DESCEND,
        limit=1,
    )
    # Both in one state: the claim must be there when nobody is before it.
    request = pb.TxnRequest(
        success=[pb.RequestOp(request_range=before), pb.RequestOp(request_range=pb.RangeRequest(key=claim.key))]
    )
    while True:
        answer = await inner.ask(TXN, request, pb.TxnResponse)
        last, own = (response.response_range.kvs for response in answer.responses)
        if not own or own[0].create_revision != claim.revision:
            raise Failed(Code.UNKNOWN, if_lost)
        if not last:
            return answer.header
        await _next_event(inner, last[0].key, b"", answer.header, pb.Event.DELETE)


async def _next_event(
    inner: InnerClient, key: bytes, range_end: bytes, header: pb.ResponseHeader, kind: pb.Event.EventType
) -> pb.Event | None:
    """The first of its kind behind the state of this header; None where a compaction took it."""
    watch = inner.watch(key, range_end, header.revision + 1)
    try:
        while (response := await watch.next()) is not None:
            for event in response.events:
                if event.type == kind:
                    return event
        return None
    finally:
        watch.close()


async def _follow(client: Client, inner: InnerClient, told: pb.LeaderResponse) -> None:
    """Send what the leader says until it leads no more, or a compaction took some of it."""
    watch = inner.watch(told.kv.key, b"", told.header.revision + 1)
    try:
        while (response := await watch.next()) is not None:
            for event in response.events:
                if event.type == pb.Event.DELETE:
                    return
                await client.send(pb.LeaderResponse(header=response.header, kv=event.kv))
    finally:
        watch.close()


async def _put(inner: InnerClient, key: bytes, revision: int, value: bytes, lease: int) -> pb.ResponseHeader:
    """Another value for a claim that is still there.  Raises Failed."""
    request = pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=revision)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))],
    )
    answer = await inner.ask(TXN, request, pb.TxnResponse)
    if not answer.succeeded:
        raise Failed(Code.UNKNOWN, NOT_LEADER)
    return answer.header


def _resignation(key: bytes, revision: int) -> pb.TxnRequest:
    return pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=revision)],
        success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))],
    )


def _first(prefix: bytes) -> pb.RangeRequest:
    """Who came first under a prefix."""
    return pb.RangeRequest(
        key=prefix,
        range_end=_end(prefix),
        sort_target=pb.RangeRequest.CREATE,
        sort_order=pb.RangeRequest.ASCEND,
        limit=1,
    )


def _prefix(name: bytes) -> bytes:
    return name + b"/"


def _end(prefix: bytes) -> bytes:
    """Behind all keys with a prefix that ends with a slash."""
    return prefix[:-1] + b"0"
