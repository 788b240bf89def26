"""Runs bcrypt in a thread pool, with fair queuing by client and a cache of verified passwords.

Each bcrypt call deliberately takes about 50 ms.

The pool uses half of the CPU cores, which leaves capacity for the event loop. Hosts are served round-robin, and so
are the connections of each host. Jobs whose call has already ended are skipped. When the queue is full, a new job
replaces one of the host or connection that has the most.

A password that was verified once is recognized later by a keyed digest. A thousand clients that share it can therefore
reconnect quickly, even while an attacker is trying wrong passwords.
"""

from __future__ import annotations

import asyncio
import hmac
import os
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import bcrypt

from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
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


@dataclass(frozen=True, slots=True, eq=False)
class _BcryptJob:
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
        self._jobs: FairShare[_BcryptJob] = FairShare()
        """The queued jobs. A client that logs in has no user yet, so they are compared by host and connection."""
        self._turns: OrderedDict[str, OrderedDict[ClientId, None]] = OrderedDict()
        """The connections with queued jobs by host, both in round-robin order."""
        self._worker_count = max(1, (os.cpu_count() or 1) // 2)
        self._idle_workers = self._worker_count
        self._pool: Final = ThreadPoolExecutor(self._worker_count, "password")
        """Starts its threads on demand."""

    def stop(self) -> None:
        self._turns.clear()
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
        host = host_of(job.call.peer)
        connection = ClientId(host, job.call.peer)
        if len(self._jobs) >= MAX_QUEUED_JOBS:
            if (victim := self._jobs.find_victim(connection)) is None:
                raise EtcdRequestError(EtcdError.TOO_MANY_REQUESTS)
            self._dequeue(victim)
            victim.call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
        self._jobs.add(job, connection)
        self._turns.setdefault(host, OrderedDict())[connection] = None
        self._start_jobs()

    def _dequeue(self, job: _BcryptJob) -> None:
        connection = self._jobs.client_of(job)
        assert connection is not None
        self._jobs.remove(job)
        if next(self._jobs.holders_of(connection), None) is None:
            del self._turns[connection.user][connection]
            if not self._turns[connection.user]:
                del self._turns[connection.user]

    def _start_jobs(self) -> None:
        while self._turns and self._idle_workers:
            host, connections = next(iter(self._turns.items()))
            connection = next(iter(connections))
            self._turns.move_to_end(host)
            connections.move_to_end(connection)
            job = next(self._jobs.holders_of(connection))
            self._dequeue(job)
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
