"""Tests the names and tokens with which clients reach a real node that has the Helm chart's settings and files."""

from __future__ import annotations

import re
import secrets
import subprocess
from itertools import product
from pathlib import Path

import pytest

from tests.support.deadlines import scaled
from tests.support.e2e import documents
from tests.support.e2e.cluster import eventually
from tests.support.e2e.containers import Network, run_isolated, shell
from tests.support.e2e.stateful_set import TIMEOUT_S, StatefulSet
from tests.support.paths import ROOT
from tests.support.programs import require_program

pytestmark = [pytest.mark.processes, pytest.mark.timeout(scaled(600))]

HOSTS = ("quorate", "quorate-objects", "quorate-nodes", "quorate-0.quorate-nodes")
SUFFIXES = ("", ".quorate", ".quorate.svc", ".quorate.svc.cluster.local")
OBJECTS_PATH = ":8000/document"


@pytest.mark.parametrize("has_tls", [False, True])
def test_node_accepts_every_name_and_the_tokens_of_a_secret(tmp_path: Path, has_tls: bool) -> None:
    require_program("helm")
    require_program("curl")
    run_isolated(check_with_tls if has_tls else check_access, tmp_path)


def check_with_tls(directory: Path) -> None:
    shell(re.findall(r"# certs.sh\n(.*?)```", (ROOT / "docs/operations/kubernetes.md").read_text(), re.DOTALL)[0])
    check_access(directory, has_tls=True)


def check_access(directory: Path, has_tls: bool = False) -> None:
    token = secrets.token_hex()
    shell(f"mkdir tokens; echo shop {token} > tokens/tokens")
    values = {
        "services": ["etcd", "zookeeper", "consul", "objects"],
        "objects": {"code": "documents.py", "files": {"documents.py": Path(documents.__file__).read_text()}},
        "consul": {"acl": {"enabled": False}},
        "tls": {"enabled": has_tls, "clientAuth": False},
        "tokens": {
            "objects": {"secret": "quorate-tokens"},
            "operators": {"secret": "quorate-tokens" if has_tls else ""},
        },
        "settings": {"zookeeper": {"sasl_users_file": "/etc/quorate/sasl/tokens"}},
        "core": {
            "replicas": 1,
            "extraVolumes": [{"name": "sasl", "secret": {"secretName": "quorate-tokens"}}],
            "extraVolumeMounts": [{"name": "sasl", "mountPath": "/etc/quorate/sasl"}],
        },
    }
    pods = StatefulSet(Network(directory), values, {f"quorate-{name}": Path(name) for name in ("ca", "tls", "tokens")})
    pods.start(0)
    pods.wait_until_ready(0)

    def status(target: str, *options: str, bearer: str = token) -> int:
        url = ["--cacert", "ca/ca.pem", f"https://{target}"] if has_tls else [f"http://{target}"]
        route = ["--noproxy", "*", "--connect-to", f"::{pods.pods[0].address}:"]
        header = ["-H", f"Authorization: Bearer {bearer}"] if bearer else []
        command = ["curl", "-so", "/dev/null", "-w", "%{http_code}", *route, *header, *options, *url]
        return int(subprocess.run(command, capture_output=True).stdout)

    eventually(lambda: status(f"quorate{OBJECTS_PATH}") == 200, "the node serves objects", TIMEOUT_S, 0.5)
    for host in map("".join, product(HOSTS, SUFFIXES)):
        assert status(f"{host}:2379/v3/kv/range", "--http1.1", "-d", '{"key": "YQ=="}', bearer="") == 200, host
        assert status(f"{host}:8500/v1/status/leader", bearer="") == 200, host
        assert status(f"{host}:4181/status", bearer=token if has_tls else "") == 200, host
        assert status(host + OBJECTS_PATH) == 200, host
    assert status(f"other.example{OBJECTS_PATH}") != 200
    assert status(f"quorate{OBJECTS_PATH}", bearer="") == 401
    assert status("quorate:4181/status", bearer="") == (401 if has_tls else 200)
    assert status("quorate:4181/backup", bearer="") == 401
    # Without TLS, a command in the pod uses the node's own operator token.
    assert pods.pods[0].execute(["quorate", "snapshot", "save", "/tmp/backup.quorate"]) != has_tls
    assert pods.pods[0].execute(["quorate", "console"])

    shell(f"echo shop {secrets.token_hex()} > tokens/tokens")
    pods.update_secrets()
    eventually(lambda: status(f"quorate{OBJECTS_PATH}") == 401, "the old token is refused", TIMEOUT_S, 0.5)
