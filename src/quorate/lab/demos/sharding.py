"""A slot moves to another shard with the results of its requests, so that a retry does not run twice.

Ann deposits money, but the response is lost. Her account's slot then moves, and she retries with a stale slot map. The
broken run moves the account without the stored results. Each shard is the real state machine, without its replicas.
"""

from __future__ import annotations

from typing import Final

import msgspec

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.narration import MessageText, NarratedTrace
from quorate.objects.protocol.messages import ObjectName
from quorate.player.frames import StateView
from quorate.player.text import Text
from quorate.services.common.shard_map import SlotMove
from quorate.services.objects.resharding.slot_index import SlotIndex
from quorate.services.objects.store.commands import (
    CachedResult,
    Command,
    Commit,
    Release,
    make_result_key,
    object_key,
    object_slot,
)
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore

ACCOUNT: Final = object_key(ObjectName("account", "ann"))
SLOT: Final = object_slot(ACCOUNT)
REQUEST_ID: Final = "anns-deposit"
AMOUNT: Final = 10
DELAY_MS: Final = 5


class Shards:
    """Two shards, of which the first starts with all slots."""

    def __init__(self) -> None:
        self._stores = {f"shard-{shard + 1}": ObjectsStore(shard) for shard in range(2)}
        self._now_ms = 0
        self.trace = NarratedTrace(lambda: self._now_ms / 1000, self._observe)

    def balance(self, shard: str) -> int:
        row = self._stores[shard].objects.get(ACCOUNT)
        return 0 if row is None else int(row[1])

    def deposit(self, shard: str, *, loses_response: bool = False) -> None:
        """Send Ann's request, which has the same id each time."""
        request = self._send("ann", shard, MessageText(Text("deposit {amount}", amount=AMOUNT)))
        balance = b"%d" % (self.balance(shard) + AMOUNT)
        result = make_result_key(REQUEST_ID), msgspec.msgpack.encode(CachedResult(balance, slot=SLOT))
        reason = self._apply(shard, Commit((), ((ACCOUNT, balance),), (result,), slot=SLOT))
        text = MessageText(self._describe_balance(shard), "response")
        if reason is AbortReason.WRONG_SHARD:
            effect = Text("It no longer owns the slot, so it refuses the request.")
            text = MessageText(Text("wrong shard"), "rejection", received=Text("Ann refreshes her slot map."))
        elif reason is AbortReason.DUPLICATE:
            effect = Text("It has a result for this request id, so it adds nothing.")
        else:
            assert reason is None, reason
            effect = Text("It does not know the request id, so it adds the money and stores the result.")
        self.trace.deliver(request, effect)
        response = self._send(shard, "ann", text)
        if not loses_response:
            self.trace.deliver(response)

    def move_slot(self, *, with_results: bool) -> None:
        move = SlotMove(1, 0, 1, SLOT, SLOT + 1)
        index = SlotIndex(self._stores["shard-1"], [move])
        list(index.build())
        self._apply("shard-1", Release(move))
        explanation = Text("shard-1 freezes the slot. For a moment, no shard owns it.")
        self.trace.explain("shard-1", "commit", Text("release slot {slot}", slot=SLOT), explanation)

        label = Text("account and result") if with_results else Text("account only")
        transfer = self._send("shard-1", "shard-2", MessageText(label))
        for part in index.parts(move):
            self._apply("shard-2", part if with_results else msgspec.structs.replace(part, results=[], stored_ms={}))
        self.trace.deliver(transfer, Text("It adopts the contents, and now owns the slot."))
        self.trace.deliver(self._send("shard-2", "shard-1", MessageText(Text("slot adopted"), "response")))

        while self._stores["shard-1"].ownership.released:
            self._apply("shard-1", index.next_purge(move))
        self.trace.explain(
            "shard-1", "commit", Text("purge slot {slot}", slot=SLOT), Text("shard-1 deletes its frozen copy.")
        )
        index.close()

    def _send(self, sender: str, receiver: str, text: MessageText) -> int:
        number = self.trace.post(sender, receiver, text)
        self._now_ms += DELAY_MS
        return number

    def _apply(self, shard: str, command: Command) -> AbortReason | None:
        [result] = self._stores[shard].apply([msgspec.msgpack.encode(command)], self._now_ms)
        return result.reason if isinstance(result, Aborted) else None

    def _describe_balance(self, shard: str) -> Text:
        return Text("balance {amount}", amount=self.balance(shard))

    def _observe(self) -> dict[str, StateView]:
        states = {"ann": StateView(Text("client"))}
        for name, store in self._stores.items():
            is_owner = store.ownership.owns(SLOT)
            states[name] = StateView(
                Text("owns the slot") if is_owner else "",
                self._describe_balance(name) if is_owner or self.balance(name) else "",
                Text("result stored") if len(store.results.rows) else "",
                emphasis="leader" if is_owner else "none",
            )
        return states


def run(broken: bool) -> Outcome:
    shards = Shards()
    trace = shards.trace
    trace.caption = Text("Ann makes a deposit, but the response is lost.")
    shards.deposit("shard-1", loses_response=True)
    trace.caption = Text("Resharding moves slot {slot}, which holds Ann's account.", slot=SLOT)
    shards.move_slot(with_results=not broken)
    trace.caption = Text("Ann retries with the same request id.")
    shards.deposit("shard-1")
    shards.deposit("shard-2")

    balance = shards.balance("shard-2")
    if balance != AMOUNT:
        explanation = Text("The deposit has run twice, because its stored result did not move with the account.")
        trace.explain("shard-2", "violation", Text("the deposit ran twice"), explanation)
    return trace.outcome(
        Text(
            "Ann deposited {amount}, and retried after her account had moved. Her balance is {balance}.",
            amount=AMOUNT,
            balance=balance,
        )
    )
