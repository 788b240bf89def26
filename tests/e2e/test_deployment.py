"""docs/deployment.md as a new operator follows it: from nothing to three nodes with certificates, on this machine."""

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

from tests.support.deploy_metrics import missing
from tests.support.e2e.cluster import READY_S, PortReservation, eventually, quorate, succeed
from tests.support.e2e.up_command import UpCommand, block_of_ports
from tests.support.paths import DOCS

PAGE = DOCS / "deployment.md"
WITH_THIS_PROCESS = "exec 3<&0\n(read -u 3; kill -9 0) > /dev/null 2>&1 &\n"
"""Should the test be killed, no node outlives it."""
STRANGERS = """\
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
"""One with a client's certificate at the admin listener, others without any elsewhere; before them the operator, who
knows only ports for clients."""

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
def test_the_rehearsal(tmp_path: Path) -> None:
    section = PAGE.read_text(encoding="utf-8").partition("## Rehearse it on one machine\n")[2].partition("\n## ")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    script = script.replace("kill $(jobs -p)\n", f"{STRANGERS}{PROMETHEUS}kill $(jobs -p)\nwait\n")
    free = block_of_ports(12)
    for number, first in enumerate((2181, 2379, 3181, 4181)):
        for node in range(3):
            script = script.replace(str(first + node), str(free + 3 * number + node))
    clean = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    environment = {**clean, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    watched, held = os.pipe()
    process = subprocess.Popen(
        ["bash", "-ec", WITH_THIS_PROCESS + script],
        cwd=tmp_path,
        env=environment,
        stdin=watched,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        said, _ = process.communicate(timeout=2 * READY_S)
    finally:
        os.close(held)
        os.close(watched)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
    logs = "".join(file.read_text() for file in tmp_path.glob("node-*.log"))
    assert process.returncode == 0, said + logs
    assert len(re.findall(r"^by port \d+: cluster rehearsal \(3 nodes, ", said, re.MULTILINE)) == 2, said + logs
    assert "hello\n" in said, said + logs
    assert "the node does not know you" in said
    assert not missing((tmp_path / "metrics.txt").read_text()), "alerts and dashboard ask for them"
    written, *refused = map(json.loads, re.findall(r"^\{.*\}$", said, re.MULTILINE))
    assert (written["user"], written["auth_method"], written["operation"]) == ("shop", "certificate", "KV/Put")
    assert written["details"] == {"key": "greeting"}
    assert {(line["listener"], line["user"]) for line in refused} == {("etcd", ""), ("peer", "")}


@pytest.mark.processes
def test_the_settings_for_a_further_node_of_quorate_up_let_it_in(tmp_path: Path) -> None:
    up = UpCommand(tmp_path)
    ports = PortReservation()
    peer, etcd, admin = ports.take(3)
    to_up = ("--endpoint", f"127.0.0.1:{up.ports['admin']}", "--token-file", str(up.data / "operators"))
    up.start("--nodes", "1", "--services", "etcd")
    further: subprocess.Popen[bytes] | None = None
    try:
        up.what_to_try()
        said = succeed(quorate("member", "add", "3", f"127.0.0.1:{peer}", *to_up))
        printed = re.search(r"Start it with\n\n(.*?)\n\nin a file", said, re.DOTALL)
        assert printed is not None, said
        settings = tmp_path / "node-3.toml"
        settings.write_text(textwrap.dedent(printed[1]).replace('"DIR"', '"node-3"'))
        listeners = ("--listen-etcd", f"127.0.0.1:{etcd}", "--listen-admin", f"127.0.0.1:{admin}")
        further = subprocess.Popen([sys.executable, "-m", "quorate", "node", "--config", str(settings), *listeners])
        assert "node 3 votes" in eventually(lambda: promoted(to_up), "node 3 comes and votes")
    finally:
        if further is not None:
            further.terminate()
            further.wait(READY_S)
        up.stop()
        ports.release()


def promoted(to_up: tuple[str, ...]) -> str:
    """What is said of it; nothing while the node has not come."""
    answer = quorate("member", "promote", "3", *to_up)
    return answer.stdout if answer.returncode == 0 else ""
