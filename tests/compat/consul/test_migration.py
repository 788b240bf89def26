"""Runs the migration guide's commands for copying keys, from a real Consul with ACLs."""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.consul.servers import Agent, quorate_server, reference_server
from tests.support.e2e.cluster import READY_TIMEOUT_S
from tests.support.paths import DOCS
from tests.support.programs import require_program

pytestmark = pytest.mark.processes

PAGE = (DOCS / "operations" / "migrate-from-consul.md").read_text(encoding="utf-8")
[EXPORT] = map(dedent, re.findall(r"```bash\n(.*?)```", PAGE, re.DOTALL))
[IMPORT] = re.findall(r"\$ (consul kv import .*)", PAGE)
ACL = {"default_policy": "deny", "token": "0b5c7c1e-5f0a-4d5e-9a51-3f4f1f1a7c11"}
KEYS = ["public/a", "secret/b"]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    with reference_server(tmp_path_factory.mktemp("consul"), acl=ACL) as agent:
        for key in KEYS:
            agent.put(f"kv/{key}", b"value")
        yield agent


def run(script: str, directory: Path, address: str, token: str) -> subprocess.CompletedProcess[str]:
    path = f"{Path(require_program('consul')).parent}:{os.environ['PATH']}"
    variables = {"PATH": path, "CONSUL_HTTP_ADDR": address, "CONSUL_HTTP_TOKEN": token}
    command = ["bash", "-c", script]
    return subprocess.run(
        command, cwd=directory, env=variables, capture_output=True, text=True, timeout=READY_TIMEOUT_S
    )


def create_token(agent: Agent, name: str, rules: str, *other_policies: str) -> str:
    agent.put("acl/policy", {"Name": name, "Rules": rules})
    return str(agent.put("acl/token", {"Policies": [{"Name": each} for each in (name, *other_policies)]})["SecretID"])


def test_export_fails_without_a_management_token(source: Agent, tmp_path: Path) -> None:
    for token in ("", create_token(source, "weak", 'key_prefix "public/" { policy = "read" }')):
        (tmp_path / "keys.json").write_text("[]")
        result = run(EXPORT, tmp_path, source.address, token)
        assert result.returncode == 1 and "management token" in result.stderr
        assert not (tmp_path / "keys.json").exists()


def test_export_has_the_keys_that_a_management_token_is_denied(source: Agent, tmp_path: Path) -> None:
    token = create_token(source, "denied", 'key_prefix "secret/" { policy = "deny" }', "global-management")
    assert [entry["Key"] for entry in Agent(source.address, 0, token).get("kv/?recurse")] == ["public/a"]
    assert run(EXPORT, tmp_path, source.address, token).returncode == 0
    assert [entry["key"] for entry in json.loads((tmp_path / "keys.json").read_text())] == KEYS


def test_import_reports_success_only_with_all_keys(source: Agent, tmp_path: Path) -> None:
    def is_copied(token: str) -> bool:
        result = run(IMPORT, tmp_path, target.address, token)
        assert ("All keys were copied." in result.stdout) == (result.returncode == 0)
        return result.returncode == 0

    assert run(EXPORT, tmp_path, source.address, source.token).returncode == 0
    with quorate_server(tmp_path / "quorate", acl=ACL) as target:
        assert not is_copied(create_token(target, "weak", 'key_prefix "public/" { policy = "write" }'))
        assert is_copied(target.token)
        # Consul accepts any key in a transaction, but its command writes keys through URLs.
        odd = {"Verb": "set", "Key": "public//c", "Value": base64.b64encode(b"value").decode()}
        source.put("txn", [{"KV": odd}])
        try:
            assert run(EXPORT, tmp_path, source.address, source.token).returncode == 0
        finally:
            source.put("txn", [{"KV": {**odd, "Verb": "delete"}}])
        assert is_copied(target.token) == ("public//c" in target.get("kv/?keys")), target.get("kv/?keys")
