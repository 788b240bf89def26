"""Whole nodes that serve objects, on simulated machines."""

from __future__ import annotations

import asyncio
import gc
import json
import warnings
from collections.abc import Iterator
from functools import partial

import pytest

from quorate.objects.model.reflection import kind_of
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import Freshness, Level
from quorate.services.objects.execution import transactions
from quorate.services.objects.execution.leader_forwarder import MAX_UNDER_WAY_BYTES
from quorate.services.objects.execution.messages import Ask, Note, Post
from quorate.services.objects.execution.result import Outcome
from quorate.services.objects.execution.task_scheduler import MAX_OUTSIDE
from quorate.services.objects.store.store import DAY_MS
from quorate.simulation.harness.cluster import host_of
from tests.support.objects_cluster import APPLES, PEARS, Cell, Cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """Of seed 0, unless the test names another one."""
    cluster = Cluster(getattr(request, "param", 0))
    yield cluster
    vars(cluster).clear()
    with warnings.catch_warnings():
        # What a machine had just begun when it was killed never goes on.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        gc.collect()


def test_any_node_takes_any_call(cluster: Cluster) -> None:
    outcomes = [cluster.add(node, APPLES, 5) for node in range(3)]
    answers = [outcome.answer for outcome in outcomes]
    assert answers == [b"5", b"10", b"15"], outcomes
    refused = cluster.add(0, APPLES, -20)
    assert refused.problem is not None and json.loads(refused.problem.details)["arguments"] == [15]


def test_a_transaction_changes_both_or_none(cluster: Cluster) -> None:
    cluster.add(0, APPLES, 5)
    for node in range(3):
        assert cluster.move(node, "apples", "pears", 1).answer == b"[%d,%d]" % (4 - node, node + 1)
    refused = cluster.move(0, "apples", "pears", 3)
    assert refused.problem is not None and json.loads(refused.problem.details)["arguments"] == [2]
    assert cluster.add(1, PEARS, 0).answer == b"3"


def test_transactions_that_fight_over_an_object_take_turns(cluster: Cluster) -> None:
    cluster.add(0, APPLES, 90)
    arguments = b'{"source": "apples", "to": "pears", "n": 1}'
    runs = [
        cluster.simulation.start(cluster.nodes.machine(node), cluster.door(node).run("move", arguments))
        for node in range(3)
        for _ in range(30)
    ]
    calls = [cluster.simulation.start(cluster.nodes.machine(0), cluster.door(0).call(APPLES, "count", b"{}"))] * 9
    cluster.simulation.step_while(lambda: not all(task.done() for task in [*runs, *calls]))
    assert sorted(run.result().answer for run in runs) == sorted(b"[%d,%d]" % (90 - n, n) for n in range(1, 91))
    # Without turns, each would run again for every one that is done before it.
    assert sum(cluster.door(node).summary()["reexecutions"] for node in range(3)) < 3 * len(runs)


def _goes_on(task: asyncio.Task[Outcome]) -> bool:
    return not task.done()


def test_nothing_rests_on_a_run_that_took_no_effect(cluster: Cluster) -> None:
    cluster.add(0, APPLES, 5)
    leader, node, simulation = cluster.leader, cluster.follower, cluster.simulation
    for delay_us in range(600, 1600, 100):
        request = f"{cluster.time_ms()}-roll-{delay_us:05}"
        begun = [simulation.start(cluster.nodes.machine(node), cluster.door(node).run("roll", b"{}", request=request))]
        simulation.pass_until(simulation.now_s + delay_us / 1e6)
        # The client asks the leader, too: two runs of one request are under way, and the next transaction sees one.
        door, machine = cluster.door(leader), cluster.nodes.machine(leader)
        begun.append(simulation.start(machine, door.run("roll", b"{}", request=request, again=True)))
        simulation.pass_until(simulation.now_s + 0.0005)
        moving = simulation.start(machine, door.run("move", b'{"source":"apples","to":"pears","n":1}'))
        for task in (*begun, moving):
            simulation.step_while(partial(_goes_on, task))
        rolled = {int(task.result().answer) for task in begun}
        assert len(rolled) == 1
        assert int(cluster.add(0, APPLES, 0).answer) in {*rolled, *(number - 1 for number in rolled)}


def test_repeating_a_request_changes_nothing_more(cluster: Cluster) -> None:
    cluster.add(0, PEARS, 0)
    request = f"{cluster.time_ms()}-mine-alone"
    assert [cluster.add(node, APPLES, 5, request).answer for node in range(3)] == [b"5"] * 3
    request += "-2"
    assert [cluster.move(node, "apples", "pears", 1, request=request).answer for node in range(3)] == [b"[4,1]"] * 3
    assert cluster.add(0, APPLES, 0).answer == b"4"
    old = cluster.add(0, APPLES, 5, f"{cluster.time_ms() - 61_000}-too-old-a-request")
    assert old.problem is not None and old.problem.code == "too_old"
    with pytest.raises(ValueError, match="is not a valid request id"):
        cluster.add(0, APPLES, 5, "x" * 256)


