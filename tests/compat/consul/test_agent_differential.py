"""Compares `quorate agent` in front of a Quorate server with a Consul client agent in front of a Consul server.

ACLs deny by default, and each agent's own token may only write its node. The exceptions are those of the servers'
differential test, and those that a comment here marks with "Exception". docs/reference/consul.md lists the main ones.
"""

from __future__ import annotations

import contextlib
import json
import socket
import time
import uuid
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorate.net.port_reservation import PortReservation
from tests.support.consul.client_agents import client_agent
from tests.support.consul.differential import Comparison, Outcome, Side
from tests.support.consul.random_requests import (
    MALFORMED,
    MANAGEMENT_SECRET,
    SERVICE_IDS,
    SERVICES,
    STATUSES,
    UNKNOWN_ID,
    Request,
    RequestGenerator,
    get,
    put,
)
from tests.support.consul.servers import PATIENT_GOSSIP, Agent, Response, quorate_server, reference_server
from tests.support.e2e.cluster import READY_TIMEOUT_S, background, eventually, pause
from tests.support.marks import soak
from tests.support.programs import require_program

NODE = "app-1"
GRANTS = {
    "agent": [("node", NODE, "write")],
    "web": [("service", "web", "write"), ("key_prefix", "a/", "write"), ("session", NODE, "write")],
    "db": [("service", "db", "write"), ("service", "web", "read"), ("node_prefix", "", "read"), ("key", "b", "write")],
    "reader": [(f"{resource}_prefix", "", "read") for resource in ("service", "node", "key", "session", "agent")],
    "operator": [("agent", NODE, "write"), ("node_prefix", "", "write")],
}
"""The rules of each token."""
SECRETS = {name: str(uuid.uuid5(uuid.NAMESPACE_OID, name)) for name in GRANTS}
CALLERS = (None, "", UNKNOWN_ID, *SECRETS.values())
SETTINGS = {
    "node_name": NODE,
    "node_id": "dddddddd-0000-0000-0000-000000000000",
    "node_meta": {"rack": "1"},
    "bind_addr": "127.0.0.1",
    "primary_datacenter": "dc1",
    "disable_coordinates": True,
    "gossip_lan": PATIENT_GOSSIP,
    "disable_update_check": True,
    "enable_local_script_checks": True,
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"agent": SECRETS["agent"]}},
}
AGENT_STATE = ("agent/services", "agent/checks", "catalog/node/$AGENT", "health/node/$AGENT")
SERVER_STATE = ("kv/?recurse", "session/list")

pytestmark = [pytest.mark.processes, pytest.mark.needs("consul")]


class ClientSide(Side):
    """One client agent. Both have the same name, ID and address, so their nodes are compared in full."""

    def __init__(self, agent: Agent, server: Agent, config_dir: Path, *, is_reference: bool) -> None:
        agent.wait_until_registered()
        super().__init__(agent, is_reference=is_reference)
        self.server, self.config_dir = server, config_dir
        self.server_name = server.get("agent/self")["Config"]["NodeName"]

    def outcome(self, request: Request, response: Response) -> Outcome:
        body = response.body
        if isinstance(body, str) and self.is_reference:  # Exception: Quorate passes on a server's error unchanged.
            body = body.removeprefix("rpc error making call: ")
        if isinstance(body, list):  # The servers' names differ, and so does their place in a list.
            body = [item for item in body if not (isinstance(item, dict) and item.get("Node") == self.server_name)]
        if request.path.startswith("agent/health/service/name/") and isinstance(body, list):
            body.sort(key=lambda instance: instance["Service"]["ID"])  # Exception: Consul's order is random.
        if request.path.startswith("health/checks/") and isinstance(body, list):
            body.sort(key=lambda check: (check["Node"], check["CheckID"]))  # Exception: the order within a node.
        if request.path.startswith("catalog/node/") and request.token == SECRETS["db"] and body:
            body["Services"].pop("web-2", None)  # Exception: here Consul applies the rules to IDs instead of names.
        if request.path.startswith(("agent/", "catalog/", "health/")):
            body = json.loads(json.dumps(body), object_hook=comparable_row)
        return super().outcome(request, replace(response, body=body))


