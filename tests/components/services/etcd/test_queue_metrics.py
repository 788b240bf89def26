"""Tests the scan of job queues on a real store. `tests/e2e/test_queue_metrics.py` checks the keys of real clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import pytest

from quorate.common.runtime.scheduler import Scheduler
from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest
from quorate.services.api import Group
from quorate.services.etcd.queue_metrics import MAX_LABEL_LENGTH, MAX_NAMED_QUEUES, OTHER_QUEUES, QueueMetrics
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, put

START_MS = 1_000_000_000


class Queues:
    """A store with its metrics, whose clock and event loop the test controls."""

    def __init__(self) -> None:
        self.store = EtcdStore()
        self.time_ms = START_MS
        self.callbacks: list[Callable[[], None]] = []
        self.metrics = QueueMetrics(self.store, cast(Group, self), Scheduler(lambda: 0.0, self.callbacks.append))

    def now_ms(self) -> int:
        return self.time_ms

    wall_ms = now_ms

    def put(self, *keys: bytes, value: bytes = b'{"ready_ms":%d}' % START_MS) -> None:
        for key in keys:
            put(self.store, b"quorate/queues/" + key, value)

    def delete(self, key: bytes) -> None:
        apply(self.store, DeleteRangeRequest(key=b"quorate/queues/" + key))

    def run_loop(self) -> None:
        while self.callbacks:
            self.callbacks.pop(0)()

    def scrape(self, after_s: int = 0, *, with_names: bool = True) -> dict[tuple[str, ...], float]:
        self.time_ms += after_s * 1000
        self.metrics.samples(with_names)
        self.run_loop()
        samples = self.metrics.samples(with_names)
        return {(gauge.name.removeprefix("queue_"), *labels): value for (gauge, labels), value in samples.items()}


@pytest.fixture
def queues() -> Queues:
    return Queues()


def test_due_jobs_and_jobs_of_ended_sessions_are_waiting(queues: Queues) -> None:
    put(queues.store, b"quorate/sessions/live/0")
    for kind in (b"q/", b"q/functions/"):
        queues.put(kind + b"later/%015d/099/a" % (START_MS + 10_000), kind + b"later/%015d/099/b" % (2 * START_MS))
        queues.put(kind + b"taken/live/1/099/c", kind + b"taken/ended/1/099/d", kind + b"dead/099/e")
    page = queues.scrape(30)
    assert [page["jobs", "q", state] for state in ("waiting", "delayed", "in_flight", "dead")] == [4, 2, 2, 2]
    assert page["oldest_age_seconds", "q"] == 30


@pytest.mark.parametrize(
    ("job", "worker", "unattended_s"),
    [
        (b"waiting/099/a", b"line/live.1", 0),
        (b"waiting/099/a", b"taken/live/1/099/b", 0),
        (b"waiting/099/a", b"taken/ended/1/099/b", 400),
        (b"waiting/099/a", b"functions/workers/live", 400),
        (b"functions/waiting/099/a", b"functions/workers/live", 0),
        (b"functions/waiting/099/a", b"line/live.1", 400),
        (b"functions/waiting/099/a", b"taken/live/1/099/b", 400),
        (b"functions/later/000000000000001/099/a", b"dedup/x", 400),
        (b"functions/later/900000000000000/099/a", b"dedup/x", 0),
    ],
)
def test_only_a_worker_of_their_kind_attends_jobs(queues: Queues, job: bytes, worker: bytes, unattended_s: int) -> None:
    put(queues.store, b"quorate/sessions/live/0")
    queues.put(b"q/" + job, b"q/" + worker)
    assert queues.scrape()["unattended_seconds", "q"] == 0
    queues.scrape(200)
    assert queues.scrape(200)["unattended_seconds", "q"] == unattended_s


def test_plain_consumer_that_is_between_jobs_at_every_scan_is_noticed(queues: Queues) -> None:
    queues.put(*(b"q/waiting/099/%d" % number for number in range(5)))
    for number in range(3):
        queues.delete(b"q/waiting/099/%d" % number)
        assert queues.scrape(200)["unattended_seconds", "q"] == 0
    queues.put(b"q/waiting/000/urgent")
    assert queues.scrape(200)["unattended_seconds", "q"] == 200, "a producer is not a consumer"


def test_queues_past_the_bound_share_a_label_and_troubled_ones_come_first(queues: Queues) -> None:
    queues.put(*(b"a%03d/later/900000000000000/099/a" % number for number in range(150)), b"z/dead/099/a")
    page = queues.scrape()
    assert (page["jobs", "z", "dead"], page["jobs", OTHER_QUEUES, "delayed"]) == (1, 51)
    queues.put(*(b"a%03d/dead/099/a" % number for number in range(150)), b"z/functions/waiting/099/a")
    queues.scrape(100)
    page = queues.scrape(900)
    assert len({key[1] for key in page if key[1:]}) == MAX_NAMED_QUEUES + 1
    assert page["jobs", OTHER_QUEUES, "dead"] == 51
    assert (page["oldest_age_seconds", OTHER_QUEUES], page["unattended_seconds", OTHER_QUEUES]) == (1000, 900)
    page = queues.scrape(with_names=False)
    assert {key[1] for key in page if key[1:]} == {OTHER_QUEUES} and page["jobs", OTHER_QUEUES, "dead"] == 151


def test_long_scan_runs_in_the_background_and_is_followed_by_a_pause(queues: Queues) -> None:
    queues.put(*(b"%03d/dead/099/a" % number for number in range(500)))
    assert not queues.metrics.samples(with_names=True), "an unfinished scan must not report empty queues"
    queues.run_loop()
    queues.delete(b"499/dead/099/a")
    page = queues.scrape(1)
    assert (page["jobs", OTHER_QUEUES, "dead"], page[("scan_age_seconds",)]) == (400, 1)
    page = queues.scrape(10)
    assert (page["jobs", OTHER_QUEUES, "dead"], page[("scan_age_seconds",)]) == (399, 0)


@pytest.mark.parametrize(
    "value", [b"", b"\xff", b"[" * 9999, b'{"ready_ms":"x"}', b'{"ready_ms":%d}' % 10**400], ids=len
)
def test_garbage_does_not_hide_other_queues(queues: Queues, value: bytes) -> None:
    queues.put(b"", b"/", b"q", b"q/", b"q/later/", b"q/later/x", b"q/taken/", b"q/waiting/", b"junk/x", value=value)
    queues.put(b"\xff/dead/", b"x" * 500 + b"1/dead/", b"x" * 500 + b"2/dead/", b"q-1/dead/099/a", value=value)
    dead = {key[1]: count for key, count in queues.scrape().items() if key[-1] == "dead"}
    assert dead == {"q": 0, "q-1": 1, "\\xff": 1, "x" * MAX_LABEL_LENGTH: 2, OTHER_QUEUES: 0}
