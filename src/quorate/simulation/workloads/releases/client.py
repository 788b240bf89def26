"""Sends requests to the shop, and checks their values, the releases that ran them, and the access rules."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from quorate.errors import InvalidCommand, OutcomeUnknown, Refused, VersionRefused
from quorate.net.http1.client import ClientResponse
from quorate.simulation.harness.workload import ClientWorld
from quorate.simulation.workloads.objects.transport import HttpRequest, Proxy, SimulatedObjects, connect, until_done
from quorate.simulation.workloads.releases import shop
from quorate.simulation.workloads.releases.guarantees import Guarantees
from quorate.simulation.workloads.releases.shop import Receipt, changes_of, closing_change, describe

CLIENT_COVERAGE: Final = (
    "added fields sent",
    "secrets written",
    "requests forbidden",
    "tasks checked",
    "resets refused",
)
CALLS: Final = ("pay", "pay", "checkout", "review", "place", "remind", "set_pin", "set_pin", "save_draft")
BUILT_IN_REQUESTS: Final = ("read", "read", "list", "tasks", "delete")
TIMEOUT_S: Final = 2.0
TASK_TIMEOUT_S: Final = 40.0
"""A task that has waited for newer code can be deferred by up to 30 s, the scheduler's `MAX_DEFERRAL_MS`."""
CALLS_PER_ORDER: Final = 6
ACCOUNT_PERIOD_S: Final = 4
"""Clients keep moving to new objects, because old code could not even load an object with newer data."""
_SECRET: Final = re.compile(shop.SECRET_PREFIX + r"(\w+)")


@dataclass(slots=True)
class _Call:
    """A method call or transaction, and what its client has learned."""

    id: str
    name: str
    started_s: float
    payment: dict[str, int | str] = field(default_factory=dict)
    stores_payment: bool = False
    receipt: Receipt | None = None
    was_rejected: bool = False


class _Order(msgspec.Struct):
    """The state of an order in any release."""

    receipts: list[Receipt]
    followed_up: list[Receipt]
    payments: list[dict[str, int | str]]
    draft: dict[str, int | str] | None


class _SecretScanner(Proxy):
    """Searches every response for secrets."""

    def __init__(self, world: ClientWorld, guarantees: Guarantees) -> None:
        super().__init__(world)
        self._guarantees: Final = guarantees

    def on_response(self, request: HttpRequest, response: ClientResponse) -> None:
        super().on_response(request, response)
        self.scan(f"{request.method} {request.path}", response.body.decode())

    def scan(self, request: str, text: str) -> None:
        for closing in filter(self._guarantees.is_secret, dict.fromkeys(_SECRET.findall(text))):
            self._world.fail("access rules", f"{request} revealed data that only code with {closing} has written")


