"""Tests for ZooKeeper's four-letter commands, sent over a socket."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace

import pytest

from quorate.net.wire.zookeeper.protocol import Create, Op, PathAndMode, PathAndWatch
from quorate.services.zookeeper.admin import four_letter
from quorate.services.zookeeper.config import FOUR_LETTER_COMMANDS, ZooKeeperConfig
from tests.support.zookeeper import frontend_cluster
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, send_command


@pytest.mark.parametrize("ending", [b"", b"\n", b"\r\n"])
def test_ruok_returns_imok(ending: bytes) -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            assert await send_command(cluster.endpoints[0], b"ruok" + ending) == "imok"

    on_simulated_loop(work)


def test_srvr_and_stat_contain_the_lines_that_parsers_expect() -> None:
    async def work() -> None:
        async with FakeEnsemble(3) as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.send_create(1, b"/a")
            await raw.reply()
            srvr = (await send_command(cluster.endpoints[0], b"srvr")).splitlines()
            assert srvr[0].startswith("Zookeeper version: 3.8.0-quorate-")
            # go-zookeeper rejects the whole output if the version or the date has another form.
            assert re.fullmatch(r"Zookeeper version: [a-z\d.-]+, built on 01/01/1970 00:00 UTC", srvr[0])
            names = [line.split(": ")[0] for line in srvr[1:]]
            assert names == [
                "Latency min/avg/max",
                "Received",
                "Sent",
                "Connections",
                "Outstanding",
                "Zxid",
                "Mode",
                "Node count",
            ]
            assert "Mode: leader" in srvr
            assert "Zxid: 0x2" in srvr
            assert "Node count: 5" in srvr
            assert "Mode: follower" in await send_command(cluster.endpoints[1], b"srvr")
            stat = await send_command(cluster.endpoints[0], b"stat")
            assert "\nClients:\n /127.0.0.1:" in stat
            assert "(queued=0,recved=1,sent=1)" in stat

    on_simulated_loop(work)


def test_single_node_reports_standalone_and_leaderless_node_reports_not_serving() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            assert "Mode: standalone" in await send_command(cluster.endpoints[0], b"srvr")
            assert await send_command(cluster.endpoints[0], b"isro") == "rw"
            cluster.set_leader(None)
            assert "not currently serving" in await send_command(cluster.endpoints[0], b"srvr")
            assert await send_command(cluster.endpoints[0], b"isro") == "null"
            assert await send_command(cluster.endpoints[0], b"ruok") == "imok"

    on_simulated_loop(work)


MONITORED_METRICS = frozenset(
    f"zk_{name}"
    for name in (
        "version",
        "server_state",
        "avg_latency",
        "max_latency",
        "min_latency",
        "packets_received",
        "packets_sent",
        "outstanding_requests",
        "znode_count",
        "watch_count",
        "ephemerals_count",
        "approximate_data_size",
        "open_file_descriptor_count",
        "max_file_descriptor_count",
        "num_alive_connections",
    )
)
"""The metrics that Nagios's check_zookeeper requires or that dashboards plot."""


def test_mntr_returns_tab_separated_metrics() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            lines = (await send_command(cluster.endpoints[0], b"mntr")).splitlines()
            # Telegraf stops parsing at the first line that does not match this pattern.
            assert all(re.match(r"zk_\w[\w.\-]*\s+[\w.\-]+", line) for line in lines)
            values = dict(line.split("\t") for line in lines)
            assert values.keys() >= MONITORED_METRICS
            assert values["zk_server_state"] == "standalone"
            assert values["zk_znode_count"] == "4"
            assert values["zk_num_alive_connections"] == "1"
            assert float(values["zk_avg_latency"]) >= 0
            assert values["zk_approximate_data_size"] == "44"  # same as an empty ZooKeeper server
            assert 0 < int(values["zk_open_file_descriptor_count"]) < int(values["zk_max_file_descriptor_count"])
            await asyncio.sleep(5)
            assert "zk_uptime\t50" in await send_command(cluster.endpoints[0], b"mntr")

    on_simulated_loop(work)