def test_a_refusal_that_was_asked_for_again_stays(cluster: Cluster) -> None:
    door = cluster.door(1)
    cluster.add(0, PEARS, 0)
    request = f"{cluster.time_ms()}-take-five"

    def take_five(again: bool) -> Outcome:
        return cluster.run(1, door.call(APPLES, "add", b'{"n":-5}', request=request, again=again))

    assert take_five(again=False).problem is not None
    assert take_five(again=True).problem is not None
    cluster.add(0, APPLES, 10)
    # An earlier note may have been on its way for so long: it must not take effect now.
    assert take_five(again=False).problem is not None
    assert cluster.add(0, APPLES, 0).answer == b"10"


def test_calls_outlive_their_leader(cluster: Cluster) -> None:
    leader, node = cluster.leader, cluster.follower
    door = cluster.door(node)
    machine = cluster.nodes.machine(node)
    calls = [cluster.simulation.start(machine, door.call(APPLES, "add", b'{"n":1}')) for _ in range(50)]
    runs = [cluster.simulation.start(machine, door.run("move", b'{"source":"x","to":"y","n":0}')) for _ in range(9)]
    cluster.simulation.pass_until(cluster.simulation.now_s + 0.004)
    cluster.nodes.kill(leader)
    cluster.simulation.step_while(lambda: not all(task.done() for task in [*calls, *runs]))
    assert sorted(int(call.result().answer) for call in calls) == [*range(1, 51)]
    assert {run.result().answer for run in runs} == {b"[0,0]"}


