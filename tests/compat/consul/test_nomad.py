"""Runs Nomad on two hosts, each with its own client agent, and kills each of three servers in turn."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from quorate.net.port_reservation import PortReservation
from quorate.services.consul.agent.protocol import AGENT_TIMEOUT_MS
from tests.support.consul.client_agents import client_agent
from tests.support.consul.servers import Agent, agent_of
from tests.support.e2e.cluster import background, eventually, pause
from tests.support.fixtures.process_cluster import MakeCluster
from tests.support.programs import require_namespaces, require_program

HOSTS = ("host-a", "host-b")
SECOND_NS = 10**9
ISOLATED = (
    "setpriv",
    "--pdeathsig=KILL",
    "unshare",
    "--map-root-user",
    "--pid",
    "--kill-child",
    "--mount-proc",
    "sh",
    "-c",
    'mount -t tmpfs none /sys/fs/cgroup && exec "$@"',
    "sh",
    "unshare",
    "--map-user=65534",
    "--map-group=65534",
)
"""Nomad's tasks are meant to outlive it, so it gets a PID namespace, which ends even if the test run is killed.
It must not change the host's control groups either, and can do without them only if it is not root."""

pytestmark = [pytest.mark.processes, pytest.mark.needs("nomad")]


@contextlib.contextmanager
def nomad(directory: Path, consul: Agent, ports: PortReservation, *, is_server: bool) -> Iterator[Agent]:
    """Run a Nomad server, or a client that finds the server through `consul`. Its HTTP API is also under /v1/."""
    listeners = dict(zip(("http", "rpc", "serf"), ports.take(3), strict=True))
    task_port = ports.take_block(2)
    config = {
        "name": directory.name,
        "data_dir": str(directory / "nomad"),
        "disable_update_check": True,
        "bind_addr": "127.0.0.1",
        "advertise": dict.fromkeys(listeners, "127.0.0.1"),
        "ports": listeners,
        "consul": {"address": consul.address, "timeout": "60s"},
        "server": {"enabled": is_server, "bootstrap_expect": 1, "heartbeat_grace": "5m"},
        "client": {
            "enabled": not is_server,
            "cpu_total_compute": 2000,
            "network_interface": "lo",
            "preferred_address_family": "ipv4",
            "min_dynamic_port": task_port,
            "max_dynamic_port": task_port + 1,
            "options": {
                "driver.allowlist": "raw_exec",
                "fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean",
            },
        },
        "plugin": [{"raw_exec": {"config": {"enabled": True}}}],
    }
    (directory / "nomad.json").write_text(json.dumps(config))
    command = [*ISOLATED, require_program("nomad"), "agent", f"-config={directory / 'nomad.json'}"]
    with background(command, directory / "nomad.log"):
        yield Agent(f"127.0.0.1:{listeners['http']}", 0)


def web_job(root: Path) -> dict[str, Any]:
    """Return a job that serves the files in `root` on each host, and has an HTTP check and a TCP check."""
    timing = {"Interval": SECOND_NS, "Timeout": 60 * SECOND_NS}
    checks = [{"Name": "page", "Type": "http", "Path": "/health", **timing}, {"Name": "port", "Type": "tcp", **timing}]
    arguments = ["-m", "http.server", "--bind=127.0.0.1", f"--directory={root}", "${NOMAD_PORT_http}"]
    task = {
        "Name": "web",
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": arguments},
        "LogConfig": {"Disabled": True},
        "Services": [{"Name": "web", "PortLabel": "http", "Checks": checks}],
    }
    group = {"Name": "web", "Networks": [{"DynamicPorts": [{"Label": "http"}]}], "Tasks": [task]}
    return {"Job": {"ID": "web", "Type": "system", "TaskGroups": [group]}}


def healthy_instances(agent: Agent) -> Any:
    """Return the instances of the job if every host has one, with `serfHealth` and both checks passing."""
    instances = agent.get("health/service/web?passing") or []
    found = [(each["Node"]["Node"], len(each["Checks"])) for each in instances]
    return instances if found == [(host, 3) for host in HOSTS] else None


def test_services_stay_healthy_while_each_server_is_killed(make_cluster: MakeCluster, tmp_path: Path) -> None:
    require_namespaces()
    cluster = make_cluster(services=["consul"], spare_services=["dns"]).start()
    servers = [agent_of(node).address for node in cluster.nodes]
    (tmp_path / "health").touch()
    with contextlib.ExitStack() as stack:
        ports = PortReservation()
        stack.callback(ports.release)
        first, second = (stack.enter_context(client_agent(tmp_path / host, servers)).api for host in HOSTS)
        scheduler = stack.enter_context(nomad(tmp_path, first, ports, is_server=True))
        eventually(lambda: second.get("catalog/service/nomad?tag=rpc"), "Nomad registers its server", every_s=0.2)
        eventually(lambda: scheduler.get("operator/keyring/keys"), "Nomad can admit clients", every_s=0.2)
        for host, agent in zip(HOSTS, (first, second), strict=True):
            stack.enter_context(nomad(tmp_path / host, agent, ports, is_server=False))
        scheduler.put("jobs", web_job(tmp_path))
        instances = eventually(partial(healthy_instances, first), "both instances are healthy", every_s=0.2)

        for node in cluster.nodes:
            if dead := next((each for each in cluster.nodes if not each.is_running()), None):
                cluster.start_node(dead)
                cluster.wait_ready()
            node.kill()
            for agent in (first, second):
                eventually(partial(agent.get, "catalog/nodes"), "the agent reaches a leader")
            pause(AGENT_TIMEOUT_MS / 1000 + 1)
            # The responses include each ModifyIndex, so they also reveal a brief failure or deregistration.
            assert [agent.get("health/service/web") for agent in (first, second)] == [instances, instances]

        # The last server is still down. The catalog must follow the checks and Nomad, and not merely be unchanged.
        (tmp_path / "health").unlink()
        eventually(lambda: first.get("health/service/web?passing") == [], "both HTTP checks fail", every_s=0.2)
        assert scheduler.call("DELETE", "job/web").status == 200
        eventually(lambda: first.get("health/service/web") == [], "Nomad deregisters both instances", every_s=0.2)
