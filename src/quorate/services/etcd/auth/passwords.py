"""Passwords, hashed and checked beside the loop: a check takes some 50 ms, and is meant to.

Half of the cores do it, so that the loop keeps its own.  Connections take turns, and who has given up costs nothing.
A password that was right is known again by a keyed digest: so a service of a thousand clients comes back within
moments, also while somebody tries wrong ones.
"""

from __future__ import annotations

import asyncio
import hmac
import os
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple

import bcrypt

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.server.errors import ContainedError
from quorate.runtime.random_source import RandomSource
from quorate.wire.etcd.errors import EtcdError, Refusal

MAX_BYTES: Final = 72
"""bcrypt looks at no more."""
MAX_WAITING: Final = 1_000
MAX_KNOWN: Final = 10_000
_ALPHABET: Final = "./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
"""Of bcrypt's own base 64."""


class _Job(NamedTuple):
    call: Call
    work: Callable[[], Any]
    then: Callable[[Any], None]


class Passwords:
    def __init__(self, cost: int, random: RandomSource) -> None:
        self._cost = cost
        self._random = random
        self._key = b""
        """Drawn when it is first needed."""
        self._known: dict[bytes, None] = {}
        """Digests of hashes, each with its password."""
        self._waiting: OrderedDict[str, deque[_Job]] = OrderedDict()
        """By connection; the next one first."""
        self._count = 0
        """Of all that wait."""
        self._workers = max(1, (os.cpu_count() or 1) // 2)
        self._idle = self._workers
        self._pool: Final = ThreadPoolExecutor(self._workers, "password")
        """Has no thread before there is anything to do."""

    def stop(self) -> None:
        self._waiting.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def hash(self, password: str, call: Call, then: Callable[[bytes], None]) -> None:
        """Raises Refusal."""
        encoded = password.encode()
        if len(encoded) > MAX_BYTES:
            raise Refusal(EtcdError.PASSWORD_TOO_LONG)
        # 128 bits: 21 digits of six bits and one of two.
        digits = [_ALPHABET[self._random.randrange(0, 64)] for _ in range(21)]
        salt = f"$2a${self._cost:02}${''.join(digits)}{'.Oeu'[self._random.randrange(0, 4)]}"
        self._add(_Job(call, partial(bcrypt.hashpw, encoded, salt.encode()), then))

    def check(self, password: str, hashed: bytes, call: Call, then: Callable[[bool], None]) -> None:
        """Raises Refusal."""
        encoded = password.encode()
        if not self._key:
            self._key = self._random.randrange(0, 1 << 256).to_bytes(32)
        digest = hmac.digest(self._key, hashed + b"\0" + encoded, "sha256")
        if digest in self._known:
            then(True)
            return

        def look_again() -> bool:
            return digest in self._known or _is_right(encoded, hashed)

        def note(is_right: bool) -> None:
            if is_right:
                if len(self._known) >= MAX_KNOWN:
                    self._known.clear()
                self._known[digest] = None
            then(is_right)

        self._add(_Job(call, look_again, note))

    def _add(self, job: _Job) -> None:
        if self._count >= MAX_WAITING:
            raise Refusal(EtcdError.TOO_MANY_REQUESTS)
        self._waiting.setdefault(job.call.peer, deque()).append(job)
        self._count += 1
        self._begin()

    def _begin(self) -> None:
        while self._waiting and self._idle:
            peer, jobs = self._waiting.popitem(last=False)
            job = jobs.popleft()
            self._count -= 1
            if jobs:
                self._waiting[peer] = jobs
            if not job.call.is_over:
                self._idle -= 1
                done = asyncio.get_running_loop().run_in_executor(self._pool, job.work)
                done.add_done_callback(partial(self._end, job))

    def _end(self, job: _Job, done: asyncio.Future[Any]) -> None:
        self._idle += 1
        if done.cancelled():
            return
        if (error := done.exception()) is not None:
            job.call.fail(Code.INTERNAL, "the password could not be hashed or checked: see the server's log")
            self._begin()
            raise ContainedError(f"bcrypt failed: {error!r}") from error
        job.then(done.result())
        self._begin()


def _is_right(password: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(password[:MAX_BYTES], hashed)
    except ValueError:
        return False  # The hash is none: somebody has set it so.
