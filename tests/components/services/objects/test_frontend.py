"""Tests for the objects frontend, using complete nodes on simulated machines."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import warnings
from collections.abc import Iterator
from functools import partial

import pytest

from quorate.objects.model.reflection import object_type_of
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import ConsistencyLevel
from quorate.services.objects.execution.result import (
    ObjectReadOptions,
    RequestResult,
    recorded,
    refused,
    too_large,
    wrong_shard,
)
from quorate.services.objects.routing.leader_forwarder import MAX_IN_FLIGHT_BYTES, LeaderForwarder
from quorate.services.objects.routing.messages import ForwardRequest, PeerMessage, PeerMessenger
from quorate.services.objects.store.state import MAX_CLOCK_SKEW_MS
from quorate.services.objects.tasks.activity_runner import MAX_POSTS_PER_HOST
from quorate.services.objects.transactions import attempt
from quorate.simulation.harness.cluster import node_host
from tests.support.objects_cluster import APPLES, PEARS, Cell, ObjectsCluster


@pytest.fixture
def cluster() -> Iterator[ObjectsCluster]:
    """Provide a simulated cluster."""
    cluster = ObjectsCluster()
    yield cluster
    vars(cluster).clear()
    with warnings.catch_warnings():
        # Coroutines that a machine created just before it was killed never run.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        gc.collect()


@pytest.mark.integration
def test_any_node_accepts_calls(cluster: ObjectsCluster) -> None:
    results = [cluster.add(node, APPLES, 5) for node in range(3)]
    values = [result.value for result in results]
    assert values == [b"5", b"10", b"15"], results
    rejected = cluster.add(0, APPLES, -20)
    assert rejected.problem is not None and json.loads(rejected.problem.details)["arguments"] == [15]


def test_transaction_is_atomic(cluster: ObjectsCluster) -> None:
    cluster.add(0, APPLES, 5)
    for node in range(3):
        assert cluster.move(node, "apples", "pears", 1).value == b"[%d,%d]" % (4 - node, node + 1)
    rejected = cluster.move(0, "apples", "pears", 3)
    assert rejected.problem is not None and json.loads(rejected.problem.details)["arguments"] == [2]
    assert cluster.add(1, PEARS, 0).value == b"3"


@pytest.mark.integration
def test_contending_transactions_are_serialized_with_few_retries(cluster: ObjectsCluster) -> None:
    cluster.add(0, APPLES, 90)
    arguments = b'{"source": "apples", "to": "pears", "n": 1}'
    runs = [
        cluster.simulation.start(cluster.nodes.machine(node), cluster.frontend(node).run("move", arguments))
        for node in range(3)
        for _ in range(30)
    ]
    calls = [cluster.simulation.start(cluster.nodes.machine(0), cluster.frontend(0).call(APPLES, "count", b"{}"))] * 9
    cluster.simulation.step_while(lambda: not all(task.done() for task in [*runs, *calls]))
    assert sorted(run.result().value for run in runs) == sorted(b"[%d,%d]" % (90 - n, n) for n in range(1, 91))
    # Without queueing, each transaction would be re-executed once for every transaction that commits before it.
    assert sum(cluster.shard(node).stats()["reexecutions"] for node in range(3)) < 3 * len(runs)


def _is_pending(task: asyncio.Task[RequestResult]) -> bool:
    return not task.done()


@pytest.mark.integration
def test_no_commit_depends_on_a_discarded_execution(cluster: ObjectsCluster) -> None:
    cluster.add(0, APPLES, 5)
    leader, node, simulation = cluster.leader, cluster.follower, cluster.simulation
    for delay_us in range(600, 1600, 100):
        request_id = f"{cluster.time_ms()}-roll-{delay_us:05}"
        attempts = [
            simulation.start(
                cluster.nodes.machine(node), cluster.frontend(node).run("roll", b"{}", request_id=request_id)
            )
        ]
        simulation.run_until(simulation.now_s + delay_us / 1e6)
        # The client also sends the request to the leader. Two executions of it are now in flight, and the next
        # transaction sees the result of one of them.
        frontend, machine = cluster.frontend(leader), cluster.nodes.machine(leader)
        attempts.append(simulation.start(machine, frontend.run("roll", b"{}", request_id=request_id, is_retry=True)))
        simulation.run_until(simulation.now_s + 0.0005)
        move_task = simulation.start(machine, frontend.run("move", b'{"source":"apples","to":"pears","n":1}'))
        for task in (*attempts, move_task):
            simulation.step_while(partial(_is_pending, task))
        rolled = {int(task.result().value) for task in attempts}
        assert len(rolled) == 1
        assert int(cluster.add(0, APPLES, 0).value) in {*rolled, *(number - 1 for number in rolled)}


def test_repeated_request_takes_effect_once(cluster: ObjectsCluster) -> None:
    cluster.add(0, PEARS, 0)
    request_id = f"{cluster.time_ms()}-mine-alone"
    assert [cluster.add(node, APPLES, 5, request_id).value for node in range(3)] == [b"5"] * 3
    request_id += "-2"
    assert [cluster.move(node, "apples", "pears", 1, request_id=request_id).value for node in range(3)] == [
        b"[4,1]"
    ] * 3
    assert cluster.add(0, APPLES, 0).value == b"4"
    old = cluster.add(0, APPLES, 5, f"{cluster.time_ms() - 61_000}-too-old-a-request")
    assert old.problem is not None and old.problem.code == "too_old"
    with pytest.raises(ValueError, match="is not a valid key"):
        cluster.add(0, APPLES, 5, "x" * 256)


def test_rejection_of_a_retried_request_is_final(cluster: ObjectsCluster) -> None:
    frontend = cluster.frontend(1)
    cluster.add(0, PEARS, 0)
    request_id = f"{cluster.time_ms()}-take-five"

    def take_five(is_retry: bool) -> RequestResult:
        return cluster.run(1, frontend.call(APPLES, "add", b'{"n":-5}', request_id=request_id, is_retry=is_retry))

    assert take_five(is_retry=False).problem is not None
    assert take_five(is_retry=True).problem is not None
    cluster.add(0, APPLES, 10)
    # A delayed copy of the first attempt may arrive this late, and it must not take effect.
    assert take_five(is_retry=False).problem is not None
    assert cluster.add(0, APPLES, 0).value == b"10"


def test_calls_survive_a_leader_crash(cluster: ObjectsCluster) -> None:
    leader, node = cluster.leader, cluster.follower
    frontend = cluster.frontend(node)
    machine = cluster.nodes.machine(node)
    calls = [cluster.simulation.start(machine, frontend.call(APPLES, "add", b'{"n":1}')) for _ in range(50)]
    runs = [cluster.simulation.start(machine, frontend.run("move", b'{"source":"x","to":"y","n":0}')) for _ in range(9)]
    cluster.simulation.run_until(cluster.simulation.now_s + 0.004)
    cluster.nodes.kill(leader)
    cluster.simulation.step_while(lambda: not all(task.done() for task in [*calls, *runs]))
    assert sorted(int(call.result().value) for call in calls) == [*range(1, 51)]
    assert {run.result().value for run in runs} == {b"[0,0]"}


@pytest.mark.integration
def test_large_calls_are_not_forwarded_out_of_order_or_after_their_deadline(
    cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost: set[int] = set()

    def lose(messenger: PeerMessenger, node: int, message: object) -> None:
        if isinstance(message, ForwardRequest):
            lost.add(message.call_id)

    monkeypatch.setattr(PeerMessenger, "send", lose)
    machine, frontend = cluster.nodes.machine(cluster.follower), cluster.frontend(cluster.follower)
    calls = [
        cluster.simulation.start(machine, frontend.call(APPLES, "add", bytes(size), timeout_s=1.0))
        for size in (MAX_IN_FLIGHT_BYTES // 4, MAX_IN_FLIGHT_BYTES, MAX_IN_FLIGHT_BYTES // 4)
    ]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    problems = [call.result().problem for call in calls]
    assert [problem.code for problem in problems if problem] == ["unknown", "unavailable", "unavailable"]
    assert len(lost) == 1


def test_large_calls_are_forwarded_one_at_a_time(cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    forwarded_sizes: list[int] = []
    send = PeerMessenger.send

    def record_send(messenger: PeerMessenger, node: int, message: PeerMessage) -> None:
        if isinstance(message, ForwardRequest):
            forwarded_sizes.append(len(message.call.arguments))
        send(messenger, node, message)

    node = cluster.follower
    # Let the node learn the cluster's time. Otherwise, its request ids may be rejected and each call sent twice.
    cluster.add(node, PEARS, 1)
    monkeypatch.setattr(PeerMessenger, "send", record_send)
    large = json.dumps({"n": 1, "more": "x" * MAX_IN_FLIGHT_BYTES}).encode()
    calls = [
        cluster.simulation.start(cluster.nodes.machine(node), cluster.frontend(node).call(APPLES, "add", arguments))
        for arguments in (large, large, b'{"n":1}', large)
    ]
    cluster.simulation.step_while(lambda: not forwarded_sizes)
    assert forwarded_sizes == [len(large), len(b'{"n":1}')]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert sorted(int(call.result().value) for call in calls) == [1, 2, 3, 4]
    assert len(forwarded_sizes) == 4


@pytest.mark.integration
@pytest.mark.parametrize("name", ["call", "run"])
def test_possibly_executed_request_is_reported_as_unknown_not_too_old(cluster: ObjectsCluster, name: str) -> None:
    cluster.add(0, PEARS, 5)
    leader, node = cluster.leader, cluster.follower
    frontend, machine, group = cluster.frontend(node), cluster.nodes.machine(node), cluster.nodes.group(leader)
    assert group is not None
    request_id = f"{cluster.time_ms() - 59_000}-by-a-slow-clock"
    if name == "call":
        operation = frontend.call(APPLES, "add", b'{"n":1}', request_id=request_id)
    else:
        operation = frontend.run("move", b'{"source":"pears","to":"apples","n":1}', request_id=request_id)
    call = cluster.simulation.start(machine, operation)
    last_index = group.replica.status().last_index
    cluster.simulation.step_while(lambda: group.replica.status().last_index == last_index)
    # Partition the node from the leader until the stored result has expired.
    cluster.simulation.network.cut(node_host(leader), node_host(node))
    for _ in range(3):
        cluster.simulation.run_until(cluster.simulation.now_s + 1)
        cluster.add(leader, PEARS, 1)
    cluster.simulation.network.heal(node_host(leader), node_host(node))
    cluster.simulation.step_while(lambda: not call.done())
    problem = call.result().problem
    assert problem is not None and problem.code == "unknown"
    assert cluster.add(leader, APPLES, 0).value == b"1"


@pytest.mark.parametrize(
    ("responses", "code"),
    [
        (["error"], "too_large"),
        (["refused", "error"], "too_large"),
        (["lost", "recorded error"], "too_large"),
        (["lost", "error"], "unknown"),
        (["lost", "refused", "error"], "unknown"),
        (["maybe executed", "error"], "unknown"),
    ],
)
def test_forwarder_trusts_only_a_recorded_error_after_an_attempt_in_doubt(
    cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch, responses: list[str], code: str
) -> None:
    error = too_large("").problem
    problems = {"error": error, "recorded error": recorded(error)}
    problems |= {"refused": refused().problem, "maybe executed": wrong_shard(True).problem}
    script, respond = iter(responses), LeaderForwarder._respond

    def on_request(forwarder: LeaderForwarder, sender: int, request: ForwardRequest) -> None:
        if (response := next(script)) != "lost":
            respond(forwarder, sender, request, RequestResult(problem=problems[response]))

    monkeypatch.setattr(LeaderForwarder, "on_request", on_request)
    problem = cluster.add(cluster.follower, APPLES, 1).problem
    assert problem is not None and (problem.code, next(script, None)) == (code, None)


def test_requests_without_a_quorum_fail_as_not_executed(cluster: ObjectsCluster) -> None:
    node = cluster.follower
    cluster.add(node, APPLES, 5)
    for other in {0, 1, 2} - {node}:
        cluster.nodes.kill(other)
    cluster.simulation.run_until(cluster.simulation.now_s + 3)
    frontend = cluster.frontend(node)
    message = "not executed: shard 0 has no leader that this node can reach; it may have lost its quorum"
    for operation in (
        frontend.call(APPLES, "add", b'{"n":1}', timeout_s=1),
        frontend.run("move", b'{"source":"apples","to":"pears","n":1}', timeout_s=1),
        frontend.delete(APPLES, timeout_s=1),
    ):
        problem = cluster.run(node, operation).problem
        assert problem is not None and (problem.code, problem.message) == ("unavailable", message)


def test_request_id_from_the_future_is_rejected_with_the_current_time(cluster: ObjectsCluster) -> None:
    cluster.add(0, APPLES, 5)
    node = cluster.follower
    cluster.nodes.machine(node).wall_offset_ms = 2 * MAX_CLOCK_SKEW_MS
    frontend, now_ms = cluster.frontend(node), cluster.time_ms()
    arguments = b'{"source":"apples","to":"pears","n":1}'
    for operation in (
        frontend.run("move", arguments, request_id=f"{now_ms + 2 * MAX_CLOCK_SKEW_MS}-tomorrow"),
        frontend.delete(APPLES, request_id=f"{now_ms + 2 * MAX_CLOCK_SKEW_MS}-tomorrow"),
    ):
        problem = cluster.run(node, operation).problem
        assert problem is not None and problem.code == "too_old"
        assert json.loads(problem.details)["now_ms"] - now_ms < 1000
    # A node whose own clock is wrong therefore still generates request IDs that are accepted.
    assert cluster.run(node, frontend.run("move", arguments)).value == b"[4,1]"


@pytest.mark.integration
def test_call_that_kills_the_worker_does_not_fail_other_calls(cluster: ObjectsCluster) -> None:
    frontend, machine = cluster.frontend(cluster.leader), cluster.nodes.machine(cluster.leader)
    methods = [("add", b'{"n":1}'), ("hang", b"{}"), ("add", b'{"n":1}'), ("grow", b'{"bytes":2000000}')]
    calls = [cluster.simulation.start(machine, frontend.call(APPLES, *method)) for method in methods]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert [call.result().value for call in calls] == [b"1", b"", b"2", b""]
    assert [(call.result().problem or None) and call.result().problem.code for call in calls] == [  # type: ignore[union-attr]
        None,
        "too_long",
        None,
        "too_large",
    ]


@pytest.mark.integration
def test_leader_that_cannot_load_the_code_gives_up_leadership(cluster: ObjectsCluster) -> None:
    leader = cluster.leader
    cluster.process_behavior.can_load = False
    for node in range(3):
        if node != leader:
            cluster.nodes.kill(node)
            cluster.nodes.start(node)
    cluster.simulation.run_until(cluster.simulation.now_s + 2)
    assert cluster.add(leader, APPLES, 1).value == b"1"
    # Force an election. Only the paused node has loaded the code, so leadership must return to it.
    cluster.nodes.machine(leader).pause()
    cluster.simulation.run_until(cluster.simulation.now_s + 2)
    cluster.nodes.machine(leader).resume()
    assert cluster.add(leader, APPLES, 1).value == b"2" and cluster.leader == leader


def test_reads_report_their_consistency_level_and_age(cluster: ObjectsCluster) -> None:
    written = cluster.add(cluster.leader, APPLES, 5)

    def read(read_options: ObjectReadOptions) -> RequestResult:
        node = cluster.follower
        return cluster.run(node, cluster.frontend(node).call(APPLES, "count", b"{}", read_options=read_options))

    assert read(ObjectReadOptions(ConsistencyLevel.SESSION, token=written.token)).value == b"5"
    strong = read(ObjectReadOptions())
    assert (strong.value, strong.level, strong.age_ms) == (b"5", ConsistencyLevel.STRONG, 0)
    bounded = read(ObjectReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=1000))
    assert bounded.level is ConsistencyLevel.BOUNDED and bounded.age_ms is not None and 0 < bounded.age_ms < 1000
    assert read(ObjectReadOptions(ConsistencyLevel.EVENTUAL)).level is ConsistencyLevel.EVENTUAL
    # A method that turns out to change the object is forwarded to the leader.
    node = cluster.follower
    changed = cluster.run(
        node,
        cluster.frontend(node).call(
            APPLES, "add", b'{"n":1}', read_options=ObjectReadOptions(ConsistencyLevel.EVENTUAL)
        ),
    )
    assert (changed.value, changed.level) == (b"6", ConsistencyLevel.STRONG)


@pytest.mark.integration
def test_tasks_run_when_they_are_due(cluster: ObjectsCluster) -> None:
    cluster.add(0, PEARS, 0)
    at_ms = cluster.time_ms() + 2000
    later = [
        {"at_ms": at_ms, "url": "/cell/pears/add", "body": {"n": 7}},
        {"at_ms": at_ms + 500, "url": "/move", "body": {"source": "pears", "to": "plums", "n": 3}},
        {"at_ms": at_ms, "url": "https://bank.example/charge", "body": {"sum": 5}},
    ]
    arguments = json.dumps({"n": 1, "later": later}).encode()
    cluster.run(0, cluster.frontend(0).call(APPLES, "add", arguments))
    assert cluster.add(0, PEARS, 0).value == b"0"
    cluster.simulation.run_until(cluster.simulation.now_s + 6)
    assert cluster.add(0, PEARS, 0).value == b"4"
    # The first response was 503, so the request was retried with the same idempotency key.
    assert len(cluster.requests) == 2 and cluster.requests[0].headers == cluster.requests[1].headers
    group = cluster.nodes.group(0)
    assert group is not None and group.store.stats()["tasks"] == 0


@pytest.mark.integration
def test_scheduled_transaction_runs_once_on_a_leader_that_recently_forwarded_it(cluster: ObjectsCluster) -> None:
    leader = cluster.leader
    task = {"at_ms": 0, "url": "/move", "body": {"source": "apples", "to": "pears", "n": 1}}
    group = cluster.nodes.group(leader)
    assert group is not None
    # A node has this state if it forwarded a contended transaction just before it became the leader.
    cluster.shard(leader).transactions._last_forwarded_ms["move"] = group.now_ms()
    cluster.run(leader, cluster.frontend(leader).call(APPLES, "add", json.dumps({"n": 5, "later": [task]}).encode()))
    cluster.run(leader, asyncio.sleep(3))
    assert cluster.add(leader, PEARS, 0).value == b"1"


@pytest.mark.integration
def test_task_is_retried_until_its_method_exists(cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """During a rolling upgrade, the leader may still run older code that lacks the method."""
    later = [{"at_ms": cluster.time_ms(), "url": "/cell/pears/gain", "body": {"n": 7}}]
    cluster.run(0, cluster.frontend(0).call(APPLES, "add", json.dumps({"n": 1, "later": later}).encode()))
    cluster.simulation.run_until(cluster.simulation.now_s + 1)
    methods = object_type_of(Cell).methods
    monkeypatch.setitem(methods, "gain", methods["add"])
    cluster.simulation.run_until(cluster.simulation.now_s + 5)
    assert cluster.add(0, PEARS, 0).value == b"7"


@pytest.mark.skipif("QUORATE_COMPILED" in os.environ, reason="constants of compiled modules cannot be patched")
def test_transaction_that_reads_too_much_is_rejected(cluster: ObjectsCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.add(0, APPLES, 5)
    monkeypatch.setattr(attempt, "MAX_READ_BYTES", 1)
    rejected = cluster.move(0, "apples", "pears", 1).problem
    assert rejected is not None and rejected.code == "too_large"


@pytest.mark.integration
def test_unresponsive_server_does_not_delay_other_tasks(cluster: ObjectsCluster) -> None:
    cluster.statuses = [None] * MAX_POSTS_PER_HOST + [200]
    silent = [{"at_ms": 0, "url": "https://silent.example/", "body": {}}] * 1000
    others = [
        {"at_ms": 0, "url": "/cell/pears/add", "body": {"n": 7}},
        {"at_ms": 0, "url": "https://bank.example/charge", "body": {"sum": 5}},
    ]
    for later in (silent, others):
        arguments = json.dumps({"n": 1, "later": later}).encode()
        assert cluster.run(0, cluster.frontend(0).call(APPLES, "add", arguments)).problem is None
        cluster.simulation.run_until(cluster.simulation.now_s + 1)
    assert cluster.add(0, PEARS, 0).value == b"7"
    assert [request_id.url for request_id in cluster.requests] == ["https://silent.example/"] * MAX_POSTS_PER_HOST + [
        "https://bank.example/charge"
    ]


@pytest.mark.integration
def test_no_two_hosts_share_a_queue(cluster: ObjectsCluster) -> None:
    urls = [f"https://{host}.example/" for host in range(40) for _ in range(MAX_POSTS_PER_HOST)]
    cluster.statuses = [None] * len(urls)
    later = [{"at_ms": 0, "url": url, "body": {}} for url in [*urls, "https://0.EXAMPLE?same=host"]]
    arguments = json.dumps({"n": 1, "later": later}).encode()
    assert cluster.run(0, cluster.frontend(0).call(APPLES, "add", arguments)).problem is None
    cluster.sleep(2)
    hosts = [request.url.partition(".")[0] for request in cluster.requests]
    assert len({*hosts}) == 40 and hosts.count("https://0") == MAX_POSTS_PER_HOST


@pytest.mark.integration
def test_objects_are_listed_in_pages_and_deleted(cluster: ObjectsCluster) -> None:
    for number in range(5):
        cluster.add(0, ObjectName("cell", f"{number}"), 1)
    frontend = cluster.frontend(1)
    first = cluster.run(1, frontend.list("cell", limit=3))
    assert (first.keys, first.has_more) == (("0", "1", "2"), True)
    second = cluster.run(1, frontend.list("cell", first.keys[-1], 3))
    assert (second.keys, second.has_more) == (("3", "4"), False)
    assert cluster.run(1, frontend.list("cel")).keys == ()
    assert [cluster.run(1, frontend.delete(ObjectName("cell", "3"))).value for _ in range(2)] == [b"true", b"false"]
    assert cluster.run(1, frontend.list("cell", "2")).keys == ("4",)


@pytest.mark.integration
def test_requests_survive_worker_restarts(cluster: ObjectsCluster) -> None:
    cluster.process_behavior.max_step_s, cluster.process_behavior.restart_probability = 0.01, 0.1
    assert [cluster.add(1, APPLES, 1).value for _ in range(30)] == [b"%d" % number for number in range(1, 31)]
    assert [cluster.move(2, "apples", "pears", 1).value for _ in range(9)] == [
        b"[%d,%d]" % (30 - number, number) for number in range(1, 10)
    ]
