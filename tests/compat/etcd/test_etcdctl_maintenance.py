"""What operators ask with etcdctl 3.5: a real etcd 3.5 and Quorate say the same."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest

from tests.support.etcd.etcdctl_sessions import Session, compare
from tests.support.etcd.servers import Etcd, Peer, Quorate, etcdctl
from tests.support.fixtures.client_servers import etcd_35

ETCD_HEALTH_INTERVAL_S = 5.0
"""etcd refuses to remove a member until its peers have been connected for this long."""

pytestmark = pytest.mark.processes

ONE_NODE = """
put a 1
put a 2
del a
endpoint status
endpoint status -w json
endpoint status -w table
endpoint status -w fields
endpoint health
endpoint health -w json
endpoint health -w table
endpoint hashkv -w json
endpoint hashkv -w table
endpoint hashkv -w fields
endpoint hashkv --cluster -w json
endpoint hashkv --rev {r2} -w json
endpoint hashkv --rev {r9}
member list
member list -w json
member list -w table
member list -w fields
member add late --learner --peer-urls=http://127.0.0.1:1
member add wrong --peer-urls=127.0.0.1:1
member add none
member list
member promote {member}
member remove {member}
member promote 1234
member remove 1234
member remove nonsense
member update 1234 --peer-urls=http://127.0.0.1:2
member list
alarm list
alarm disarm
defrag
defrag --cluster
move-leader 1234
move-leader
downgrade cancel
downgrade validate 3.1
downgrade validate new
snapshot save {file}
compaction {r2} --physical
endpoint hashkv -w json
"""


def run(peer: Peer, program: str, commands: str) -> Session:
    session = Session(peer, program)
    session.base = session.revision()
    for command in commands.strip().splitlines():
        session.run(command)
    return session


def test_one_node(tmp_path: Path) -> None:
    program, tool = str(etcd_35()), str(etcd_35().with_name("etcdctl"))
    commands = ONE_NODE.replace("{file}", str(tmp_path / "saved.db"))
    with Etcd(tmp_path / "etcd", program=program) as etcd, Quorate(tmp_path / "quorate") as quorate:
        compare([run(peer, tool, commands) for peer in (etcd, quorate)])


def leader_and_follower(peer: Peer, program: str) -> tuple[str, str]:
    """Ids of the leader and of another member, as etcdctl takes them."""
    statuses = json.loads(etcdctl(peer.endpoints, "endpoint", "status", "-w", "json", program=program).stdout)
    leader = statuses[0]["Status"]["leader"]
    others = [status["Status"]["header"]["member_id"] for status in statuses]
    return f"{leader:x}", next(f"{other:x}" for other in others if other != leader)


@pytest.mark.thorough
def test_three_nodes(tmp_path: Path) -> None:
    program, tool = str(etcd_35()), str(etcd_35().with_name("etcdctl"))
    sessions = []
    with Etcd(tmp_path / "etcd", 3, program=program) as etcd, Quorate(tmp_path / "quorate", 3) as quorate:
        for peer in (etcd, quorate):
            leader, follower = leader_and_follower(peer, tool)
            sessions.append(session := Session(peer, tool))
            session.member = follower
            session.run("move-leader {member}")
            assert leader_and_follower(peer, tool)[0] == follower
            session.run("endpoint health --cluster")
            session.member = leader
            deadline_s = time.monotonic() + 4 * ETCD_HEALTH_INTERVAL_S
            while "unhealthy cluster" in session.run("member remove {member}").stderr and peer is etcd:
                assert time.monotonic() < deadline_s, "etcd never allowed the removal"
                session.said.pop()
    compare(sessions)


@pytest.mark.thorough
def test_check_datascale(tmp_path: Path) -> None:
    """It puts 10,000 keys and looks at the memory in /metrics."""
    tool = str(etcd_35().with_name("etcdctl"))
    with Quorate(tmp_path) as quorate:
        answer = etcdctl(quorate.endpoints, "check", "datascale", program=tool, within_s=120)
    assert "PASS: Approximate system memory used" in answer.stdout, answer.stdout + answer.stderr


@pytest.mark.thorough
def test_a_node_that_was_added_votes_by_itself(tmp_path: Path) -> None:
    with Quorate(tmp_path) as quorate:
        late = quorate.cluster.new_node(7)
        quorate.cluster.start_node(late)
        late.require_status()
        added = etcdctl(quorate.endpoints[:1], "member", "add", "late", f"--peer-urls=http://{late.peer}")
        assert added.returncode == 0, added.stderr
        quorate.cluster.wait_settled([0, 7])
        listed = etcdctl(quorate.endpoints[:1], "member", "list").stdout
        assert "started, node-7, " in listed and "true" not in listed
