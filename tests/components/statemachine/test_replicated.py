"""Tests for nodes that replicate a user's class over loopback, with real data directories, on each protocol."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import logging
import signal
import socket
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import pytest

import quorate
from quorate.common.security.ca import CertificateAuthority
from quorate.node.node import Node
from quorate.node.storage.snapshotter import CorruptDataError
from quorate.services.api import ReadInfo, ReadOptions
from quorate.statemachine.frontend import InProcessFrontend
from tests.support.bank_state_machine import Account, Bank, Company
from tests.support.deadlines import scaled
from tests.support.fixtures.peer_addresses import Peers
from tests.support.marks import integration
from tests.support.sample_state_machine import SoldOut, Stock

pytestmark = pytest.mark.processes  # these tests run in real time

PROTOCOLS = ("raft", "paxos", "zab")
TIMEOUT_S = scaled(60.0)


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(coroutine, TIMEOUT_S))


async def wait_for_follower(cluster: list[quorate.AsyncReplicated[Stock]]) -> quorate.AsyncReplicated[Stock]:
    await wait_for_leader(cluster)
    return next(node for node in cluster if not node.is_leader)


async def wait_for_leader(cluster: list[quorate.AsyncReplicated[Stock]]) -> quorate.AsyncReplicated[Stock]:
    while True:
        for node in cluster:
            if node.is_leader:
                return node
        await asyncio.sleep(0.01)


async def wait_for_snapshot(node: quorate.AsyncReplicated[Any]) -> None:
    """Wait until the node has taken a snapshot of the state machine."""
    while True:
        (group,) = (group for group in node.status()["groups"] if group["service"] == "statemachine")
        if group["snapshot_index"]:
            return
        await asyncio.sleep(0.01)


@pytest.mark.integration
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_any_node_accepts_commands_and_queries(protocol: str) -> None:
    async def scenario() -> None:
        # A busy machine may pause this process for a second. The long timeout avoids an election, which would leave
        # outcomes unknown.
        async with quorate.embedded_cluster(Stock, protocol=protocol, election_timeout=2) as cluster:
            assert {node.status()["protocol"] for node in cluster} == {protocol}
            for number, node in enumerate(cluster, 1):
                assert await node.submit(Stock.add, "apples") == number
                for other in cluster:
                    assert await other.query(Stock.count, "apples") == number
            for node in cluster:
                with pytest.raises(SoldOut, match=r"'apples', 4"):
                    await node.submit(Stock.take, "apples", 4)
            results = await asyncio.gather(*(node.submit(Stock.add, "pears") for node in cluster for _ in range(50)))
            assert sorted(results) == list(range(1, 151)), "each command is applied exactly once"
            assert {node.query_local(lambda stock: stock.changed_ms > 0) for node in cluster} == {True}

    run(scenario())


def test_forming_and_stopping_a_cluster_does_not_warn_of_lost_links(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock):
            pass

    with caplog.at_level(logging.WARNING):
        run(scenario())
    assert "lost the link" not in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_leader_can_be_stopped_and_restarted(protocol: str) -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock, protocol=protocol) as cluster:
            first = await wait_for_leader(cluster)
            assert await first.submit(Stock.add, "apples", 2) == 2
            await first.stop()
            with pytest.raises(quorate.NodeStopped, match="is not running"):
                await first.submit(Stock.add, "apples", 1)
            other = next(node for node in cluster if node is not first)
            assert await other.submit(Stock.take, "apples", 1) == 1
            await first.start()
            assert await first.query(Stock.count, "apples") == 1

    run(scenario())


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_restarted_cluster_recovers_from_snapshot_and_log(protocol: str) -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock, protocol=protocol, snapshot_threshold_bytes=1 << 18) as cluster:
            padding = "x" * 40_000
            for number in range(12):
                await cluster[number % 3].submit(Stock.add, f"{number} {padding}")
            for node in cluster:
                await wait_for_snapshot(node)
            before = await cluster[0].query(lambda stock: (list(stock.items), stock.changed_ms))
            await asyncio.gather(*(node.stop() for node in cluster))
            await asyncio.gather(*(node.start() for node in cluster))
            for node in cluster:
                await node.wait_ready()
                assert await node.query(lambda stock: (list(stock.items), stock.changed_ms)) == before
            assert await cluster[2].submit(Stock.add, "apples") == 1

    run(scenario())


@pytest.mark.integration
def test_replica_changed_by_a_query_is_stopped_and_resynced() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock) as cluster:
            diverged = await wait_for_follower(cluster)
            await diverged.submit(Stock.add, "apples", 3)
            diverged.query_local(lambda stock: stock.items.update(apples=300))
            await diverged.submit(Stock.add, "pears")
            with pytest.raises(CorruptDataError, match="voters hold different data"):
                await diverged.wait_stopped()
            await diverged.start()
            await diverged.wait_ready()
            assert await diverged.query(Stock.count, "apples") == 3

    run(scenario())


def test_state_is_unchanged_after_a_restart_from_a_snapshot() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Bank, nodes=1, snapshot_threshold_bytes=1 << 18) as (node,):
            await node.submit(Bank.enter, Company("ann", ("x", "y")), 9)
            for number in range(12):
                await node.submit(Bank.enter, Account(f"{number} {'x' * 40_000}"), number)
            await wait_for_snapshot(node)
            before = await node.query(vars)
            await node.stop()
            await node.start()
            after = await node.query(vars)
            assert after == before and type(after["accounts"]["ann"]) is Company
            assert await node.submit(Bank.enter, Account("bob"), 3) > after["accounts"]["ann"].number

    run(scenario())


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_failing_command_stops_the_leader_and_is_applied_after_a_fix(
    tmp_path: Path, peers: Peers, protocol: str
) -> None:
    class Fixed(Stock):
        """A version of `Stock` in which `share` does not divide by zero."""

        @quorate.command
        def share(self, item: str, among: int) -> int:
            return self.items[item] // among if among else 0

    members = dict(enumerate(peers(2)))

    def cluster_of(machine: type[Stock]) -> list[quorate.AsyncReplicated[Stock]]:
        return [
            quorate.AsyncReplicated(
                machine, node=n, members=members, data_dir=tmp_path / f"{n}", protocol=protocol, name="shop"
            )
            for n in members
        ]

    message = r"Stock\.share\('apples', 0\) raised ZeroDivisionError"

    async def run_with_bug() -> None:
        cluster = cluster_of(Stock)
        await asyncio.gather(*(node.start() for node in cluster))
        leader = await wait_for_leader(cluster)
        await leader.submit(Stock.add, "apples", 6)
        with pytest.raises(quorate.OutcomeUnknown, match=message):
            await leader.submit(Stock.share, "apples", 0)
        with pytest.raises(quorate.StateMachineFailed, match=message):
            await leader.wait_stopped()
        with pytest.raises(quorate.NodeStopped, match=message):
            await leader.submit(Stock.add, "apples")
        with pytest.raises(quorate.NodeStopped, match=message):
            await leader.query(Stock.count, "apples")
        with pytest.raises(quorate.NodeStopped, match=message):
            _ = [leadership async for leadership in leader.leadership_changes()]
        await asyncio.gather(*(node.stop() for node in cluster))

    async def restart_with_bug() -> None:
        """Check that any new leader fails on the same command."""
        cluster = cluster_of(Stock)
        await asyncio.gather(*(node.start() for node in cluster))
        waiting = [asyncio.create_task(node.wait_stopped()) for node in cluster]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.gather(*(node.stop() for node in cluster))
        errors = [task.exception() for task in waiting if task.done()]
        assert any(isinstance(error, quorate.StateMachineFailed) for error in errors), errors
        await asyncio.gather(*waiting, return_exceptions=True)

    async def restart_with_fix() -> None:
        cluster = cluster_of(Fixed)
        await asyncio.gather(*(node.start() for node in cluster))
        assert await cluster[0].query(Stock.count, "apples") == 6
        assert await cluster[1].submit(Stock.share, "apples", 2) == 3
        await asyncio.gather(*(node.stop() for node in cluster))

    run(run_with_bug())
    run(restart_with_bug())
    run(restart_with_fix())


def test_single_node_reports_oversized_and_fatal_commands() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock, nodes=1, max_command_bytes=100) as (node,):
            await node.submit(Stock.add, "apples")
            with pytest.raises(
                quorate.InvalidCommand, match=r"the command has 1\d\d bytes, but max_command_bytes is 100"
            ):
                await node.submit(Stock.add, "x" * 100)
            with pytest.raises(quorate.OutcomeUnknown, match="ZeroDivisionError"):
                await node.submit(Stock.share, "apples", 0)

    run(scenario())


async def quorate_command(*arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "quorate", *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()


@pytest.mark.integration
def test_members_can_be_added_and_removed_with_the_cli(tmp_path: Path, peers: Peers) -> None:
    *addresses, first_admin, last_admin = peers(6)
    admins = {0: first_admin, 3: last_admin}

    def node_of(node: int, members: list[str], *, join: bool = False) -> quorate.AsyncReplicated[Stock]:
        return quorate.AsyncReplicated(
            Stock,
            node=node,
            members=dict(enumerate(members)),
            data_dir=tmp_path / f"{node}",
            protocol="paxos",
            join=join,
            admin=admins.get(node),
        )

    async def scenario() -> None:
        cluster = [node_of(node, addresses[:3]) for node in range(3)]
        await asyncio.gather(*(node.start() for node in cluster))
        await cluster[1].submit(Stock.add, "apples", 7)
        async with node_of(3, addresses, join=True) as new:
            await quorate_command("member", "add", "3", addresses[3], "--endpoint", first_admin)
            await new.wait_ready()
            assert await new.query(Stock.count, "apples") == 7
            await quorate_command("member", "promote", "3", "--endpoint", first_admin)
            await quorate_command("member", "remove", "0", "--endpoint", last_admin)
            with pytest.raises(Exception, match="removed"):
                await cluster[0].wait_stopped()
            with pytest.raises(quorate.NodeStopped, match="removed"):
                await cluster[0].submit(Stock.add, "apples")
            assert await new.submit(Stock.add, "apples") == 8
            await asyncio.gather(*(node.stop() for node in cluster))

    run(scenario())


def test_readers_support_each_consistency_level_and_report_their_age() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock) as cluster:
            follower = await wait_for_follower(cluster)
            leader = await wait_for_leader(cluster)
            await leader.submit(Stock.add, "apples", 3)
            # With the session token, a write made through one node is visible on every other node.
            session = follower.reader("session", token=leader.token)
            assert await session.query(Stock.count, "apples") == 3 and session.token >= leader.token
            strong = follower.reader()
            assert (await strong.query(Stock.count, "apples"), strong.age) == (3, 0)
            bounded = follower.reader(max_age=60)
            assert await bounded.query(Stock.count, "apples") == 3
            assert bounded.age is not None and 0 < bounded.age < 60
            local = follower.reader("eventual")
            assert await local.query(Stock.count, "apples") == 3
            with pytest.raises(ValueError, match="newest"):
                follower.reader("newest")  # type: ignore[arg-type]

    run(scenario())


def test_event_streams_report_state_and_leadership_changes() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock) as cluster:
            follower = await wait_for_follower(cluster)
            changed = asyncio.Event()

            async def watch_changes() -> None:
                async for _ in follower.changes():
                    if follower.query_local(Stock.count, "apples") == 1:
                        changed.set()

            watch_task = asyncio.create_task(watch_changes())
            leader = await wait_for_leader(cluster)
            await leader.submit(Stock.add, "apples")
            await changed.wait()
            stopped = None
            async for leadership in follower.leadership_changes():
                if stopped is None and leadership.leader is not None:
                    stopped = leadership.leader
                    await cluster[stopped].stop()
                elif leadership.leader not in (None, stopped):
                    break
            await follower.stop()
            await watch_task

    run(scenario())


@pytest.mark.integration
def test_requests_without_a_quorum_fail_instead_of_hanging(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.statemachine.replicated.LEADER_WAIT_TIMEOUT_S", 0.5)

    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock) as cluster:
            await cluster[0].submit(Stock.add, "apples")
            await cluster[1].stop()
            await cluster[2].stop()
            with pytest.raises((quorate.Refused, quorate.OutcomeUnknown)):
                await cluster[0].submit(Stock.add, "apples")
            with pytest.raises(quorate.Refused, match="the command was not applied: no leader is known"):
                await cluster[0].submit(Stock.add, "apples")
            with pytest.raises(quorate.Refused, match="read failed: no leader confirmed"):
                await cluster[0].query(Stock.count, "apples")
            assert cluster[0].query_local(Stock.count, "apples") == 1

    run(scenario())


@pytest.mark.integration
def test_pending_requests_fail_when_the_node_is_stopped() -> None:
    async def scenario() -> None:
        async with quorate.embedded_cluster(Stock, election_timeout=2) as cluster:
            leader = await wait_for_leader(cluster)
            await leader.submit(Stock.add, "apples")
            await asyncio.gather(*(node.stop() for node in cluster if node is not leader))
            # The leader has not yet noticed that it lost its quorum, so both requests wait.
            waiting = [
                asyncio.create_task(leader.submit(Stock.add, "apples")),
                asyncio.create_task(leader.query(Stock.count, "apples")),
            ]
            await asyncio.wait(waiting, timeout=0.05)
            await leader.stop()
            command, read = await asyncio.gather(*waiting, return_exceptions=True)
            # On a very busy machine, the leader may already have noticed, and then raises `Refused`.
            assert isinstance(command, quorate.OutcomeUnknown | quorate.Refused)
            assert isinstance(read, quorate.NodeStopped | quorate.Refused)

    run(scenario())


def test_error_names_the_missing_members_before_the_cluster_is_formed(
    tmp_path: Path, peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.statemachine.replicated.LEADER_WAIT_TIMEOUT_S", 0.3)
    members = dict(enumerate(peers(2)))

    async def scenario() -> None:
        async with quorate.AsyncReplicated(Stock, node=0, members=members, data_dir=tmp_path) as node:
            message = (
                r"a new cluster will be formed once all its founding members have met: node 1 \(127\.0\.0\.1:\d+\) "
                r"missing"
            )
            with pytest.raises(quorate.Refused, match=message):
                await node.submit(Stock.add, "apples")
            with pytest.raises(quorate.Refused, match=message):
                await node.query(Stock.count, "apples")
            with pytest.raises(quorate.Refused, match=message):
                node.query_local(Stock.count, "apples")

    run(scenario())


def test_protocol_mismatch_is_reported(tmp_path: Path, peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.statemachine.replicated.LEADER_WAIT_TIMEOUT_S", 0.5)
    members = dict(enumerate(peers(2)))

    async def scenario() -> None:
        paxos_node = quorate.AsyncReplicated(Stock, node=0, members=members, data_dir=tmp_path / "0", protocol="paxos")
        zab_node = quorate.AsyncReplicated(Stock, node=1, members=members, data_dir=tmp_path / "1", protocol="zab")
        async with paxos_node, zab_node:
            with pytest.raises(quorate.Refused, match="node 0 runs the protocol paxos, but node 1 runs zab"):
                await paxos_node.submit(Stock.add, "apples")

    run(scenario())


def test_blocking_api_works_without_an_event_loop(tmp_path: Path, peers: Peers) -> None:
    members = dict(enumerate(peers(1)))
    stock = quorate.Replicated(Stock, node=0, members=members, data_dir=tmp_path, protocol="zab")
    with pytest.raises(quorate.NodeStopped, match="is not running"):
        stock.submit(Stock.add, "apples")
    for count in (20, 40):
        with stock:
            stock.wait_ready(30)
            with ThreadPoolExecutor(4) as threads:
                assert len({*threads.map(lambda _: stock.submit(Stock.add, "apples"), range(20))}) == 20
            assert (stock.query(Stock.count, "apples"), stock.leader) == (count, 0)
            with pytest.raises(SoldOut):
                stock.submit(Stock.take, "apples", 100)
            with pytest.raises(RuntimeError, match="is already running"):
                stock.start()
            with pytest.raises(quorate.CannotStart, match="another process"):
                quorate.Replicated(Stock, node=0, members=members, data_dir=tmp_path).start()


@pytest.mark.integration
def test_blocked_threads_get_an_error_when_the_node_is_stopped(tmp_path: Path, peers: Peers) -> None:
    members = dict(enumerate(peers(1)))
    stock = quorate.Replicated(Stock, node=0, members=members, data_dir=tmp_path)

    def query_until_stopped(calls: threading.Semaphore) -> None:
        with pytest.raises((quorate.NodeStopped, quorate.Refused, quorate.OutcomeUnknown)):
            while True:
                stock.query(Stock.count, "apples")
                calls.release()

    for _ in range(3):
        calls = threading.Semaphore(0)
        threads = [threading.Thread(target=query_until_stopped, args=(calls,), daemon=True) for _ in range(12)]
        with stock:
            stock.wait_ready(30)
            for thread in threads:
                thread.start()
            for _ in range(50):
                calls.acquire()
        for thread in threads:
            thread.join(scaled(30))
            assert not thread.is_alive()


def test_read_that_completes_while_the_node_stops_succeeds() -> None:
    class FakeGroup:
        """A group that completes reads immediately."""

        def read(self, freshness: ReadOptions, done: Callable[[ReadInfo | None], None]) -> None:
            done(ReadInfo(freshness.level, 0, 1))

    async def scenario() -> None:
        frontend = InProcessFrontend(cast("Any", FakeGroup()), lambda: None, lambda leadership: None)
        read_task = asyncio.create_task(frontend.read(ReadOptions()))
        await asyncio.sleep(0)
        await frontend.stop()
        assert await read_task

    run(scenario())


@pytest.mark.integration
def test_tls_and_shared_secret_work_and_are_validated(tmp_path: Path, peers: Peers) -> None:
    authority = CertificateAuthority.create(tmp_path, "Stock", 1)
    (tmp_path / "secret").write_text("s" * 32)
    (tmp_path / "secret").chmod(0o600)
    members = dict(enumerate(peers(2)))

    def make_node(node: int, **changes: Any) -> quorate.AsyncReplicated[Stock]:
        certificate = authority.issue("node", str(node), ["127.0.0.1"], 1)
        tls = {"ca": tmp_path / "ca.pem", "cert": certificate, "key": certificate.with_suffix(".key")}
        options: dict[str, Any] = {**tls, "secret_file": tmp_path / "secret", **changes}
        return quorate.AsyncReplicated(Stock, node=node, members=members, data_dir=tmp_path / f"{node}", **options)

    async def scenario() -> None:
        async with make_node(0) as zero, make_node(1):
            await zero.wait_ready()
            assert await zero.submit(Stock.add, "apples", 3) == 3
        with pytest.raises(quorate.CannotStart, match=r"node-1\.pem is issued to quorate://Stock/node/1"):
            await make_node(0, cert=tmp_path / "node-1.pem", key=tmp_path / "node-1.key").start()
        (tmp_path / "secret").write_text("short")
        with pytest.raises(quorate.CannotStart, match="has 5 characters, but needs at least 32"):
            await make_node(0).start()
        (tmp_path / "secret").chmod(0o644)
        with pytest.raises(quorate.CannotStart, match="is accessible to every user of this machine"):
            await make_node(0).start()

    run(scenario())


def test_blocking_node_takes_the_same_arguments() -> None:
    assert inspect.signature(quorate.Replicated) == inspect.signature(quorate.AsyncReplicated)


def test_startup_errors_state_their_reason(tmp_path: Path, peers: Peers) -> None:
    valid_options: dict[str, Any] = {"node": 0, "members": dict(enumerate(peers(1))), "data_dir": tmp_path / "data"}
    for overrides, message in (
        ({"protocol": "chubby"}, "unknown protocol 'chubby': use one of "),
        ({"members": {}}, "members has 0 nodes: it must have 1 to 9"),
        ({"node": 7}, "node 7 is not in members, which lists 0"),
        ({"members": {0: "0.0.0.0:7000"}}, "cannot connect to a wildcard address"),
        ({"members": {0: "a:1", 1: "a:1"}}, "two of the members have the same address"),
        ({"admin": "here"}, 'admin = "here": must be "host:port"'),
        ({"election_timeout": 0.01}, "election_timeout = 0.01: must be at least 0.05 seconds"),
        ({"election_timeout": timedelta(milliseconds=10)}, "election_timeout = 0.01: "),
        ({"election_timeout": float("nan")}, "election_timeout = nan: "),
        ({"ca": "ca.pem"}, "TLS needs all of ca, cert and key"),
        ({"cert": "node.pem", "key": "node.key", "insecure": True}, "TLS needs all of ca, cert and key"),
        ({"name": "two words"}, "name 'two words': must be 1 to 64 letters"),
        ({"members": {0: "10.0.0.1:7000"}}, r"other machines can connect.* Pass ca, cert and key"),
    ):
        with pytest.raises(quorate.CannotStart, match=message):
            quorate.AsyncReplicated(Stock, **{**valid_options, **overrides})

    async def scenario() -> None:
        async with quorate.AsyncReplicated(Stock, **valid_options) as node:
            with pytest.raises(RuntimeError, match="is already running"):
                await node.start()
            with pytest.raises(quorate.CannotStart, match=r"cannot be used: .*another process"):
                await quorate.AsyncReplicated(Stock, **valid_options).start()
            with pytest.raises(quorate.CannotStart, match=r"cannot start: .*address already in use"):
                await quorate.AsyncReplicated(Stock, **{**valid_options, "data_dir": tmp_path / "other"}).start()
            await node.wait_ready()
        with pytest.raises(quorate.CannotStart, match="uses the protocol raft, but the configuration specifies zab"):
            await quorate.AsyncReplicated(Stock, **valid_options, protocol="zab").start()
        with pytest.raises(quorate.CannotStart, match="belongs to cluster 'Stock', not 'Shop'"):
            await quorate.AsyncReplicated(Stock, **valid_options, name="Shop").start()
        (tmp_path / "file").write_text("")
        with pytest.raises(quorate.CannotStart, match="cannot be used"):
            await quorate.AsyncReplicated(Stock, **{**valid_options, "data_dir": tmp_path / "file"}).start()

    run(scenario())


def test_incompatible_snapshot_is_not_treated_as_corruption(tmp_path: Path, peers: Peers) -> None:
    class Texts(Stock):
        """A version of `Stock` whose declared types do not match the existing snapshot."""

        items: dict[str, str]  # type: ignore[assignment]

    members = dict(enumerate(peers(1)))

    def node_with(machine: type[Stock]) -> quorate.AsyncReplicated[Stock]:
        return quorate.AsyncReplicated(
            machine, node=0, members=members, data_dir=tmp_path, name="shop", snapshot_threshold_bytes=1 << 18
        )

    async def scenario() -> None:
        async with node_with(Stock) as node:
            while not node.status()["groups"] or not node.status()["groups"][0]["snapshot_index"]:
                await node.submit(Stock.add, "x" * 50_000)
        with pytest.raises(
            quorate.StateMachineFailed, match="a snapshot is incompatible with Texts: Expected `str`, got `int`"
        ):
            await node_with(Texts).start()
        async with node_with(Stock) as node:
            assert await node.query(lambda stock: sum(stock.items.values())) > 0

    run(scenario())


def test_unserializable_state_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Careless(Stock):
        """Has a command that stores a value that cannot be serialized."""

        @quorate.command
        def spoil(self) -> None:
            self.items["spoilt"] = object()  # type: ignore[assignment]

    async def scenario() -> None:
        with caplog.at_level(logging.ERROR, "quorate"):
            async with quorate.embedded_cluster(Careless, nodes=1, snapshot_threshold_bytes=1 << 18) as (node,):
                with pytest.raises(quorate.InvalidState, match=r"got `object` - at `items\['spoilt'\]`"):
                    await node.submit(Careless.spoil)
                while "the state of Careless cannot be serialized" not in caplog.text:
                    await node.submit(Careless.add, "x" * 50_000)
                assert await node.submit(Careless.add, "apples") == 1

    run(scenario())


def assert_ports_free(*addresses: str) -> None:
    for address in addresses:
        host, _, port = address.rpartition(":")
        socket.create_server((host, int(port))).close()


@pytest.mark.integration
@pytest.mark.parametrize("how", ["cancel", *integration("stop")])
def test_interrupted_start_releases_ports_and_data(tmp_path: Path, peers: Peers, how: str) -> None:
    peer, admin = peers(2)
    stock = quorate.AsyncReplicated(Stock, node=0, members={0: peer}, data_dir=tmp_path, admin=admin)

    async def interrupt_at_each_step() -> None:
        for steps in itertools.count(1):
            start_task = asyncio.ensure_future(stock.start())
            for _ in range(steps):
                await asyncio.sleep(0)
            if start_task.done():
                await start_task
                await stock.stop()
                return
            if how == "cancel":
                start_task.cancel()
            else:
                await stock.stop()
            with contextlib.suppress(asyncio.CancelledError, quorate.NodeStopped):
                await start_task
            assert_ports_free(peer, admin)

    run(interrupt_at_each_step())


def test_ctrl_c_stops_a_blocking_node_that_is_starting(
    tmp_path: Path, peers: Peers, monkeypatch: pytest.MonkeyPatch
) -> None:
    (peer,) = peers(1)
    stock = quorate.Replicated(Stock, node=0, members={0: peer}, data_dir=tmp_path)
    start = Node.start

    async def start_slowly(node: Node) -> None:
        await start(node)
        await asyncio.sleep(0.05)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        await asyncio.Event().wait()

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with monkeypatch.context() as patches, pytest.raises(KeyboardInterrupt):
            patches.setattr(Node, "start", start_slowly)
            stock.start()
    finally:
        signal.signal(signal.SIGINT, previous)
    assert_ports_free(peer)
    with stock:
        stock.wait_ready(TIMEOUT_S)
