"""etcd's server-side Lock and Election services, which queue clients in FIFO order with one leased key each.

A client that wants a lock creates a key NAME/LEASE, called its claim. The oldest claim holds the lock, and every other
claim waits for the deletion of its predecessor. An election works the same way, but its claims have values. Client-side
locks such as `etcdctl lock` use the same keys, so the two kinds exclude each other.

If a client disconnects while it waits, its claim is deleted. All calls with one lease use the same key, so a retry can
overlap with the call that it replaces. The retry then takes the claim over, and the earlier call no longer deletes it.

Source: `client/v3/concurrency` in etcd 3.5. There are three differences. A call fails as soon as its claim is deleted,
whereas etcd's keeps waiting, and can even succeed (etcd issue 19597). A failed call never deletes the claim of a later
call (compare etcd issue 22082). And a waiter reads the local state, whereas etcd's needs a read index.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NamedTuple

from google.protobuf.message import Message

from quorate.common.runtime.memory import MemoryBudget
from quorate.net.grpc.api import Call, Method, StreamHandler
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.pipeline.async_handlers import AsyncCall, RpcError, async_handler
from quorate.services.etcd.rpc.local_client import LocalClient, MemoryReservation

RANGE_PATH: Final = "/etcdserverpb.KV/Range"
DELETE_RANGE_PATH: Final = "/etcdserverpb.KV/DeleteRange"
TXN_PATH: Final = "/etcdserverpb.KV/Txn"
LEASE_GRANT_PATH: Final = "/etcdserverpb.Lease/LeaseGrant"
DEFAULT_TTL_S: Final = 60
"""TTL of the lease that is granted when a request has none."""
MAX_LAG_MS: Final = 1_000
"""A waiter uses a read index if its node may be behind by more than this, which is half of the shortest TTL."""
SESSION_EXPIRED: Final = "mutex: session is expired"
NOT_LEADER: Final = "election: not leader"
NO_LEADER: Final = "election: no leader"
MISSING_LEADER_KEY: Final = '"leader" field must be provided'


class Claim(NamedTuple):
    """The leased key that represents one holder or waiter in etcd's server-side Lock and Election services."""

    prefix: bytes
    key: bytes
    revision: int
    """The key's create revision, which determines its position in the queue."""
    mod_revision: int
    """The key's mod revision, which changes when a later call takes the claim over."""
    is_new: bool
    """Whether this call created the key."""
    requested_s: float
    """When this call submitted the claim, on the event loop's clock."""


