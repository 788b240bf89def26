"""Tests that a caller's idempotency key selects the same primary, however the request is sent."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

import quorate
from quorate.net.http1.batch import BATCH_PATH
from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.request_id import id_of_key, naming_slot
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import FrontendConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.transactions.executor import TransactionExecutor
from quorate.simulation.harness.cluster import node_host
from tests.components.services.objects.transactions.bank import Bank, transfer


@pytest.mark.integration
def test_key_is_unchanged_and_has_one_primary_in_python_batches_and_http(monkeypatch: pytest.MonkeyPatch) -> None:
    bank, host = Bank(), node_host(0)
    source, to, tagged = bank.key(0), bank.key(1), f"{{{bank.key(1)}}}é"
    cases = [  # The idempotency key, the recipient, and the primary.
        (bank.key(2, 'order "7" \\ %41~1'), to, 2),
        (bank.request_id(2), to, 2),
        (bank.key(2, "order"), tagged, 1),
        (naming_slot(bank.request_id(2), key_slot(source)), tagged, 1),  # A key names no slot.
    ]
    executions: list[tuple[str, int]] = []
    batched_keys: set[str] = set()
    run, send = TransactionExecutor.run, HttpClient.request

    def record_execution(executor: TransactionExecutor, name: str, body: bytes, *args: Any, **kwargs: Any) -> Any:
        executions.append((args[0] if args else kwargs["request_id"], executor._store.shard))
        return run(executor, name, body, *args, **kwargs)

    def record_batch(http: HttpClient, method: str, path: str, *args: Any) -> Any:
        if path == BATCH_PATH:
            batched_keys.update(key for _, _, key, _, _ in json.loads(args[1]))
        return send(http, method, path, *args)

    async def scenario() -> None:
        listener, http = HttpListener(bank.frontend(0), FrontendConfig(host, 8000)), HttpClient(host, 8000)
        await listener.start()
        await listener.open()
        async with quorate.AsyncObjects(f"http://{host}:8000") as client:
            await client.run(transfer, source, to)  # The client learns a better primary, which it must not use below.
            monkeypatch.setattr(TransactionExecutor, "run", record_execution)
            monkeypatch.setattr(HttpClient, "request", record_batch)
            for key, recipient, _ in cases:
                await client.run(transfer, source, recipient, idempotency_key=key)
            assert not batched_keys
            requests = [client.run(transfer, source, recipient, idempotency_key=key) for key, recipient, _ in 2 * cases]
            await asyncio.gather(*requests)
        for key, recipient, _ in cases:
            headers = {"content-type": "application/json", "idempotency-key": key}
            body = json.dumps({"to": recipient, "source": source}, indent=1).encode()
            assert (await http.request("POST", "/transfer", headers, body)).status == 200
        await http.close()
        await listener.stop()

    bank.run(0, scenario())
    assert batched_keys == {key for key, _, _ in cases}
    assert set(executions) == {(id_of_key(key), primary) for key, _, primary in cases}
    assert bank.counts(source, to, tagged) == [-5, 3, 2]
