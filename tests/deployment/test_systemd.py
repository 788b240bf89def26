"""Runs the commands of the operations guides on four machines with real systemd and the units in deploy/.

Three machines are nodes. The fourth is the operator's workstation and an application host with an agent.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from zipfile import ZipFile

import pytest

from quorate import __version__
from tests.support.deadlines import scaled
from tests.support.deployment import systemd_app
from tests.support.deployment.sandbox import open_sandbox
from tests.support.deployment.systemd import Machine, boot_machines
from tests.support.e2e.cluster import eventually
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.soak, pytest.mark.timeout(scaled(1800))]

NEXT_VERSION = "999.0.0"
ENDPOINT = "--endpoint 10.0.0.1:4181"
APP = "/opt/quorate/bin/python /opt/app.py"
AGENT_API = "http://127.0.0.1:8500/v1"


def from_guide(page: str, text: str) -> str:
    """Return the first code block of a page that contains `text`. Of a console session, return only the commands."""
    blocks = re.findall(r"```(\w+)\n(.*?)```", (ROOT / "docs/operations" / f"{page}.md").read_text(), re.DOTALL)
    language, block = next((language, textwrap.dedent(block)) for language, block in blocks if text in block)
    if language != "console":
        return block
    commands = re.findall(r"^\$ (.*)", block.replace("\\\n", ""), re.MULTILINE)
    # The machines have the host's Debian packages, and compiling a wheel would take minutes.
    return "\n".join(command.replace("-cp311-", "-py3-") for command in commands if "apt-get" not in command)


class Deployment:
    """The cluster of docs/operations/deploy.md with objects and Consul, and the writes that it has acknowledged."""

    def __init__(self, machines: list[Machine]) -> None:
        *self.nodes, self.workstation = self.machines = machines
        self.acknowledged = self.workstation.home / "acknowledged"
        self.acknowledged.touch()

    def install(self) -> None:
        """Follow step 1 on the workstation, and copy the result to the nodes."""
        home = self.workstation.home
        pip = [sys.executable, "-m", "pip", "--python", "/usr/bin/python3"]
        subprocess.run([*pip, "wheel", "--quiet", "--wheel-dir", home, f"{ROOT}[re2]"], check=True)
        commands = from_guide("deploy", "python3 -m venv")
        self.workstation.run(f"export PIP_NO_INDEX=1 PIP_FIND_LINKS=.\n{commands}")
        shutil.copy(systemd_app.__file__, self.workstation.root / "opt/app.py")
        for node in self.nodes:
            subprocess.run(["cp", "--archive", "--link", self.workstation.root / "opt", node.root], check=True)
            node.run("\n".join(line for line in commands.splitlines() if "venv" not in line and "pip" not in line))

    def start(self) -> None:
        """Follow steps 2 to 5."""
        self.workstation.run(from_guide("deploy", "certs authority"))
        config = from_guide("deploy", "# node.toml").replace('"etcd"]', '"etcd", "objects", "consul"]')
        config = config.replace("[listen]", '[listen]\nobjects = "0.0.0.0:8000"\nconsul = "0.0.0.0:8500"')
        config += from_guide("deploy", "[objects]")
        for number, node in enumerate(self.nodes):
            self.install_certificate(number)
            (node.root / "etc/quorate/node.toml").write_text(config.replace("node = 0", f"node = {number}"))
            shutil.copy(ROOT / "deploy/quorate.service", node.home)
            node.run(from_guide("deploy", "enable --now"))
        self.wait_until_ready()
        check = from_guide("deploy", "export QUORATE_CA")
        self.workstation.variables |= dict(re.findall(r"(QUORATE_\w+)=(\S+)", check))
        self.workstation.run(check)
        for node in self.nodes:
            node.run("sed -i '1i join = true' /etc/quorate/node.toml")
        assert self.workstation.run(from_guide("deploy", "QUORATE_URL")).endswith("hello")

    def install_certificate(self, number: int) -> None:
        for name in ("ca.pem", f"node-{number}.pem", f"node-{number}.key"):
            shutil.copy(self.workstation.home / "quorate-certs" / name, self.nodes[number].home)
        self.nodes[number].run(from_guide("deploy", "install -d").replace("node-0", f"node-{number}"))

    def start_agent(self) -> None:
        host = self.workstation
        host.run("quorate certs client agent; install -Dt /etc/consul.d quorate-certs/{ca.pem,client-agent.*} -m 600")
        (host.root / "etc/consul.d/tls.hcl").write_text(from_guide("deploy-consul-agents", "internal_rpc"))
        shutil.copy(ROOT / "deploy/quorate-agent.service", host.home)
        host.run(from_guide("deploy-consul-agents", "enable --now"))

    def wait_until_ready(self, count: int = 3) -> None:
        for node in self.nodes[:count]:
            self.workstation.wait_until(f"curl -f --cacert quorate-certs/ca.pem https://{node.address}:4181/readyz")

    def wait_until_serving(self) -> None:
        self.wait_until_ready()
        self.workstation.wait_until(f"curl -f {AGENT_API}/catalog/nodes | grep 10.0.0.4")

    def run_as_client(self, command: str) -> str:
        exports = re.findall(r"^export .*", from_guide("deploy", "QUORATE_URL"), re.MULTILINE)
        return self.workstation.run("\n".join([*exports, command]))

    def wait_for_writes(self) -> None:
        count = len(self.acknowledged.read_text().split())
        eventually(lambda: len(self.acknowledged.read_text().split()) > count + 2, "more writes are acknowledged")

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Write during the block, and then check every write that was ever acknowledged."""
        pid = self.run_as_client(f"{APP} write {secrets.token_hex(4)} >>acknowledged 2>>app.log & echo $!")
        try:
            self.wait_for_writes()
            yield
            self.wait_until_serving()
            self.wait_for_writes()
        finally:
            self.workstation.run(f"kill {pid}")
        self.run_as_client(f"{APP} check <acknowledged")

    def host_of(self, unit: str) -> Machine:
        return self.nodes[0] if unit == "quorate" else self.workstation


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    for program in ("systemctl", "curl", "dig", "openssl"):
        require_program(program)
    with open_sandbox(tmp_path_factory.mktemp("systemd")) as sandbox:
        deployment = Deployment(boot_machines(sandbox, 4))
        deployment.install()
        deployment.start()
        deployment.start_agent()
        deployment.wait_until_serving()
        yield deployment


