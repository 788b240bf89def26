"""Two real Celery beat processes with a real Redis broker, through crashes, pauses and outages."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

import quorate
from quorate.client.etcd.client import EtcdClient
from quorate.net.port_reservation import loopback_ports
from quorate.net.wire.etcd.etcd_pb2 import LeaseTimeToLiveRequest
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

pytestmark = [pytest.mark.processes, pytest.mark.needs("redis-server")]

LEASE_S = 3
APP = f"""
import os, signal, time
from pathlib import Path
from celery import Celery, signals
from celery.schedules import crontab

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.update(quorate_beat_lease={LEASE_S}, quorate_client_options=dict(timeout=2), timezone="Asia/Tokyo")
app.conf.beat_schedule = dict(
    broken=dict(task="broken", schedule=0.2, args=[object()]),
    tick=dict(task="tick", schedule=0.2),
    yearly=dict(task="yearly", schedule=crontab(minute=0, hour=0, day_of_month=1, month_of_year=1)),
)

def inject(moment, headers):
    if headers["task"] == "tick" and Path(moment).exists():
        fault = Path(moment).read_text()
        Path(moment).write_text(f"{{os.getpid()}} {{headers['id']}}")
        Path(moment).rename("victim")
        time.sleep(600) if fault == "hang" else os.kill(os.getpid(), signal.Signals[fault])

@signals.before_task_publish.connect
def before(headers, **_):
    headers.update(sent_s=time.time())
    inject("before", headers)

@signals.after_task_publish.connect
def after(headers, **_):
    inject("after", headers)
"""


@dataclass
class Deployment:
    directory: Path
    server: quorate.Server
    processes: list[subprocess.Popen[bytes]]

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        variables = {"QUORATE_URL": self.server.address, "BROKER": f"redis+socket://{self.directory}/r"}
        with (self.directory / "log").open("a") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=os.environ | variables, stdout=log, stderr=log)
        self.processes.append(process)
        return process

    def start_broker(self, port: int = 0) -> subprocess.Popen[bytes]:
        listeners = ("--bind", "127.0.0.1", "--port", str(port), "--unixsocket", "r")
        process = self.start("redis-server", *listeners, "--save", "3600 1")
        eventually((self.directory / "r").exists, "Redis listens")
        return process

    def start_beat(self) -> subprocess.Popen[bytes]:
        return self.start(sys.executable, "-m", "celery", "-A", "app", "beat", "-S", "quorate.celery:Scheduler")

    def log(self) -> str:
        return (self.directory / "log").read_text()

    def sent(self, task: str = "tick") -> list[dict[str, Any]]:
        """Return the headers of a task's messages in the broker, oldest first."""
        with redis.Redis(unix_socket_path=str(self.directory / "r")) as broker:
            messages: Any = broker.lrange("celery", 0, -1)
        return [headers for text in reversed(messages) if (headers := json.loads(text)["headers"])["task"] == task]

    def copies(self) -> Counter[str]:
        return Counter(headers["id"] for headers in self.sent())

    def wait_for_runs(self) -> None:
        count = len(self.sent())
        eventually(lambda: len(self.sent()) >= count + 2, "the schedule continues", every_s=0.1)

    def wait_for_standby(self) -> None:
        with quorate.Client(self.server.address) as client:
            eventually(client.election("celery-beat:shop").waiters, "a standby campaigns", every_s=0.1)

    def inject(self, fault: str, moment: str) -> tuple[int, str]:
        """Make the active process fail during a send, wait for its successor, and return the process and task ids."""
        self.wait_for_standby()
        (self.directory / "fault").write_text(fault)
        (self.directory / "fault").rename(self.directory / moment)
        eventually(lambda: not (self.directory / moment).exists(), "the fault is injected")
        pid, task_id = (self.directory / "victim").read_text().split()
        self.wait_for_runs()
        return int(pid), task_id


@pytest.fixture
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    directory = tmp_path_factory.mktemp("beat")  # The path of a Unix socket must be short.
    (directory / "app.py").write_text(APP)
    with quorate.Server() as server:
        deployment = Deployment(directory, server, [])
        yield deployment
        for process in deployment.processes:
            process.kill()
            process.wait()
        print(deployment.log())


async def granted_ttl_s(address: str, lease: int) -> int:
    async with EtcdClient([address], Random()) as etcd:
        return (await etcd.lease_time_to_live(LeaseTimeToLiveRequest(ID=lease))).grantedTTL


def test_standby_sends_the_run_that_was_due_when_the_active_process_was_killed(deployment: Deployment) -> None:
    with quorate.Client(deployment.server.address) as client:
        client.put("quorate/celery-beat/shop/yearly", {"last_run_at": "2020-06-01T00:00Z", "total_run_count": 0})
        deployment.start_broker()
        deployment.start_beat()
        deployment.start_beat()
        deployment.wait_for_runs()
        # A standby takes over when this lease expires. Measuring the pause would fail on an overloaded machine.
        claims = eventually(lambda: [*client.scan("quorate/elections/")], "a process is active")
        assert asyncio.run(granted_ttl_s(deployment.server.address, claims[0].lease)) < LEASE_S

    _, unsent = deployment.inject("SIGKILL", "before")
    deployment.start_beat()
    _, unrecorded = deployment.inject("SIGKILL", "after")
    copies = deployment.copies()
    assert (copies.pop(unsent), copies.pop(unrecorded)) == (1, 2)
    assert set(copies.values()) == {1}
    assert len(deployment.sent("yearly")) == 1, "the missed years are coalesced, and no successor repeats them"
    assert "Cannot schedule broken" in deployment.log()
    times_s = [headers["sent_s"] for headers in deployment.sent()]
    print("longest pause:", max(later - earlier for earlier, later in pairwise(times_s)))


def test_second_broker_is_used_while_the_first_is_down(deployment: Deployment) -> None:
    with loopback_ports(2) as ports:
        brokers = ";".join(f"redis://127.0.0.1:{port}" for port in ports)
        (deployment.directory / "app.py").write_text(APP.replace('os.environ["BROKER"]', repr(brokers)))
        deployment.start_broker(ports[1])
        deployment.start_beat()
        deployment.wait_for_runs()


@pytest.mark.soak  # It waits for several leases to expire.
def test_schedule_survives_a_pause_outages_and_a_hung_send(deployment: Deployment) -> None:
    broker = deployment.start_broker()
    beats = [deployment.start_beat(), deployment.start_beat()]
    pid, task_id = deployment.inject("SIGSTOP", "before")
    os.kill(pid, signal.SIGCONT)
    deployment.wait_for_standby()
    assert {key: count for key, count in deployment.copies().items() if count > 1} == {task_id: 2}

    warnings = deployment.log().count("Sending no tasks")
    deployment.server.stop()
    count = len(deployment.sent())
    eventually(lambda: deployment.log().count("Sending no tasks") > warnings, "beat reports the outage")
    assert len(deployment.sent()) <= count + 1
    deployment.server.start()
    deployment.wait_for_runs()

    broker.terminate()
    broker.wait()
    eventually(lambda: "Cannot reach the broker" in deployment.log(), "beat reports the broker outage")
    deployment.start_broker()
    deployment.wait_for_runs()

    deployment.inject("hang", "before")
    for beat in beats:
        beat.terminate()
    assert [beat.wait(scaled(60)) for beat in beats] == [0, 0]
    with quorate.Client(deployment.server.address) as client:
        record = client.get("quorate/celery-beat/shop/tick")
        assert record is not None
        assert len(deployment.copies()) - record.json()["total_run_count"] in (0, 1), "every recorded run was sent"
