"""Tests that the configurations from docs/operations/deploy.md and `quorate member add` produce working clusters."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from quorate.net.port_reservation import PortReservation
from tests.support.deploy_metrics import missing_metrics
from tests.support.doc_pages import run_isolated
from tests.support.e2e.cluster import READY_TIMEOUT_S, eventually, quorate, succeed
from tests.support.e2e.up_command import UpCommand
from tests.support.programs import require_namespaces

ACCESS_CHECKS = r"""
<!-- test: run . deploy/../tests/support/doc_cluster.sh && start_cluster -->

An application can use its own recipes, but can neither use nor disturb those of another one.

```console
$ quorate certs client shop2 && quorate auth add shop2
$ ! quorate auth add ann
...already has full access...
$ (source quorate-certs/credentials/client-shop/env.sh; quorate elect shop/leader -- true && ! quorate auth enable)
...an operator's certificate...
```

```python
import ssl
from concurrent.futures import ThreadPoolExecutor
from subprocess import run

import pytest

import quorate

def connect(name):
    tls = ssl.create_default_context(cafile="quorate-certs/ca.pem")
    tls.load_cert_chain(f"quorate-certs/{name}.pem", f"quorate-certs/{name}.key")
    return quorate.Client("10.0.0.1:2379", tls=tls, timeout=60)

shop, other = connect("client-shop"), connect("client-shop2")
for use in (
    lambda client: client.lock("shop/a").acquire(),
    lambda client: client.election("shop/a").acquire(),
    lambda client: client.counter("shop/a").add(1),
    lambda client: client.queue("shop/a").put("job"),
    lambda client: client.queue("shop/a").get().done(),
    lambda client: client.put("shop/a", "value", ttl=60),
):
    with pytest.raises(quorate.Refused, match="permission denied"):
        use(other)
    use(shop)

with shop.lock("shop/b"):
    [claim] = shop.scan("quorate/locks/shop%2Fb/")
    marker = next(entry for entry in other.scan("quorate/sessions/") if entry.lease == claim.lease)
    with pytest.raises(quorate.Refused, match="permission denied"):
        other.delete(marker.key)

# The job of a worker with another user returns to the queue when that worker's session ends.
operator = connect("operator-ann")
shop.queue("shop/b").put("job")
job = operator.queue("shop/b").get()
operator.delete_prefix("quorate/sessions/ann:")
shop.queue("shop/b").get(timeout=60).done()

# Adding an application does not make the requests of the others fail.
add = "source quorate-certs/credentials/operator-ann/env.sh; quorate auth add shop3"
adding = ThreadPoolExecutor().submit(run, ["bash", "-c", add], check=True)
while not adding.done():
    shop.put("shop/a", "value")
adding.result()
```

Only three ports are open, and none of them serves an anonymous client.

```console
$ ss -Hltun src 10.0.0.1 | grep -o '10.0.0.1:[0-9]*' | sort
10.0.0.1:2379 10.0.0.1:3181 10.0.0.1:4181
$ ! curl -fs --cacert $QUORATE_CA https://10.0.0.1:2379/version
$ ! curl -fs http://10.0.0.1:2379/version
$ curl -s --cacert $QUORATE_CA -o /dev/null -w '%{http_code}' https://10.0.0.1:4181/backup
401
```

An operator can also reach the cluster through its client ports.

```console
$ quorate status --endpoint 10.0.0.2:2379
cluster production (3 nodes, ...
$ retry quorate service enable zookeeper
$ quorate status --endpoint 10.0.0.2:2181
cluster production (3 nodes, ...
```

An observer can read the metrics.

```console
$ quorate certs operator prometheus --observer
$ curl -fsS --cacert $QUORATE_CA --cert quorate-certs/observer-prometheus.pem \
    --key quorate-certs/observer-prometheus.key -o $METRICS_FILE https://10.0.0.1:4181/metrics
```

A client's write is audited, and its certificate does not open the admin listener.

```console
$ printf '[audit]\nrequests = ["writes"]\n' >> /etc/quorate/node.toml
$ systemctl restart quorate && wait_until_ready 0
$ export QUORATE_CERT=quorate-certs/client-shop.pem QUORATE_KEY=quorate-certs/client-shop.key
$ quorate put shop/a hello --url 10.0.0.1:2379
$ retry grep '"shop","auth_method":"certificate".*"KV/Put","details":{"key":"shop/a"}' /var/lib/quorate/audit.log
$ ! quorate status --endpoint 10.0.0.1:4181
...authentication failed. Pass the credentials...
```

Connections without a certificate are rejected and audited.