def test_reload_installs_a_renewed_certificate(deployment: Deployment) -> None:
    node = deployment.nodes[0]
    with deployment.under_load():
        pid = node.show("quorate", "MainPID")
        deployment.workstation.run(from_guide("tls", "quorate certs list"))
        deployment.install_certificate(0)
        node.run("systemctl reload quorate")
        node.wait_until("openssl s_client -connect 10.0.0.1:4181 | openssl x509 | cmp - node-0.pem")
        assert node.show("quorate", "MainPID") == pid


def test_workers_run_in_the_sandbox_and_are_replaced(deployment: Deployment) -> None:
    with deployment.under_load():
        for node in deployment.nodes:
            pid = node.show("quorate", "MainPID")
            worker = node.run(f"pgrep --oldest --parent {pid}")
            status = node.run(f"cat /proc/{worker}/status")
            assert all(line in status for line in ("NoNewPrivs:\t1", "Seccomp:\t2", f"CapBnd:\t{0:016}"))
            assert node.run(f"ps -o user= {worker}") == "quorate"
            assert "Read-only" in node.run(f"touch /proc/{worker}/root/etc/file 2>&1", check=False)
            node.run(f"kill -KILL {worker}")
            node.wait_until(f"pgrep --parent {pid} | grep -vx {worker}")
            deployment.wait_for_writes()


def test_killed_nodes_restart(deployment: Deployment) -> None:
    with deployment.under_load():
        for victims in (deployment.nodes[:1], deployment.nodes):
            processes = {node: node.run("pgrep -d, --uid quorate") for node in victims}
            for node in victims:
                node.run(f"kill -KILL {node.show('quorate', 'MainPID')}")
            for node in victims:
                node.wait_until(f"! ps -p {processes[node]}")
            deployment.wait_until_ready()
            deployment.wait_for_writes()