def comparable_row(row: dict[str, Any]) -> dict[str, Any]:
    if "AggregatedStatus" in row and row["Checks"]:  # Exception: Consul's order is random, and its tags may be null.
        row["Checks"] = {each["CheckID"]: each | {"ServiceTags": each["ServiceTags"] or []} for each in row["Checks"]}
    if row.get("CheckID") in ("cache", "disk", "queue"):  # Exception: a file's top-level checks have no type in Consul.
        row["Type"] = row["Type"] or "ttl"
    # Exception: the agents group their writes differently, so the catalog's indexes are not compared.
    return {name: value for name, value in row.items() if not name.endswith("Index")}


class Agents(Comparison):
    """The two client agents."""

    sides: tuple[ClientSide, ClientSide]

    def converge(self) -> None:
        """Wait until the agents have the same state, and their catalogs too."""
        self.check()
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while True:
            for path in AGENT_STATE:
                self.send(get(path))
            if not self.mismatches or time.monotonic() > deadline_s:
                return self.check()
            self.mismatches.clear()
            pause(0.1)

    def change(self, request: Request) -> None:
        """Send a write that reaches the catalog through anti-entropy."""
        if "?replace-existing-checks" in request.path:  # Exception: in Consul, this also ends the maintenance mode.
            self.send(put(f"agent/service/maintenance/{json.loads(request.body or '')['ID']}?enable=false"))
        self.writes.append(request)
        self.send(request)
        self.converge()

    def write_files(self, files: Mapping[str, str]) -> None:
        """Replace the definition files."""
        for side in self.sides:
            for path in side.config_dir.glob("defined-*"):
                path.unlink()
            for name, text in files.items():
                (side.config_dir / f"defined-{name}").write_text(text)


@contextlib.contextmanager
def reference_client(directory: Path, server: Agent) -> Iterator[Agent]:
    reservation = PortReservation()
    ports = dict(zip(("http", "dns", "serf_lan"), reservation.take(3), strict=True))
    # Exception: by default, Consul delays a change of only a check's output for minutes.
    config = {**SETTINGS, "ports": ports, "check_update_interval": "0s", "log_level": "warn"}
    directory.mkdir()
    (directory / "agent.json").write_text(json.dumps(config))
    command = [require_program("consul"), "agent", f"-config-dir={directory}", f"-data-dir={directory / 'data'}"]
    command.append(f"-retry-join=127.0.0.1:{server.get('agent/self')['Member']['Port']}")
    with contextlib.ExitStack() as stack:
        stack.callback(reservation.release)
        process = stack.enter_context(background(command, directory / "consul.log"))
        agent = Agent(f"127.0.0.1:{ports['http']}", ports["dns"], server.token)

        def has_started() -> bool:
            if not process.is_running():  # On a busy machine, Consul 1.7.3 can panic in `monitorACLMode` at startup.
                process.spawn(command)
            return bool(agent.get("status/leader"))

        eventually(has_started, "Consul's client has started")
        yield agent


def create_tokens(server: Agent) -> None:
    for name, grants in GRANTS.items():
        rules = "\n".join(f'{resource} "{scope}" {{ policy = "{access}" }}' for resource, scope, access in grants)
        server.put("acl/policy", {"Name": name, "Rules": rules})
        server.put("acl/token", {"SecretID": SECRETS[name], "Policies": [{"Name": name}]})


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[Agents]:
    acl = {"default_policy": "deny", "token": MANAGEMENT_SECRET}
    with contextlib.ExitStack() as stack:
        consul = stack.enter_context(reference_server(tmp_path / "consul", acl=acl))
        create_tokens(consul)
        theirs = stack.enter_context(reference_client(tmp_path / "consul-client", consul))
        quorate = stack.enter_context(quorate_server(tmp_path / "quorate", acl=acl))
        create_tokens(quorate)
        ours = stack.enter_context(client_agent(tmp_path / "quorate-client", [quorate.address], **SETTINGS))
        # Consul's client starts in the legacy ACL mode, until it has seen the server's version.
        eventually(lambda: theirs.get("acl/token/self"), "Consul's client supports tokens")
        agents = Agents(
            ClientSide(theirs, consul, tmp_path / "consul-client", is_reference=True),
            ClientSide(replace(ours.api, token=quorate.token), quorate, ours.config_dir, is_reference=False),
        )
        agents.converge()
        yield agents


