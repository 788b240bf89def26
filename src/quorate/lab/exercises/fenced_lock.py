"""The exercise in which the reader issues and checks fencing tokens.

Each holder of the lock reads a document and writes it twice. Each edit is recorded as a transaction, so the
serializability checker finds a lost edit whatever the tokens look like.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import product
from typing import Final, Literal

from quorate.checking.serializability import RecordedTransaction, find_cycle
from quorate.lab.exercises.solution import BOOL, Instance, ReturnType, Solution, is_int
from quorate.lab.exercises.trial import Exercise, Trial
from quorate.lab.interactive.run import System, Write
from quorate.player.frames import EntryView, MessageKind, StateView
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

LOCK, STORAGE, ANN, BOB = 1, 2, 3, 4
TTL_MS: Final = 2_000
EDITS_PER_HOLDER: Final = 2
_TOKEN: Final = ReturnType("an int", is_int)


@dataclass(frozen=True, slots=True)
class _Message:
    name: Literal["granted", "read", "write", "ok", "refused"]
    grant: int
    """The position of the holder among all holders, which only the checks know."""
    token: int
    document: tuple[str, ...] = ()
    edit_count: int = 0


@cache
def _issued_tokens(solution: Solution) -> dict[tuple[bytes, int], int]:
    """Return the tokens of all trials so far, by the disk at the lock service's start and the grants since then.

    The trials share this record, because a service that writes on every grant never starts from the same disk twice
    within one trial.
    """
    return {}


class FencedLock(System):
    """A lock service, a storage service and two clients. A write makes a client acquire the lock and edit."""

    def __init__(self, run: Trial, solution: Solution) -> None:
        super().__init__(run)
        self._services = {LOCK: Instance(solution, "LockService"), STORAGE: Instance(solution, "Storage")}
        self._lease: tuple[int, int] | None = None
        """The holder and the time of expiry. The lease and the document survive crashes."""
        self._document: tuple[str, ...] = ()
        self._holders: list[RecordedTransaction] = []
        """Each holder so far, with the version of the document that it has seen last."""
        self._edits: list[RecordedTransaction] = []
        self._tokens: dict[int, int] = {}
        self._on_mistake = run.on_mistake
        self._start_disk = b""
        """The disk from which the lock service has started."""
        self._grants_since_start = 0
        self._issued_tokens = _issued_tokens(solution)

    def name(self, node: int) -> str:
        return ("lock", "storage", "Ann", "Bob")[node - 1]

    def start(self, node: int) -> None:
        if node == LOCK:
            self._start_disk, self._grants_since_start = self._services[LOCK].saved_disk, 0
        if node in self._services:
            self._services[node].start()

    def crash(self, node: int) -> Text:
        """Only explain the crash, because `start` replaces the reader's object."""
        return Text("Node {node} ({name}) crashes, and keeps only its disk.", node=node, name=self.name(node))

    def write(self, node: int | None, write: Write) -> Text:
        assert node is not None
        if self._lease is not None or LOCK in self.run.crashed:
            return Text("{client} cannot acquire the lock now.", client=self.name(node))
        token = self._services[LOCK].call("on_grant", returns=_TOKEN)
        self._grants_since_start += 1
        if (earlier := self._issued_tokens.setdefault((self._start_disk, self._grants_since_start), token)) != token:
            report = f"on_grant() returned {token}, but {earlier} after another start from the same disk"
            self._on_mistake(Violation("token source", report))
        self._lease = node, self.run.now_ms + TTL_MS
        self._send(LOCK, node, _Message("granted", len(self._holders), token), "response")
        self._holders.append(RecordedTransaction(f"{self.name(node)} (token {token})", self.run.now_ms))
        return Text("{client} acquires the lock with token {token}.", client=self.name(node), token=token)

    def receive(self, node: int, sender: int, message: _Message) -> Text:
        if node == STORAGE:
            return self._serve(sender, message)
        client = self.name(node)
        if message.name == "granted":
            self._tokens[node] = message.token
            self._send(node, STORAGE, replace(message, name="read"), "request")
            return Text("{client} believes that the lease is valid, and asks for the document.", client=client)
        if message.name == "refused" or message.edit_count == EDITS_PER_HOLDER:
            self._tokens.pop(node, None)
            return Text("{client} stops editing.", client=client)
        count = message.edit_count + 1
        edit = f"{client[0]}{count}"
        request = replace(message, name="write", document=(*message.document, edit), edit_count=count)
        self._send(node, STORAGE, request, "request")
        return Text("{client} adds the edit {edit}, and sends the document back.", client=client, edit=edit)

    def _serve(self, client: int, request: _Message) -> Text:
        holder, is_write = self._holders[request.grant], request.name == "write"
        call, name = f"on_{request.name}({request.token})", self.name(client)
        if not self._services[STORAGE].call(f"on_{request.name}", request.token, returns=BOOL):
            if holder is self._holders[-1]:
                raise Violation("progress", f"{call} refused {name}, the latest holder of the lock")
            self._send(STORAGE, client, replace(request, name="refused"), "rejection")
            return Text("The storage refuses {client}'s token {token}.", client=name, token=request.token)
        if is_write:
            self.run.check(self._store, request)
        else:
            self._holders[request.grant] = replace(holder, reads={"document": len(self._edits)})
        self._send(STORAGE, client, replace(request, name="ok", document=self._document), "response")
        if is_write:
            return Text("The storage accepts {client}'s write with token {token}.", client=name, token=request.token)
        return Text("The storage lets {client} read with token {token}.", client=name, token=request.token)

    def _store(self, request: _Message) -> None:
        holder, previous = self._holders[request.grant], self._document
        self._document, version = request.document, {"document": len(self._edits) + 1}
        self._edits.append(replace(holder, writes=version))
        self._holders[request.grant] = replace(holder, reads=version)
        if find_cycle(self._edits):
            change = f"[{', '.join(previous)}] with [{', '.join(self._document)}]"
            raise Violation("lost update", f"{holder.name} replaced {change}")

    def _send(self, sender: int, receiver: int, message: _Message, kind: MessageKind) -> None:
        self.run.send(sender, receiver, message, f"{message.name}({message.token})", kind)

    def deadline_ms(self, node: int) -> int | None:
        return self._lease[1] if node == LOCK and self._lease else None

    def tick(self, node: int) -> Text:
        assert self._lease is not None
        client, self._lease = self.name(self._lease[0]), None
        return Text("{client}'s lease expires, but {client} does not notice.", client=client)

    def view(self, node: int) -> StateView:
        if node == STORAGE:
            return StateView(log=[EntryView(index, edit, "durable") for index, edit in enumerate(self._document, 1)])
        if node == LOCK and self._lease:
            return StateView(detail=Text("held by {client}", client=self.name(self._lease[0])))
        if node in self._tokens:
            return StateView(term=Text("token {token}", token=self._tokens[node]), emphasis="leader")
        return StateView()