def test_agent_registers_a_service_and_answers_dns(deployment: Deployment) -> None:
    host, lookup = deployment.workstation, "dig +short -p 8600 @127.0.0.1 {}.service.consul | grep -x 10.0.0.4"
    definition = host.root / "etc/consul.d/web.hcl"
    with deployment.under_load():
        pid = host.show("quorate-agent", "MainPID")
        definition.write_text('service { misspelled = "web" }')
        assert host.run("systemctl reload quorate-agent || echo failed") == "failed"
        host.wait_until("journalctl -u quorate-agent | grep web.hcl")
        definition.write_text('service { name = "web" check { tcp = "127.0.0.1:8500" interval = "1s" } }')
        host.run("systemctl reload quorate-agent")
        host.wait_until(lookup.format("web"))
        assert host.show("quorate-agent", "MainPID") == pid

        host.run(f"""curl -f -X PUT -d '{{"Name": "api"}}' {AGENT_API}/agent/service/register; kill -KILL {pid}""")
        host.wait_until(f"curl -f {AGENT_API}/agent/service/api")
        host.wait_until(lookup.format("api"))

        host.run("systemctl stop quorate-agent")
        assert host.show("quorate-agent", "Result") == "success"
        curl = "curl -f --cacert $QUORATE_CA --cert $QUORATE_CERT --key $QUORATE_KEY"
        assert json.loads(deployment.run_as_client(f"{curl} https://10.0.0.1:8500/v1/catalog/service/web")) == []
        host.run("systemctl start quorate-agent")
        host.wait_until(lookup.format("web"))


def test_rolling_upgrade(deployment: Deployment) -> None:
    [wheel] = deployment.workstation.home.glob("quorate_cluster-*.whl")
    with deployment.under_load():
        deployment.workstation.run(from_guide("upgrade", "snapshot save"))
        for number, node in enumerate(deployment.nodes):
            write_next_release(wheel, node.home)
            deployment.workstation.wait_until(f"quorate doctor --can-stop {number} {ENDPOINT}")
            stop, *remaining = from_guide("upgrade", "pip install --upgrade").splitlines()
            node.run(stop)
            assert node.show("quorate", "Result") == "success"
            assert not node.run("pgrep --uid quorate", check=False)
            node.run("\n".join(["export PIP_NO_INDEX=1", *remaining]))
            deployment.wait_until_ready()
            curl = "curl -f --cacert $QUORATE_CA --cert $QUORATE_CERT --key $QUORATE_KEY"
            assert NEXT_VERSION in deployment.workstation.run(f"{curl} https://{node.address}:4181/status")


def write_next_release(wheel: Path, directory: Path) -> None:
    """Write a copy of a wheel that differs only in its version."""
    with ZipFile(wheel) as old, ZipFile(directory / wheel.name.replace(__version__, NEXT_VERSION), "w") as new:
        for name in old.namelist():
            content = old.read(name)
            if name.endswith(("/_version.py", "/METADATA", "/RECORD")):
                content = content.replace(__version__.encode(), NEXT_VERSION.encode())
            new.writestr(name.replace(__version__, NEXT_VERSION), content)


def test_restore_keeps_the_writes_before_the_backup(deployment: Deployment) -> None:
    workstation, (first, *others) = deployment.workstation, deployment.nodes
    with deployment.under_load():
        saved = deployment.acknowledged.read_text()
        workstation.run(from_guide("backup", "snapshot save"))
    deployment.acknowledged.write_text(saved)
    for node in deployment.nodes:
        node.run(from_guide("backup", "quorate.old"))
    shutil.copy(workstation.home / "backup.quorate", first.home)
    first.run(from_guide("backup", "snapshot restore"))
    deployment.wait_until_ready(1)
    with deployment.under_load():
        for node in others:
            node.run("systemctl start quorate")
        assert workstation.run(from_guide("backup", "member add")).endswith("hello")


@pytest.mark.parametrize(
    ("unit", "file"),
    [
        ("quorate", "/etc/quorate/node.toml"),
        ("quorate", "/etc/quorate/node.key"),
        ("quorate-agent", "/etc/consul.d/tls.hcl"),
        ("quorate-agent", "/etc/consul.d/client-agent.key"),
    ],
)
def test_bad_configuration_is_not_retried(deployment: Deployment, unit: str, file: str) -> None:
    host = deployment.host_of(unit)
    with deployment.under_load():
        host.run(f"cp -a {file} original")
        for mistake in (f"echo invalid >{file}", f"chmod 0 {file}"):
            host.run(f"systemctl stop {unit}; {mistake}; systemctl start {unit}")
            try:
                host.wait_until(f"systemctl show {unit} | grep -E '^(ActiveState=failed|NRestarts=[1-9])'")
                assert (host.show(unit, "NRestarts"), host.show(unit, "ExecMainStatus")) == ("0", "78"), mistake
            finally:
                host.run(f"cp -a original {file}; systemctl start {unit}")


@pytest.mark.parametrize("unit", ["quorate-agent", "quorate"])
def test_reload_during_startup_does_not_stop_the_unit(deployment: Deployment, unit: str) -> None:
    with deployment.under_load():
        deployment.host_of(unit).run(f"systemctl restart {unit}; systemctl kill --kill-who=main --signal=HUP {unit}")