class LockElectionServer:
    """Serves etcd's Lock and Election RPCs, built on this node's KV, Watch and Lease handlers."""

    def __init__(self, methods: Mapping[str, Method], memory: MemoryBudget, lag_ms: Callable[[], int]) -> None:
        """Create the server.

        `methods` must contain the KV, Watch and Lease handlers by gRPC path. Calls that wait are charged to `memory`.
        `lag_ms` returns this node's time minus the timestamp of the last applied entry. These come from different
        clocks, so only a change of the result has a meaning.
        """
        self._base_methods = methods
        self._memory = memory
        self._lag_ms = lag_ms

    def methods(self) -> Mapping[str, Callable[[Call], StreamHandler]]:
        lock, election = "/v3lockpb.Lock/", "/v3electionpb.Election/"
        return {
            f"{lock}Lock": async_handler(pb.LockRequest, self._lock),
            f"{lock}Unlock": async_handler(pb.UnlockRequest, self._unlock),
            f"{election}Campaign": async_handler(pb.CampaignRequest, self._campaign),
            f"{election}Proclaim": async_handler(pb.ProclaimRequest, self._proclaim),
            f"{election}Leader": async_handler(pb.LeaderRequest, self._leader),
            f"{election}Observe": async_handler(pb.LeaderRequest, self._observe),
            f"{election}Resign": async_handler(pb.ResignRequest, self._resign),
        }

    @contextmanager
    def _waiting_client(self, stream: AsyncCall, request: Message) -> Iterator[LocalClient]:
        """Yield the client for a call that can wait indefinitely. Raises `RpcError` if there is no memory for it."""
        memory = MemoryReservation(self._memory, stream.call.peer)
        if not memory.cover(request.ByteSize()):
            raise RpcError.from_etcd_error(EtcdError.TOO_MANY_REQUESTS)
        try:
            yield LocalClient(self._base_methods, stream.call, memory)
        finally:
            memory.release()

    async def _wait_until_first(self, local_client: LocalClient, claim: Claim, lost_message: str) -> pb.ResponseHeader:
        """Wait until `claim` is the oldest, and return the header of the read that showed this.

        A local read is sufficient. This node has applied the claim and every deletion that its watch reports, and a
        claim that is the oldest at one revision remains so until it is deleted.

        Raises `RpcError` with `lost_message` if the claim has been deleted. A call that fails withdraws its claim.
        """
        # The node may be behind already, but by no more than the time that it took to apply the claim.
        baseline_ms = self._lag_ms() - (asyncio.get_running_loop().time() - claim.requested_s) * 1000
        has_waited = False
        try:
            while True:
                # A node that catches up after an outage replays old releases, and the waiter's lease may have expired
                # since. Granting the lock would be as safe as a delayed response, but the caller is better off knowing.
                is_recent = self._lag_ms() - baseline_ms <= MAX_LAG_MS
                request = _queue_request(claim, serializable=is_recent)
                txn_response = await local_client.call(TXN_PATH, request, pb.TxnResponse)
                predecessors, own_kvs = (response.response_range.kvs for response in txn_response.responses)
                if not own_kvs or own_kvs[0].create_revision != claim.revision:
                    raise RpcError(Code.UNKNOWN, lost_message)
                if not predecessors:
                    return txn_response.header
                has_waited = True
                ranges = (predecessors[0].key, b""), (claim.key, b"")
                await _next_event(local_client, ranges, txn_response.header, pb.Event.DELETE)
        except BaseException:
            local_client.call_nowait(TXN_PATH, _withdraw_request(claim, has_waited=has_waited))
            raise

    # --- Lock --------------------------------------------------------------------------------

    async def _lock(self, stream: AsyncCall, request: pb.LockRequest) -> pb.LockResponse:
        with self._waiting_client(stream, request) as local_client:
            lease = await _ensure_lease(local_client, request.lease)
            claim, _ = await _create_claim(local_client, request.name, lease, None)
            header = await self._wait_until_first(local_client, claim, SESSION_EXPIRED)
        return pb.LockResponse(header=header, key=claim.key)

    async def _unlock(self, stream: AsyncCall, request: pb.UnlockRequest) -> pb.UnlockResponse:
        local_client = LocalClient(self._base_methods, stream.call)
        deleted = await local_client.call(
            DELETE_RANGE_PATH, pb.DeleteRangeRequest(key=request.key), pb.DeleteRangeResponse
        )
        return pb.UnlockResponse(header=deleted.header)

    # --- Election ----------------------------------------------------------------------------

    async def _campaign(self, stream: AsyncCall, request: pb.CampaignRequest) -> pb.CampaignResponse:
        with self._waiting_client(stream, request) as local_client:
            lease = await _ensure_lease(local_client, request.lease)
            claim, header = await _create_claim(local_client, request.name, lease, request.value)
            await self._wait_until_first(local_client, claim, NOT_LEADER)
        leader = pb.LeaderKey(name=request.name, key=claim.key, rev=claim.revision, lease=lease)
        return pb.CampaignResponse(header=header, leader=leader)

    async def _proclaim(self, stream: AsyncCall, request: pb.ProclaimRequest) -> pb.ProclaimResponse:
        if not request.HasField("leader"):
            raise RpcError(Code.UNKNOWN, MISSING_LEADER_KEY)
        local_client, leader = LocalClient(self._base_methods, stream.call), request.leader
        lease = await _ensure_lease(local_client, leader.lease)
        txn_response = await _update_claim(local_client, leader.key, leader.rev, request.value, lease)
        if not txn_response.succeeded:
            raise RpcError(Code.UNKNOWN, NOT_LEADER)
        return pb.ProclaimResponse(header=txn_response.header)

    async def _resign(self, stream: AsyncCall, request: pb.ResignRequest) -> pb.ResignResponse:
        """Delete the leader's key. The call also succeeds, with no effect, if that key is already gone."""
        if not request.HasField("leader"):
            raise RpcError(Code.UNKNOWN, MISSING_LEADER_KEY)
        local_client, leader = LocalClient(self._base_methods, stream.call), request.leader
        txn_response = await local_client.call(TXN_PATH, _resign_request(leader.key, leader.rev), pb.TxnResponse)
        return pb.ResignResponse(header=txn_response.header)

    async def _leader(self, stream: AsyncCall, request: pb.LeaderRequest) -> pb.LeaderResponse:
        local_client = LocalClient(self._base_methods, stream.call)
        range_response = await local_client.call(
            RANGE_PATH, _oldest_claim_request(_prefix(request.name)), pb.RangeResponse
        )
        if not range_response.kvs:
            raise RpcError(Code.UNKNOWN, NO_LEADER)
        return pb.LeaderResponse(header=range_response.header, kv=range_response.kvs[0])

    async def _observe(self, stream: AsyncCall, request: pb.LeaderRequest) -> None:
        """Stream every value of each successive leader, until the client ends the call."""
        prefix = _prefix(request.name)
        with self._waiting_client(stream, request) as local_client:
            while True:
                range_response = await local_client.call(RANGE_PATH, _oldest_claim_request(prefix), pb.RangeResponse)
                if range_response.kvs:
                    response = pb.LeaderResponse(header=range_response.header, kv=range_response.kvs[0])
                else:
                    event = await _next_event(
                        local_client, [(prefix, _prefix_end(prefix))], range_response.header, pb.Event.PUT
                    )
                    if event is None:
                        continue
                    response = pb.LeaderResponse(header=range_response.header, kv=event.kv)
                    response.header.revision = event.kv.mod_revision
                await stream.send(response)
                await _stream_leader_updates(stream, local_client, response)