def _pause_holder(rebooted: tuple[int, ...], ann_steps: int, bob_steps: int, trial: Trial) -> None:
    """Pause Ann until Bob has the lock and has done a part of his work."""
    for client, steps in (ANN, ann_steps), (BOB, bob_steps):
        trial.do(f"timeout:{LOCK},write:{client}")
        for _ in range(steps):
            trial.handle("deliver", trial.sent[-1])
        trial.reboot(*rebooted)
    trial.settle((LOCK, STORAGE, ANN))


def _schedules() -> Iterator[tuple[int, Callable[[Trial], None]]]:
    for case in product([(), (LOCK,), (STORAGE,)], (3, 5, 1), (2, 4, 6)):
        yield 4, partial(_pause_holder, *case)
    actions = [f"timeout:{LOCK},write:{client}" for client in (ANN, BOB, ANN, BOB)]
    actions += ["drop", *(f"crash:{node},restart:{node}" for node in (LOCK, STORAGE))]
    for seed in range(40):
        yield 4, partial(Trial.play_randomly, seed=seed, count=60, actions=actions)


EXERCISE: Final = Exercise(
    "fenced-lock",
    Text("A lock with fencing tokens"),
    FencedLock,
    {
        "lost update": Text(
            "An accepted edit was overwritten, because two holders worked on the document at once. As soon as the "
            "storage has served a holder, it must refuse all earlier holders, even after either service has crashed."
        ),
        "token source": Text(
            "A token must not depend on a clock or on chance. A clock can go back, and the next token is then too low."
        ),
        "progress": Text(
            "The storage refused the latest holder of the lock. A holder uses its token several times, and that token "
            "must be higher than all earlier ones, even after a crash."
        ),
    },
    _schedules,
    Trial.settle,
)
