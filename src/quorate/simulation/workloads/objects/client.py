"""What each client does: calls, transactions and reads, one after another.

A request whose answer is lost is repeated under the same id, for as long as the client has patience.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from quorate.errors import OutcomeUnknown, Refused
from quorate.objects.protocol.messages import Problem
from quorate.objects.protocol.request_id import make_request_id
from quorate.services.api import Level
from quorate.simulation.harness.framed_client import StateMachineClient
from quorate.simulation.harness.scenario import ClientWorld
from quorate.simulation.workloads.objects.checker import CLOCK_RATE, Arena
from quorate.simulation.workloads.objects.checker import Request as Recorded
from quorate.simulation.workloads.objects.deletion_checker import DUST, GRAVE, LEAF
from quorate.simulation.workloads.objects.frontend import DELETE, Reply, Request
from quorate.simulation.workloads.objects.journals import FIRE, JOURNAL, Receipt, journal_keys, running_timer

CELLS: Final = ("a", "b", "c", "d")
CALL_LIMIT_S: Final = 3.0
"""Longer than the deadline of the door."""
MOST_TRIES: Final = 6
NOT_DONE: Final = frozenset({"conflict", "unavailable"})
"""Problems that say that this try changed nothing."""
PAUSE_S: Final = 0.1
LONGEST_TASK_S: Final = 30.0
"""After the last fault, all that was asked for is done by then."""


class Unknown(Exception):
    """Nobody knows whether it was done."""


class Player:
    """One client in one life."""

    def __init__(self, arena: Arena, world: ClientWorld, clients: Sequence[StateMachineClient]) -> None:
        """`clients` are connected to different nodes, mostly."""
        self._arena: Final = arena
        self._world: Final = world
        self._clients: Final = clients
        self._token = 0
        """The session's."""
        self._seen: dict[str, int] = {}
        """The newest version of each cell that the session has seen or made."""
        self._ahead_ms = 0
        """How much the cluster's clock is ahead."""
        self._last = CELLS[0]
        """The cell of which the session heard last."""

    # --- requests that change something --------------------------------------------------------

    def _make_id(self) -> str:
        now_ms = int(self._world.wall_clock() * 1000) + self._ahead_ms
        return make_request_id(max(now_ms, 0), self._world.random.getrandbits(64))

    async def touch(self) -> None:
        """Call a method."""
        random = self._world.random
        key = random.choice(CELLS)
        method = random.choice(["touch", "touch", "touch_even", "look"])
        recorded = Recorded(self._make_id(), self._world.now_s(), touches=() if method == "look" else (key,))
        arguments: dict[str, object] = {} if method == "look" else {"id": recorded.id}
        if method != "look" and random.random() < 0.2:
            recorded.then, recorded.then_key = f"then-{recorded.id}", random.choice(CELLS)
            arguments["then"] = {"id": recorded.then, "key": recorded.then_key, "after_s": random.uniform(0, 2)}
        reply = await self._insist(recorded, Request(method, msgspec.json.encode(arguments), key))
        if reply is not None and reply.problem is None:
            version = msgspec.json.decode(reply.answer, type=int)
            if method == "look":
                recorded.saw = {key: version}
            else:
                recorded.saw, recorded.made = {key: version - 1}, {key: version}
        elif reply is not None and reply.problem is not None:
            recorded.saw = {key: _refused_at(reply.problem)[key]}
            self._world.coverage["refusals"] += 1
        self._ended(recorded, reply, "calls answered")

    async def transact(self) -> None:
        """See some cells, and touch others."""
        random = self._world.random
        keys = random.sample(CELLS, random.randrange(1, 4))
        touched = keys[: random.randrange(0, len(keys) + 1)]
        recorded = Recorded(self._make_id(), self._world.now_s(), touches=tuple(touched))
        refuse = random.choice([1, 2, 3])
        arguments = {"id": recorded.id, "see": keys[len(touched) :], "touch": touched, "refuse": refuse}
        reply = await self._insist(recorded, Request("touch_all", msgspec.json.encode(arguments)))
        if reply is not None:
            if reply.problem is None:
                recorded.saw = msgspec.json.decode(reply.answer, type=dict[str, int])
                recorded.made = {key: recorded.saw[key] + 1 for key in touched}
            else:
                recorded.saw = _refused_at(reply.problem)
        self._ended(recorded, reply, "transactions answered")

    async def end_lives(self) -> None:
        """Delete a cell, or have it come to be again."""
        random, lives = self._world.random, self._arena.lives
        recorded = Recorded(self._make_id(), self._world.now_s())
        arguments = msgspec.json.encode({"id": recorded.id})
        key = random.choice([LEAF, DUST])
        touches = random.random() < 0.6
        if touches:
            request = Request("touch", arguments, key)
        else:
            request = Request("bury", arguments) if key == LEAF else Request(DELETE, b"", key)
        # Noted before, for this client may be killed.
        known = lives.touched if touches else lives.buried
        if key == LEAF:
            known[recorded.id] = None
        lives.in_doubt += key == DUST
        reply = await self._insist(recorded, request)
        lives.in_doubt -= key == DUST and (reply is not None or recorded.was_refused)
        if reply is None:
            if recorded.was_refused:
                lives.refused[recorded.id] = None
            return
        told = msgspec.json.decode(reply.answer, type=int | bool)
        if key == LEAF:
            known[recorded.id] = told
        elif touches:
            lives.births += told == 1
        else:
            lives.deaths += told
        self._ended(recorded, reply, "lives answered")

    async def use_journals(self) -> None:
        """Send a burst of concurrent requests, which the leader batches and pipelines."""
        keys = journal_keys(self._world.now_s())
        await asyncio.gather(*[self._use_journal(keys) for _ in range(self._world.random.randrange(2, 8))])

    async def _use_journal(self, keys: Sequence[str]) -> None:
        random, history = self._world.random, self._arena.journals
        key = random.choice(keys)
        history.keys[key] = None
        await asyncio.sleep(random.choice([0.0, random.uniform(0, 0.05)]))
        name = random.choice(["append", "append", "start_timer", "cancel_timer", "append_in_transaction", "get"])
        if name == "get":
            with contextlib.suppress(Refused, OutcomeUnknown):
                shown = await self._send(Request("", b"{}", key, level=random.choice([*Level]).value, kind=JOURNAL))
                if shown.problem is None:
                    history.record_read(key, _entries(shown), shown.revision)
            return
        recorded = Recorded(self._make_id(), self._world.now_s())
        arguments = {"id": recorded.id, "read_revision": random.random() < 0.4}
        if name == "append_in_transaction":
            request = Request(name, msgspec.json.encode({**arguments, "key": key}))
        else:
            request = Request(name, msgspec.json.encode(arguments), key, kind=JOURNAL)
        reply = await self._insist(recorded, request)
        if reply is not None:
            receipt = msgspec.json.decode(reply.answer, type=Receipt)
            history.record_write(key, recorded.id, receipt)
            self._world.coverage["journal revisions"] += receipt.revision is not None
        self._ended(recorded, reply, "journal writes")

    async def _insist(self, recorded: Recorded, request: Request) -> Reply | None:
        """The answer, or a refusal by user code; None where it is unknown, or known that nothing was done."""
        self._arena.requests.append(recorded)
        in_doubt = False
        for number in range(self._world.random.randrange(1, MOST_TRIES)):
            sent = msgspec.structs.replace(request, request=recorded.id, again=in_doubt)
            try:
                reply = await self._send(sent)
            except Refused:
                reply = None
            except OutcomeUnknown:
                reply, in_doubt = None, True
            if reply is not None and (reply.problem is None or reply.problem.code == "object_error"):
                self._world.coverage["requests repeated"] += number > 0
                return reply
            if reply is not None and reply.problem is not None:
                self._world.coverage[f"problem {reply.problem.code}"] += 1
                if reply.problem.code == "too_old":
                    now_ms = msgspec.json.decode(reply.problem.details, type=dict[str, int])["now_ms"]
                    self._ahead_ms = now_ms - int(self._world.wall_clock() * 1000)
                    break
                in_doubt = in_doubt or reply.problem.code not in NOT_DONE
            await asyncio.sleep(self._world.random.uniform(0, 2 * PAUSE_S))
        recorded.was_refused = not in_doubt
        self._world.coverage["unknown outcomes"] += in_doubt
        return None

    def _ended(self, recorded: Recorded, reply: Reply | None, what: str) -> None:
        if reply is None:
            return
        recorded.was_refused = reply.problem is not None
        recorded.ended_s = self._world.now_s()
        versions = {**recorded.saw, **recorded.made}
        self._arena.answered(recorded.ended_s, versions)
        for key, version in versions.items():
            self._seen[key] = max(self._seen.get(key, 0), version)
            self._last = key
        self._world.coverage[what] += 1
        self._world.progress()

    async def _send(self, request: Request) -> Reply:
        reply = msgspec.msgpack.decode(
            await self._world.random.choice(self._clients).call(msgspec.msgpack.encode(request)), type=Reply
        )
        self._token = max(self._token, reply.token)
        return reply

    # --- reads ---------------------------------------------------------------------------------

    async def look(self) -> None:
        """Read on some level."""
        random, world, arena = self._world.random, self._world, self._arena
        level = random.choice([*Level])
        key = self._last if level is Level.SESSION else random.choice(CELLS)
        max_age_ms = random.choice([0, 50, 500, 5000])
        began_s = world.now_s()
        asked = Request("look", b"{}", key, level=level.value, max_age_ms=max_age_ms, token=self._token)
        try:
            reply = await self._send(asked)
        except (Refused, OutcomeUnknown):
            return
        if reply.problem is not None:
            return
        version = msgspec.json.decode(reply.answer, type=int)
        at_least = {Level.STRONG: arena.known_at(key, began_s), Level.EVENTUAL: 0}
        at_least[Level.SESSION] = self._seen.get(key, 0)
        at_least[Level.BOUNDED] = arena.known_at(key, began_s - CLOCK_RATE * max_age_ms / 1000)
        if version < at_least[level]:
            text = f"version {version} of {key}, asked for at {began_s:.6f} s: it must have been {at_least[level]}"
            world.fail(f"{level.value} read", text)
        if reply.age_ms is not None and version < arena.known_at(key, began_s - CLOCK_RATE * reply.age_ms / 1000):
            world.fail(
                "age of a read", f"version {version} of {key} is older than the {reply.age_ms} ms that were told"
            )
        self._seen[key] = max(self._seen.get(key, 0), version)
        arena.answered(world.now_s(), {key: version})
        world.coverage[f"{level.value} reads"] += 1
        world.progress()


