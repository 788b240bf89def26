"""A client whose transactions are done, and whose answers get lost now and then."""

from __future__ import annotations

import quorate
from quorate.client.etcd.errors import OutcomeUnknown
from quorate.wire.etcd.messages import TxnRequest, TxnResponse


def lose_answers(client: quorate.AsyncClient, every: int) -> list[int]:
    """From now on each `every`-th answer is lost.  The list grows with each."""
    etcd = client._core.etcd
    txn = etcd.txn
    lost: list[int] = []
    asked = 0

    async def forgetful_txn(request: TxnRequest) -> TxnResponse:
        nonlocal asked
        answer = await txn(request)
        asked += 1
        if asked % every == 0:
            lost.append(answer.header.revision)
            raise OutcomeUnknown("the answer was lost")
        return answer

    etcd.txn = forgetful_txn  # type: ignore[method-assign]
    return lost
