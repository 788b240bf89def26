"""Runs the real `consul` command against Quorate, and against a real Consul to confirm the expectations."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.consul.cli import Cli
from tests.support.consul.servers import SERVERS
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import READY_TIMEOUT_S, background, eventually
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("server", SERVERS, scope="module")]


@pytest.fixture(scope="module")
def consul(server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cli]:
    require_program("consul")
    with SERVERS[server](tmp_path_factory.mktemp(server)) as agent:
        yield Cli(agent)


def field(output: str, name: str) -> str:
    """Return the value in the line of `output` that starts with `name`."""
    match = re.search(rf"^\s*{name}:?\s+(\S+)", output, re.MULTILINE)
    assert match, output
    return match[1]


def test_kv(consul: Cli) -> None:
    consul("kv put -flags=7 app/a 1")
    consul("kv put app/b/c 2")
    assert consul("kv get -recurse app") == "app/a:1\napp/b/c:2"
    assert consul("kv get -keys app/") == "app/a\napp/b/"
    index = field(consul("kv get -detailed app/a"), "ModifyIndex")
    consul(f"kv put -cas -modify-index={index} -flags=7 app/a 3")
    assert "CAS failed" in consul(f"kv put -cas -modify-index={index} app/a 4", code=1)
    exported = consul("kv export app/")
    consul("kv delete -recurse app")
    assert "No key exists" in consul("kv get app/a", code=1)
    consul("kv import", exported)
    assert consul("kv export app/") == exported
    assert consul("kv get -stale app/a") == "3"


def test_keys_migrate_from_consul(consul: Cli, tmp_path: Path) -> None:
    with SERVERS["consul"](tmp_path) as old:
        old.put(f"kv/migrated/binary?flags={2**64 - 1}", bytes(range(256)))
        old.put("kv/migrated/empty/")
        exported = Cli(old)("kv export")
    (tmp_path / "keys.json").write_text(exported)
    consul(f"kv import @{tmp_path}/keys.json")
    assert consul("kv export migrated") == exported


@pytest.mark.parametrize("holders", [1, 2])
def test_lock(consul: Cli, holders: int, tmp_path: Path) -> None:
    lock, release = f"lock -n={holders}", tmp_path / "release"
    wait = f"touch {tmp_path}/held-$$; until [ -e {release} ]; do sleep 0.05; done"
    processes = [subprocess.Popen(consul.command(lock, f"locks/{holders}", wait)) for _ in range(holders)]
    try:
        eventually(lambda: len(list(tmp_path.glob("held-*"))) == holders, "all slots are held")
        assert "timeout" in consul(f"{lock} -timeout=200ms locks/{holders} true", code=1)
        processes.append(subprocess.Popen(consul.command(lock, f"locks/{holders}", f"test -e {release}")))
    finally:
        release.touch()
        assert [process.wait(READY_TIMEOUT_S) for process in processes] == [0] * len(processes)
    assert consul(f"{lock} locks/{holders} echo held") == "held"


@pytest.mark.parametrize(
    ("watch", "change"),
    [
        ("-type=key -key=NAME", "kv put NAME value"),
        ("-type=keyprefix -prefix=NAME/", "kv put NAME/key value"),
        ("-type=services", "services register -name=NAME"),
        ("-type=service -service=NAME", "services register -name=NAME"),
        ("-type=checks", "maint -enable -reason=NAME"),
        ("-type=event -name=NAME", "event -name=NAME payload"),
    ],
)
def test_watch(consul: Cli, watch: str, change: str, tmp_path: Path) -> None:
    name, log = "watched-" + watch.split()[0].removeprefix("-type="), tmp_path / "watch.log"
    with background(consul.command(f"watch {watch} cat".replace("NAME", name)), log):
        eventually(log.read_text, "the handler runs for the first time")
        consul(change.replace("NAME", name))
        eventually(lambda: name in log.read_text(), "the handler sees the change")
    consul("maint -disable")


def test_services_catalog_and_maint(consul: Cli) -> None:
    consul("services register -name=web -port=80 -tag=v1 -meta=k=v")
    assert field(consul("catalog services -tags"), "web") == "v1"
    assert "web" in consul(f"catalog services -node={consul.node}").split()
    assert consul.node in consul("catalog nodes -service=web -detailed")
    assert consul.node in consul("catalog nodes -filter", f'Node == "{consul.node}"')
    assert [node["Node"] for node in json.loads(consul("watch -type=nodes"))] == [consul.node]
    assert consul("catalog datacenters") == "dc1"
    consul("maint -enable -service=web -reason=upgrade")
    assert field(consul("maint"), "Reason") == "upgrade"
    assert consul.agent.get("health/service/web?passing") == []
    consul("maint -disable -service=web")
    assert consul("maint") == ""
    consul("services deregister -id=web")
    assert "web" not in consul("catalog services").split()


def test_services_register_from_a_file(consul: Cli, tmp_path: Path) -> None:
    path = tmp_path / "service.json"
    path.write_text(json.dumps({"service": {"name": "from-file", "port": 80, "check": {"ttl": "1h"}}}))
    consul("services register", path)
    assert [check["Status"] for check in consul.agent.get("health/checks/from-file")] == ["critical"]
    consul("services deregister", path)
    assert consul.agent.get("catalog/service/from-file") == []


def test_services_register_names_script_checks_as_unsupported(consul: Cli, server: str, tmp_path: Path) -> None:
    """The CLI drops `args`, so Consul takes the rest for a TTL check."""
    path = tmp_path / "service.json"
    path.write_text(json.dumps({"service": {"name": "scripted", "check": {"args": ["true"], "interval": "10s"}}}))
    expected = "TTL must be > 0" if server == "consul" else "Script checks are not supported"
    assert expected in consul("services register", path, code=1)


def test_members_and_raft_peers(consul: Cli) -> None:
    assert re.search(rf"{consul.node} .* alive +server .* dc1", consul("members"))
    assert re.search(rf"{consul.node} .* leader +true", consul("operator raft list-peers"))


def test_snapshot(consul: Cli, tmp_path: Path) -> None:
    consul("kv put saved before")
    assert "Saved and verified" in consul("snapshot save", tmp_path / "backup.snap")
    assert int(field(consul("snapshot inspect", tmp_path / "backup.snap"), "Index")) > 0
    consul("kv put saved after")
    consul("snapshot restore", tmp_path / "backup.snap")
    assert consul("kv get saved") == "before"


def test_acl(server: str, tmp_path: Path) -> None:
    require_program("consul")
    with SERVERS[server](tmp_path, acl={"default_policy": "deny"}) as agent:

        def bootstrap() -> str:  # Consul starts in a legacy ACL mode, and leaves it shortly after the election.
            return subprocess.run(
                Cli(agent).command("acl bootstrap"), capture_output=True, text=True, check=False
            ).stdout

        root = Cli(agent, field(eventually(bootstrap, "ACLs are bootstrapped", scaled(20), every_s=0.2), "SecretID"))
        assert "no longer allowed" in root("acl bootstrap", code=1)
        policy = field(root("acl policy create -name=app -rules", 'key_prefix "app/" { policy = "write" }'), "ID")
        root("acl role create -name=apps -policy-name=app")
        token = root("acl token create -role-name=apps")
        app = Cli(agent, field(token, "SecretID"))
        assert "app" in root("acl policy list")
        assert "apps" in root("acl role list")
        assert field(token, "AccessorID") in root("acl token list")
        assert field(app("acl token read -self"), "AccessorID") == field(token, "AccessorID")

        root("kv put other 1")
        app("kv put app/a 1")
        assert app("kv get -recurse") == "app/a:1"
        assert "Permission denied" in app("kv put other 2", code=1)
        assert "Permission denied" in Cli(agent)("kv put app/a 2", code=1)
        root(f"acl policy update -id={policy} -rules", 'key_prefix "app/" { policy = "read" }')
        assert "Permission denied" in app("kv put app/a 2", code=1)
        root("acl token delete -id", field(token, "AccessorID"))
        assert "403" in app("kv get app/a", code=1)
