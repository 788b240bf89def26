"""Runs the commands of the operations guides on five machines with real systemd, ssh and sudo.

Three machines are nodes. The fourth is the operator's workstation and an application host with an agent. The fifth
is empty until it is added to the cluster.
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
from scripts.release.prepare import Release
from tests.support.deadlines import scaled
from tests.support.deployment import systemd_app
from tests.support.deployment.sandbox import open_sandbox
from tests.support.deployment.systemd import Machine, boot_machines
from tests.support.doc_pages import COMMAND
from tests.support.e2e.cluster import eventually
from tests.support.installation.root_file_system import PYTHON_PREFIX, install_python
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.soak, pytest.mark.timeout(scaled(1800))]

NEXT_VERSION = "999.0.0"
ENDPOINT = "--endpoint 10.0.0.1:4181"
APP = "/opt/quorate/bin/python /opt/app.py"
GUIDE = (ROOT / "docs/operations/deploy.md").read_text()
AGENT_API = "http://127.0.0.1:8500/v1"


def from_guide(page: str, text: str) -> str:
    """Return the first code block of a page that contains `text`. Of a console session, return only the commands."""
    blocks = re.findall(r"```(\w+)\n(.*?)```", (ROOT / "docs/operations" / f"{page}.md").read_text(), re.DOTALL)
    language, block = next((language, textwrap.dedent(block)) for language, block in blocks if text in block)
    if language != "console":
        return block
    commands = re.findall(r"^\$ (.*)", block.replace("\\\n", ""), re.MULTILINE)
    return "\n".join(commands).replace("-cp315-", "-py3-")  # Compiling a wheel would take minutes.


class Deployment:
    """The cluster of docs/operations/deploy.md with objects and Consul, and the writes that it has acknowledged."""

    def __init__(self, machines: list[Machine]) -> None:
        *self.nodes, self.workstation, self.spare = self.machines = machines
        self.acknowledged = self.workstation.home / "acknowledged"
        self.acknowledged.touch()

    def provide_packages(self) -> None:
        """Give each machine Python and a directory in place of PyPI, and the workstation the pure wheel."""
        dist = self.workstation.home / "dist"
        pip = [sys.executable, "-m", "pip"]
        subprocess.run([*pip, "wheel", "--quiet", "--wheel-dir", dist, f"{ROOT}[re2]"], check=True)
        shutil.copy(next(dist.glob("quorate_cluster-*")), self.workstation.home)
        for machine in self.machines:
            install_python(machine.root)
            machine.run(f"ln -s {PYTHON_PREFIX}/bin/python3.15 /usr/local/bin")
            unpublished = shutil.ignore_patterns("quorate*") if machine in self.nodes else None
            shutil.copytree(dist, machine.root / "var/index", ignore=unpublished)
            (machine.root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /var/index\n")

    def follow_guide(self) -> None:
        """Run the five steps in one shell, without pauses. Step 1 is that of a release, which compiles nothing."""
        self.workstation.set_up_ssh([*self.nodes, self.spare])
        released = Release(__version__, "", "", "", "").with_published_artifacts(GUIDE)
        steps = released.partition("## 2.")[0] + GUIDE[GUIDE.index("## 2.") : GUIDE.index("## Serve")]
        commands = [command for command, _ in COMMAND.findall(steps)]
        assert self.workstation.run("\n".join(commands)).endswith("locked")
        variables = self.workstation.run("source .venv/bin/activate; source */credentials/operator-ann/env.sh; env")
        self.workstation.variables |= dict(re.findall(r"^(QUORATE_\w+|PATH)=(.*)", variables, re.MULTILINE))
        self.workstation.wait_until("quorate status | grep 'last backup: 2'")
        self.check_ports("etcd")

    def check_ports(self, *services: str) -> None:
        """Check that only these services are reachable, and that each needs a certificate, as does the admin port."""
        ports = {"etcd": 2379, "zookeeper": 2181, "consul": 8500, "objects": 8000, "admin": 4181}
        paths = {"etcd": "version", "consul": "v1/catalog/nodes", "objects": "openapi.json", "admin": "backup"}
        for node in self.nodes:
            listening = re.findall(r":(\d+) ", node.run("ss -Hltun not src 127.0.0.1"))
            assert set(map(int, listening)) == {22, 3181, 4181, *(ports[name] for name in services)}
            for name in (*services, "admin"):
                address = f"{node.address}:{ports[name]}"
                if name == "zookeeper":
                    plain = f"env -u QUORATE_CA -u QUORATE_CERT -u QUORATE_KEY quorate ls / --url zookeeper://{address}"
                    anonymous = f"{plain} --ca $QUORATE_CA"
                else:
                    plain = f"curl -fsS http://{address}/{paths[name]}"
                    anonymous = f"curl -fsS --cacert $QUORATE_CA https://{address}/{paths[name]}"
                self.workstation.wait_until(f"{anonymous} --cert $QUORATE_CERT --key $QUORATE_KEY")
                self.workstation.run(f"! {anonymous} && ! {plain}")
            self.workstation.run(f"! curl --cacert $QUORATE_CA https://{node.address}:3181")
            node.wait_until(f"""grep '"peer","user":"".*{self.workstation.address}' /var/lib/quorate/audit.log""")

    def enable_other_services(self) -> None:
        for machine in self.machines:
            shutil.copy(systemd_app.__file__, machine.root / "opt/app.py")
        for node in self.nodes:
            file = node.root / "etc/quorate/node.toml"
            config = file.read_text().replace("[listen]", '[listen]\nobjects = "0.0.0.0:8000"\nconsul = "0.0.0.0:8500"')
            file.write_text(config + from_guide("deploy", "[objects]"))
            node.run("systemctl restart quorate")
        self.wait_until_ready()
        for service in ("objects", "consul", "zookeeper"):
            self.workstation.wait_until(f"quorate service enable {service}")
        self.workstation.run("quorate put greeting hello")

    def start_agent(self) -> None:
        host = self.workstation
        host.run(from_guide("deploy", "venv /opt/quorate"))
        host.run("quorate certs client agent; install -Dt /etc/consul.d quorate-certs/{ca.pem,client-agent.*} -m 600")
        (host.root / "etc/consul.d/tls.hcl").write_text(from_guide("consul-agent", "internal_rpc"))
        shutil.copy(ROOT / "deploy/quorate-agent.service", host.home)
        host.run(from_guide("consul-agent", "enable --now"))

    def wait_until_ready(self, count: int = 3) -> None:
        for node in self.nodes[:count]:
            self.workstation.wait_until(f"curl -f --cacert quorate-certs/ca.pem https://{node.address}:4181/readyz")

    def wait_until_serving(self) -> None:
        self.wait_until_ready()
        self.workstation.wait_until(f"curl -f {AGENT_API}/catalog/nodes | grep 10.0.0.4")

    def run_as_client(self, command: str) -> str:
        return self.workstation.run(f"source quorate-certs/credentials/client-shop/env.sh\n{command}")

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
    for program in ("systemctl", "curl", "dig", "openssl", "ssh", "apt-get"):
        require_program(program)
    with open_sandbox(tmp_path_factory.mktemp("systemd")) as sandbox:
        deployment = Deployment(boot_machines(sandbox, 5))
        deployment.provide_packages()
        deployment.follow_guide()
        deployment.enable_other_services()
        deployment.start_agent()
        deployment.wait_until_serving()
        yield deployment


def test_anonymous_client_is_refused_on_every_port(deployment: Deployment) -> None:
    deployment.check_ports("etcd", "zookeeper", "consul", "objects")


def test_application_is_restricted(deployment: Deployment) -> None:
    for command in ("lock billing/report -- true", "get greeting", "auth add shop --root"):
        assert "permission denied" in deployment.run_as_client(f"! quorate {command} 2>&1")
    assert "authentication failed" in deployment.run_as_client("! quorate snapshot save stolen 2>&1")


def test_scheduled_backup_is_valid(deployment: Deployment) -> None:
    inspect = "find /var/lib/quorate-backups -name '*.quorate' -exec quorate snapshot inspect {} ';'"
    assert any("all checksums are valid" in node.run(inspect) for node in deployment.nodes)


def test_installation_does_not_overwrite_an_edited_file(deployment: Deployment) -> None:
    output = deployment.workstation.run("! ssh 10.0.0.1 sudo 10.0.0.1/install.sh --bootstrap 2>&1")
    assert "/etc/quorate/node.toml exists and differs" in output


def test_hosts_without_data_do_not_form_a_new_cluster(deployment: Deployment) -> None:
    with deployment.under_load():
        for node in deployment.nodes:
            node.run("systemctl stop quorate; mv /var/lib/quorate saved")
        try:
            for node in deployment.nodes:
                node.run("systemctl start quorate")
            deployment.workstation.wait_until("quorate doctor | grep 'no node has any data'")
        finally:
            for node in deployment.nodes:
                node.run("systemctl stop quorate; rm -r /var/lib/quorate; mv saved /var/lib/quorate")
            for node in deployment.nodes:
                node.run("systemctl start quorate")


def test_new_host_installs_the_published_package_and_joins(deployment: Deployment) -> None:
    workstation, host = deployment.workstation, deployment.spare
    install = "ssh 10.0.0.5 sudo 10.0.0.5/install.sh"
    workstation.run("quorate certs node 3 10.0.0.5; scp -r quorate-certs/hosts/10.0.0.5 10.0.0.5:")
    host.run("rm /home/ann/10.0.0.5/*.whl")
    assert "unpublished" in workstation.run(f"! {install} 2>&1")
    host.run(f"echo 'quorate-cluster[re2]=={__version__}' >/home/ann/10.0.0.5/requirements.txt")
    host.run("mv /usr/local/bin/python3.15 /root")
    assert "python3.15 is not on root's PATH" in workstation.run(f"! {install} 2>&1")
    host.run(f"mv /root/python3.15 /usr/local/bin; chmod 700 {PYTHON_PREFIX}")
    assert "not every user can run it" in workstation.run(f"! {install} 2>&1")
    host.run(f"chmod 755 {PYTHON_PREFIX}")
    workstation.run(f"{install}; {install}")
    assert host.show("quorate", "ActiveState") == "inactive"
    printed = workstation.run("quorate member add 3 10.0.0.5:3181").partition("as FILE:\n\n")[2].partition("\n\n")[0]
    (host.root / "etc/quorate/node.toml").write_text(printed.replace("DIR", "/var/lib/quorate"))
    host.run("systemctl enable --now quorate")
    workstation.wait_until("quorate member promote 3")
    workstation.wait_until("quorate member remove 3")


def test_reload_installs_a_renewed_certificate(deployment: Deployment) -> None:
    node = deployment.nodes[0]
    with deployment.under_load():
        pid = node.show("quorate", "MainPID")
        deployment.workstation.run(from_guide("tls", "quorate certs list"))
        for file in deployment.workstation.home.glob("quorate-certs/node-0.*"):
            shutil.copy(file, node.home)
        node.run(from_guide("tls", "/etc/quorate/node.key"))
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
            # The last node gets a new environment, as after a change of Python.
            procedure = "venv /opt/quorate" if node is deployment.nodes[-1] else "pip install --upgrade"
            stop, *remaining = from_guide("upgrade", procedure).splitlines()
            node.run(stop)
            assert node.show("quorate", "Result") == "success"
            assert not node.run("pgrep --uid quorate", check=False)
            node.run("\n".join(remaining))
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
