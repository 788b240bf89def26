"""`quorate elect`: one leader, others who stand by, and terms that follow each other."""

from __future__ import annotations

import signal

from quorate import Server
from tests.support.cli.runner import run, running

LEAD = 'echo "leads in term $QUORATE_FENCING_TOKEN"; while :; do :; done'


def test_the_next_one_leads_when_the_first_has_ended(url: str) -> None:
    first = running(url, "elect", "/next", "--", "sh", "-c", LEAD)
    second = running(url, "elect", "/next", "--", "sh", "-c", 'echo "$QUORATE_ELECTION $QUORATE_FENCING_TOKEN"')
    with first as leader:
        assert leader.stdout is not None
        term = int(leader.stdout.readline().split()[-1])
        with second as standby:
            assert standby.stdout is not None and standby.stderr is not None
            assert standby.stderr.readline().endswith(b" leads\n")
            leader.send_signal(signal.SIGTERM)
            assert leader.wait() == 128 + signal.SIGTERM
            name, token = standby.stdout.readline().split()
            assert (name, standby.wait()) == (b"/next", 0)
            assert int(token) > term


def test_again_stands_until_it_is_told_to_end(server: Server) -> None:
    with running(server.address, "elect", "again", "--repeat", "--", "echo", "term") as process:
        assert process.stdout is not None
        assert [process.stdout.readline() for _ in range(2)] == [b"term\n"] * 2
    script = "echo term; while :; do :; done"
    with running(server.address, "elect", "again", "--repeat", "--", "sh", "-c", script) as process:
        assert process.stdout is not None
        process.stdout.readline()
        server.expire_sessions()
        assert process.stdout.readline() == b"term\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait() == 128 + signal.SIGTERM


def test_a_lost_leadership_is_an_exit_code(server: Server) -> None:
    with running(server.address, "elect", "lost", "--", "sh", "-c", LEAD) as process:
        assert process.stdout is not None
        process.stdout.readline()
        server.expire_sessions()
        assert process.wait() == 125
    assert run(server.address, "elect", "lost", "--timeout", "0", "--", "true").returncode == 0