# --- helpers ---------------------------------------------------------------------------------


async def _ensure_lease(local_client: LocalClient, lease: int) -> int:
    """Return `lease`, or if it is 0, grant a new lease that is never renewed."""
    return (
        lease
        or (
            await local_client.call(LEASE_GRANT_PATH, pb.LeaseGrantRequest(TTL=DEFAULT_TTL_S), pb.LeaseGrantResponse)
        ).ID
    )


async def _create_claim(
    local_client: LocalClient, name: bytes, lease: int, value: bytes | None
) -> tuple[Claim, pb.ResponseHeader]:
    """Create a claim and return it with the response header.

    If the lease already has a claim under `name`, this call takes it over. The claim keeps its position, and also its
    value if `value` is None.
    """
    prefix = _prefix(name)
    key = b"%b%x" % (prefix, lease)
    request = pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=0)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value or b"", lease=lease))],
        failure=[pb.RequestOp(request_range=pb.RangeRequest(key=key))],
    )
    while True:
        requested_s = asyncio.get_running_loop().time()
        txn_response = await local_client.call(TXN_PATH, request, pb.TxnResponse)
        header = txn_response.header
        if txn_response.succeeded:
            return Claim(prefix, key, header.revision, header.revision, True, requested_s), header
        [existing] = txn_response.responses[0].response_range.kvs
        claim = Claim(prefix, key, existing.create_revision, existing.mod_revision, False, requested_s)
        new_value = existing.value if value is None else value
        if new_value == existing.value and await _was_always_first(local_client, claim):
            return claim, header  # No call withdraws such a claim, so as in etcd, nothing is written.
        update = await _update_claim(local_client, key, claim.revision, new_value, lease)
        if update.succeeded:  # Otherwise, the earlier call has just withdrawn the claim.
            return claim._replace(mod_revision=update.header.revision), header


async def _was_always_first(local_client: LocalClient, claim: Claim) -> bool:
    """Return whether the history shows that `claim` had no predecessor when it was created."""
    request = pb.RangeRequest(
        key=claim.prefix,
        range_end=_prefix_end(claim.prefix),
        revision=claim.revision,
        count_only=True,
        serializable=True,
    )
    try:
        return (await local_client.call(RANGE_PATH, request, pb.RangeResponse)).count == 1
    except RpcError:  # The revision may have been compacted.
        return False