async def open_client_with_lock_and_watches(cluster: FakeEnsemble) -> tuple[RawClient, str]:
    """Return a client with an ephemeral znode and three watches, and its session ID as the commands print it."""
    raw = await RawClient.open(cluster.endpoints[0])
    await raw.call(1, Op.CREATE, Create(b"/lock", b"", flags=1).encode())
    await raw.call(2, Op.GET_DATA, PathAndWatch(b"/lock", True).encode())
    await raw.call(3, Op.GET_CHILDREN, PathAndWatch(b"/", True).encode())
    await raw.call(4, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
    return raw, f"0x{raw.session:x}"


def test_dump_lists_sessions_ephemerals_and_connections() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            _, session = await open_client_with_lock_and_watches(cluster)
            lines = (await send_command(cluster.endpoints[0], b"dump")).splitlines()
            assert lines[:7] == [
                "SessionTracker dump:",
                "Global Sessions(1):",
                f"{session}\t10000ms",
                "ephemeral nodes dump:",
                "Sessions with Ephemerals (1):",
                f"{session}:",
                "\t/lock",
            ]
            assert lines[7:9] == ["Connections dump:", "Connections (2):"]
            assert lines[9].endswith(f" sessionId: {session}")
            assert "Sessions with Ephemerals (1):" in await send_command(cluster.endpoints[1], b"dump")

    on_simulated_loop(work)


def test_watches_are_counted_and_listed_by_connection_and_by_path() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            assert (
                await send_command(cluster.endpoints[0], b"wchs") == "0 connections watching 0 paths\nTotal watches:0\n"
            )
            _, session = await open_client_with_lock_and_watches(cluster)
            assert (
                await send_command(cluster.endpoints[0], b"wchs") == "1 connections watching 2 paths\nTotal watches:2\n"
            )
            assert await send_command(cluster.endpoints[0], b"wchc") == f"{session}\n\t/lock\n\t/\n\n"
            assert await send_command(cluster.endpoints[0], b"wchp") == f"/lock\n\t{session}\n/\n\t{session}\n\n"

    on_simulated_loop(work)


def test_cons_reports_session_and_timeout_of_each_connection() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            _, session = await open_client_with_lock_and_watches(cluster)
            client, command_connection, _ = (await send_command(cluster.endpoints[0], b"cons")).splitlines()
            assert re.search(rf"\[1\]\(queued=0,recved=4,sent=4,sid={session},est=\d{{13}},to=10000\)$", client)
            assert command_connection.endswith("[1](queued=0,recved=0,sent=0)")

    on_simulated_loop(work)


def test_long_lists_are_truncated_with_a_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(four_letter, "MAX_LIST_ENTRIES", 2)

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            _clients = [await RawClient.open(cluster.endpoints[0]) for _ in range(3)]  # Unreferenced streams close.
            text = await send_command(cluster.endpoints[0], b"dump")
            assert "Global Sessions(3):\n0x" in text
            assert text.count("\t10000ms\n") == 2
            assert text.count("... and more\n") == 2

    on_simulated_loop(work)


def test_only_the_leader_reports_synced_followers() -> None:
    async def work() -> None:
        async with FakeEnsemble(3) as cluster:
            assert "\nzk_synced_followers\t2\n" in await send_command(cluster.endpoints[0], b"mntr")
            assert "synced" not in await send_command(cluster.endpoints[1], b"mntr")

    on_simulated_loop(work)


def test_conf_reports_admin_endpoint_and_limits() -> None:
    async def work() -> None:
        async with FakeEnsemble(max_connections=77) as cluster:
            values = dict(line.split("=") for line in (await send_command(cluster.endpoints[0], b"conf")).splitlines())
            assert values["adminEndpoint"] == "127.0.0.1:9"
            assert values["serverId"] == "1"
            assert values["maxClientCnxns"] == "77"

    on_simulated_loop(work)


def test_srst_and_crst_reset_the_reported_counts_but_not_the_metrics() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            endpoint = cluster.endpoints[0]
            raw, _ = await open_client_with_lock_and_watches(cluster)
            assert await send_command(endpoint, b"srst") == "Server stats reset.\n"
            assert "Received: 0\nSent: 0\n" in await send_command(endpoint, b"srvr")
            assert await send_command(endpoint, b"crst") == "Connection stats reset.\n"
            await raw.call(5, Op.EXISTS, PathAndWatch(b"/", False).encode())
            stat = await send_command(endpoint, b"stat")
            assert "Received: 1\nSent: 1\n" in stat
            assert "recved=1,sent=1" in stat
            assert cluster.nodes[1].frontend.stats()["requests"] == 5

    on_simulated_loop(work)


def test_stmk_waits_for_its_mask_and_gtmk_returns_it() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            assert await send_command(cluster.endpoints[0], b"gtmk") == "306"
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_bytes(b"stmk\0\0")
            assert await raw.is_silent()
            raw.send_bytes((18).to_bytes(6, "big"))
            assert await raw.reader.read(-1) == b"18"
            assert await send_command(cluster.endpoints[0], b"gtmk") == "18"

    on_simulated_loop(work)


def test_commands_that_reveal_clients_or_change_anything_are_off_by_default() -> None:
    off = {*FOUR_LETTER_COMMANDS} - {*ZooKeeperConfig().four_letter_commands, *four_letter.ALWAYS_ALLOWED}
    assert off == {"cons", "dump", "stat", "wchc", "wchp", "crst", "srst", "stmk"}


@pytest.mark.parametrize("allowed", [("*",), ("ruok",), (), ZooKeeperConfig().four_letter_commands])
def test_allow_list_refuses_other_commands(allowed: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    settings = replace(frontend_cluster.SETTINGS, four_letter_commands=allowed)
    monkeypatch.setattr(frontend_cluster, "SETTINGS", settings)

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            for word in FOUR_LETTER_COMMANDS:
                output = await send_command(cluster.endpoints[0], word.encode() + bytes(8))
                is_refused = output == f"{word} is not executed because it is not in the whitelist.\n"
                assert is_refused == (allowed != ("*",) and word not in (*allowed, "srvr", "isro")), word

    on_simulated_loop(work)


@pytest.mark.parametrize("allowed", [ZooKeeperConfig().four_letter_commands, ("conf",), ("*",)])
def test_paths_are_revealed_only_if_enabled(allowed: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(frontend_cluster, "SETTINGS", replace(frontend_cluster.SETTINGS, four_letter_commands=allowed))

    async def work() -> None:
        async with FakeEnsemble() as cluster:
            await open_client_with_lock_and_watches(cluster)
            outputs = [await send_command(cluster.endpoints[0], w.encode() + bytes(8)) for w in FOUR_LETTER_COMMANDS]
            output = "\n".join(outputs)
            assert "\nadminEndpoint=" in output
            if allowed == ZooKeeperConfig().four_letter_commands:
                assert not re.search(r"[\s=]/", output)
            else:
                assert "\ndataDir=/var/lib/quorate\n" in output

    on_simulated_loop(work)


def test_unknown_command_in_the_allow_list_is_a_configuration_error() -> None:
    [(key, value, _)] = ZooKeeperConfig(four_letter_commands=("ruok", "kill")).problems()
    assert (key, value) == ("zookeeper.four_letter_commands", "kill")


@pytest.mark.integration
def test_long_output_is_sent_in_chunks_to_a_client_that_has_closed_its_side() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            _client = await RawClient.open(cluster.endpoints[0])  # An unreferenced stream closes.
            frontend = cluster.nodes[1].frontend
            [watcher] = frontend.connections
            for number in range(20_000):
                frontend.watches.watch_data(b"/%d" % number, watcher)
            raw = await RawClient.dial(cluster.endpoints[0])
            raw.send_bytes(b"wchp\n")
            raw.writer.write_eof()
            assert (await raw.reader.read(-1)).endswith(b"... and more\n\n")

            chunks = frontend.run_four_letter_command(b"wchc")
            assert chunks is not None
            assert next(chunks).count(b"\n") < 1_000
            list(frontend.watches.fire([(3, b"/5000", b"")]))  # The tables may change between two chunks.
            assert b"".join(chunks).endswith(b"... and more\n\n")

    asyncio.run(work())
