"""Stores the decisions of two-phase commit through the etcd API.

The keys are below `quorate/twophase/NAME/`:

| key | value | lease |
| --- | --- | --- |
| `logs/CLUSTER` | the id of the log in the cluster with this id | none |
| `participants/PARTICIPANT` | the id of the participant's database | none |
| `owners/OWNER` | the name of the owner's client | the owner's |
| `commits/TRANSACTION` | the names of the participants, separated by commas | none |
| `aborts/TRANSACTION` | empty | the owner's |

A restored cluster may lack decisions. It has a new cluster id, and therefore starts a new log.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import prefix_range_end
from quorate.client.twophase.protocol import Decision, TransactionAborted, manager_prefix, owner_of
from quorate.errors import OutcomeUnknown, Refused, Unavailable
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError

PAGE_KEYS: Final = 1_000
DELETE_BATCH_KEYS: Final = 100
"""By default, etcd allows 128 operations in a transaction."""


class DecisionLog:
    """One decision log. Every response is checked to come from the cluster and the log that `open` found."""

    def __init__(self, context: ClientContext, name: str) -> None:
        self._context = context
        self._etcd = context.etcd
        self._name = name
        self._prefix = recipe_prefix("twophase", name)
        self._cluster_id = 0
        self._log_key = b""
        self.id = ""
        self.is_replaced = False
        """Whether a response has shown another cluster or log. The manager then opens that one."""

    def key(self, kind: str, name: str) -> bytes:
        return self._prefix + f"{kind}/{name}".encode()

    async def open(self, *, may_create: bool) -> bool:
        """Find or create the log. Return False if it has no keys at all, unless `may_create` is true."""
        request = pb.RangeRequest(key=self._prefix, range_end=prefix_range_end(self._prefix), limit=1)
        response = await self._etcd.read(self._etcd.range, request)
        if not response.kvs and not may_create:
            return False
        self._cluster_id = response.header.cluster_id
        self._log_key = self.key("logs", f"{self._cluster_id:x}")
        new_id = f"{manager_prefix(self._name)}{self._context.random.randrange(0, 1 << 48):012x}"
        self.id = await self._set_default(self._log_key, new_id)
        return True

    async def bind(self, participant: str, identity: str) -> str:
        """Bind a participant's name to a database unless it is already bound, and return the id of its database."""
        return await self._set_default(self.key("participants", participant), identity)

    async def list_participants(self) -> dict[str, str]:
        return await self._list("participants", "")

    async def create_owner(self, lease: int) -> str:
        """Create an owner key with a new name, and return the owner's id."""
        owner = f"{self.id}-{self._context.random.randrange(0, 1 << 64):016x}"
        await self._send([], [_put(self.key("owners", owner), self._context.owner, lease)])
        return owner

    # --- decisions ---------------------------------------------------------------------------

    async def try_commit(self, transaction: str, participants: Sequence[str]) -> Decision:
        record = _put(self.key("commits", transaction), ",".join(participants).encode())
        request = pb.TxnRequest(compare=[self._is_same_log(), *self._is_undecided(transaction)], success=[record])
        try:
            response = await self._etcd.txn(request)
        except EtcdClientError as error:
            is_full = error.error is EtcdError.NO_SPACE
            if is_full and await self._was_written_anyway(transaction):
                return Decision.COMMIT
            if not is_full and not isinstance(error, Refused):
                raise
            reason = EtcdError.NO_SPACE.message if isinstance(error, OutcomeUnknown) else error
            raise TransactionAborted(f"the cluster did not record the decision: {reason}") from error
        self._check_identity(response.header)
        return Decision.COMMIT if response.succeeded else Decision.ABORT

    async def _was_written_anyway(self, transaction: str) -> bool:
        """Return whether a commit record exists although its request has failed.

        etcd applies the writes that fill its quota, but answers "no space". No attempt is in flight any more, so a read
        is enough. A full etcd would reject an abort record.
        """
        if (decision := await self.read(transaction)) is Decision.NO_OWNER:
            raise OutcomeUnknown(decision.value)
        return decision is Decision.COMMIT

    async def try_abort(self, transaction: str) -> Decision:
        reads = self._reads(transaction)
        responses = await self._send([], reads)
        if _decision(responses) is Decision.UNDECIDED:
            record = _put(self.key("aborts", transaction), b"", responses[-1].kvs[0].lease)
            responses = await self._send(self._is_undecided(transaction), [record, *reads], reads)
        return _decision(responses)

    async def read(self, transaction: str) -> Decision:
        return _decision(await self._send([], self._reads(transaction)))

    def _decision_keys(self, transaction: str) -> tuple[bytes, bytes, bytes]:
        owner = owner_of(transaction)
        return self.key("commits", transaction), self.key("aborts", transaction), self.key("owners", owner)

    def _reads(self, transaction: str) -> list[pb.RequestOp]:
        return [_get(key) for key in self._decision_keys(transaction)]

    def _is_undecided(self, transaction: str) -> list[pb.Compare]:
        commit_key, abort_key, owner_key = self._decision_keys(transaction)
        return [_is_absent(commit_key), _is_absent(abort_key), _exists(owner_key)]

    async def list_commits(self, prefix: str) -> dict[str, list[str]]:
        return {transaction: names.split(",") for transaction, names in (await self._list("commits", prefix)).items()}

    async def list_owners(self, prefix: str) -> dict[str, str]:
        return await self._list("owners", prefix)

    async def delete_commits(self, transactions: Sequence[str]) -> None:
        for start in range(0, len(transactions), DELETE_BATCH_KEYS):
            keys = [self.key("commits", each) for each in transactions[start : start + DELETE_BATCH_KEYS]]
            await self._send([], [pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in keys])

    # --- requests ----------------------------------------------------------------------------

    async def _set_default(self, key: bytes, value: str) -> str:
        # A full quota would reject the write even if the key exists, so read first.
        response = await self._etcd.read(self._etcd.txn, pb.TxnRequest(success=[_get(key)]))
        if not response.responses[0].response_range.kvs:
            create = [_put(key, value.encode()), _get(key)]
            request = pb.TxnRequest(compare=[_is_absent(key)], success=create, failure=[_get(key)])
            response = await self._etcd.read(self._etcd.txn, request)
        self._check_identity(response.header)
        return response.responses[-1].response_range.kvs[0].value.decode()

    async def _list(self, kind: str, prefix: str) -> dict[str, str]:
        start = self.key(kind, prefix)
        request = pb.RangeRequest(key=start, range_end=prefix_range_end(start), limit=PAGE_KEYS)
        items: dict[str, str] = {}
        while True:
            (page,) = await self._send([], [pb.RequestOp(request_range=request)])
            items |= {item.key.rpartition(b"/")[2].decode(): item.value.decode() for item in page.kvs}
            if not page.more:
                return items
            request.key = page.kvs[-1].key + b"\0"

    async def _send(
        self, conditions: Sequence[pb.Compare], success: Sequence[pb.RequestOp], failure: Sequence[pb.RequestOp] = ()
    ) -> list[pb.RangeResponse]:
        """Run an idempotent transaction in this log, with retries, and return the responses of its reads."""
        read_id = _get(self._log_key)
        request = pb.TxnRequest(
            compare=[self._is_same_log(), *conditions], success=[read_id, *success], failure=[read_id, *failure]
        )
        response = await self._etcd.read(self._etcd.txn, request)
        log, *reads = [each.response_range for each in response.responses if each.HasField("response_range")]
        self._check_identity(response.header, is_same_log=[item.value.decode() for item in log.kvs] == [self.id])
        return reads

    def _is_same_log(self) -> pb.Compare:
        return pb.Compare(key=self._log_key, target=pb.Compare.VALUE, result=pb.Compare.EQUAL, value=self.id.encode())

    def _check_identity(self, header: pb.ResponseHeader, *, is_same_log: bool = True) -> None:
        if header.cluster_id != self._cluster_id or not is_same_log:
            self.is_replaced = True
            raise Unavailable(
                f"the decision log of {self._name!r} was deleted, or the cluster was restored or replaced: check for "
                "transactions in doubt with `quorate twophase list`"
            )


def _decision(responses: Sequence[pb.RangeResponse]) -> Decision:
    commit, abort, owner = responses
    if commit.kvs:
        return Decision.COMMIT
    if abort.kvs:
        return Decision.ABORT
    return Decision.UNDECIDED if owner.kvs else Decision.NO_OWNER


def _get(key: bytes) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key))


def _put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def _is_absent(key: bytes) -> pb.Compare:
    return pb.Compare(key=key, target=pb.Compare.VERSION, result=pb.Compare.EQUAL, version=0)


def _exists(key: bytes) -> pb.Compare:
    return pb.Compare(key=key, target=pb.Compare.VERSION, result=pb.Compare.GREATER, version=0)
