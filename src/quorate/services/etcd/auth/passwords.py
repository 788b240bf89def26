"""Runs bcrypt in a thread pool, with fair queuing by connection and a cache of verified passwords.

Each bcrypt call deliberately takes about 50 ms.

The pool uses half of the CPU cores, which leaves capacity for the event loop. Connections are served round-robin, and
jobs whose call has already ended are skipped.

A password that was verified once is recognized later by a keyed digest. A thousand clients that share it can therefore
reconnect quickly, even while an attacker is trying wrong passwords.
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

from quorate.common.runtime.random_source import RandomSource
from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.server.errors import ContainedError
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError

MAX_PASSWORD_BYTES: Final = 72
"""bcrypt ignores any further bytes."""
MAX_QUEUED_JOBS: Final = 1_000
MAX_CACHED_PASSWORDS: Final = 10_000
_BCRYPT_ALPHABET: Final = "./ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789"
"""The alphabet of bcrypt's base64 variant."""


class _BcryptJob(NamedTuple):
    """A queued bcrypt operation, with the call that needs it and the callback for its result."""

    call: Call
    work: Callable[[], Any]
    on_done: Callable[[Any], None]


class PasswordHasher:
    """Runs bcrypt hashing and verification in a thread pool, with fair queuing and a cache of verified passwords."""

    def __init__(self, cost: int, random: RandomSource) -> None:
        self._cost = cost
        self._random = random
        self._cache_key = b""
        """The random HMAC key for the cache, generated on first use."""
        self._verified_digests: dict[bytes, None] = {}
        """The keyed digest of each verified pair of hash and password."""
        self._queues: OrderedDict[str, deque[_BcryptJob]] = OrderedDict()
        """The queued jobs of each connection, in round-robin order."""
        self._queued_count = 0
        """The total number of queued jobs."""
        self._worker_count = max(1, (os.cpu_count() or 1) // 2)
        self._idle_workers = self._worker_count
        self._pool: Final = ThreadPoolExecutor(self._worker_count, "password")
        """Starts its threads on demand."""

    def stop(self) -> None:
        self._queues.clear()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def hash(self, password: str, call: Call, on_done: Callable[[bytes], None]) -> None:
        """Hash `password` and pass the hash to `on_done`.

        Raises:
            EtcdRequestError: The password is too long, or too many jobs are queued.
        """
        encoded = password.encode()
        if len(encoded) > MAX_PASSWORD_BYTES:
            raise EtcdRequestError(EtcdError.PASSWORD_TOO_LONG)
        # The salt has 128 bits: 21 characters of six bits and one of two bits.
        digits = [_BCRYPT_ALPHABET[self._random.randrange(0, 64)] for _ in range(21)]
        salt = f"$2a${self._cost:02}${''.join(digits)}{'.Oeu'[self._random.randrange(0, 4)]}"
        self._enqueue(_BcryptJob(call, partial(bcrypt.hashpw, encoded, salt.encode()), on_done))

    def check(self, password: str, hashed: bytes, call: Call, on_done: Callable[[bool], None]) -> None:
        """Verify `password` against `hashed` and pass the result to `on_done`, immediately if it is cached.

        Raises:
            EtcdRequestError: Too many jobs are queued.
        """
        encoded = password.encode()
        if not self._cache_key:
            self._cache_key = self._random.randrange(0, 1 << 256).to_bytes(32)
        digest = hmac.digest(self._cache_key, hashed + b"\0" + encoded, "sha256")
        if digest in self._verified_digests:
            on_done(True)
            return

        def verify() -> bool:
            return digest in self._verified_digests or _verify_password(encoded, hashed)

        def on_verified(is_valid: bool) -> None:
            if is_valid:
                if len(self._verified_digests) >= MAX_CACHED_PASSWORDS:
                    self._verified_digests.clear()
                self._verified_digests[digest] = None
            on_done(is_valid)

        self._enqueue(_BcryptJob(call, verify, on_verified))

    def _enqueue(self, job: _BcryptJob) -> None:
        if self._queued_count >= MAX_QUEUED_JOBS:
            raise EtcdRequestError(EtcdError.TOO_MANY_REQUESTS)
        self._queues.setdefault(job.call.peer, deque()).append(job)
        self._queued_count += 1
        self._start_jobs()

    def _start_jobs(self) -> None:
        while self._queues and self._idle_workers:
            peer, jobs = self._queues.popitem(last=False)
            job = jobs.popleft()
            self._queued_count -= 1
            if jobs:
                self._queues[peer] = jobs
            if not job.call.is_done:
                self._idle_workers -= 1
                future = asyncio.get_running_loop().run_in_executor(self._pool, job.work)
                future.add_done_callback(partial(self._on_job_done, job))

    def _on_job_done(self, job: _BcryptJob, future: asyncio.Future[Any]) -> None:
        self._idle_workers += 1
        if future.cancelled():
            return
        if (error := future.exception()) is not None:
            job.call.fail(Code.INTERNAL, "the password could not be hashed or checked: see the server's log")
            self._start_jobs()
            raise ContainedError(f"bcrypt failed: {error!r}") from error
        job.on_done(future.result())
        self._start_jobs()


def _verify_password(password: bytes, hashed: bytes) -> bool:
    try:
        return bcrypt.checkpw(password[:MAX_PASSWORD_BYTES], hashed)
    except ValueError:
        return False  # A client stored a value that is not a valid bcrypt hash.
