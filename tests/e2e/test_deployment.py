"""Tests that follow docs/operations/deploy.md as a new operator would, up to three local nodes with certificates."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.deploy_metrics import missing_metrics
from tests.support.e2e.cluster import READY_TIMEOUT_S, PortReservation, eventually, quorate, succeed
from tests.support.e2e.up_command import UpCommand, find_port_block
from tests.support.paths import DOCS

PAGE = DOCS / "deployment.md"
EXIT_WITH_PARENT = "exec 3<&0\n(read -u 3; kill -9 0) > /dev/null 2>&1 &\n"
"""Script prefix that kills all nodes if the test process is killed."""
ACCESS_CHECKS = """\
as operator-ann
for port in 2380 2182; do quorate status --endpoint 127.0.0.1:$port | sed "s/^cluster/by port $port: &/"; done
as client-shop
quorate status --endpoint 127.0.0.1:4181 || true
QUORATE_CERT= QUORATE_KEY= quorate get greeting --url 127.0.0.1:2379 || true
(echo hello > /dev/tcp/127.0.0.1/3181) || true
for listener in etcd peer; do
    until grep -m 1 "\"$listener\".*\"connect\"" data-0/audit.log; do sleep 0.1; done
done
"""
"""Script that connects as an operator to the client ports, with a client certificate to the admin listener, and without
a certificate to the etcd and peer listeners.
"""

PROMETHEUS = """\
quorate certs operator prometheus --observer
python - > metrics.txt <<END
import ssl, urllib.request
observer = ssl.create_default_context(cafile="quorate-certs/ca.pem")
observer.load_cert_chain("quorate-certs/observer-prometheus.pem", "quorate-certs/observer-prometheus.key")
print(urllib.request.urlopen("https://127.0.0.1:4181/metrics", context=observer).read().decode())
END
"""


@pytest.mark.thorough
@pytest.mark.processes
def test_documented_rehearsal_starts_a_secured_cluster(tmp_path: Path) -> None:
    section = PAGE.read_text(encoding="utf-8").partition("## Rehearse it on one machine\n")[2].partition("\n## ")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    script = script.replace("kill $(jobs -p)\n", f"{ACCESS_CHECKS}{PROMETHEUS}kill $(jobs -p)\nwait\n")
    first_port = find_port_block(12)
    for number, first in enumerate((2181, 2379, 3181, 4181)):
        for node in range(3):
            script = script.replace(str(first + node), str(first_port + 3 * number + node))
    clean_environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    environment = {**clean_environment, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    read_fd, write_fd = os.pipe()
    process = subprocess.Popen(
        ["bash", "-ec", EXIT_WITH_PARENT + script],
        cwd=tmp_path,
        env=environment,
        stdin=read_fd,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=2 * READY_TIMEOUT_S)
    finally:
        os.close(write_fd)
        os.close(read_fd)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    logs = "".join(file.read_text() for file in tmp_path.glob("node-*.log"))
    assert process.returncode == 0, output + logs
    assert len(re.findall(r"^by port \d+: cluster rehearsal \(3 nodes, ", output, re.MULTILINE)) == 2, output + logs
    assert "hello\n" in output, output + logs
    assert "authentication failed. Pass the credentials" in output
    assert not missing_metrics((tmp_path / "metrics.txt").read_text()), (
        "metrics used by the alerts or the dashboard are missing"
    )
    put_entry, *rejected = map(json.loads, re.findall(r"^\{.*\}$", output, re.MULTILINE))
    assert (put_entry["user"], put_entry["auth_method"], put_entry["operation"]) == ("shop", "certificate", "KV/Put")
    assert put_entry["details"] == {"key": "greeting"}
    assert {(line["listener"], line["user"]) for line in rejected} == {("etcd", ""), ("peer", "")}


@pytest.mark.processes
def test_config_printed_by_member_add_joins_an_up_cluster(tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    ports = PortReservation()
    peer, etcd, admin = ports.take(3)
    admin_options = ("--endpoint", f"127.0.0.1:{up.ports['admin']}", "--token-file", str(up.data / "operators"))
    up.start("--nodes", "1", "--services", "etcd")
    new_node: subprocess.Popen[bytes] | None = None
    try:
        up.wait_until_ready()
        output = succeed(quorate("member", "add", "3", f"127.0.0.1:{peer}", *admin_options))
        printed = re.search(r"Save these settings as FILE:\n\n(.*?)\n\nStart the node", output, re.DOTALL)
        assert printed is not None, output
        settings = tmp_path / "node-3.toml"
        settings.write_text(textwrap.dedent(printed[1]).replace('"DIR"', '"node-3"'))
        listeners = ("--listen-etcd", f"127.0.0.1:{etcd}", "--listen-admin", f"127.0.0.1:{admin}")
        new_node = subprocess.Popen([sys.executable, "-m", "quorate", "node", "--config", str(settings), *listeners])
        assert "node 3 is now a voter" in eventually(
            lambda: try_promote(admin_options), "node 3 has joined and is promoted"
        )
    finally:
        if new_node is not None:
            new_node.terminate()
            new_node.wait(READY_TIMEOUT_S)
        up.stop()
        ports.release()


def try_promote(admin_options: tuple[str, ...]) -> str:
    """Try to promote node 3. Return the command's output, or "" if the node has not joined yet."""
    result = quorate("member", "promote", "3", *admin_options)
    return result.stdout if result.returncode == 0 else ""