class AgentRequests(RequestGenerator):
    """Adds the requests that concern a client agent's own node."""

    def restricted(self, request: Request) -> Request:
        if super().restricted(request) is request:
            return request
        return replace(request, token=self.random.choice([*CALLERS, *3 * [None, SECRETS["web"], SECRETS["db"]]]))

    def host_write(self) -> Request:
        choose = self.random.choice
        service_id = choose(SERVICE_IDS)
        check = {"TTL": "1h", **self._some(Status=STATUSES, Notes=["notes"])}
        service = {"ID": service_id, "Name": service_id.partition("-")[0], **self._service_fields(service_id)}
        query = choose(["", "?replace-existing-checks=true"])
        requests = [
            put(f"agent/service/register{query}", {**service, "Checks": [check] * choose([0, 1, 2])}),
            put("agent/check/register", {"Name": f"extra-{service_id}", "ServiceID": service_id, **check}),
            put(f"agent/check/{choose(['pass', 'deregister'])}/{choose(['extra-', 'service:'])}{service_id}"),
            put(f"agent/maintenance?enable={choose(['true', 'false', 'false'])}"),
            put("agent/token/default", {"Token": ""}),
        ]
        return choose(requests)

    def host_read(self) -> Request:
        choose = self.random.choice
        query = choose(["", "?format=text"])
        paths = [f"agent/health/service/id/{choose(SERVICE_IDS)}{query}", "agent/services?filter=Port==80"]
        paths += [f"agent/health/service/name/{choose(SERVICES)}{query}", "agent/checks?filter=Status!=passing"]
        return get(choose([*paths, *AGENT_STATE]))

    def session_write(self) -> Request:
        request = super().session_write()  # A lock delay could end during a slow run.
        return replace(request, body=request.body and request.body.replace('"60s"', '"0s"'))

    def checked_session(self) -> Request:
        """Create a session that ends when one of the agent's checks fails."""
        return put("session/create", {"LockDelay": "0s", "NodeChecks": [self.random.choice(["own", "service:web"])]})


@pytest.mark.parametrize(("seed", "steps"), [(0, 80), *soak((1, 400), (2, 400))])
def test_random_requests_get_the_same_responses(agents: Agents, seed: int, steps: int) -> None:
    make = AgentRequests(seed)
    choose = make.random.choice
    forwarded = [make.kv_write, make.transaction, make.session_write, make.checked_session, make.catalog_write]
    for request in (*MALFORMED, replace(get("catalog/datacenters"), token=UNKNOWN_ID)):
        agents.send(request)
    for _ in range(steps):
        agents.change(make.restricted(choose([make.agent_write, make.agent_write, make.host_write])()))
        blocked = choose([make.kv_read, make.session_read])()
        agents.write(make.restricted(choose(forwarded)()), make.restricted(blocked), SERVER_STATE)
        for read in (make.local_read(), make.host_read(), make.catalog_read(), blocked):
            agents.send(make.restricted(read))
        agents.check()
        make.sessions = len(agents.sides[0].sessions)


def definition_files(port: int) -> dict[str, str]:
    """Return files in both syntaxes. Their TCP check connects to `port`."""
    database = {
        "name": "db",
        "token": SECRETS["db"],
        "address": "10.1.0.1",
        "port": 5432,
        "enable_tag_override": True,
        "checks": [{"ttl": "1h", "status": "warning"}, {"id": "lag", "name": "Replication", "ttl": "1h"}],
    }
    disk = {"id": "disk", "name": "Disk", "notes": "notes", "ttl": "1h", "token": SECRETS["agent"]}
    return {
        "db.json": json.dumps({"service": database, "checks": [disk]}),
        "web.hcl": f"""
            # Two instances of one service.
            services {{
              name  = "web"
              token = "{SECRETS["web"]}"
              port  = 80
              tags  = ["v1", "primary",]
              meta  = {{ version = "1" }}
              weights {{
                passing = 3
                warning = 2
              }}
              tagged_addresses {{
                wan {{
                  address = "192.0.2.1"
                  port    = 8080
                }}
              }}
              check {{ ttl = "1h" }}
            }}
            services {{
              id     = "web-2"
              name   = "web"
              token  = "{SECRETS["web"]}"
              checks = [
                {{ tcp = "127.0.0.1:{port}", interval = "1s", timeout = "1m" }},
                {{ args = ["sh", "-c", "echo slow; exit 1"], interval = "1s" }},
              ]
            }}
            check = {{
              name       = "cache"
              service_id = "web"
              token      = "{SECRETS["web"]}"
              ttl        = "1h"
            }}
        """,
        # Neither service may reach the catalog.
        "denied.json": json.dumps({"services": [{"name": "anonymous"}, {"name": "other", "token": SECRETS["web"]}]}),
        "ignored.txt": "{",
    }


