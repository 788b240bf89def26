"""What a process gets of the work that waits for it: little at a time, and for each method the same time.

A process works on what it has in order.  Had it all that is asked for, a call would wait behind thousands of others
that take a hundred times as long.  So it gets as much as keeps it busy for some milliseconds.  The rest waits here.

The method that has had the least of the process's time comes next (start-time fair queueing; Goyal, Vin, Cheng 1996).
So quick calls of one method hardly notice how many slow calls of another one wait.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import Final, TypeAlias

from quorate.objects.protocol.messages import Calls, Run, Send

Work: TypeAlias = Calls | Run | Send
Name: TypeAlias = tuple[str, str]
"""(class, method), or ("", transaction)"""

BUSY_S: Final = 0.01
UNKNOWN_S: Final = BUSY_S
"""What a method is taken to need before it ran for the first time: the process gets nothing else meanwhile."""
STEPS_S: Final = 0.0005
"""What a transaction counts where methods take turns."""
BYTE_S: Final = 2e-8
"""For each byte of arguments and states."""
SMOOTHING: Final = 0.2
MAX_METHODS: Final = 1_000
"""That are remembered: callers may ask for any name."""


def name_of(work: Work, call: int = 0) -> Name:
    """Of one of its calls."""
    if isinstance(work, Calls):
        return work.target.kind, work.calls[call].method
    return "", work.transaction if isinstance(work, Run) else ""


class _Method:
    __slots__ = ("call_s", "had_s", "waiting")

    def __init__(self) -> None:
        self.call_s: float | None = None
        """How long a call takes, about.  None: that is not known yet."""
        self.had_s = 0.0
        """The process's time, of which it has had so much.  Who had nothing for a while gets nothing back for it."""
        self.waiting: deque[Work] = deque()


class Ration:
    """Of one process."""

    def __init__(self) -> None:
        self._methods: dict[Name, _Method] = {}
        self._turns: list[tuple[float, Name]] = []
        """A heap of the methods of which work waits, by what they have had."""
        self._had_s = 0.0
        """What the method whose turn it was last had had by then."""
        self._given: dict[int, tuple[_Method, int, float]] = {}
        """What the process has: work -> its method, how many calls, and how long they will take.  That is 0 for what
        mostly waits, and holds nobody up then: transactions, and requests to the world outside."""
        self._given_s = 0.0

    def add(self, work: Work) -> bool:
        """Whether the process gets it now.  Else `next` will give it."""
        name = name_of(work)
        method = self._methods.get(name)
        if method is None:
            method = self._remember(name)
        if not self._turns and self._given_s < BUSY_S:
            self._give(method, work)
            return True
        if not method.waiting:
            method.had_s = max(method.had_s, self._had_s)
            heappush(self._turns, (method.had_s, name))
        method.waiting.append(work)
        return False

    def next(self) -> Work | None:
        """None where nothing waits, or the process has enough."""
        if not self._turns or self._given_s >= BUSY_S:
            return None
        _, name = heappop(self._turns)
        method = self._methods[name]
        work = method.waiting.popleft()
        self._give(method, work)
        if method.waiting:
            heappush(self._turns, (method.had_s, name))
        return work

    def _remember(self, name: Name) -> _Method:
        if len(self._methods) >= MAX_METHODS:
            self._methods = {name: method for name, method in self._methods.items() if method.waiting}
        method = self._methods[name] = _Method()
        return method

    def _give(self, method: _Method, work: Work) -> None:
        calls, cost_s = 0, 0.0
        if isinstance(work, Calls):
            calls, size_bytes = len(work.calls), len(work.state or b"")
            for call in work.calls:
                size_bytes += len(call.arguments)
            known_s = UNKNOWN_S if method.call_s is None else calls * method.call_s
            cost_s = max(known_s, size_bytes * BYTE_S)
        self._had_s = max(self._had_s, method.had_s)
        method.had_s = self._had_s + (cost_s or STEPS_S)
        self._given[work.work] = method, calls, cost_s
        self._given_s += cost_s

    def has_given(self, work: int) -> bool:
        return work in self._given

    def answered(self, work: int, took_s: float = 0.0, state_bytes: int = 0) -> None:
        """With a new state of this size.  Or nobody waits for it any more."""
        given = self._given.pop(work, None)
        if given is None:
            return
        method, calls, cost_s = given
        self._given_s = self._given_s - cost_s if self._given else 0.0
        if took_s and calls:
            call_s = (took_s + state_bytes * BYTE_S) / calls
            before_s = call_s if method.call_s is None else method.call_s
            method.call_s = before_s + SMOOTHING * (call_s - before_s)

    def forget(self) -> None:
        """The process was started again, and nothing waits for it."""
        for method in self._methods.values():
            method.waiting.clear()
        self._turns, self._given, self._given_s = [], {}, 0.0
