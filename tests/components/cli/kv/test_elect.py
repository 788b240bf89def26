"""Tests for `quorate elect`: failover to a standby, increasing fencing tokens and repeated campaigns."""

from __future__ import annotations

import signal

import pytest

from quorate import Server
from tests.support.cli.runner import run_cli, spawn_cli

pytestmark = pytest.mark.integration


LEADER_SCRIPT = 'echo "leads in term $QUORATE_FENCING_TOKEN"; while :; do :; done'


def test_standby_becomes_leader_after_leader_exits(url: str) -> None:
    first = spawn_cli(url, "elect", "/next", "--", "sh", "-c", LEADER_SCRIPT)
    second = spawn_cli(url, "elect", "/next", "--", "sh", "-c", 'echo "$QUORATE_ELECTION $QUORATE_FENCING_TOKEN"')
    with first as leader:
        assert leader.stdout is not None
        term = int(leader.stdout.readline().split()[-1])
        with second as standby:
            assert standby.stdout is not None and standby.stderr is not None
            assert standby.stderr.readline().endswith(b" is the leader\n")
            leader.send_signal(signal.SIGTERM)
            assert leader.wait() == 128 + signal.SIGTERM
            name, token = standby.stdout.readline().split()
            assert (name, standby.wait()) == (b"/next", 0)
            assert int(token) > term


def test_repeat_campaigns_again_until_terminated(server: Server) -> None:
    with spawn_cli(server.address, "elect", "again", "--repeat", "--", "echo", "term") as process:
        assert process.stdout is not None
        assert [process.stdout.readline() for _ in range(2)] == [b"term\n"] * 2
    script = "echo term; while :; do :; done"
    with spawn_cli(server.address, "elect", "again", "--repeat", "--", "sh", "-c", script) as process:
        assert process.stdout is not None
        process.stdout.readline()
        server.expire_sessions()
        assert process.stdout.readline() == b"term\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 128 + signal.SIGTERM


def test_lost_leadership_exits_with_125(server: Server) -> None:
    with spawn_cli(server.address, "elect", "lost", "--", "sh", "-c", LEADER_SCRIPT) as process:
        assert process.stdout is not None
        process.stdout.readline()
        server.expire_sessions()
        assert process.wait() == 125
    assert run_cli(server.address, "elect", "lost", "--timeout", "0", "--", "true").returncode == 0
