"""Tests that adding, removing and replacing members loses no acknowledged write, under load and while nodes are killed.

QUORATE_CRASH_SECONDS sets how long further changes continue after the fixed sequence (`make crash`). QUORATE_CRASH_SEED
repeats the random choices of an earlier run, but not its timing.
"""

from __future__ import annotations

import contextlib
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pytest

from quorate.common.runtime.framing import FrameEncoder
from quorate.net.peer.handshake import WIRE_VERSION
from quorate.net.peer.handshake_messages import HelloReject, NodeInfo, RejectionCode
from tests.support.deadlines import scaled
from tests.support.e2e.background_writer import Writer, check_nothing_is_lost, wait_for_writes, writing_in_background
from tests.support.e2e.cluster import READY_TIMEOUT_S, SMALL_STORAGE, Cluster, Node, eventually, fail, pause, succeed
from tests.support.fixtures.process_cluster import MakeCluster

EXTRA_SECONDS = float(os.environ.get("QUORATE_CRASH_SECONDS", "0"))
SEED = int(os.environ.get("QUORATE_CRASH_SEED", random.randrange(1 << 32)))
WRITERS = 2
WINDOW = 4
PAUSE_S = 0.005

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scaled(4 * EXTRA_SECONDS + 300))]


# --- under load and kill -9 ----------------------------------------------------------------------


class MembershipChanger:
    """Changes a cluster's membership, and kills and restarts a random node during every step."""

    def __init__(self, cluster: Cluster, writers: list[Writer], rng: random.Random) -> None:
        self.cluster = cluster
        self.writers = writers
        self.rng = rng
        self.kills = 0

    @contextlib.contextmanager
    def _with_random_kill(self) -> Iterator[None]:
        """Kill and restart a random node at a random time after the block begins."""
        victim = self.rng.choice(self.cluster.nodes)
        delay_s, downtime_s = self.rng.uniform(0, 1), self.rng.choice([0.0, 0.3, 1.0])

        def kill_and_restart() -> None:
            pause(delay_s)
            if victim.is_running():
                victim.kill()
                self.kills += 1
                pause(downtime_s)
                self.cluster.start_node(victim)

        killer = threading.Thread(target=kill_and_restart)
        killer.start()
        try:
            yield
        finally:
            killer.join()

    def _run_until_done(self, done: Callable[[Mapping[str, Any]], bool], *command: str) -> None:
        """Retry a command until it has taken effect. A killed node can make it fail or leave its outcome unknown."""

        def is_done() -> bool:
            members = self.cluster.members()
            return members is not None and done(members)

        def attempt() -> bool:
            result = self.cluster.command(*command)
            if result.returncode == 0:
                # A node that was killed right after the command must first relearn the committed change.
                return eventually(is_done, f"the effect of {result}")
            if is_done():
                return True
            assert result.returncode in (1, 3), f"{command}: {result}"
            assert "Traceback" not in result.stderr, result.stderr
            errors.append(result.stderr)
            return False

        errors: list[str] = []
        eventually(attempt, f"{' '.join(command)}; errors: {errors}", 2 * READY_TIMEOUT_S, every_s=0.3)

    def _step(self, voters: list[int], learners: list[int], done: Callable[..., bool], *command: str) -> None:
        with self._with_random_kill():
            self._run_until_done(done, *command)
        self.cluster.wait_settled(voters, learners)
        for writer in self.writers:
            writer.client.set_hosts(",".join(node.address for node in self.cluster.nodes))
        wait_for_writes(self.writers)

    @property
    def voters(self) -> list[int]:
        return sorted(node.node for node in self.cluster.nodes)

    def add(self, number: int) -> None:
        before = self.voters
        node = self.cluster.new_node(number)
        self.cluster.start_node(node)
        self._step(before, [number], lambda members: number in roles(members), "member", "add", str(number), node.peer)
        self.cluster.wait_until_joined(number)
        self._step(
            [*before, number],
            [],
            lambda members: roles(members).get(number) == "voter",
            "member",
            "promote",
            str(number),
            "--force",
        )

    def remove(self, node: Node) -> None:
        remaining = [number for number in self.voters if number != node.node]
        with self._with_random_kill():
            self._run_until_done(
                lambda members: roles(members).get(node.node, "leaving") == "leaving",
                "member",
                "remove",
                str(node.node),
                "--force",
            )
        self._settle_without(node, remaining)

    def replace(self, old: Node, number: int) -> None:
        new = self.cluster.new_node(number)
        self.cluster.start_node(new)
        remaining = [number for number in self.voters if number != old.node]

        def done(members: Mapping[str, Any]) -> bool:
            return roles(members).get(number) == "voter" and roles(members).get(old.node, "leaving") == "leaving"

        with self._with_random_kill():
            # Retry only until the new node is a member, because another attempt would then be rejected as a duplicate.
            self._run_until_done(
                lambda members: number in roles(members), "member", "replace", str(old.node), str(number), new.peer
            )
            eventually(lambda: (members := self.cluster.members()) is not None and done(members), "node replaced")
        self._settle_without(old, remaining)

    def _settle_without(self, removed: Node, remaining: list[int]) -> None:
        self.cluster.mark_removed(removed)
        self.cluster.wait_settled(remaining)
        assert removed.exit_code() == 0, removed.log_text()[-2000:]
        removed.wait_for_log("was removed from the cluster")
        for writer in self.writers:
            writer.client.set_hosts(",".join(node.address for node in self.cluster.nodes))
        wait_for_writes(self.writers)


