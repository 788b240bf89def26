"""Tries each role against the data of others whose names start with its own, on a real node."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack
from itertools import permutations
from pathlib import Path
from random import Random
from typing import Any
from urllib.error import HTTPError

import pytest
from click.testing import CliRunner

import quorate
from quorate.cli.main import main
from quorate.client.etcd.client import EtcdClient
from quorate.client.recipes.wait_queue import RECIPE_KINDS, recipe_key
from quorate.client.shared.config import tls_context
from quorate.client.shared.session import SESSIONS_PREFIX
from quorate.common.security.ca import CertificateAuthority
from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.support.consul_http import call_consul
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster

APPLICATIONS = ("shop", "shop2", "shop-eu", "shop.eu", "shop_eu", "shop@eu")
REFUSED_NAMES = ("shop:x", "shop%2F", "shop%2Feu", "shop/eu", "shop/", "celery-beat:shop", "quorate")
CONSUL_GUIDE = Path(__file__).parents[4] / "docs/operations/consul-acls.md"


async def use_everything(client: quorate.AsyncClient, application: str, stack: AsyncExitStack) -> None:
    """Create plain keys and those of each recipe. They last until `stack` is closed."""
    name = f"{application}/a"
    await client.put(name, "value")
    await client.counter(name).add(1)
    await client.queue(name).put("job")
    await client.barrier(name).close()
    await client.limiter(name, limit=5, per=3600).hit()
    await (await client.config(name)).set("color", "blue")
    await client.lock(name).acquire()
    await client.rwlock(name).write().acquire()
    await stack.enter_async_context(client.semaphore(name, limit=1))
    await client.election(name).acquire()
    await client.election(f"celery-beat:{name}").acquire()
    await stack.enter_async_context(client.register(name, address="localhost:1"))
    await stack.enter_async_context(client.double_barrier(name, count=1))
    for kind in "cron", "celery-beat", "twophase":  # These need a schedule or a database to write a key.
        await client.put(recipe_key(kind, name), "value")


async def allowed_operations(etcd: EtcdClient, entry: pb.KeyValue) -> set[str]:
    async def watch() -> None:
        response = await anext(etcd.watch(pb.WatchCreateRequest(key=entry.key, start_revision=entry.mod_revision)))
        if response.canceled:
            raise PermissionError(response.cancel_reason)

    operations = {
        "read": etcd.range(pb.RangeRequest(key=entry.key)),
        "watch": watch(),
        "write": etcd.put(pb.PutRequest(key=entry.key)),
        "delete": etcd.delete_range(pb.DeleteRangeRequest(key=entry.key)),
        **({"revoke": etcd.lease_revoke(pb.LeaseRevokeRequest(ID=entry.lease))} if entry.lease else {}),
    }
    results = await asyncio.gather(*operations.values(), return_exceptions=True)
    errors = [result for result in results if isinstance(result, BaseException)]
    assert all("permission denied" in str(error) for error in errors), errors
    return {name for name, result in zip(operations, results, strict=True) if result not in errors}


@pytest.mark.integration
def test_no_etcd_role_reaches_the_keys_of_another(tmp_path: Path) -> None:
    authority = CertificateAuthority.create(tmp_path / "certs", "tested", 1)
    ca, node = tmp_path / "certs/ca.pem", authority.issue("node", "0", ["127.0.0.1"], 1)
    certs = {name: authority.issue("client", name, [], 1) for name in APPLICATIONS}
    certs["ann"] = authority.issue("operator", "ann", [], 1)
    files: dict[str, Any] = {
        name: {"ca": ca, "cert": cert, "key": cert.with_suffix(".key")} for name, cert in certs.items()
    }
    tls = {"cert": str(node), "key": str(node.with_suffix(".key")), "client_ca": str(ca)}
    cluster = Cluster(tmp_path, 1, {"tls": tls}, services=["etcd"])
    address = str(cluster.nodes[0].config.listen["etcd"])

    def auth(*arguments: str) -> int:
        options = [f"--{option}={path}" for option, path in files["ann"].items()]
        return CliRunner().invoke(main, ["auth", *arguments, "--url", address, *options]).exit_code

    async def try_roles() -> None:
        async with AsyncExitStack() as stack:
            etcd = {
                name: await stack.enter_async_context(EtcdClient([address], Random(1), scaled(30), tls_context(each)))
                for name, each in files.items()
            }
            owned: dict[str, list[pb.KeyValue]] = {}
            for name in APPLICATIONS:
                everything = pb.RangeRequest(key=b"\0", range_end=b"\0")
                before = {entry.key for entry in (await etcd["ann"].range(everything)).kvs}
                client = await stack.enter_async_context(quorate.AsyncClient(address, **files[name]))
                await use_everything(client, name, stack)
                owned[name] = [entry for entry in (await etcd["ann"].range(everything)).kvs if entry.key not in before]
                kinds = {entry.key.split(b"/")[1].decode() for entry in owned[name]}
                assert kinds == {*RECIPE_KINDS, "sessions", "a"}
            for name, other in permutations(APPLICATIONS, 2):
                for entry in owned[other] if "shop" in (name, other) else ():
                    # The workers of a queue must see whether each other's sessions have ended.
                    expected = {"read", "watch"} if entry.key.startswith(SESSIONS_PREFIX) else set()
                    assert await allowed_operations(etcd[name], entry) == expected, (name, entry.key)

    try:
        cluster.start_node(cluster.nodes[0])  # The command waits for it.
        assert auth("enable", "shop") == 0
        assert {auth("add", name) for name in APPLICATIONS[1:]} == {0}
        assert {auth("add", name) for name in REFUSED_NAMES} == {1}
        asyncio.run(asyncio.wait_for(try_roles(), scaled(40)))
    finally:
        cluster.close()


@pytest.mark.integration
def test_consul_policy_of_the_guide_covers_only_its_own_application() -> None:
    [rules] = re.findall(r"echo '(.*)' > shop.hcl", CONSUL_GUIDE.read_text())
    with quorate.Server(settings={"consul.acl_enabled": True}) as server:
        root = call_consul(server.consul, "PUT", "acl/bootstrap")["SecretID"]
        call_consul(server.consul, "PUT", "acl/policy", {"Name": "shop", "Rules": rules}, root)
        token = call_consul(server.consul, "PUT", "acl/token", {"Policies": [{"Name": "shop"}]}, root)["SecretID"]

        def statuses(name: str) -> set[int]:
            requests = [
                ("PUT", f"kv/{name}/a", "value"),
                ("GET", f"kv/{name}/a", None),
                ("DELETE", f"kv/{name}/a", None),
                ("PUT", "agent/service/register", {"Name": name}),
                ("GET", f"agent/service/{name}", None),
                ("PUT", f"agent/service/deregister/{name}", None),
            ]
            found = set()
            for request in requests:
                try:
                    call_consul(server.consul, *request, token)
                    found.add(200)
                except HTTPError as error:
                    with error:
                        found.add(error.code)
                    call_consul(server.consul, *request, root)
            return found

        for name in APPLICATIONS:
            assert statuses(name) == {200 if name == "shop" else 403}, name
