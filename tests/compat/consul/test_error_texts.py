"""Tests the statuses, error texts and headers on which Consul's clients depend, and runs OpenTofu."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.random_requests import MANAGEMENT_SECRET, UNKNOWN_ID
from tests.support.consul.servers import Agent, quorate_server
from tests.support.programs import require_program

pytestmark = pytest.mark.processes

ERRORS: dict[str, tuple[str, Any, str]] = {
    "Vault reports a large transaction": ("PUT txn", b" " * 600_000, "413 .*is too large"),
    "Vault reports a large value": ("PUT kv/a", b" " * 600_000, "413 .*too large.*Value exceeds"),
    "Patroni raises its TTL": ("PUT session/create", {"TTL": "1s"}, r"500 Invalid Session TTL .*\[10s=24h0m0s\]"),
    "Patroni creates a new session": (f"PUT kv/a?acquire={UNKNOWN_ID}", b"", "500 invalid session"),
    "the Go client stops renewing": (f"PUT session/renew/{UNKNOWN_ID}", b"", "404 "),
    "Nomad takes a token as revoked": (f"DELETE acl/token/{UNKNOWN_ID}", b"", "404 Cannot find token to delete"),
    "Spring Cloud registers again": ("PUT agent/check/pass/a", b"", '404 Unknown check ID "a"'),
    "a service is already gone": ("PUT agent/service/deregister/a", b"", '404 Unknown service ID "a"'),
    "py-consul raises for a missing token": (f"GET acl/token/{UNKNOWN_ID}", b"", "403 .*ACL not found"),
    "py-consul returns no policy": (f"GET acl/policy/{UNKNOWN_ID}", b"", "404 .*ACL not found"),
    "an installer skips the bootstrap": ("PUT acl/bootstrap", b"", "403 .*ACL bootstrap no longer allowed"),
    "a datacenter is unknown": ("GET kv/a?dc=other", b"", "500 No path to datacenter"),
}
"""Maps a client's conclusion to a request, its body, and a pattern for the status and text that lead to it."""


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    acl = {"default_policy": "deny", "token": MANAGEMENT_SECRET}
    with quorate_server(tmp_path_factory.mktemp("quorate"), acl=acl) as agent:
        yield agent


@pytest.mark.parametrize("case", ERRORS)
def test_error_has_the_text_that_clients_match(agent: Agent, case: str) -> None:
    call, body, pattern = ERRORS[case]
    method, path = call.split()
    response = agent.call(method, path, body)
    assert re.match(pattern, f"{response.status} {response.body}")


def test_client_that_sends_a_huge_body_before_it_reads_gets_the_error(agent: Agent) -> None:
    response = agent.call("PUT", "txn", bytes(30 << 20))
    assert response.status == 413 and "is too large" in response.body


def test_denial_names_the_token_and_the_permission(agent: Agent) -> None:
    token = agent.put("acl/token", {})
    text = replace(agent, token=token["SecretID"]).call("PUT", "kv/a").body
    assert (
        text
        == f"Permission denied: token with AccessorID '{token['AccessorID']}' lacks permission 'key:write' on \"a\""
    )


def test_plain_and_streamed_responses_have_the_same_headers(agent: Agent) -> None:
    agent.put("kv/large", bytes(400_000))
    for key in ("missing", "large"):
        headers = agent.call("GET", f"kv/{key}").headers
        assert headers.get_all("X-Consul-Default-ACL-Policy") == ["deny"]
        assert headers["X-Consul-Query-Backend"] == "blocking-query"


@pytest.mark.needs("tofu")
def test_opentofu_saves_a_state_of_3_mb(agent: Agent, tmp_path: Path) -> None:
    """OpenTofu sends the whole state first, and splits it only if the error contains "too large"."""
    environment = os.environ | {"CONSUL_HTTP_ADDR": agent.address, "CONSUL_HTTP_TOKEN": agent.token}

    def tofu(*arguments: str) -> str:
        return subprocess.check_output([require_program("tofu"), *arguments], cwd=tmp_path, env=environment, text=True)

    text = os.urandom(1_500_000).hex()
    (tmp_path / "text").write_text(text)
    (tmp_path / "main.tf").write_text(
        'terraform {\n backend "consul" { path = "state" }\n}\n'
        'output "text" {\n value = file("text")\n sensitive = true\n}\n'
    )
    tofu("init")
    tofu("apply", "-auto-approve")
    assert len(agent.get("kv/state/tfstate.?keys")) == 6
    is_intact = tofu("output", "-raw", "text") == text  # A comparison in the assertion would print both.
    assert is_intact
