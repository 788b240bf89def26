"""Tests how a sharded cluster chooses a transaction's primary, and what it records for retries."""

from __future__ import annotations

import asyncio
import json

import pytest

from quorate.objects.protocol.messages import ObjectName, TransactionCall
from quorate.objects.protocol.request_id import make_request_id
from quorate.objects.protocol.slots import MAX_PARSED_VALUES, key_slot
from quorate.services.objects.execution.result import RequestResult, is_recorded
from quorate.services.objects.store.commands import request_fingerprint
from quorate.services.objects.store.state import MAX_STATE_BYTES
from quorate.services.objects.transactions.attempt import MAX_OBJECTS
from tests.components.services.objects.transactions.bank import Bank

pytestmark = pytest.mark.integration


def start_transfer(bank: Bank, request_id: str, **arguments: str) -> asyncio.Future[RequestResult]:
    return bank.start("transfer", request_id, node=bank.leader_of(0), is_retry=False, timeout_s=3, **arguments)


def test_retry_with_reordered_members_takes_effect_once() -> None:
    bank = Bank()
    source, to = f"{{{bank.key(1)}}}", f"{{{bank.key(2)}}}"
    bank.value(start_transfer(bank, "job-1", source=source, to=to))
    bank.value(start_transfer(bank, "job-1", to=to, source=source))
    assert bank.counts(source, to) == [-1, 1]
    for arguments in (b'{"n":1,"more":"a"}', b' {"more": "\\u0061", "n": 1.0}'):
        call = bank.frontend(0).call(ObjectName("cell", to), "add", arguments, request_id="job-2", is_retry=True)
        assert bank.run(0, call).value == b"2"


def test_fingerprint_of_many_values_ignores_their_order() -> None:
    def fingerprint(indent: int | None, **arguments: object) -> int:
        return request_fingerprint(
            ObjectName("", "add"), TransactionCall(json.dumps(arguments, indent=indent).encode())
        )

    many = [0] * 2 * MAX_PARSED_VALUES
    assert fingerprint(None, a=many, b=1) == fingerprint(2, b=1, a=many) != fingerprint(None, a=many, b=2)


def test_generated_id_avoids_a_shard_that_is_down() -> None:
    bank = Bank()
    source, to = bank.account(0), bank.account(0)
    result = bank.result(start_transfer(bank, "", source=source, to=to))
    assert (result.key_parameter, [shard for shard, _ in result.token.indexes]) == ("source", [0])
    down = bank.key(1)
    bank.nodes.kill(bank.leader_of(1))
    bank.sleep(1)
    # The tag suggests a shard that the transaction does not use.
    bank.value(bank.start("follow", "", node=bank.leader_of(0), pointer=bank.key(0), keys=[to, f"{{{down}}}"]))

    start_s = bank.simulation.now_s
    named = make_request_id(bank.leading(0).group.wall_ms(), 1, key_slot(down))
    assert bank.failure(start_transfer(bank, named, source=source, to=to)) == ("unavailable", 1)
    assert bank.simulation.now_s - start_s < 1, "the client has time to choose another primary"
    assert bank.failure(start_transfer(bank, down, source=source, to=to)) == ("unavailable", 1), (
        "an own key never moves"
    )


def test_only_the_error_of_a_retry_is_recorded() -> None:
    bank = Bank()
    target, router = ObjectName("cell", bank.key(0)), bank.frontend(0)
    too_many = json.dumps({"amounts": {f"{{a}}{number}": 0 for number in range(MAX_OBJECTS + 1)}}).encode()
    calls = [("add", b'{"n": -1}'), ("grow", b'{"bytes": %d}' % MAX_STATE_BYTES), ("hang", b"{}"), ("", too_many)]
    for number, (method, arguments) in enumerate(calls):
        for is_retry in (False, True, True):
            request_id = f"job-{number}"
            if method:
                request = router.call(target, method, arguments, request_id=request_id, is_retry=is_retry)
            else:
                request = router.run("add", arguments, request_id=request_id, is_retry=is_retry)
            problem = bank.run(0, request).problem
            assert problem is not None and is_recorded(problem) == is_retry, problem
