"""Commands of this node on their way to the log: gathered for one turn of the loop, submitted together, answered.

Every command is answered once: with its result, or with the reason why there is none.

- Refused (no leader for long, a full disk, the node stops): it was not and will not be done.
- Lost (the leader changed, or the connection to it ended): it may have been done.  etcd lets the client wait until the
  request times out and then says why, so these words are what a client is told here too, only sooner.  No client of
  etcd takes them for "not done": `clientv3` repeats no write that has reached a server.
- Timed out: it may have been done, or may yet be.

The group is given a piece of about PIECE_BYTES at a time.  Once it is congested the rest waits here, and beyond
MAX_HELD_BYTES commands are refused with etcd's own word for a cluster that cannot keep up, TOO_MANY_REQUESTS.  Clients
that send requests as large as they are on the wire do not come to that: the gRPC server stops reading from them before.

Calls that are under way together have no order.  So large commands, about a piece at a time, wait until all nodes have
applied those before them (`Group.is_followed`), and others go before them: these wait for one such piece of each node
at most, however many a client sends at once.  Transactions that cost much work wait in `costly` first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final

from quorate.consensus.api.replica import Leadership
from quorate.net.grpc.api import Call
from quorate.services.api import LARGE_COMMAND_BYTES, Group, Refused
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.auth.tokens import Ahead
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.proposer import Proposal, Waiter
from quorate.services.etcd.pipeline.txn_throttle import MAX_UNDER_WAY, Costly
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.txn import Cost
from quorate.wire.etcd.errors import EtcdError, Refusal

PIECE_BYTES: Final = 512 << 10
"""Half of what the group puts into one entry: larger ones would stop the loop, also of followers, for too long."""
MAX_HELD_BYTES: Final = 128 << 20
"""Commands that wait while the group is congested; it holds 8 MiB itself."""
COMMAND_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each held command beside its bytes: its call and its stream."""
_NEVER_MS: Final = 1 << 62
REFUSED: Final[Mapping[Refused, EtcdError]] = MappingProxyType(
    {
        Refused.NO_LEADER: EtcdError.NO_LEADER,
        Refused.DISK_FULL: EtcdError.NO_SPACE,
        Refused.STOPPING: EtcdError.STOPPED,
    }
)
"""What a client is told of a command that certainly was not applied."""


class _Submitted:
    """Commands submitted in one turn."""

    __slots__ = ("deadline_ms", "held", "left", "waiters")

    def __init__(self, waiters: Sequence[Waiter], deadline_ms: int, held: _Held | None) -> None:
        self.held = held
        """The piece that they were part of.  None if they went at once."""
        self.waiters = waiters
        self.left = len(waiters)
        """How many of the last of them are still to come back; the group answers in the order of submission."""
        self.deadline_ms = deadline_ms


class _Held:
    """A piece that waits for the group."""

    __slots__ = ("commands", "deadline_ms", "size_bytes", "waiters", "weight_bytes")

    def __init__(self, commands: Sequence[bytes], waiters: Sequence[Waiter], deadline_ms: int) -> None:
        self.commands = commands
        self.waiters = waiters
        self.deadline_ms = deadline_ms
        self.size_bytes = _size(commands)
        self.weight_bytes = self.size_bytes
        """The room that it takes among large commands."""

    def drop_over(self) -> int:
        """Forget commands whose clients were answered or have given up: they are not done.  How many bytes they had."""
        before_bytes = self.size_bytes
        pairs = zip(self.commands, self.waiters, strict=True)
        wanted = [(command, waiter) for command, waiter in pairs if isinstance(waiter, Proposal) or not waiter.is_over]
        self.commands = [command for command, _ in wanted]
        self.waiters = [waiter for _, waiter in wanted]
        self.size_bytes = _size(self.commands)
        return before_bytes - self.size_bytes


