"""Performs each experiment that a page describes, as a reader would, and checks the outcome that the page states.

The output of the commands in the pages' code blocks is checked by `test_examples.py`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest
from click.testing import CliRunner

from quorate.cli.lab.compare import QUICK_CRASHES
from quorate.cli.main import main
from quorate.consensus.zab.follower import Follower
from quorate.lab.comparison.crashes import CrashType, measure_crashes
from quorate.lab.comparison.profiles import PROFILES, VARIANTS
from quorate.lab.comparison.testbed import BenchmarkConfig
from quorate.lab.demos.api import load_demo
from quorate.lab.exercises.check import EXERCISES
from tests.support.exercise_solutions import CORRECTIONS, edit, reference
from tests.support.lab_reader import Reader
from tests.support.paths import DOCS

Test = TypeVar("Test", bound=Callable[..., None])

GUIDE = "guides/laboratory.md"
INVITATION = re.compile(
    r"Your turn|轮到你了|\b[Ii]n\s`quorate lab`,|在 `quorate lab` 中|\b[Ee]xperiment\b[^.]*:$|做个实验"
)
"""Matches a paragraph that asks the reader to perform an experiment."""
LONGER_THAN_AN_ELECTION_MS = 1_500
EXPERIMENTS: Counter[str] = Counter()
QUOTES: list[tuple[str, str]] = []
any_seed = pytest.mark.parametrize("seed", range(3))


def claim(page: str, *quotes: str) -> Callable[[Test], Test]:
    """Declare that a test checks what a page says in `quotes`."""
    QUOTES.extend((page, quote) for quote in quotes)
    return lambda test: test


def experiment(page: str, *quotes: str) -> Callable[[Test], Test]:
    """Declare that a test follows one `INVITATION` of a page, whose outcome the page states in `quotes`."""
    EXPERIMENTS[page] += 1
    return claim(page, *quotes)


def test_every_experiment_has_a_test_and_every_question_an_answer() -> None:
    for path in DOCS.rglob("*.md"):
        text, page = path.read_text(encoding="utf-8"), path.relative_to(DOCS).as_posix().removeprefix("zh/")
        invitations = [paragraph for paragraph in text.split("\n\n") if INVITATION.search(paragraph)]
        assert len(invitations) == EXPERIMENTS[page], f"{path} needs one @experiment for each of {invitations}"
        assert len(re.findall("Your turn|轮到你了", text)) == len(re.findall("<summary>(Answer|答案)<", text)), path


def test_pages_state_the_tested_outcomes() -> None:
    for page, quote in QUOTES:
        assert quote in " ".join((DOCS / page).read_text(encoding="utf-8").split()), page


# --- the laboratory's guide ------------------------------------------------------------------


@experiment(GUIDE, "Three of the five are enough", "is never committed", "replaces its uncommitted entry")
@any_seed
def test_majority_commits_and_isolated_leader_does_not(seed: int) -> None:
    reader = Reader(f"seed={seed}")
    leader = reader.wait_for_leader()
    reader.do("write")
    reader.play_until(lambda: reader.committed("A"))
    assert len(reader.on_disk("A")) == 3

    reader.do(f"partition:{leader}", f"write:{leader}")
    reader.play_until(lambda: reader.leaders - {leader})
    assert reader.on_disk("B") == {leader} and not reader.committed("B")

    reader.do("heal")
    reader.play_until(lambda: not reader.on_disk("B") and reader.committed("A") == reader.nodes)


@claim(GUIDE, "delay one `Append` there to see a commit with two disks")
@pytest.mark.parametrize("size", range(3, 8))
def test_no_cluster_needs_every_disk(size: int) -> None:
    reader = Reader(f"nodes={size}")
    reader.wait_for_leader()
    reader.do("write")
    if size == 3:
        reader.do(f"delay:{reader.messages(': A]')[0].id}")
    reader.play_until(lambda: reader.committed("A"))
    assert size / 2 < len(reader.on_disk("A")) < size


@claim(GUIDE, "crash the leader, and the other nodes elect a new one")
@pytest.mark.parametrize("scenario", ["raft", "figure-8", "zab", "quorums", "replication", "state-machines"])
def test_scenario_that_is_taken_over_holds_elections(scenario: str) -> None:
    reader = Reader(f"scenario={scenario}")
    [leader] = reader.leaders
    reader.do(f"crash:{leader}")
    assert "crashes" in str(reader.frame.sentence)
    reader.play_until(lambda: reader.leaders)


@claim(GUIDE, "you can take over at any step")
@pytest.mark.parametrize("scenario", ["raft", "figure-8", "split-vote", "zab", "quorums"])
def test_scenario_that_is_taken_over_later_commits_writes(scenario: str) -> None:
    reader = Reader(f"scenario={scenario}&at={len(load_demo(scenario).run(False).frames) // 2}")
    reader.do("heal", *(f"restart:{node}" for node in reader.nodes), "write:Z")
    reader.play_until(lambda: reader.committed("Z") == reader.nodes, stride=10)


@claim(GUIDE, "start with the same election timers", "each protocol takes one round trip")
@pytest.mark.parametrize("other", ["zab", "multi-paxos"])
@any_seed
def test_comparison_gives_no_protocol_a_head_start(other: str, seed: int) -> None:
    reader = Reader(f"protocol={other}&compare=raft&seed={seed}")
    left, right = ([node.timeout_ms for node in frame.nodes] for frame in reader.view.frames)
    assert left == right
    reader.wait_for_leader()
    reader.do("write")
    reader.play_for(50)
    for frame in reader.view.frames:
        assert frame.statistics and frame.statistics.mean_commit_ms
        assert 9 + 2 + 9 <= frame.statistics.mean_commit_ms <= 12 + 2 + 12


@claim(GUIDE, "votes no to the write `apple=30`")
def test_unaffordable_order_aborts() -> None:
    reader = Reader("protocol=two-phase-commit&actions=write:apple=30")
    reader.play_until(lambda: reader.messages("No apple=30"))
    reader.play_until(lambda: not reader.view.can_step)
    assert not reader.committed("apple=30")


@claim(GUIDE, "A lost or late message can break it even with all rules on")
@pytest.mark.parametrize(("fault", "is_broken"), [("deliver", False), ("drop", True), ("delay", True)])
def test_floodset_needs_a_synchronous_network(fault: str, is_broken: bool) -> None:
    reader = Reader("protocol=floodset&nodes=3&actions=write,deliver:1,crash:1,step:5")
    [message] = (each for each in reader.frame.messages if each.receiver == 3)
    assert bool(Reader(f"{reader.view.link},{fault}:{message.id},step:10").frame.violation) == is_broken


@claim(GUIDE, "Single-decree Paxos and FloodSet decide only once")
@pytest.mark.parametrize("protocol", ["paxos", "floodset"])
def test_second_write_does_not_change_a_decision(protocol: str) -> None:
    reader = Reader(f"protocol={protocol}&actions=write,step:100,write:2,step:100")
    assert reader.committed("A") == reader.nodes and not reader.on_disk("B")


# --- the lessons' questions about the laboratory ---------------------------------------------


@experiment("concepts/consistency-models.md", "Every follower returns the old value", "they all catch up")
@any_seed
def test_local_reads_are_stale_right_after_a_commit(seed: int) -> None:
    reader = Reader(f"seed={seed}")
    leader = reader.wait_for_leader()
    reader.do("write")
    reader.play_until(lambda: reader.committed("A"))
    assert {reader.read(node, "eventual") for node in reader.nodes - {leader}} == {("stale", "")}
    reader.play_until(lambda: {str(node.state.detail) for node in reader.frame.nodes} == {"value: A"})


@experiment("concepts/consistency-models.md", "You read 20 and then 10", "The strong read waits until node 3 has")
def test_eventual_reads_go_back_and_a_strong_read_waits() -> None:
    reader = Reader("scenario=consistency-models")
    reader.play_until(lambda: reader.frame.reads)
    assert [reader.read(node, "eventual") for node in (2, 3)] == [("answered", "price=20"), ("stale", "price=10")]
    assert reader.read(3, "strong") == ("waiting", None)
    assert reader.finish_read().value == "price=20"


@experiment("concepts/cap.md", "the session read at once", "fails when node 1 steps down", "the session read fails too")
def test_isolated_leader_answers_only_weak_reads() -> None:
    reader = Reader("scenario=cap")
    reader.play_until(lambda: not reader.view.can_step)
    reader.do("heal")
    reader.play_until(lambda: 3 in reader.on_disk("Ann"))
    assert reader.leaders == {1}
    reader.do("partition:1")
    assert reader.read(1, "eventual") == reader.read(1, "session") == ("answered", "Ann")
    assert reader.read(1, "strong") == ("waiting", None)
    assert "stepped down" in str(reader.finish_read().status)
    reader.do("write:new")
    reader.play_until(lambda: reader.committed("new"))
    assert [reader.read(1, level) for level in ("eventual", "session")] == [("stale", "Ann"), ("failed", None)]


@experiment("concepts/cap.md", "The CRDT commits the write at once", "Raft commits nothing without a majority")
@pytest.mark.parametrize("is_leader", [False, True])
def test_only_the_crdt_commits_on_an_isolated_node(is_leader: bool) -> None:
    reader = Reader("protocol=raft&compare=crdt")
    leader = reader.wait_for_leader()
    node = leader if is_leader else min(reader.nodes - {leader})
    reader.do(f"partition:{node}", f"write:{node}")
    reader.play_for(LONGER_THAN_AN_ELECTION_MS)
    assert [frame.statistics and frame.statistics.commits for frame in reader.view.frames] == [0, 1]
    assert reader.on_disk("A") == ({leader} if is_leader else set())
    reader.do("heal")
    reader.play_until(lambda: all(replica.state.log for replica in reader.view.frames[1].nodes), stride=10)


@experiment("concepts/replication.md", "It wins, and commits the entry", "the entry is overwritten", "hide the loss")
@pytest.mark.parametrize("is_retried", [False, True])
@any_seed
def test_unacknowledged_entry_may_or_may_not_survive(seed: int, is_retried: bool) -> None:
    reader = Reader(f"seed={seed}")
    leader = reader.wait_for_leader()
    reader.do("write" if is_retried else f"write:{leader}")
    appends = reader.messages(": A]")
    holder = appends.pop(seed).receiver
    reader.do(*(f"drop:{append.id}" for append in appends))
    reader.play_until(lambda: holder in reader.on_disk("A"))
    reader.do(f"crash:{leader}", "hold-timers")
    reader.play_until(lambda: not reader.view.can_step)

    followers = reader.nodes - {leader}
    for candidate in followers:
        future = Reader(reader.view.link)
        future.do(f"timeout:{candidate}")
        future.play_for(LONGER_THAN_AN_ELECTION_MS)
        assert future.leaders == {candidate}
        if candidate == holder or is_retried:
            assert future.committed("A") == followers
        else:
            assert not future.on_disk("A") & followers


@experiment("concepts/quorums.md", "one crash among four nodes, and two among five")
@pytest.mark.parametrize(("size", "tolerated"), [(3, 1), (4, 1), (5, 2)])
def test_writes_stop_without_a_majority(size: int, tolerated: int) -> None:
    reader = Reader(f"nodes={size}")
    reader.wait_for_leader()
    reader.do(*(f"crash:{node}" for node in range(1, tolerated + 1)), "write")
    reader.play_until(lambda: reader.committed("A"))
    reader.do(f"crash:{size}", "write")
    reader.play_for(3 * LONGER_THAN_AN_ELECTION_MS)
    assert not reader.committed("B")


@experiment("concepts/logical-clocks.md", "The clock falls behind", "it jumps past the sender's clock")
def test_logical_clock_jumps_after_a_partition() -> None:
    reader = Reader("")
    leader = reader.wait_for_leader()
    node = min(reader.nodes - {leader})
    reader.do(f"partition:{node}")
    reader.play_for(LONGER_THAN_AN_ELECTION_MS)
    reader.play_until(lambda: not reader.frame.messages)
    others = min(reader.node(other).clock for other in reader.nodes - {node})
    assert reader.node(node).clock < others / 2
    reader.do("heal")
    reader.play_until(lambda: reader.frame.active_node == node and reader.frame.delivered)
    assert reader.node(node).clock > others


@experiment("concepts/zab.md", "timer fires first usually wins", "node 5 of five", "node 3, but seed 1 elects node 2")
def test_raft_elects_the_earliest_node_and_zab_the_highest() -> None:
    raft_leaders = set()
    for seed in range(4):
        raft = Reader(f"protocol=raft&compare=zab&seed={seed}")
        earliest = min(raft.frame.nodes, key=lambda node: node.timeout_ms or 0).id
        assert raft.wait_for_leader() == earliest
        raft_leaders.add(earliest)
        assert Reader(f"protocol=zab&compare=raft&seed={seed}").wait_for_leader() == 5
    assert len(raft_leaders) > 1
    assert [Reader(f"protocol=zab&compare=raft&nodes=3&seed={seed}").wait_for_leader() for seed in (0, 1)] == [3, 2]


@experiment("concepts/sagas.md", "The participants stay locked until the coordinator restarts")
def test_participants_keep_their_locks_without_the_coordinator() -> None:
    def locked() -> set[int]:
        return {node.id for node in reader.frame.nodes if "locked" in str(node.state.detail)}

    reader = Reader("protocol=two-phase-commit&actions=write")
    reader.play_until(lambda: reader.messages("Yes"))
    reader.do("crash:1")
    reader.play_for(5_000)
    assert locked() == {2, 3, 4, 5}
    reader.do("restart:1")
    reader.play_until(lambda: not locked())


@experiment("concepts/state-machines.md", "It always commits A, B and C in the leader's order")
@pytest.mark.parametrize("fault", ["delay", "drop", "duplicate"])
def test_restarted_follower_commits_in_the_same_order(fault: str) -> None:
    reader = Reader("")
    node = min(reader.nodes - {reader.wait_for_leader()})
    reader.do(f"crash:{node}", "write", "write", "write")
    reader.play_for(100)
    reader.do(f"restart:{node}")
    reader.play_until(lambda: reader.messages(": B]"))
    reader.do(f"{fault}:{reader.messages(': B]')[0].id}")
    reader.play_until(lambda: node in reader.committed("C"))
    assert [entry.label for entry in reader.node(node).state.log] == ["no-op", "A", "B", "C"]


@experiment("concepts/failure-detection.md", "time out and elect a new leader", "that it still leads")
@pytest.mark.parametrize("fault", ["crash", "partition"])
def test_followers_replace_a_crashed_or_isolated_leader(fault: str) -> None:
    reader = Reader("")
    leader = reader.wait_for_leader()
    reader.do(f"{fault}:{leader}")
    assert (leader in reader.leaders) == (fault == "partition")
    reader.play_until(lambda: "times out waiting for a leader" in str(reader.frame.sentence))
    reader.play_until(lambda: reader.leaders and leader not in reader.leaders)


@experiment("concepts/crdts.md", "The addition wins", "Without the writes to node 2, the removal wins")
@pytest.mark.parametrize("is_added_again", [True, False])
def test_concurrent_addition_wins_over_a_removal(is_added_again: bool) -> None:
    reader = Reader("protocol=crdt&actions=write:tea")
    reader.play_until(lambda: reader.committed("tea") == reader.nodes)
    reader.do("partition:1", "write:1:tea")
    if is_added_again:
        reader.do("write:2:tea", "write:2:tea")
    reader.play_for(100)
    assert reader.committed("tea") == reader.nodes - {1}
    reader.do("heal")
    reader.play_for(2_000)
    assert reader.committed("tea") == (reader.nodes if is_added_again else set())


# --- the lessons' exercises, scenarios and measurements --------------------------------------


@experiment("concepts/paxos.md", "a run in which two values are chosen")
@experiment("concepts/raft.md", "a leader that lacks a committed entry")
@experiment("concepts/two-phase-commit.md", "a run in which the coordinator has already committed")
@experiment("concepts/leases.md", "the check reports a lost update")
@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "violated"),
    [
        pytest.param("paxos-acceptor", "agreement", id="keep the largest value"),
        pytest.param("raft-rules", "leader completeness", id="prefer the longer log"),
        pytest.param("two-phase-participant", "agreement", id="abort alone"),
        pytest.param("fenced-lock", "lost update", id="check only writes"),
    ],
)
def test_tempting_answer_fails_the_exercise(name: str, violated: str, tmp_path: Path) -> None:
    wrong, right = CORRECTIONS[name][0]
    file = tmp_path / "solution.py"
    file.write_text(edit(reference(name), (right, wrong)), encoding="utf-8")
    result = CliRunner().invoke(main, ["exercise", "check", str(file)])
    assert str(EXERCISES[name].explanations[violated]) in " ".join(result.output.split())


@claim("concepts/raft.md", "both entries would have been committed, and node 3 could not have won")
def test_figure_8_ends_differently_if_the_no_op_arrives() -> None:
    reader = Reader("scenario=figure-8")
    reader.play_until(lambda: reader.on_disk("x=1") == {1, 2})
    reader.do("release-timers")
    reader.play_until(lambda: reader.committed("x=1"))
    reader.do("crash:1", "restart:3", "hold-timers", "timeout:3", "step:20", "timeout:3", "step:20")
    assert not reader.leaders
    reader.do("release-timers")
    reader.play_until(lambda: 3 in reader.committed("x=1"))
    assert reader.leaders == {2}


@claim("concepts/raft.md", "node 4 wins the next term")
def test_split_vote_is_resolved_in_the_next_term() -> None:
    assert "Node 4 timed out first, and won term 2" in str(load_demo("split-vote").run(False).conclusion)


@claim("concepts/state-machines.md", "The leader applies the bid at 23 ms", "The auction closes at 30 ms")
def test_only_the_leader_applies_the_bid_before_the_deadline() -> None:
    events = load_demo("state-machines").run(False).events
    leader_ms, *followers_ms = (round(event.time_s * 1000) for event in events if event.kind == "commit")
    assert leader_ms == 23 and min(followers_ms) > 30


@claim("concepts/choosing.md", "sooner from a killed process, and Raft from a power loss", "timers do not count")
@pytest.mark.integration
@pytest.mark.parametrize("crash", [CrashType.PROCESS, CrashType.POWER_LOSS])
def test_faster_failover_does_not_depend_on_startup_timers(crash: CrashType, monkeypatch: pytest.MonkeyPatch) -> None:
    def failover_s(protocol: str) -> float:
        config = BenchmarkConfig(VARIANTS[protocol], 3, PROFILES["rack"], "0/rack")
        return measure_crashes(config, crash, QUICK_CRASHES).median_s

    raft_s, zab_s = failover_s("raft"), failover_s("zab")
    monkeypatch.setattr(Follower, "schedule_early_election", lambda _: None)
    without_head_start_s = failover_s("zab")
    assert (zab_s < raft_s) == (without_head_start_s < raft_s) == (crash is CrashType.PROCESS)