class ShopClients:
    """The clients of one run. `pause_s` is the average delay between two requests of a client."""

    def __init__(self, guarantees: Guarantees, pause_s: float) -> None:
        self._guarantees: Final = guarantees
        self._pause_s: Final = pause_s
        self._call_count = 0
        self._draft_count = 0
        self._calls_by_order: Final[dict[str, list[_Call]]] = {}
        self._closed_accounts: Final[dict[str, str]] = {}
        """The closing change of the last secret in each account."""

    async def run(self, world: ClientWorld) -> None:
        """Send requests until the last deployment has ended. The first client also watches the accounts."""
        scanner = _SecretScanner(world, self._guarantees)
        async with connect(world, scanner, timeout=TIMEOUT_S) as objects:
            watches = [self._watch_accounts(world, scanner)] if world.number == 0 else []
            await asyncio.gather(self._send_requests(world, objects), *watches)

    def _is_running(self, world: ClientWorld) -> bool:
        return not (world.stopping and self._guarantees.is_finished)

    async def _send_requests(self, world: ClientWorld, objects: SimulatedObjects) -> None:
        guarantees, random = self._guarantees, world.random
        while self._is_running(world):
            names = random.choices([*CALLS, *BUILT_IN_REQUESTS], k=random.choice([1, 1, 3]))  # Several form a batch.
            if guarantees.awaited_request and random.random() < 0.5:
                names[0] = guarantees.awaited_request
            names = [name for name in names if name != guarantees.paused_request]
            await asyncio.gather(*[self._send(world, objects, name) for name in names])
            await asyncio.sleep(random.uniform(0, 2 * self._pause_s * len(names)))

    async def _send(self, world: ClientWorld, objects: SimulatedObjects, name: str) -> None:
        started_s = world.now_s()
        with suppress(InvalidCommand, Refused, OutcomeUnknown):
            if name == "save_draft":
                await self._overwrite_draft(world, objects)
            else:
                await (self._use_account if name in BUILT_IN_REQUESTS else self._call)(world, objects, name)
            self._guarantees.succeeded_s[name] = started_s
            world.progress()

    # --- calls -------------------------------------------------------------------------------

    async def _call(self, world: ClientWorld, objects: SimulatedObjects, name: str) -> None:
        self._call_count += 1
        call = _Call(f"request-{self._call_count}", name, world.now_s())
        key = f"order-{self._call_count // CALLS_PER_ORDER}"
        path, added = f"/order/{key}/{name}", []
        arguments: dict[str, object] = {"id": call.id}
        if name in ("pay", "checkout"):
            fields = changes_of(self._guarantees.newest, shop.MODEL_FIELD)
            added = [each for each in fields if world.random.random() < 0.6]
            call.payment = {"cents": self._call_count, **dict.fromkeys(added, call.id)}
            call.stores_payment = {*added} <= {*self._guarantees.stable} and world.random.random() < 0.3
            arguments |= {"payment": call.payment, "stores": call.stores_payment}
        if name == "set_pin":
            key = _current_account(world)
            path = f"/account/{key}/{name}"
        else:
            self._calls_by_order.setdefault(key, []).append(call)
        if name == "checkout":
            path, arguments["key"], key = "/checkout", key, ""
        try:
            call.receipt = msgspec.json.decode(await objects.post(path, key, arguments), type=Receipt)
        except (InvalidCommand, Refused) as error:
            call.was_rejected = True
            if isinstance(error, InvalidCommand) and {*added} <= {*self._promised_changes(call)}:
                world.fail("rollouts", f"POST {path} with {arguments} failed with a final error: {error}")
            raise
        _check_payment(world, call, call.receipt.payment, describe(call.receipt.release))
        self._check_release(world, call, call.receipt.release)
        world.coverage["added fields sent"] += bool(added)
        if name == "set_pin" and (closing := closing_change(call.receipt.release)):
            self._closed_accounts[key] = closing
            world.coverage["secrets written"] += 1

    async def _overwrite_draft(self, world: ClientWorld, objects: SimulatedObjects) -> None:
        """Store a draft, and replace it as a client of the first release. That is refused only if it loses a value."""
        self._draft_count += 1
        key, order = f"draft-{self._draft_count}", shop.load_shop(()).object_types["order"].cls
        fields = changes_of(self._guarantees.stable, shop.MODEL_FIELD)
        added = {name: key for name in fields if world.random.random() < 0.6}
        path, payment = f"/order/{key}/save_draft", {"cents": 2}
        await objects.post(path, key, {"payment": {"cents": 1, **added}})
        try:
            if world.random.random() < 0.5:
                await objects.post(path, key, {"payment": payment})
            else:
                await objects.call(order.save_draft, key, payment)
        except VersionRefused as error:
            if not added:
                world.fail("old clients", f"a call that could not reset a field of {key} was refused: {error}")
            world.coverage["resets refused"] += 1
        draft = msgspec.json.decode((await objects.get_response(order, key)).body, type=_Order).draft or {}
        if not added.items() <= draft.items():
            world.fail("old clients", f"{key} had {added}, but has {draft} after a call of an old client")

    def _promised_changes(self, call: _Call) -> dict[str, str]:
        """Return the changes that the code which runs a call must have, each with the name of its check."""
        guarantees = self._guarantees
        guarantees.update()
        announced = tuple(change for change, at_s in guarantees.announced_s.items() if at_s < call.started_s)
        promised = dict.fromkeys(changes_of(announced, shop.MODEL_FIELD) if call.payment else (), "routing by schema")
        completed = [change for change, at_s in guarantees.completed_s.items() if at_s < call.started_s]
        return promised | dict.fromkeys(completed, "stale code")

    def _check_release(self, world: ClientWorld, call: _Call, release: shop.Release) -> None:
        text = f"{call.name} {call.id}, sent at {call.started_s:.3f} s, ran on {describe(release)}"
        for change, check in self._promised_changes(call).items():
            if change not in release:
                world.fail(check, f"{text}, although {change} was in effect")
        if call.payment:
            for change in changes_of(release, shop.MODEL_FIELD):
                if self._guarantees.withdrawn_s.get(change, call.started_s) < call.started_s:
                    world.fail("routing by schema", f"{text}, although the operator had rolled {change} back")

    # --- access rules ------------------------------------------------------------------------

    async def _use_account(self, world: ClientWorld, objects: SimulatedObjects, name: str) -> None:
        """Send a request that closed accounts forbid. `_SecretScanner` checks the response."""
        key = world.random.choice([_current_account(world), *[*self._closed_accounts][-1:]])
        account, level = shop.load_shop(()).object_types["account"].cls, world.random.choice(["strong", "eventual"])
        try:
            if name == "read":
                await objects.get_response(account, key, level)
            elif name == "list":
                await objects.keys(account, {}, level)
            elif name == "tasks":
                await objects.first_tasks({})
            else:
                closing = self._closed_accounts.get(key)
                if await objects.delete_existing(account, key) and closing and self._guarantees.is_secret(closing):
                    world.fail("access rules", f"a client deleted {key} after code with {closing} had written it")
        except InvalidCommand:
            world.coverage["requests forbidden"] += 1
            raise

    async def _watch_accounts(self, world: ClientWorld, scanner: _SecretScanner) -> None:
        """Keep a watch open, so that it is older than the rule that closes its account."""
        account = shop.load_shop(()).object_types["account"].cls
        while self._is_running(world):
            key = _current_account(world)
            async with connect(world, timeout=TIMEOUT_S) as objects, objects.watch(account, key) as watch:
                with suppress(InvalidCommand, Refused, TimeoutError):
                    async with asyncio.timeout(ACCOUNT_PERIOD_S - world.now_s() % ACCOUNT_PERIOD_S):
                        async for state in watch:
                            scanner.scan(f"the watch of {key}", "" if state is None else " ".join(state.pins))
            await asyncio.sleep(0.5)

    # --- the final state ---------------------------------------------------------------------

    async def check_orders(self, world: ClientWorld) -> None:
        """Wait for the tasks of all committed calls, and compare the orders with the responses."""
        deadline_s = world.now_s() + TASK_TIMEOUT_S
        async with connect(world) as objects:
            for key, calls in self._calls_by_order.items():
                read = partial(objects.get_response, shop.load_shop(()).object_types["order"].cls, key)
                with_task = {call.id for call in calls if call.stores_payment or call.name == "place"}
                while True:
                    order = msgspec.json.decode((await until_done(read)).body, type=_Order)
                    expected = sorted(receipt.id for receipt in order.receipts if receipt.id in with_task)
                    if (finished := sorted(receipt.id for receipt in order.followed_up)) == expected:
                        break
                    if world.now_s() > deadline_s:
                        world.fail("callbacks", f"{key} has the results of the tasks of {finished}, not of {expected}")
                        return
                    await asyncio.sleep(0.5)
                world.coverage["tasks checked"] += len(finished)
                for call in calls:
                    _check_stored(world, call, order)


def _current_account(world: ClientWorld) -> str:
    return f"account-{int(world.now_s() // ACCOUNT_PERIOD_S)}"


def _check_stored(world: ClientWorld, call: _Call, order: _Order) -> None:
    receipts = [receipt for receipt in order.receipts if receipt.id == call.id]
    if len(receipts) > (0 if call.was_rejected else 1) or (call.receipt is not None and receipts != [call.receipt]):
        world.fail("responses", f"{call} has stored {receipts}")
    for receipt in (*receipts, *(receipt for receipt in order.followed_up if receipt.id == call.id)):
        _check_payment(world, call, receipt.payment, describe(receipt.release))
    if receipts and call.stores_payment:
        stored = next((payment for payment in order.payments if payment["cents"] == call.payment["cents"]), {})
        _check_payment(world, call, stored, "the final state")


def _check_payment(world: ClientWorld, call: _Call, received: dict[str, int | str], receiver: str) -> None:
    if received != dict.fromkeys(received, "default") | call.payment:
        world.fail("values", f"{call.name} {call.id} sent {call.payment}, but {receiver} got {received}")
