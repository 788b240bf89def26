"""Fault injection that drops the responses to some of a client's committed transactions."""

from __future__ import annotations

import quorate
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse


def drop_responses(client: quorate.AsyncClient, every: int) -> list[int]:
    """Drop one in `every` transaction responses, and return a list that collects their revisions."""
    etcd = client._context.etcd
    txn = etcd.txn
    dropped_revisions: list[int] = []
    request_count = 0

    async def lossy_txn(request: TxnRequest) -> TxnResponse:
        nonlocal request_count
        response = await txn(request)
        request_count += 1
        if request_count % every == 0:
            dropped_revisions.append(response.header.revision)
            raise OutcomeUnknown("the response was lost")
        return response

    etcd.txn = lossy_txn  # type: ignore[method-assign]
    return dropped_revisions