def roles(members: Mapping[str, Any]) -> dict[int, str]:
    """Map each node to its role as shown by `quorate member list`."""
    return {
        member["node"]: "leaving" if member["leaving"] else "voter" if member["voter"] else "learner"
        for member in members["members"]
    }


def test_membership_changes_lose_no_writes_under_load_and_kill_9(make_cluster: MakeCluster) -> None:
    print(f"QUORATE_CRASH_SEED={SEED}")
    rng = random.Random(SEED)
    cluster = make_cluster(nodes=1, settings={**SMALL_STORAGE, "replication": {"max_log_cache_bytes": 1 << 16}}).start()
    writers = [Writer(cluster, f"writer-{i}", WINDOW, PAUSE_S) for i in range(WRITERS)]
    changer = MembershipChanger(cluster, writers, rng)
    phase = 0
    with writing_in_background(writers):
        for number in (1, 2, 3):
            changer.add(number)
    check_nothing_is_lost(cluster, writers)
    with writing_in_background(writers):
        changer.remove(cluster.leader())
        changer.remove(rng.choice(cluster.followers()))
        changer.replace(rng.choice(cluster.nodes), 4)
    check_nothing_is_lost(cluster, writers)
    deadline_s = time.monotonic() + EXTRA_SECONDS
    next_number = 5
    while time.monotonic() < deadline_s:
        phase += 1
        for writer in writers:
            writer.begin_phase(phase)
        with writing_in_background(writers):
            changer.add(next_number)
            changer.replace(rng.choice(cluster.nodes), next_number + 1)
            changer.remove(cluster.leader())
        next_number += 2
        check_nothing_is_lost(cluster, writers)
    print(
        f"{changer.kills} kills, {sum(writer.acknowledged() for writer in writers)} acknowledged writes all there, "
        f"{sum(writer.unknown() for writer in writers)} of unknown outcome"
    )
    assert changer.kills > 0
    for node in [*cluster.nodes, *cluster.removed_nodes]:
        assert "Traceback" not in node.log_text(), node.log_text()[-4000:]


def test_removed_node_cannot_rejoin_but_empty_node_can_be_added(make_cluster: MakeCluster) -> None:
    cluster = make_cluster().start()
    client = cluster.client([cluster.nodes[0]])
    client.create("/kept", b"1")
    removed = cluster.node(2)
    succeed(cluster.command("member", "remove", "2", "--force"))
    cluster.mark_removed(removed)
    assert removed.exit_code() == 0
    since = len(removed.log_text())
    cluster.start_node(removed)
    assert removed.exit_code() == 0, "a removed node must learn of its removal and exit"
    removed.wait_for_log("was removed from the cluster", since)

    new_node = cluster.new_node(3)
    cluster.start_node(new_node)
    succeed(cluster.command("member", "add", "3", new_node.peer))
    cluster.wait_until_joined(3)
    cluster.wait_settled([0, 1], [3])
    succeed(cluster.command("member", "promote", "3", "--force"))
    cluster.wait_settled([0, 1, 3])
    assert cluster.client([new_node]).get("/kept")[0] == b"1"


