"""Differential tests that send random requests to etcd and Quorate and compare responses, errors, revisions and events.

    ETCD_DIFFERENTIAL_SECONDS=600 pytest tests/compat/etcd/test_differential.py   run for this long
    ETCD_DIFFERENTIAL_SEED=7 pytest ...                                           start at this seed

The requests use gRPC, and some sequences are repeated as JSON. A failing sequence is shrunk before it is printed.
"""

from __future__ import annotations

import itertools
import os
import random
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.differential import DifferentialRun, MismatchError, Server, Step, shrink
from tests.support.etcd.json_client import JsonServer
from tests.support.etcd.servers import EtcdApiCluster

SECONDS = float(os.environ.get("ETCD_DIFFERENTIAL_SECONDS", "0"))
SEED = int(os.environ.get("ETCD_DIFFERENTIAL_SEED", "1"))
SEQUENCES = {Server: 6, JsonServer: 2}
STEPS = 120

KEYS = (b"a", b"b", b"b\0", b"ba", b"c", b"\xff")
RANGE_ENDS = (b"", b"", b"\0", b"b", b"c", b"d", b"a", b"\xff\xff")
VALUES = (b"", b"1", b"2", b"10", b"\0\xff")
EXPLICIT_LEASE_IDS = (7, 8, 9)
LEASE_CHOICES = (0, 0, 0, *EXPLICIT_LEASE_IDS, -1, -2, 1234)
"""No lease, the explicit IDs, the aliases of the first two server-generated IDs, and an ID that is never granted."""


