"""Tests `quorate queue`, and with it the counts and dead letters of both kinds of jobs."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.empty_pb2 import Empty
from pydantic import SecretStr

import quorate
from quorate.cli.kv import connect
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import NotExecuted
from quorate.client.jobs.job import MAX_JOB_BYTES
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.cli.runner import invoke_cli, spawn_cli, spawn_in_terminal
from tests.support.client.function_jobs import ManualWorker, log_in, send_receipt
from tests.support.client.recipe_helpers import in_threads, revoke_all_sessions_sync
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually

CODES = "\x1b]0;title\x07\x9b2J\r\u202e"


class Operator:
    """Runs `quorate queue` against a server of its own."""

    def __init__(self, server: quorate.Server, client: quorate.Client) -> None:
        self.address, self.client = server.address, client
        self.queue = client.queue("q", attempts=1)
        self.worker = ManualWorker(self.queue)

    def text(self, *arguments: str, exit_code: int = 0) -> str:
        result = invoke_cli(self.address, "queue", *arguments)
        assert result.exit_code == exit_code, result.output
        return result.output

    def json(self, *arguments: str, exit_code: int = 0) -> Any:
        output = self.text(*arguments, "--json", exit_code=exit_code)
        return json.loads(output.splitlines()[0], parse_constant=pytest.fail)

    def stats(self) -> Any:
        return self.json("list", "q")["queues"][0]

    def ids(self, state: str) -> list[str]:
        return [job["id"] for job in self.json("jobs", "q", "--state", state)["jobs"]]

    def fail_plain(self, value: object, message: str = "down") -> str:
        job_id = self.queue.put(value, priority=9)
        with suppress(OSError), self.queue.get(timeout=0):
            raise OSError(message)
        return job_id

    def fail_function(self) -> quorate.JobHandle[None]:
        job = self.queue.options(priority=10).submit(send_receipt, "1")
        self.worker.fail(self.worker.take())
        return job

    def at(self, offset_s: float) -> quorate.Client:
        return quorate.Client(self.address, wall_clock=lambda: time.time() + offset_s)


@pytest.fixture
def operator(server: quorate.Server) -> Iterator[Operator]:
    with quorate.Client(server.address) as client:
        yield Operator(server, client)
        client.delete_prefix("quorate/queues/")


def test_every_queue_is_listed_once(operator: Operator) -> None:
    assert operator.text("list") == "no queues\n"
    names = ["a", "a-b", "a/b", "a%2Fb", "a0", "functions", "later", "邮件"]
    for count, name in enumerate(names, 1):
        operator.client.queue(name).put_many(range(count))
        operator.client.queue(name).submit(send_receipt, "1")
    operator.client.put("quorate/queues/a.stray", "")
    listed = [(each["name"], each["waiting"]) for each in operator.json("list")["queues"]]
    assert sorted(listed) == sorted((name, count) for count, name in enumerate(names, 2))
    assert [line.split()[:2] for line in operator.text("list", "邮件", "a/b").splitlines()[1:]] == [
        ["邮件", "9"],
        ["a/b", "4"],
    ]


def test_counts_are_true_while_no_worker_runs(operator: Operator) -> None:
    queue = operator.queue
    taken = [queue.put("taken"), queue.submit(send_receipt, "taken").id]
    queue.get()
    operator.worker.take()
    with operator.at(-100) as past:
        due = [past.queue("q").put("due", delay=1), past.queue("q").options(delay=1).submit(send_receipt, "due").id]
    delayed = [queue.options(delay=900).submit(send_receipt, "later").id, queue.put("later", delay=1000)]
    assert (queue.counts(), operator.stats()["workers"]) == ((2, 2, 2, 0), 1)
    assert [operator.ids(state) for state in ("waiting", "delayed", "running")] == [due, delayed, taken]
    revoke_all_sessions_sync(operator.address)
    assert (queue.counts(), operator.stats()["workers"]) == ((4, 2, 0, 0), 0)
    assert [operator.ids(state) for state in ("waiting", "running")] == [taken + due, []]
    assert operator.json("purge", "q", "--state", "waiting", "--yes")["purged"] == 4
    assert (queue.counts(), len(operator.worker.read("delayed/"))) == ((0, 2, 0, 0), 1)


def test_workers_of_both_kinds_are_counted(operator: Operator) -> None:
    operator.client.put("quorate/queues/q/functions/workers/1f", "")
    operator.queue.put(1)
    with operator.queue.get(), in_threads(lambda: operator.queue.get(scaled(10)).done()):
        eventually(lambda: [*operator.client.scan("quorate/queues/q/line/")], "the consumer waits")
        assert operator.stats()["workers"] == 2
        operator.queue.put(2)


def test_age_is_that_of_the_oldest_ready_job(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    operator.client.put("quorate/queues/q/waiting/099/earlier-release", '{"value":1}')
    assert operator.stats()["oldest_age_s"] is None
    operator.queue.put_many(range(300), priority=5)
    with operator.at(-10_000) as past:
        past.queue("q").put("not due", delay=20_000)
        past.queue("q").options(delay=9_000).submit(send_receipt, "due")
        assert operator.stats()["oldest_age_s"] // 1_000 == 1
        past.queue("q").put("due", delay=8_000)
        assert operator.stats()["oldest_age_s"] // 1_000 == 2
        past.queue("q").put("old", priority=-7)
        assert operator.stats()["oldest_age_s"] // 1_000 == 10
    with operator.at(-20_000) as past:
        past.queue("q").options(priority=-99).submit(send_receipt, "older")
    assert operator.text("list").split()[-1] == "6h"

    read_keys, send = 0, EtcdClient.txn

    async def count_keys(etcd: EtcdClient, request: pb.TxnRequest) -> pb.TxnResponse:
        nonlocal read_keys
        response = await send(etcd, request)
        read_keys += sum(len(each.response_range.kvs) for each in response.responses)
        return response

    monkeypatch.setattr(EtcdClient, "txn", count_keys)
    operator.text("list")
    assert 0 < read_keys < 20


def test_time_before_a_retry_is_not_part_of_the_age(operator: Operator) -> None:
    with operator.at(-10_000) as past:
        queue = past.queue("q", backoff=quorate.Backoff(9_000, 9_000, jitter=False))
        queue.put_many(["requeued", "failed"])
        queue.get().requeue(9_000)
        with suppress(OSError), queue.get():
            raise OSError
    operator.queue.put("urgent", priority=1)
    operator.queue.get().done()  # This moves the due jobs.
    assert 1_000 <= operator.stats()["oldest_age_s"] < 1_900


def test_dead_letters_of_both_kinds_have_a_time_and_a_traceback(operator: Operator) -> None:
    started = datetime.now(UTC).replace(microsecond=0)
    plain_id, job = operator.fail_plain(b"\xff", "x" * 10_000 + "end"), operator.fail_function()
    function, plain = operator.queue.dead_letters()
    assert (function.id, function.function, function.value) == (job.id, "send_receipt", {"order": "1"})
    assert (function.attempts, function.error, function.traceback) == (1, "OSError: down", "Traceback: line 1")
    assert (plain.id, plain.function, plain.value, plain.traceback[-5:]) == (plain_id, None, b"\xff", "xend\n")
    assert len(plain.traceback) == 3_000 and operator.queue.dead_letters(1) == [function]
    assert plain.failed_at and function.failed_at and started <= plain.failed_at <= function.failed_at
    shown = operator.json("dead", "q")["jobs"][1]
    assert (shown["value_base64"], datetime.fromisoformat(shown["failed_at"])) == ("/w==", plain.failed_at)
    assert operator.json("dead", "q", "--limit", "1")["more"] and "--limit" in operator.text("dead", "q", "--limit=1")

    operator.queue.retry(function)
    record = json.loads(operator.worker.read("waiting/")[0].value)
    assert record.pop("ready_ms") >= round(function.failed_at.timestamp() * 1000)
    assert record == {"function": "send_receipt", "arguments": {"order": "1"}, "attempts": 0, "losses": 0}
    with pytest.raises(quorate.Conflict):
        operator.queue.discard(function)
    operator.worker.fail(operator.worker.take())
    operator.queue.discard(operator.queue.dead_letters()[0])
    with pytest.raises(quorate.JobCancelled):
        job.wait(0)


def test_largest_payload_still_fits_and_can_be_retried(operator: Operator) -> None:
    value = "x" * (MAX_JOB_BYTES - len('{"value":""}'))
    with pytest.raises(ValueError, match="at most"):
        operator.queue.put(value + "x")
    for _ in range(8):
        operator.fail_plain(value)
    assert operator.text("retry", "q", "--all") == "8 retried\n"
    with operator.queue.get() as job:
        assert (job.value, job.attempt) == (value, 1)


@pytest.mark.parametrize(("command", "verb"), [("retry", "retried"), ("discard", "discarded")])
def test_ids_select_exactly_their_dead_letters(operator: Operator, command: str, verb: str) -> None:
    first, second, job = operator.fail_plain(1), operator.fail_plain(2), operator.fail_function()
    result = operator.json(command, "q", "090/", first, job.id, first, exit_code=1)
    assert (result[verb], result["missing"], operator.ids("dead")) == (2, ["090/"], [second])
    assert job.status() == ("waiting" if command == "retry" else "cancelled")
    assert operator.queue.counts().waiting == (2 if command == "retry" else 0)


def test_purge_leaves_running_jobs_and_dead_letters(operator: Operator) -> None:
    queue = operator.queue
    operator.fail_plain(1)
    operator.fail_function()
    queue.put_many(range(1_100))
    jobs = [queue.options(delay=delay).submit(send_receipt, "1") for delay in (0, 0, 60)]
    operator.client.queue("q2").put(1)
    operator.worker.take()
    with queue.get():
        assert "--yes" in operator.text("purge", "q", exit_code=2)
        assert "--yes" in operator.text("discard", "q", "--all", exit_code=2)
        assert operator.text("purge", "q", "--yes") == "1,101 purged\n"
        assert queue.counts() == (0, 0, 2, 2)
    assert [job.status() for job in jobs] == ["running", "cancelled", "cancelled"]
    assert not operator.worker.read("delayed/") and all(each.lease for each in operator.worker.read("outcome/"))
    assert operator.text("discard", "q", "--all", "--yes") == "2 discarded\n"
    assert operator.client.queue("q2").counts().waiting == 1


def test_purge_skips_a_job_that_is_taken_meanwhile_and_reports_an_outage(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs, writes, send = [operator.queue.submit(send_receipt, "1") for _ in range(66)], 0, EtcdClient.txn

    async def interfere(etcd: EtcdClient, request: pb.TxnRequest) -> pb.TxnResponse:
        nonlocal writes
        if etcd is not operator.queue._wrapped._context.etcd and request.success[0].HasField("request_txn"):
            if (writes := writes + 1) == 2:
                raise quorate.Unavailable("no leader")
            await asyncio.to_thread(operator.worker.take)
        return await send(etcd, request)

    monkeypatch.setattr(EtcdClient, "txn", interfere)
    assert "stopped after 63 jobs were purged" in operator.text("purge", "q", "--yes", exit_code=3)
    assert (jobs[0].status(), operator.queue.counts()) == ("running", (2, 0, 1, 0))


@pytest.mark.integration
def test_purge_frees_a_full_quota() -> None:
    with quorate.Server(settings={"limits.quota_bytes": 1 << 20}) as server, quorate.Client(server.address) as client:
        operator, jobs = Operator(server, client), list[quorate.JobHandle[None]]()
        with pytest.raises(quorate.Refused, match="quota"):
            while len(jobs) < 1_000:
                jobs.append(operator.queue.options(delay=len(jobs) % 2 * 60).submit(send_receipt, "x" * 10_000))
        assert operator.json("purge", "q", "--yes") == {"purged": len(jobs), "unmarked": 0, "missing": []}
        assert jobs[-1].status() == "cancelled"
        operator.queue.submit(send_receipt, "x" * 10_000)


def test_purge_omits_the_markers_if_there_is_no_room(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    job = operator.queue.options(delay=60).submit(send_receipt, "1")

    async def refuse(*_: object) -> None:
        raise NotExecuted("database space exceeded", EtcdError.NO_SPACE)

    monkeypatch.setattr(EtcdClient, "lease_grant", refuse)
    assert "1 purged\nWarning: the quota is full" in operator.text("purge", "q", "--yes")
    assert (job.status(), operator.worker.read("")) == ("finished_or_unknown", [])


@pytest.mark.integration
@pytest.mark.parametrize(("answer", "left"), [("n", 2), ("y", 0)])
def test_purge_asks_on_a_terminal(operator: Operator, answer: str, left: int) -> None:
    operator.queue.put_many([1, 2])
    terminal = spawn_in_terminal(operator.address, "queue", "purge", "q")
    terminal.wait_for("Delete the 0 delayed and 2 waiting jobs of queue 'q'?")
    terminal.type(answer + "\n")
    assert (terminal.wait() == 0, operator.queue.counts().waiting) == (answer == "y", left)


def test_submit_stores_an_unchecked_call(operator: Operator) -> None:
    options = "--at", "2100-01-01T08:00+08:00", "--priority=-3", "--dedup-id", "a"
    job_id = operator.json("submit", "q", "send", '{"total": 0.10000000000000000001}', *options)["id"]
    assert job_id.startswith("102-") and operator.text("submit", "q", "send", *options) == f"{job_id}\n"
    assert [job.value for job in operator.worker.read("later/")] == [
        b'{"function":"send","arguments":{"total":0.10000000000000000001},"ready_ms":4102444800000,'
        b'"attempts":0,"losses":0,"unchecked":true}'
    ]
    assert operator.queue.job(operator.json("submit", "q", "send", "--delay", "60")["id"]).status() == "delayed"
    operator.text("put", "q", '{"a": [1, NaN]}')
    assert operator.json("jobs", "q")["jobs"][0]["value"] == {"a": [1, "NaN"]}


SHOP = """
import pathlib, quorate

