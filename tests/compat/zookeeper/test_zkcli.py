"""Runs every command of `zkCli.sh` on three ZooKeeper servers and on three Quorate nodes, and compares the output."""

from __future__ import annotations

import difflib
import os
import re
import subprocess
from pathlib import Path

import pytest

from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.zookeeper.jvm import JVM_OPTIONS
from tests.support.zookeeper.reference_server import SUPER_CREDENTIALS, SUPER_DIGEST, reference_servers

ZKCLI = Path("/usr/share/zookeeper/bin/zkCli.sh")
SCRIPT = Path(__file__).with_name("zkcli_script.txt")
COMMANDS = [line for line in SCRIPT.read_text().splitlines() if line and not line.startswith("#")]

WATCH_OUTPUT = re.compile(r"\n(WATCHER::|WatchedEvent .*)\n")
"""Printed by another thread, at any position in the output."""
VARIABLE_OUTPUT = {
    r"(Zxid = |ephemeralOwner = )0x[1-9a-f]\w*": r"\1NONZERO",
    r"([cm]time = ).*": r"\1TIME",
    r"(127\.0\.0\.1|localhost)(:\d+)+": "ADDRESS",
    r"(?m)^version=[0-9a-f]+$": "version=VERSION",
    r"(version=VERSION\ncZxid(.*\n){9}dataLength = )\d+": r"\1LENGTH",
    r"(?m)^[0-9a-f]+ (?=ADDRESS)": "VERSION ",
}
UNORDERED_LINES = re.compile(r"(?m)(^(server\.\d+=|ip: |digest: |super: ).*\n)+")
"""ZooKeeper lists servers and identities in the order of a hash table."""

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("java", ZKCLI),
]


def run_zkcli(endpoint: str, commands: list[str]) -> str:
    script = "\n".join([*commands, "quit", ""])
    result = subprocess.run(
        [ZKCLI, "-server", endpoint, "-waitforconnection"],
        input=script,
        env={**os.environ, "CLIENT_JVMFLAGS": " ".join(JVM_OPTIONS)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=scaled(120),
        check=False,
    )
    return result.stdout


def run_script(endpoint: str, ports: list[int]) -> tuple[list[str], list[str]]:
    """Return the normalized output lines of the commands, and the watch events."""
    values = dict(zip(("peer", "election", "client"), ports, strict=True))
    output = run_zkcli(
        endpoint, [line.format(endpoint=endpoint, super=SUPER_CREDENTIALS, **values) for line in COMMANDS]
    )
    print(output)
    events = [event for event in WATCH_OUTPUT.findall(output) if "path:/" in event]
    output = WATCH_OUTPUT.sub("", output)
    for pattern, replacement in VARIABLE_OUTPUT.items():
        output = re.sub(pattern, replacement, output)
    output = UNORDERED_LINES.sub(lambda lines: "".join(sorted(lines[0].splitlines(keepends=True))), output)
    return output.splitlines(), events


def test_every_command_prints_what_it_prints_on_zookeeper(make_cluster: MakeCluster, tmp_path: Path) -> None:
    reservation = PortReservation()  # Lasts until the test returns.
    ports = reservation.take(3)
    with reference_servers(tmp_path / "zookeeper", 3) as [leader, *_]:
        # ZooKeeper's leader checks quotas against its applied state. A follower can acknowledge a change of a quota
        # before the leader has applied it, and the client's next write would then meet the old limit.
        expected_lines, expected_events = run_script(leader, ports)
        usage = run_zkcli(leader, ["help"])
    documented = set(re.findall(r"(?m)^\t(\w+) ", usage))
    assert documented == {command.split()[0] for command in COMMANDS} | {"quit"}
    assert any(line.endswith(" - history") for line in expected_lines), "zkCli.sh did not finish the script"

    cluster = make_cluster(settings={"zookeeper": {"super_digest": SUPER_DIGEST, "reconfig_enabled": True}}).start()
    lines, events = run_script(cluster.nodes[0].address, ports)
    assert lines == expected_lines, "\n".join(difflib.unified_diff(expected_lines, lines, "ZooKeeper", "Quorate"))
    assert events == expected_events