def test_large_calls_neither_overtake_nor_go_after_their_deadline(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost: set[int] = set()
    monkeypatch.setattr(Post, "send", lambda post, node, note: lost.add(note.number))
    machine, door = cluster.nodes.machine(cluster.follower), cluster.door(cluster.follower)
    calls = [
        cluster.simulation.start(machine, door.call(APPLES, "add", bytes(size), deadline_s=1.0))
        for size in (MAX_UNDER_WAY_BYTES // 4, MAX_UNDER_WAY_BYTES, MAX_UNDER_WAY_BYTES // 4)
    ]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    problems = [call.result().problem for call in calls]
    assert [problem.code for problem in problems if problem] == ["unknown", "unavailable", "unavailable"]
    assert len(lost) == 1


def test_large_calls_go_to_the_leader_one_after_another(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    send = Post.send

    def see(post: Post, node: int, note: Note) -> None:
        if isinstance(note, Ask):
            asked.append(len(note.call.arguments))
        send(post, node, note)

    monkeypatch.setattr(Post, "send", see)
    node = cluster.follower
    large = json.dumps({"n": 1, "more": "x" * MAX_UNDER_WAY_BYTES}).encode()
    calls = [
        cluster.simulation.start(cluster.nodes.machine(node), cluster.door(node).call(APPLES, "add", arguments))
        for arguments in (large, large, b'{"n":1}', large)
    ]
    cluster.simulation.step_while(lambda: not asked)
    assert asked == [len(large), len(b'{"n":1}')]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert sorted(int(call.result().answer) for call in calls) == [1, 2, 3, 4]
    assert len(asked) == 4


@pytest.mark.parametrize("cluster", [1], indirect=True)  # with seed 0 the node hears of it before that
@pytest.mark.parametrize("name", ["call", "run"])
def test_what_may_have_been_done_is_never_called_too_old(cluster: Cluster, name: str) -> None:
    cluster.add(0, PEARS, 5)
    leader, node = cluster.leader, cluster.follower
    door, machine, group = cluster.door(node), cluster.nodes.machine(node), cluster.nodes.group(leader)
    assert group is not None
    request = f"{cluster.time_ms() - 59_000}-by-a-slow-clock"
    if name == "call":
        work = door.call(APPLES, "add", b'{"n":1}', request=request)
    else:
        work = door.run("move", b'{"source":"pears","to":"apples","n":1}', request=request)
    call = cluster.simulation.start(machine, work)
    leads = cluster.door(leader)
    cluster.simulation.step_while(lambda: not leads.summary()["waiting"] and group.store.summary()["objects"] < 2)
    # This node hears of it only when the answer is forgotten.
    cluster.simulation.network.cut(host_of(leader), host_of(node))
    for _ in range(3):
        cluster.simulation.pass_until(cluster.simulation.now_s + 1)
        cluster.add(leader, PEARS, 1)
    cluster.simulation.network.mend(host_of(leader), host_of(node))
    cluster.simulation.step_while(lambda: not call.done())
    problem = call.result().problem
    assert problem is not None and problem.code == "unknown"
    assert cluster.add(leader, APPLES, 0).answer == b"1"


def test_without_a_majority_it_is_certain_that_nothing_is_done(cluster: Cluster) -> None:
    node = cluster.follower
    cluster.add(node, APPLES, 5)
    for other in {0, 1, 2} - {node}:
        cluster.nodes.kill(other)
    cluster.simulation.pass_until(cluster.simulation.now_s + 3)
    door = cluster.door(node)
    told = "not carried out: nobody leads"
    for work in (
        door.call(APPLES, "add", b'{"n":1}', deadline_s=1),
        door.run("move", b'{"source":"apples","to":"pears","n":1}', deadline_s=1),
        door.delete(APPLES, deadline_s=1),
    ):
        problem = cluster.run(node, work).problem
        assert problem is not None and (problem.code, problem.message) == ("unavailable", told)


def test_an_id_of_tomorrow_is_refused_at_once_and_the_right_time_is_told(cluster: Cluster) -> None:
    cluster.add(0, APPLES, 5)
    node = cluster.follower
    cluster.nodes.machine(node).wall_jump_ms = 2 * DAY_MS
    door, now_ms = cluster.door(node), cluster.time_ms()
    arguments = b'{"source":"apples","to":"pears","n":1}'
    for work in (
        door.run("move", arguments, request=f"{now_ms + 2 * DAY_MS}-tomorrow"),
        door.delete(APPLES, request=f"{now_ms + 2 * DAY_MS}-tomorrow"),
    ):
        problem = cluster.run(node, work).problem
        assert problem is not None and problem.code == "too_old"
        assert json.loads(problem.details)["now_ms"] - now_ms < 1000
    # So a node whose own clock is wrong makes ids that are taken.
    assert cluster.run(node, door.run("move", arguments)).answer == b"[4,1]"


def test_a_call_that_ends_the_process_fails_alone(cluster: Cluster) -> None:
    door, machine = cluster.door(cluster.leader), cluster.nodes.machine(cluster.leader)
    methods = [("add", b'{"n":1}'), ("hang", b"{}"), ("add", b'{"n":1}'), ("grow", b'{"bytes":2000000}')]
    calls = [cluster.simulation.start(machine, door.call(APPLES, *method)) for method in methods]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert [call.result().answer for call in calls] == [b"1", b"", b"2", b""]
    assert [(call.result().problem or None) and call.result().problem.code for call in calls] == [  # type: ignore[union-attr]
        *(None, "too_long", None, "too_large")
    ]


def test_a_node_that_cannot_load_the_code_does_not_lead_for_long(cluster: Cluster) -> None:
    leader = cluster.leader
    cluster.pace.can_load = False
    for node in range(3):
        if node != leader:
            cluster.nodes.kill(node)
            cluster.nodes.start(node)
    cluster.simulation.pass_until(cluster.simulation.now_s + 2)
    assert cluster.add(leader, APPLES, 1).answer == b"1"
    # Whoever leads now has no code, but for this node.
    cluster.nodes.machine(leader).pause()
    cluster.simulation.pass_until(cluster.simulation.now_s + 2)
    cluster.nodes.machine(leader).resume()
    assert cluster.add(leader, APPLES, 1).answer == b"2" and cluster.leader == leader


def test_reads_say_how_fresh_they_are(cluster: Cluster) -> None:
    written = cluster.add(cluster.leader, APPLES, 5)

    def look(freshness: Freshness) -> Outcome:
        node = cluster.follower
        return cluster.run(node, cluster.door(node).call(APPLES, "count", b"{}", freshness=freshness))

    assert look(Freshness(Level.SESSION, token=written.token)).answer == b"5"
    strong = look(Freshness())
    assert (strong.answer, strong.level, strong.age_ms) == (b"5", Level.STRONG, 0)
    bounded = look(Freshness(Level.BOUNDED, max_age_ms=1000))
    assert bounded.level is Level.BOUNDED and bounded.age_ms is not None and 0 < bounded.age_ms < 1000
    assert look(Freshness(Level.EVENTUAL)).level is Level.EVENTUAL
    # A method that changes something after all is the leader's.
    node = cluster.follower
    changed = cluster.run(node, cluster.door(node).call(APPLES, "add", b'{"n":1}', freshness=Freshness(Level.EVENTUAL)))
    assert (changed.answer, changed.level) == (b"6", Level.STRONG)


def test_tasks_are_done_when_their_time_has_come(cluster: Cluster) -> None:
    cluster.add(0, PEARS, 0)
    at_ms = cluster.time_ms() + 2000
    later = [
        {"at_ms": at_ms, "url": "/cell/pears/add", "body": {"n": 7}},
        {"at_ms": at_ms + 500, "url": "/move", "body": {"source": "pears", "to": "plums", "n": 3}},
        {"at_ms": at_ms, "url": "https://bank.example/charge", "body": {"sum": 5}},
    ]
    arguments = json.dumps({"n": 1, "later": later}).encode()
    cluster.run(0, cluster.door(0).call(APPLES, "add", arguments))
    assert cluster.add(0, PEARS, 0).answer == b"0"
    cluster.simulation.pass_until(cluster.simulation.now_s + 6)
    assert cluster.add(0, PEARS, 0).answer == b"4"
    # The first answer was 503: the same request comes again, and can be known by its id.
    assert len(cluster.requests) == 2 and cluster.requests[0].headers == cluster.requests[1].headers
    group = cluster.nodes.group(0)
    assert group is not None and group.store.summary()["tasks"] == 0


def test_scheduled_transaction_runs_once_on_a_leader_that_recently_forwarded_it(cluster: Cluster) -> None:
    leader = cluster.leader
    task = {"at_ms": 0, "url": "/move", "body": {"source": "apples", "to": "pears", "n": 1}}
    group = cluster.nodes.group(leader)
    assert group is not None
    # This is what a node remembers if it forwarded a contended transaction just before it became the leader.
    cluster.door(leader)._runs._fought_ms["move"] = group.now_ms()
    cluster.run(leader, cluster.door(leader).call(APPLES, "add", json.dumps({"n": 5, "later": [task]}).encode()))
    cluster.run(leader, asyncio.sleep(3))
    assert cluster.add(leader, PEARS, 0).answer == b"1"


def test_a_task_waits_for_a_node_that_has_its_method(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """While nodes get newer code one after the other, one with the older may lead."""
    later = [{"at_ms": cluster.time_ms(), "url": "/cell/pears/gain", "body": {"n": 7}}]
    cluster.run(0, cluster.door(0).call(APPLES, "add", json.dumps({"n": 1, "later": later}).encode()))
    cluster.simulation.pass_until(cluster.simulation.now_s + 1)
    methods = kind_of(Cell).methods
    monkeypatch.setitem(methods, "gain", methods["add"])
    cluster.simulation.pass_until(cluster.simulation.now_s + 5)
    assert cluster.add(0, PEARS, 0).answer == b"7"


def test_a_transaction_that_reads_too_much_is_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.add(0, APPLES, 5)
    monkeypatch.setattr(transactions, "MAX_READ_BYTES", 1)
    refused = cluster.move(0, "apples", "pears", 1).problem
    assert refused is not None and refused.code == "too_large"


def test_a_server_that_does_not_answer_holds_up_nobody_else(cluster: Cluster) -> None:
    cluster.statuses = [None] * MAX_OUTSIDE + [200]
    silent = [{"at_ms": 0, "url": "https://silent.example/", "body": {}}] * 1000
    others = [
        {"at_ms": 0, "url": "/cell/pears/add", "body": {"n": 7}},
        {"at_ms": 0, "url": "https://bank.example/charge", "body": {"sum": 5}},
    ]
    for later in (silent, others):
        arguments = json.dumps({"n": 1, "later": later}).encode()
        assert cluster.run(0, cluster.door(0).call(APPLES, "add", arguments)).problem is None
        cluster.simulation.pass_until(cluster.simulation.now_s + 1)
    assert cluster.add(0, PEARS, 0).answer == b"7"
    assert [request.url for request in cluster.requests] == ["https://silent.example/"] * MAX_OUTSIDE + [
        "https://bank.example/charge"
    ]


def test_objects_are_listed_in_pages_and_deleted(cluster: Cluster) -> None:
    for number in range(5):
        cluster.add(0, ObjectName("cell", f"{number}"), 1)
    door = cluster.door(1)
    first = cluster.run(1, door.list("cell", limit=3))
    assert (first.keys, first.has_more) == (("0", "1", "2"), True)
    second = cluster.run(1, door.list("cell", first.keys[-1], 3))
    assert (second.keys, second.has_more) == (("3", "4"), False)
    assert cluster.run(1, door.list("cel")).keys == ()
    assert [cluster.run(1, door.delete(ObjectName("cell", "3"))).answer for _ in range(2)] == [b"true", b"false"]
    assert cluster.run(1, door.list("cell", "2")).keys == ("4",)


def test_the_worker_may_forget_and_begin_anew(cluster: Cluster) -> None:
    cluster.pace.longest_s, cluster.pace.restarts = 0.01, 0.1
    assert [cluster.add(1, APPLES, 1).answer for _ in range(30)] == [b"%d" % number for number in range(1, 31)]
    assert [cluster.move(2, "apples", "pears", 1).answer for _ in range(9)] == [
        b"[%d,%d]" % (30 - number, number) for number in range(1, 10)
    ]