async def _next_event(
    local_client: LocalClient,
    ranges: Iterable[tuple[bytes, bytes]],
    header: pb.ResponseHeader,
    event_type: pb.Event.EventType,
) -> pb.Event | None:
    """Return the first event of `event_type` after the revision of `header`, or None if that revision was compacted."""
    other_type = pb.WatchCreateRequest.NOPUT if event_type == pb.Event.DELETE else pb.WatchCreateRequest.NODELETE
    watch = local_client.watch(
        *(
            pb.WatchCreateRequest(key=key, range_end=end, start_revision=header.revision + 1, filters=[other_type])
            for key, end in ranges
        )
    )
    try:
        response = await watch.next_response()
        return None if response is None else response.events[0]
    finally:
        watch.close()


async def _stream_leader_updates(stream: AsyncCall, local_client: LocalClient, current: pb.LeaderResponse) -> None:
    """Stream the updates of the current leader's key, until it is deleted or the watch is compacted."""
    watch = local_client.watch(pb.WatchCreateRequest(key=current.kv.key, start_revision=current.header.revision + 1))
    try:
        while (response := await watch.next_response()) is not None:
            for event in response.events:
                if event.type == pb.Event.DELETE:
                    return
                await stream.send(pb.LeaderResponse(header=response.header, kv=event.kv))
    finally:
        watch.close()


async def _update_claim(
    local_client: LocalClient, key: bytes, revision: int, value: bytes, lease: int
) -> pb.TxnResponse:
    """Set the value of an existing claim. The transaction does not succeed if the claim is gone."""
    request = pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=revision)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))],
    )
    return await local_client.call(TXN_PATH, request, pb.TxnResponse)


def _queue_request(claim: Claim, *, serializable: bool) -> pb.TxnRequest:
    """Return a transaction that reads the predecessor of `claim`, and the claim itself at the same revision."""
    predecessor = pb.RangeRequest(
        key=claim.prefix,
        range_end=_prefix_end(claim.prefix),
        max_create_revision=claim.revision - 1,
        sort_target=pb.RangeRequest.CREATE,
        sort_order=pb.RangeRequest.DESCEND,
        limit=1,
        keys_only=True,
        serializable=serializable,
    )
    own = pb.RangeRequest(key=claim.key, keys_only=True, serializable=serializable)
    return pb.TxnRequest(success=[pb.RequestOp(request_range=predecessor), pb.RequestOp(request_range=own)])


def _withdraw_request(claim: Claim, *, has_waited: bool) -> pb.TxnRequest:
    """Return a transaction that deletes the claim of a failed call, unless a later call has written its key."""
    delete = pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.MOD, key=claim.key, mod_revision=claim.mod_revision)],
        success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=claim.key))],
    )
    if claim.is_new and has_waited:
        return delete
    # Another call may have been granted this claim without changing the key, so keep it if it holds the lock.
    is_first = pb.Compare(
        target=pb.Compare.CREATE,
        key=claim.prefix,
        range_end=_prefix_end(claim.prefix),
        result=pb.Compare.GREATER,
        create_revision=claim.revision - 1,
    )
    return pb.TxnRequest(compare=[is_first], failure=[pb.RequestOp(request_txn=delete)])


def _resign_request(key: bytes, revision: int) -> pb.TxnRequest:
    return pb.TxnRequest(
        compare=[pb.Compare(target=pb.Compare.CREATE, key=key, create_revision=revision)],
        success=[pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key))],
    )


def _oldest_claim_request(prefix: bytes) -> pb.RangeRequest:
    """Return a request for the key under `prefix` that was created first."""
    return pb.RangeRequest(
        key=prefix,
        range_end=_prefix_end(prefix),
        sort_target=pb.RangeRequest.CREATE,
        sort_order=pb.RangeRequest.ASCEND,
        limit=1,
    )


def _prefix(name: bytes) -> bytes:
    return name + b"/"


def _prefix_end(prefix: bytes) -> bytes:
    """Return the range end for a prefix that ends with a slash."""
    return prefix[:-1] + b"0"