@quorate.activity(attempts=1, keep_result=60)
def read_file(name: str) -> str:
    return pathlib.Path(name).read_text()
"""


@pytest.mark.processes
def test_worker_runs_what_the_command_submits_and_retries(
    operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    job = operator.queue.job(operator.json("submit", "q", "read_file", '{"name": "a.txt"}')["id"])
    mistyped = operator.queue.job(operator.json("submit", "q", "read_file", '{"nmae": "a.txt"}')["id"])
    with spawn_cli(operator.address, "worker", "shop", "--queue", "q"):
        for handle, error in (job, "FileNotFoundError"), (mistyped, "nmae|name"):
            with pytest.raises(quorate.JobFailed, match=error):
                handle.wait(scaled(30))
        assert "in read_file" in operator.text("dead", "q") and operator.stats()["workers"] == 1
        [worker] = operator.worker.read("workers/")
        assert worker.key == b"quorate/queues/q/functions/workers/%x" % worker.lease
        (tmp_path / "a.txt").write_text("found")
        operator.text("retry", "q", job.id)
        assert job.result(scaled(30)) == "found"
    revoke_all_sessions_sync(operator.address)


@pytest.mark.parametrize(
    "arguments",
    [
        "submit q f []",
        "submit q f {",
        'submit q f {"a":"\udcff"}',
        "submit q f --at 2030-01-01",
        "submit q f --at tomorrow",
        "submit q f --delay nan",
        "submit q f --priority 100",
        "put q text",
        "retry q",
        "retry q 099/1 --all",
        "purge  --yes",
        "list ",
        "list \udcff",
        "list --url zookeeper://localhost:1",
    ],
    ids=ascii,
)
def test_invalid_arguments_change_nothing(operator: Operator, arguments: str) -> None:
    assert "Error: " in operator.text(*arguments.split(" "), exit_code=2)
    assert not [*operator.client.scan("quorate/queues/")]


def test_secret_arguments_are_never_shown(operator: Operator) -> None:
    operator.queue.submit(log_in, SecretStr("hunter2"))
    operator.worker.fail(operator.worker.take())
    operator.text("submit", "q", "log_in", '{"password": "hunter2"}', "--secret")
    assert operator.queue.dead_letters()[0].value is None
    outputs = [operator.text(command, "q", *flags) for command in ("dead", "jobs") for flags in ([], ["--json"])]
    operator.text("retry", "q", "--all")
    outputs.append(operator.text("jobs", "q"))
    assert all("log_in" in output and "hunter2" not in output for output in outputs)


def test_text_of_jobs_cannot_control_the_terminal(operator: Operator) -> None:
    text = f"{CODES}\n099/forged\udcff"
    operator.fail_plain(text, text)
    operator.text("submit", "q", f"{CODES}\n099/forged")
    operator.client.queue(f"{CODES}\n099/forged").put(1)
    for state in "waiting/099", "later/never/099", "dead/099":
        for kind in "", "functions/":
            operator.client.put(f"quorate/queues/q/{kind}{state}/{CODES}", b"\xff")
    for command in ["list"], ["dead", "q"], ["jobs", "q"], ["jobs", "q", "--state", "dead"]:
        for output in operator.text(*command), operator.text(*command, "--json"):
            assert "title" in output and output.replace("\n", "").isprintable() and "\n099/forged" not in output
    assert operator.json("dead", "q")["jobs"][0]["value"] == text


@pytest.mark.integration
def test_role_for_one_queue_is_enough() -> None:
    async def add_users(etcd: EtcdClient) -> None:
        permission = pb.Permission(key=b"quorate/queues/a%2Fb/", range_end=b"quorate/queues/a%2Fb0")
        for name in "root", "viewer":
            await etcd.call("Auth/UserAdd", pb.AuthUserAddRequest(name=name, password="pw"), Empty)
            await etcd.call("Auth/RoleAdd", pb.AuthRoleAddRequest(name=name), Empty)
            await etcd.call("Auth/UserGrantRole", pb.AuthUserGrantRoleRequest(user=name, role=name), Empty)
        grant = pb.AuthRoleGrantPermissionRequest(name="viewer", perm=permission)
        await etcd.call("Auth/RoleGrantPermission", grant, Empty)
        await etcd.call("Auth/AuthEnable", Empty(), Empty)

    with quorate.Server() as server:
        with quorate.Client(server.address) as client:
            client._current_portal.run(add_users(client._wrapped._context.etcd))
        with quorate.Client(server.address, user="root", password="pw") as client:
            operator = Operator(server, client)
            client.queue("a/b").put(1)
            with client.queue("a/b").get():
                client.put("quorate/queues/a%2Fb/taken/root:1f/2/099/orphan", "")
                [stats] = operator.json("list", "a/b", "--user", "viewer:pw")["queues"]
                assert stats == operator.json("list", "--user", "root:pw")["queues"][0]
                assert (stats["running"], stats["workers"]) == (1, 1) and stats["waiting"]
                assert "permission denied" in operator.text("list", "--user", "viewer:pw", exit_code=1)


@pytest.mark.parametrize("command", ["list", "list q --json", "jobs q", "dead q", "purge q --yes", "retry q --all"])
def test_outage_is_an_error(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connect, "CONNECT_TIMEOUT_S", 0.01)
    result = invoke_cli("127.0.0.1:1", "queue", *command.split())
    assert (result.exit_code, result.stdout) == (69, "")


def test_queue_name_that_would_break_listings_is_refused(operator: Operator) -> None:
    assert "expected 1000 at most" in operator.text("submit", "q" * 100_000, "send_receipt", exit_code=2)
    operator.text("submit", "q" * 1000, "send_receipt")
    assert [each["name"] for each in operator.json("list")["queues"]] == ["q" * 1000]