async def live(pause_s: float, world: ClientWorld) -> None:
    """A client's life."""
    arena = arena_of(world)
    async with (
        StateMachineClient(world.servers, world.random, CALL_LIMIT_S) as one,
        StateMachineClient(world.servers, world.random, CALL_LIMIT_S) as other,
    ):
        player = Player(arena, world, (one, other))
        while not world.stopping:
            changes = [player.touch, player.touch, player.transact, player.transact, player.end_lives]
            await world.random.choice([*changes, player.use_journals, player.look, player.look])()
            if world.random.random() < 0.5:
                # Else at once: another node may not have heard yet of what this client did.
                await asyncio.sleep(world.random.uniform(0, 4 * pause_s))


async def finish(world: ClientWorld) -> None:
    """All faults are over: what is in the cells must agree with what everybody was told."""
    arena = arena_of(world)
    # The leader's clock says when tasks are due.  A boot sets it anew, so it may be behind by the whole run.
    until_s = 2 * world.now_s() + LONGEST_TASK_S
    async with StateMachineClient(world.servers, world.random, CALL_LIMIT_S) as client:
        while True:
            logs = {key: await _log(client, key) for key in CELLS}
            journals = {key: await _get(client, JOURNAL, key) for key in arena.journals.keys}
            timers = [running_timer(_entries(shown)) for shown in journals.values()]
            missing = [*arena.missing(logs), *[f"the timer of {request}" for request in timers if request]]
            if not missing:
                break
            if world.now_s() > until_s:
                world.fail("tasks", f"asked for, and never done: {', '.join(missing)}")
                return
            await asyncio.sleep(PAUSE_S)
        for key, shown in journals.items():
            entries = _entries(shown)
            arena.journals.record_read(key, entries, shown.revision)
            world.coverage["journal timers fired"] += sum(entry.startswith(FIRE) for entry in entries)
            for check, text in arena.journals.violations(key, entries):
                world.fail(check, text)
                return
        for check, text in arena.contradictions(logs):
            world.fail(check, text)
            return
        for text in arena.lives.contradictions(*[await _log(client, key) for key in (GRAVE, LEAF, DUST)]):
            world.fail("lives", text)
            return


def _refused_at(problem: Problem) -> dict[str, int]:
    """Return the cell versions that a `Refusal` reports."""
    return msgspec.convert(msgspec.json.decode(problem.details)["arguments"][0], dict[str, int])


def _entries(shown: Reply) -> list[str]:
    """Return the log of a cell or journal from the response to a read."""
    return msgspec.json.decode(shown.answer, type=dict[str, list[str]])["log"]


async def _log(client: StateMachineClient, key: str) -> list[str]:
    return _entries(await _get(client, "cell", key))


async def _get(client: StateMachineClient, kind: str, key: str) -> Reply:
    request = msgspec.msgpack.encode(Request("", b"{}", key, level=Level.STRONG.value, kind=kind))
    while True:
        try:
            reply = msgspec.msgpack.decode(await client.call(request), type=Reply)
        except (Refused, OutcomeUnknown):
            await asyncio.sleep(PAUSE_S)
            continue
        if reply.problem is None:
            return reply


def arena_of(world: ClientWorld) -> Arena:
    arena = world.shared.setdefault("arena", Arena())
    assert isinstance(arena, Arena)
    return arena