# --- bad input -------------------------------------------------------------------------------------


@contextlib.contextmanager
def fake_peer(frame: bytes) -> Iterator[str]:
    """Run a listener that responds to every connection with `frame`, and yield its address."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listener.accept()
                with connection, contextlib.suppress(OSError):
                    connection.settimeout(scaled(10))
                    connection.recv(1 << 16)
                    connection.sendall(frame)

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
    finally:
        # Closing the socket is not enough to wake a thread that is blocked in accept.
        with contextlib.suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)
        listener.close()
        thread.join(READY_TIMEOUT_S)


def membership_summary(cluster: Cluster) -> Any:
    """Return the membership, without the fields that change on their own."""
    members = eventually(cluster.members, "a node reports the members")
    return members["version"], members["cluster_id"], roles(members), [m["peer"] for m in members["members"]]


def expect_rejection(cluster: Cluster, *command: str) -> str:
    """Assert that a command fails with exit code 1 and leaves the membership unchanged. Return its error output."""
    before = membership_summary(cluster)
    error = fail(cluster.command(*command))
    assert membership_summary(cluster) == before
    return error


def test_invalid_membership_change_is_rejected_with_reason(cluster: Cluster, make_cluster: MakeCluster) -> None:
    first = cluster.node(0)
    assert "node 1 is already a member" in expect_rejection(cluster, "member", "add", "1", "127.0.0.1:1")
    assert first.peer in expect_rejection(cluster, "member", "add", "7", first.peer)
    assert "node 1 is already a member" in expect_rejection(cluster, "member", "replace", "0", "1", "127.0.0.1:1")
    assert "there is no node 9" in expect_rejection(cluster, "member", "remove", "9")
    assert "there is no node 9" in expect_rejection(cluster, "member", "promote", "9")
    assert "there is no node 9" in expect_rejection(cluster, "member", "replace", "9", "7", "127.0.0.1:1")

    # Try nodes of other clusters, one with a different name and one with the same name.
    for name in ("another", cluster.name):
        other = make_cluster(nodes=1, name=name).start()
        error = expect_rejection(cluster, "member", "add", "7", other.node(0).peer)
        assert "cluster" in error and other.node(0).peer in error, error
        assert not roles(eventually(other.members, "the other cluster responds")).keys() - {0}
        other.close()


def test_member_with_other_wire_version_is_rejected(cluster: Cluster) -> None:
    encoder = FrameEncoder()
    node_info = NodeInfo(WIRE_VERSION + 1, "99.0", cluster.name, "", "raft", 7, "0" * 32, "127.0.0.1:1")
    with fake_peer(bytes(encoder.encode(node_info))) as address:
        assert "version" in expect_rejection(cluster, "member", "add", "7", address)
    other = HelloReject("this node speaks wire version 99", RejectionCode.INCOMPATIBLE)
    with fake_peer(bytes(encoder.encode(other))) as address:
        assert "wire version 99" in expect_rejection(cluster, "member", "add", "7", address)
    with fake_peer(b"HTTP/1.0 400 Bad Request\r\n\r\n") as address:
        assert address in expect_rejection(cluster, "member", "add", "7", address)


def test_last_voter_cannot_be_removed(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1).start()
    assert "last voter" in expect_rejection(cluster, "member", "remove", "0")
    assert "last voter" in expect_rejection(cluster, "member", "remove", "0", "--force")
    assert "last voter" in expect_rejection(cluster, "member", "remove", "0", "--dry-run")


def test_change_that_would_lose_quorum_is_rejected_unless_forced(cluster: Cluster) -> None:
    [down, *_] = cluster.followers()
    down.kill()
    other = next(node for node in cluster.nodes if node is not down and node is not cluster.leader())
    # One of the two remaining voters would be unreachable.
    error = expect_rejection(cluster, "member", "remove", str(other.node))
    assert "--force" in error and "quorum" in error, error
    succeed(cluster.command("member", "remove", str(down.node), "--force"))
    cluster.mark_removed(down)
    cluster.wait_settled(sorted(node.node for node in cluster.nodes))