class RequestGenerator:
    """Generates random requests that often conflict, by using few keys, few leases and recent revisions."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.revision = 1
        self.may_delete = True
        """etcd 3.4 crashes on a put with `ignore_value` for a key that the same transaction has deleted."""

    def with_probability(self, probability: float) -> bool:
        return self.rng.random() < probability

    def key(self) -> bytes:
        return b"" if self.with_probability(0.01) else self.rng.choice(KEYS)

    def key_range(self) -> dict[str, Any]:
        if self.with_probability(0.05):
            return {"key": b"\0", "range_end": b"\0"}
        return {"key": self.key(), "range_end": self.rng.choice(RANGE_ENDS)}

    def any_revision(self) -> int:
        """Return a revision that is usually recent, and sometimes zero, in the future or negative."""
        if self.with_probability(0.06):
            return self.rng.choice([-1, self.revision + 1, self.revision + 5])
        return max(0, self.revision - self.rng.randrange(25))

    def put(self, allow_ignore: bool = True) -> pb.PutRequest:
        """Return a put, which may set `ignore_value` or `ignore_lease` if `allow_ignore` is true."""
        return pb.PutRequest(
            key=self.key(),
            value=b"" if self.with_probability(0.2) else self.rng.choice(VALUES),
            lease=0 if self.with_probability(0.8) else self.rng.choice(LEASE_CHOICES),
            prev_kv=self.with_probability(0.3),
            ignore_value=allow_ignore and self.with_probability(0.04),
            ignore_lease=allow_ignore and self.with_probability(0.04),
        )

    def range(self) -> pb.RangeRequest:
        request = pb.RangeRequest(
            **self.key_range(),
            revision=0 if self.with_probability(0.5) else self.any_revision(),
            limit=self.rng.choice([0, 0, 0, 1, 2, 4, -1]),
            sort_order=self.rng.choice(pb.RangeRequest.SortOrder.keys()),
            sort_target=self.rng.choice(pb.RangeRequest.SortTarget.keys()),
            serializable=self.with_probability(0.2),
            keys_only=self.with_probability(0.1),
            count_only=self.with_probability(0.1),
        )
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if self.with_probability(0.08):
                setattr(request, name, self.any_revision())
        return request

    def delete(self) -> pb.DeleteRangeRequest:
        return pb.DeleteRangeRequest(**self.key_range(), prev_kv=self.with_probability(0.4))

    def compare(self) -> pb.Compare:
        compare = pb.Compare(
            result=self.rng.choice(pb.Compare.CompareResult.keys()),
            target=self.rng.choice(pb.Compare.CompareTarget.keys()),
            key=self.key(),
            range_end=self.rng.choice([b"", b"", *RANGE_ENDS]),
        )
        match "none" if self.with_probability(0.05) else compare.target:
            case pb.Compare.VERSION:
                compare.version = self.rng.choice([0, 0, 1, 2, 3])
            case pb.Compare.CREATE:
                compare.create_revision = self.any_revision()
            case pb.Compare.MOD:
                compare.mod_revision = self.any_revision()
            case pb.Compare.VALUE:
                compare.value = self.rng.choice(VALUES)
            case pb.Compare.LEASE:
                compare.lease = self.rng.choice(LEASE_CHOICES)
                if compare.lease < 0 and compare.result in (pb.Compare.GREATER, pb.Compare.LESS):
                    # The order of two server-generated IDs is random.
                    compare.result = pb.Compare.EQUAL
        return compare

    def operation(self, depth: int) -> pb.RequestOp:
        match self.rng.randrange(8 if depth < 3 else 7):
            case 0 | 1 | 2:
                return pb.RequestOp(request_put=self.put(allow_ignore=not self.may_delete))
            case 3 | 4:
                return pb.RequestOp(request_range=self.range())
            case 5 | 6 if self.may_delete:
                return pb.RequestOp(request_delete_range=self.delete())
            case 5 | 6:
                return pb.RequestOp(request_range=self.range())
            case _:
                return pb.RequestOp(request_txn=self.txn(depth + 1))

    def txn(self, depth: int = 1) -> pb.TxnRequest:
        if depth == 1:
            self.may_delete = self.with_probability(0.8)
        branches = [[self.operation(depth) for _ in range(self.rng.randrange(4))] for _ in range(2)]
        return pb.TxnRequest(
            compare=[self.compare() for _ in range(self.rng.choice([0, 1, 1, 2, 3]))],
            success=branches[0],
            failure=branches[1],
        )

    def compact(self) -> pb.CompactionRequest:
        revision = self.revision + 1 if self.with_probability(0.1) else max(-1, self.revision - self.rng.randrange(20))
        return pb.CompactionRequest(revision=revision, physical=self.with_probability(0.3))

    def grant(self) -> pb.LeaseGrantRequest:
        # No lease may expire during a run, because the timing differs between the servers.
        ttl_s = self.rng.choice([600, 601, 9_000_000_001])
        return pb.LeaseGrantRequest(ID=self.rng.choice([0, *EXPLICIT_LEASE_IDS]), TTL=ttl_s)

    def revoke(self) -> pb.LeaseRevokeRequest:
        return pb.LeaseRevokeRequest(ID=self.rng.choice(LEASE_CHOICES))

    def time_to_live(self) -> pb.LeaseTimeToLiveRequest:
        return pb.LeaseTimeToLiveRequest(ID=self.rng.choice(LEASE_CHOICES), keys=self.with_probability(0.7))

    def leases(self) -> pb.LeaseLeasesRequest:
        return pb.LeaseLeasesRequest()

    def watch(self) -> pb.WatchRequest:
        create = pb.WatchCreateRequest(
            **self.key_range(),
            start_revision=0 if self.with_probability(0.4) else self.any_revision(),
            filters=self.rng.choices(pb.WatchCreateRequest.FilterType.keys(), k=2)
            if self.with_probability(0.3)
            else [],
            prev_kv=self.with_probability(0.4),
            fragment=self.with_probability(0.2),
            progress_notify=self.with_probability(0.2),
            watch_id=0 if self.with_probability(0.8) else self.rng.randrange(1, 5),
        )
        return pb.WatchRequest(create_request=create)

    def cancel(self) -> pb.WatchRequest:
        return pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=self.rng.randrange(6)))

    def step(self) -> Step:
        weighted_factories: list[tuple[int, Callable[[], object]]] = [
            (30, self.put),
            (20, self.range),
            (10, self.delete),
            (25, self.txn),
            (2, self.compact),
            (8, self.grant),
            (2, self.revoke),
            (3, self.time_to_live),
            (1, self.leases),
            (4, self.watch),
            (1, self.cancel),
        ]
        [factory] = self.rng.choices(
            [factory for _, factory in weighted_factories], [weight for weight, _ in weighted_factories]
        )
        return Step(factory())  # type: ignore[arg-type]


@pytest.fixture(scope="module", params=SEQUENCES)
def servers(request: pytest.FixtureRequest, etcd: EtcdApiCluster, quorate: EtcdApiCluster) -> Iterator[list[Server]]:
    with (
        request.param("etcd", etcd.endpoints[0]) as etcd_server,
        request.param(quorate.name, quorate.endpoints[0]) as quorate_server,
    ):
        yield [etcd_server, quorate_server]


def run_random_sequence(servers: list[Server], seed: int) -> tuple[list[Step], MismatchError | None]:
    """Generate and run a sequence. Each step is generated around the revision that the earlier steps reached."""
    generator = RequestGenerator(random.Random(seed))
    steps: list[Step] = []
    try:
        with DifferentialRun(servers) as run:
            for _ in range(STEPS):
                steps.append(generator.step())
                run.execute(steps[-1])
                generator.revision = run.revision
            run.compare_watches()
    except MismatchError as mismatch:
        return steps, mismatch
    return steps, None


def format_report(seed: int, steps: list[Step], mismatch: MismatchError) -> str:
    lines = [f"{number:>3}  {step}" for number, step in enumerate(steps, 1)]
    return "\n".join([f"seed {seed}: mismatch after step {mismatch.index + 1}:", *lines, str(mismatch)])


@pytest.mark.processes
@pytest.mark.timeout(max(300, 2 * SECONDS))
def test_responses_to_random_requests_match_etcd(servers: list[Server]) -> None:
    deadline_s = time.monotonic() + SECONDS
    for seed in itertools.count(SEED):
        if seed >= SEED + SEQUENCES[type(servers[0])] and time.monotonic() >= deadline_s:
            break
        steps, mismatch = run_random_sequence(servers, seed)
        if mismatch is not None:
            pytest.fail(format_report(seed, *shrink(servers, steps, mismatch)), pytrace=False)