```console
$ ! QUORATE_CERT= QUORATE_KEY= quorate get greeting --url 10.0.0.1:2379
$ retry grep '"etcd","user":"".*"connect"' /var/lib/quorate/audit.log
$ echo hello > /dev/tcp/10.0.0.1/3181
$ retry grep '"peer","user":"".*"connect"' /var/lib/quorate/audit.log
```
"""
"""A page in the format of `tests.support.doc_pages`, which runs against the documented configuration."""


@pytest.mark.processes
@pytest.mark.needs("ip", "unshare")
def test_documented_cluster_is_secured_and_exports_the_monitored_metrics(tmp_path: Path) -> None:
    require_namespaces()
    page, metrics = tmp_path / "page.md", tmp_path / "metrics.txt"
    page.write_text(ACCESS_CHECKS.replace("$METRICS_FILE", str(metrics)), encoding="utf-8")
    result = run_isolated(page)
    assert result.returncode == 0, result.stdout
    assert not missing_metrics(metrics.read_text()), "metrics used by the alerts or the dashboard are missing"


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


EARLY_USER_CHECKS = """
<!-- test: run . deploy/../tests/support/doc_cluster.sh -->
```console
$ quorate certs cluster production 10.0.0.1 && sed -i /require_users/d quorate-certs/hosts/10.0.0.1/node.toml
$ cp -p quorate-certs/hosts/10.0.0.1/* /etc/quorate && QUORATE_JOIN=false systemctl start quorate
$ source quorate-certs/credentials/client-app/env.sh && quorate auth add mallory --root
$ source quorate-certs/credentials/operator-admin/env.sh && ! quorate auth enable app
...authentication is still off: the users ['mallory']...
$ restore() { quorate snapshot save $1.quorate && quorate snapshot restore $1.quorate --data $1 --node 0 --peer db:1; }
$ restore before > output && grep 'Authentication is OFF' output
$ quorate auth enable app --keep-existing && quorate auth enable app --keep-existing
$ ! quorate auth enable app
...authentication was already on: the users ['admin', 'app', 'mallory', 'root']...
$ restore after > output && ! grep 'Authentication is OFF' output
```
"""


@pytest.mark.processes
@pytest.mark.needs("ip", "unshare")
def test_users_and_backups_from_before_auth_enable_are_reported(tmp_path: Path) -> None:
    require_namespaces()
    page = tmp_path / "page.md"
    page.write_text(EARLY_USER_CHECKS, encoding="utf-8")
    result = run_isolated(page)
    assert result.returncode == 0, result.stdout


LOCKOUT_CHECKS = """
<!-- test: run . deploy/../tests/support/doc_cluster.sh -->
```console
$ quorate certs cluster production 10.0.0.1 && file=quorate-certs/hosts/10.0.0.1/node.toml
$ sed -i -e /client_ca/d -e /require_users/d -e '1i optional_credentials = ["etcd"]' $file
$ cp -p quorate-certs/hosts/10.0.0.1/* /etc/quorate && QUORATE_JOIN=false systemctl start quorate
$ source quorate-certs/credentials/operator-admin/env.sh && ! quorate auth enable app 2> output
$ quorate put greeting hello && grep tls.client_ca output
```
"""


@pytest.mark.processes
@pytest.mark.needs("ip", "unshare")
def test_auth_enable_locks_nobody_out_if_the_node_ignores_client_certificates(tmp_path: Path) -> None:
    require_namespaces()
    page = tmp_path / "page.md"
    page.write_text(LOCKOUT_CHECKS, encoding="utf-8")
    result = run_isolated(page)
    assert result.returncode == 0, result.stdout


INSTALLATION_CHECKS = """
<!-- test: run . deploy/../tests/support/doc_cluster.sh -->
```console
$ quorate certs cluster production 10.0.0.1
$ scp -r quorate-certs/hosts/10.0.0.1 10.0.0.1:
$ ssh -t 10.0.0.1 sudo 10.0.0.1/install.sh
$ ! grep -rl 'PRIVATE KEY' home-10.0.0.1
$ ssh -t 10.0.0.1 sudo 10.0.0.1/install.sh
$ cmp quorate-certs/node-0.key /etc/quorate/node.key
```
"""


@pytest.mark.processes
@pytest.mark.needs("ip", "unshare")
def test_installation_leaves_no_copy_of_the_key_and_can_be_repeated(tmp_path: Path) -> None:
    require_namespaces()
    page = tmp_path / "page.md"
    page.write_text(INSTALLATION_CHECKS, encoding="utf-8")
    result = run_isolated(page)
    assert result.returncode == 0, result.stdout