def test_files_reloads_tokens_and_leaving_have_the_same_effects(agents: Agents) -> None:
    reload = replace(put("agent/reload"), token=SECRETS["operator"])
    ours, probes = agents.sides[1].agent, "agent/checks?filter=Type!=ttl"
    with socket.create_server(("127.0.0.1", 0), backlog=1024) as listener:
        files = definition_files(listener.getsockname()[1])
        agents.write_files(files)
        agents.change(replace(reload, token=SECRETS["reader"]))
        agents.change(reload)
        eventually(lambda: all(each["Output"] for each in ours.get(probes).values()), "both probes have run")
        agents.converge()
        assert ours.get(f"catalog/node/{NODE}")["Services"].keys() == set(SERVICE_IDS)

        # A reload keeps statuses, maintenance and registrations from the API, and restores what the files define.
        agents.change(put("agent/check/pass/service:web?note=alive"))
        agents.change(put("agent/service/maintenance/web?enable=true"))
        agents.change(put("agent/service/register", {"Name": "api", "Check": {"TTL": "1h"}}))
        agents.change(put("agent/service/register", {"Name": "db", "Port": 1}))
        agents.change(put("agent/check/deregister/cache"))
        agents.change(reload)

        files["web.hcl"] = files["web.hcl"].replace("= 80\n", "= 81\n").replace('"cache"', '"queue"')
        del files["db.json"]
        for name, text in {"syntax.hcl": "service {", "field.json": '{"service": {"name": "x", "prot": 1}}'}.items():
            agents.write_files({**files, name: text})
            expected, actual = (side.call(reload) for side in agents.sides)
            assert expected.status == actual.status == 500
            assert name in actual.body  # Exception: Consul names the file only in its log.
            agents.converge()
        agents.write_files(files)
        agents.change(reload)
        assert ours.get("catalog/service/web")[0]["ServicePort"] == 81

        agents.write_files({"denied.json": files["denied.json"]})
        agents.change(reload)
        assert ours.get(f"catalog/node/{NODE}")["Services"].keys() == {"api"}

    # A default token applies to anonymous requests, and to the service that has no token.
    # Exception: no reload follows, because Consul would forget the token. Its documentation says that a restart does.
    agents.change(put("agent/token/default", {"Token": MANAGEMENT_SECRET}))
    eventually(lambda: ours.get("catalog/service/anonymous"), "the service reaches the catalog")
    agents.converge()
    for request in (*map(get, AGENT_STATE), put("kv/a", "x")):
        agents.send(replace(request, token=""))

    for caller in ("agent", "reader"):  # Exception: these bodies describe the implementation.
        for path in ("agent/self", "agent/metrics"):
            expected, actual = (side.call(replace(get(path), token=SECRETS[caller])) for side in agents.sides)
            assert expected.status == actual.status
            assert actual.status == 403 or expected.body.keys() <= actual.body.keys()
    for caller in ("agent", "operator"):
        agents.send(replace(put("agent/token/unknown", {"Token": "x"}), token=SECRETS[caller]))
        for kind in ("replication", "acl_replication_token"):  # Exception: Consul's client agents ignore this token.
            request = replace(put(f"agent/token/{kind}", {"Token": "x"}), token=SECRETS[caller])
            assert [side.call(request).status for side in agents.sides] in ([403, 403], [200, 501])
        agents.send(replace(put("agent/leave"), token=SECRETS[caller]))
    agents.check()
    eventually(lambda: all(side.server.get(f"health/node/{NODE}") == [] for side in agents.sides), "the nodes are gone")