class Submissions:
    """`proposing.Proposer`, and this door's half of the group's promises to it."""

    def __init__(
        self,
        group: Group,
        header: HeaderWriter,
        callers: Callers,
        max_command_bytes: int,
        timeout_ms: int,
        schedule: Callable[[], None],
        complete: Callable[[Call, Result], None],
    ) -> None:
        self._group = group
        self._header = header
        self._callers = callers
        self._accounts = callers.accounts
        self._max_command_bytes = max_command_bytes
        self._timeout_ms = timeout_ms
        self._schedule = schedule
        """Have `submit` called at the end of the turn."""
        self._complete = complete
        """Answer a call with a result whose body is yet to be made."""
        self._commands: list[bytes] = []
        self._waiters: list[Waiter] = []
        """One for each of `_commands`."""
        self._new_bytes = 0
        """Of `_commands`."""
        self._held: deque[_Held] = deque()
        self._large: deque[_Held] = deque()
        """Pieces of large commands ..."""
        self._large_under_way: dict[_Held, None] = {}
        """... and those that went last, together."""
        self._rated: Costly[_Held] = Costly(group.now_ms, _is_wanted)
        self._unrated: Costly[_Held] = Costly(group.now_ms, _is_wanted)
        """Transactions of many puts and reads.  They do not wait for the rate of the others."""
        self._under_way: deque[_Submitted] = deque()
        self._congested = False
        self._held_bytes = 0
        self._has_stopped = False
        self._leadership = group.leadership
        self.count = 0
        """Commands taken so far."""
        self.failed = 0
        """Of them, those that got no result in time, or none at all."""

    def propose(self, command: bytes, waiter: Waiter, cost: Cost | None = None) -> None:
        if self._accounts.enabled:
            signed = self._sign(command, waiter, cost)
            if signed is None:
                return
            command = signed
        size_bytes = len(command)
        if size_bytes > self._max_command_bytes:
            _fail(waiter, EtcdError.REQUEST_TOO_LARGE)
            return
        if self._new_bytes + self._held_bytes > MAX_HELD_BYTES:
            _fail(waiter, EtcdError.TOO_MANY_REQUESTS)
            return
        if self._has_stopped:
            _fail(waiter, EtcdError.STOPPED)
            return
        if not self._commands:
            self._schedule()
        self.count += 1
        if cost is not None and not cost.is_free:
            self._hold_costly(command, waiter, cost)
            return
        self._new_bytes += size_bytes
        self._commands.append(command)
        self._waiters.append(waiter)

    def _hold_costly(self, command: bytes, waiter: Waiter, cost: Cost) -> None:
        held = _Held([command], [waiter], self._group.now_ms() + self._timeout_ms)
        queue = self._rated if cost.is_rated else self._unrated
        if queue.add("" if isinstance(waiter, Proposal) else waiter.peer, held, cost):
            self._held_bytes += held.size_bytes
        else:
            _fail(waiter, EtcdError.TOO_MANY_REQUESTS)

    def _sign(self, command: bytes, waiter: Waiter, cost: Cost | None) -> bytes | None:
        """The command with its user.  None: the waiter has failed, or comes again behind a barrier."""
        call = waiter.caller if isinstance(waiter, Proposal) else waiter
        if call is None:
            return command
        try:
            return self._callers.sign(command, call)
        except Refusal as refusal:
            _fail(waiter, refusal.error)
        except Ahead:
            self._group.barrier(lambda passed: self._propose_again(command, waiter, cost, call, passed))
        return None

    def _propose_again(self, command: bytes, waiter: Waiter, cost: Cost | None, call: Call, passed: bool) -> None:
        """This node has heard of all users that there were."""
        if not passed:
            _fail(waiter, EtcdError.LEADER_CHANGED)
            return
        error = self._callers.why_unknown(call) if self._accounts.enabled else None
        if error is None:
            self.propose(command, waiter, cost)
        else:
            _fail(waiter, error)

    def propose_as_leader(self, commands: Sequence[bytes], waiters: Sequence[Proposal], generation: int) -> None:
        """Behind what came before, but for what is held: the leader's own commands are few and small, and make room."""
        if self._has_stopped:
            for waiter in waiters:
                waiter.failed(EtcdError.STOPPED)
            return
        self.submit()
        self.count += len(commands)
        self._hand_over(commands, waiters, _NEVER_MS, generation)

    def submit(self) -> None:
        """At the end of a turn: what came in it, and what was held, as far as the group takes it."""
        if self._commands:
            commands, self._commands = self._commands, []
            waiters, self._waiters = self._waiters, []
            new_bytes, self._new_bytes = self._new_bytes, 0
            deadline_ms = self._group.now_ms() + self._timeout_ms
            has_large = new_bytes >= LARGE_COMMAND_BYTES and max(map(len, commands)) >= LARGE_COMMAND_BYTES
            if new_bytes <= PIECE_BYTES and not (has_large or self._held or self._congested):
                self._hand_over(commands, waiters, deadline_ms)
            else:
                pairs = [*zip(commands, waiters, strict=True)]
                self._hold([pair for pair in pairs if len(pair[0]) < LARGE_COMMAND_BYTES], deadline_ms, self._held)
                self._hold([pair for pair in pairs if len(pair[0]) >= LARGE_COMMAND_BYTES], deadline_ms, self._large)
        while self._held and not self._congested:
            self._hand_over_held(self._held.popleft())
        if self._rated.count:
            self._hand_over_costly(self._rated)
        if self._unrated.count:
            self._hand_over_costly(self._unrated)
        while self._large and not (self._congested or self._large_under_way) and self._group.is_followed():
            self._hand_over_large()

    def _hand_over_costly(self, queue: Costly[_Held]) -> None:
        while not self._congested and (held := queue.take()) is not None:
            if held.size_bytes >= LARGE_COMMAND_BYTES + COMMAND_OVERHEAD_BYTES:
                # It may wait there for long, and small transactions must not wait with it.
                held.weight_bytes = max(held.size_bytes, queue.release(held) * PIECE_BYTES // MAX_UNDER_WAY)
                self._large.append(held)
            else:
                self._hand_over_held(held)

    def _hand_over_large(self) -> None:
        """The first piece, and more while they fit into PIECE_BYTES together."""
        room_bytes = max(PIECE_BYTES, self._large[0].weight_bytes)
        while self._large and self._large[0].weight_bytes <= room_bytes:
            held = self._large.popleft()
            room_bytes -= held.weight_bytes
            self._large_under_way[held] = None
            self._hand_over_held(held)

    def _hand_over_held(self, held: _Held) -> None:
        self._held_bytes -= held.size_bytes
        held.drop_over()
        if held.commands:
            self._hand_over(held.commands, held.waiters, held.deadline_ms, held=held)
        else:
            self._release(held)

    def _hand_over(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Waiter],
        deadline_ms: int,
        generation: int | None = None,
        held: _Held | None = None,
    ) -> None:
        self._under_way.append(_Submitted(waiters, deadline_ms, held))
        self._group.submit(commands, waiters, generation)
        self._congested = self._group.congested()

    def _hold(self, pairs: Sequence[tuple[bytes, Waiter]], deadline_ms: int, pieces: deque[_Held]) -> None:
        """Cut it into pieces."""
        start = size_bytes = 0
        for end, (command, _) in enumerate(pairs, 1):
            size_bytes += len(command)
            if size_bytes >= PIECE_BYTES or end == len(pairs):
                piece = pairs[start:end]
                held = _Held([command for command, _ in piece], [waiter for _, waiter in piece], deadline_ms)
                pieces.append(held)
                self._held_bytes += held.size_bytes
                start, size_bytes = end, 0

    def relieved(self) -> None:
        """The group takes commands again, or large ones."""
        self._congested = False
        if self._is_holding():
            self._schedule()

    def _is_holding(self) -> bool:
        return bool(self._held or self._large or self._rated.count or self._unrated.count)

    def stop(self) -> None:
        """The node stops: the group was not given these, and gets no more."""
        self._has_stopped = True
        waiters = [waiter for held in self._all_held() for waiter in held.waiters] + self._waiters
        self._held.clear()
        self._large.clear()
        self._rated.clear()
        self._unrated.clear()
        self._commands, self._waiters = [], []
        self._new_bytes = self._held_bytes = 0
        for waiter in waiters:
            _fail(waiter, EtcdError.STOPPED)

    # --- answers -------------------------------------------------------------------------------

    def applied(self, results: Sequence[Result], waiters: Sequence[Waiter]) -> None:
        write_header = self._header.write
        for result, waiter in zip(results, waiters, strict=True):
            if isinstance(waiter, Proposal):
                waiter.applied(result)
                continue
            if result.error is not None:
                waiter.fail(*result.error.value)
            elif result.answer is not None:
                self._complete(waiter, result)
            else:
                waiter.reply(write_header(result.revision) + result.body)
        self._came_back(len(waiters))

    def _came_back(self, count: int) -> None:
        under_way = self._under_way
        while count:
            first = under_way[0]
            if first.left > count:
                first.left -= count
                return
            count -= first.left
            under_way.popleft()
            if first.held is not None:
                self._release(first.held)

    def _release(self, held: _Held) -> None:
        """It is not under way any more: others may go."""
        self._large_under_way.pop(held, None)
        self._rated.release(held)
        self._unrated.release(held)
        if self._is_holding():
            self._schedule()

    def refused(self, waiters: Sequence[Waiter], why: Refused) -> None:
        self._end(waiters, REFUSED[why])

    def lost(self, waiters: Sequence[Waiter]) -> None:
        # The door is told of a new leadership only after the group has given up what was under way in the old one.
        changed = self._group.leadership != self._leadership
        self._end(waiters, EtcdError.TIMEOUT_LEADER_FAILED if changed else EtcdError.TIMEOUT_CONNECTION_LOST)

    def leadership_changed(self, leadership: Leadership) -> None:
        self._leadership = leadership

    def _end(self, waiters: Sequence[Waiter], error: EtcdError) -> None:
        """These get no result.  They need not be the first that are under way."""
        gone = {id(waiter) for waiter in waiters}
        kept: deque[_Submitted] = deque()
        for submitted in self._under_way:
            left = [waiter for waiter in submitted.waiters[-submitted.left :] if id(waiter) not in gone]
            if left:
                kept.append(_Submitted(left, submitted.deadline_ms, submitted.held))
            elif submitted.held is not None:
                self._release(submitted.held)
        self._under_way = kept
        self.failed += len(waiters)
        for waiter in waiters:
            _fail(waiter, error)

    def tick(self, now_ms: int) -> None:
        """Calls that have waited too long are told so; a `Proposal` waits for its outcome."""
        for submitted in self._under_way:
            if submitted.deadline_ms <= now_ms:
                submitted.deadline_ms = _NEVER_MS
                self.failed += submitted.left
                _time_out(submitted.waiters[-submitted.left :])
        for held in self._all_held():
            if held.deadline_ms <= now_ms:
                held.deadline_ms = _NEVER_MS
                self.failed += len(held.waiters)
                _time_out(held.waiters)
                self._held_bytes -= held.drop_over()
        if self._rated.count:
            self._schedule()

    def _all_held(self) -> list[_Held]:
        return [*self._held, *self._large, *self._rated.waiting(), *self._unrated.waiting()]

    def outstanding(self) -> int:
        held = sum(len(held.waiters) for held in self._all_held())
        return len(self._commands) + held + sum(submitted.left for submitted in self._under_way)


def _is_wanted(held: _Held) -> bool:
    return any(isinstance(waiter, Proposal) or not waiter.is_over for waiter in held.waiters)


def _size(commands: Sequence[bytes]) -> int:
    return sum(map(len, commands)) + COMMAND_OVERHEAD_BYTES * len(commands)


def _time_out(waiters: Sequence[Waiter]) -> None:
    for waiter in waiters:
        if not isinstance(waiter, Proposal):
            _fail(waiter, EtcdError.TIMEOUT)


def _fail(waiter: Waiter, error: EtcdError) -> None:
    if isinstance(waiter, Proposal):
        waiter.failed(error)
    else:
        waiter.fail(error.code, error.message)
