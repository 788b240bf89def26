"""Compares a running cluster with `record.json` of an earlier build's archive, which holds that build's own responses.

Each function checks one batch of one service, and changes it. `generator/make.py` in the archive wrote the batch.
"""

from __future__ import annotations

import json
import socket
import urllib.request
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.error import HTTPError

import pytest
from google.protobuf.json_format import ParseDict
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError

import quorate
from quorate.net.wire.etcd import etcd_pb2 as pb
from tests.formats.frozen.contents import PASSWORD, TTL_S
from tests.support.conformance.driver import Credential, Refused
from tests.support.conformance.drivers import EtcdClient
from tests.support.consul_http import call_consul
from tests.support.e2e.cluster import READY_TIMEOUT_S, close_client, eventually, succeed
from tests.support.e2e.cluster import quorate as run_quorate

CONSUL_TOKEN = "00000000-0000-4000-8000-000000000001"
LONG_S = 50 * 365 * 86_400
"""The window of the rate limiter and of the job's ID for deduplication."""


@dataclass(frozen=True)
class Target:
    """The node whose data is checked."""

    ports: Mapping[str, int]
    token_file: Path
    is_restored: bool
    shop: ModuleType | None

    def address(self, listener: str) -> str:
        return f"127.0.0.1:{self.ports[listener]}"

    def command(self, *arguments: str) -> None:
        """Run a command as an operator."""
        succeed(run_quorate(*arguments, "--endpoint", self.address("admin"), "--token-file", str(self.token_file)))


def check_batches(target: Target, batches: Mapping[str, Any]) -> None:
    """Check the batches of one cluster. Only the first one is in its backup."""
    for name, batch in batches.items():
        if target.is_restored and name != "first":
            continue
        has_users = "permissions" in batch.get("etcd", ())
        if "etcd" in batch:
            _check_etcd(target, name, batch["etcd"], has_users)
        if "zookeeper" in batch:
            _check_zookeeper(target, name, batch["zookeeper"])
        if "consul" in batch:
            _check_consul(target, name, batch["consul"])
        if "recipes" in batch:
            login: quorate.ClientOptions = {"user": "root", "password": PASSWORD} if has_users else {}
            with quorate.Client(target.address("etcd"), **login) as client:
                _check_queues(client, name, batch["recipes"])
                _check_other_recipes(client, name, batch["recipes"])
        if "objects" in batch:
            with quorate.Objects(f"http://{target.address('objects')}", timeout=READY_TIMEOUT_S) as objects:
                _check_objects(target, objects, name, batch["objects"])
                _check_tasks(target, objects, name, batch["objects"].get("tasks"))


def _check_etcd(target: Target, name: str, record: Any, has_users: bool) -> None:
    prefix, changed = f"{name}/".encode(), f"{name}/changed".encode()
    expected = ParseDict({"kvs": record["keys"]}, pb.RangeResponse()).kvs
    with ExitStack() as stack:

        def connect(user: str | None) -> EtcdClient:
            connection = socket.create_connection(("127.0.0.1", target.ports["etcd"]), READY_TIMEOUT_S)
            return EtcdClient(stack.enter_context(connection), Credential(user, PASSWORD) if user else None)

        client = connect(name if has_users else None)
        everything = pb.RangeRequest(key=prefix, range_end=f"{name}0".encode())
        response = pb.RangeResponse.FromString(client.call("KV/Range", everything))
        assert response.kvs == expected
        request = pb.LeaseTimeToLiveRequest(ID=int(record["lease"], 16), keys=True)
        lease = pb.LeaseTimeToLiveResponse.FromString(client.call("Lease/LeaseTimeToLive", request))
        assert (lease.grantedTTL, [*lease.keys]) == (TTL_S, [prefix + b"leased"])
        [created] = [entry.create_revision for entry in expected if entry.key == changed]
        history = pb.RangeRequest(key=changed, revision=created)
        assert (response.header.revision > 10**15) == target.is_restored
        if target.is_restored:
            with pytest.raises(Refused, match="compacted"):
                client.call("KV/Range", history)
        else:
            assert pb.RangeResponse.FromString(client.call("KV/Range", history)).kvs[0].value == b"old"
        client.call("Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=lease.ID))
        assert client.read(f"{name}/leased") is None
        if has_users:
            role = connect("root").call("Auth/RoleGet", pb.AuthRoleGetRequest(role=name))
            permissions = ParseDict({"perm": record["permissions"]}, pb.AuthRoleGetResponse()).perm
            assert pb.AuthRoleGetResponse.FromString(role).perm == permissions
            with pytest.raises(Refused, match="permission"):
                client.write("public", b"")
            with pytest.raises(Refused, match="user name is empty"):
                connect(None).read("public")


def _check_zookeeper(target: Target, name: str, record: Any) -> None:
    client, root = KazooClient(target.address("zookeeper")), f"/{name}"
    client.start(READY_TIMEOUT_S)
    try:
        with pytest.raises(NoAuthError):
            client.get(f"{root}/private")
        client.add_auth("digest", f"ann:{PASSWORD}")
        assert client.get(f"{root}/private")[0] == b"new"
        client.add_auth(
            "digest", f"super:{PASSWORD}"
        )  # The oldest builds stored the scheme `auth`, which grants nothing.
        found, paths = {}, [root]
        for path in paths:
            data, stat = client.get(path)
            acl = [[entry.perms, entry.id.scheme, entry.id.id] for entry in client.get_acls(path)[0]]
            found[path] = {"data": None if data is None else data.hex(), "stat": stat._asdict(), "acl": acl}
            paths += [f"{path}/{child}" for child in client.get_children(path)]
        if target.is_restored:  # A restore ends all sessions, and that deletes the ephemeral child.
            del record[f"{root}/ephemeral"]
            stat = record[root]["stat"]
            assert found[root]["stat"]["pzxid"] > stat["pzxid"]
            stat.update(
                numChildren=stat["numChildren"] - 1, cversion=stat["cversion"] + 1, pzxid=found[root]["stat"]["pzxid"]
            )
        assert found == record
        path, stat = client.create(f"{root}/item-", sequence=True, include_data=True)
        assert path == f"{root}/item-0000000007"
        assert (stat.czxid > 10**15) == target.is_restored
    finally:
        close_client(client)


def _recorded_fields(response: Any, recorded: Any) -> Any:
    """Return `response` without the fields that the earlier build did not have."""
    if isinstance(response, dict) and isinstance(recorded, dict):
        return {key: _recorded_fields(response[key], recorded[key]) for key in response if key in recorded}
    if isinstance(response, list) and isinstance(recorded, list) and len(response) == len(recorded):
        return [*map(_recorded_fields, response, recorded, strict=True)]
    return response


def _check_consul(target: Target, name: str, record: Any) -> None:
    address = target.address("consul")
    for path, recorded in record["responses"].items():
        if target.is_restored and path == f"catalog/service/{name}-agent":  # The new cluster registers its own node.
            del recorded[0]["ID"], recorded[0]["NodeMeta"]
        if path.startswith("acl/"):
            del recorded["Hash"]  # It is computed for each response, and covers the fields that were added later.
        assert _recorded_fields(call_consul(address, "GET", path, token=CONSUL_TOKEN), recorded) == recorded, path
    if token := record.get("token"):
        assert len(call_consul(address, "GET", f"kv/{name}/?keys", token=token)) == 3
        with pytest.raises(HTTPError, match="403"):
            call_consul(address, "PUT", f"kv/{name}/new", "value", token)
    assert call_consul(address, "PUT", f"session/destroy/{record['session']}", token=CONSUL_TOKEN)
    assert call_consul(address, "GET", f"kv/{name}/?keys", token=CONSUL_TOKEN) == [f"{name}/changed", f"{name}/empty"]


def _take(queue: quorate.Queue) -> tuple[str, Any, int]:
    with queue.get(timeout=READY_TIMEOUT_S) as job:
        return job.id, {"bytes": job.value.hex()} if isinstance(job.value, bytes) else job.value, job.attempt


def _check_queues(client: quorate.Client, name: str, record: Any) -> None:
    jobs = client.queue(f"{name}-jobs")
    assert jobs.counts() == quorate.QueueCounts(waiting=7, delayed=1, in_flight=0, dead=0)
    expected = [(job_id, value, 1) for job_id, value in record["jobs"]]
    expected.insert(-1, (jobs.put("new"), "new", 1))  # Only the job with a negative priority follows it.
    assert [_take(jobs) for _ in expected] == expected
    assert jobs.counts() == quorate.QueueCounts(waiting=0, delayed=1, in_flight=0, dead=0)
    assert _take(client.queue(f"{name}-delayed")) == (record["delayed"], "due", 1)
    failing = client.queue(f"{name}/failing é")
    [letter] = failing.dead_letters()
    assert [[letter.id, letter.value, letter.error]] == record["dead_letters"]
    failing.retry(letter)
    assert _take(failing) == (letter.id, letter.value, 1)
    assert _take(client.queue(f"{name}-retried"))[1:] == ("again", 2)
    assert _take(client.queue(f"{name}-abandoned", backoff=quorate.Backoff(initial=0)))[1:] == ("abandoned", 2)
    assert client.queue(f"{name}-taken").counts() == quorate.QueueCounts(waiting=0, delayed=0, in_flight=1, dead=0)
    if "dedup" in record:
        assert client.queue(f"{name}-dedup").put("twice", dedup_id="order-1", dedup_window=LONG_S) == record["dedup"]


def _check_other_recipes(client: quorate.Client, name: str, record: Any) -> None:
    assert client.counter(name).add() == record["counter"] + 1
    assert client.counter(f"{name}-negative").value() == -3
    assert dict(client.config(name).current) == record["settings"]
    entry = client.get(f"values/{name}")
    assert entry is not None and entry.json() == {"a": [1, 2]}
    limiter = client.limiter(name, limit=3, per=LONG_S)
    assert [limiter.hit().accepted, limiter.hit().accepted] == [True, False]
    with pytest.raises(quorate.NotAcquired):
        client.barrier(name).wait(timeout=0)
    semaphore, writer = client.semaphore(name, limit=1, timeout=0), client.rwlock(name, timeout=0).write()
    for held in (client.lock(name, timeout=0), semaphore, writer):
        with pytest.raises(quorate.NotAcquired), held:
            pass
    leader = client.election(name).leader()
    assert leader is not None and leader.value == "ann"
    [instance] = client.service(name).instances()
    assert (instance.address, instance.details) == ("192.0.2.1:80", {"zone": "a"})
    if "cron" in record:
        with client.cron(name, "* * * * * *", timeout=READY_TIMEOUT_S) as run:
            assert run.scheduled_at == datetime.fromisoformat(record["cron"]) + timedelta(seconds=1)


def _check_objects(target: Target, objects: quorate.Objects, name: str, record: Any) -> None:
    shop: Any = target.shop
    for path, recorded in record["responses"].items():
        request = urllib.request.Request(f"http://{target.address('objects')}/{path}")
        if path.startswith("cart/"):
            request.add_header("quorate-consistency", "all")
        with urllib.request.urlopen(request, timeout=READY_TIMEOUT_S) as response:
            assert json.load(response) == recorded, path
    keys = [f"{name}-{number}" for number in range(10)]
    assert [order.key for order in objects.list(shop.Order, prefix=f"{name}-")] == keys
    assert objects.call(shop.Values.describe, name) == record["values"]
    revision = objects.call(shop.Order.current_revision, keys[0])
    assert revision > 10**15 if target.is_restored else revision == record["revision"]
    if hasattr(shop, "charge"):  # Indexes are as old as activities.
        expensive = objects.list(shop.Order, where={"cents": {"gte": 105}}, order_by="-cents")
        assert [order.key for order in expensive if order.batch == name] == keys[:4:-1]
        assert objects.count(shop.Order, where={"batch": name}) == len(keys)
    assert objects.call(shop.Order.add, keys[0], name, 1) == 101
    assert objects.call(shop.Order.current_revision, keys[0]) > revision
    if hasattr(shop, "Cart"):
        assert not objects.get(shop.Cart, f"{name}-deleted", consistency="all").items
        objects.call_with("all", shop.Cart.remove, keys[0], "cup")
        objects.call_with("all", shop.Cart.add, keys[0], "pot")
        cart = objects.get(shop.Cart, keys[0], consistency="all")
        fields = [field.to_plain() for field in (cart.items, cart.views, cart.latest, cart.candidates)]
        assert fields == [["pot"], 3, "pot", ["pot"]]


def _check_tasks(target: Target, objects: quorate.Objects, name: str, recorded: Any) -> None:
    """`recorded` describes the tasks that remain. It is `None` for a build that could not list them."""
    shop: Any = target.shop
    if target.is_restored and hasattr(shop, "charge"):  # A restore pauses activities.
        target.command("task", "resume-outbound")
    events = ["shared", "tea 3 ff", "timer"]
    events += ["private", "transaction"] if recorded else []
    events += ["Rejected", "charged 7", "cron"] if hasattr(shop, "charge") else []

    def wait_for(events: list[str], remaining: set[str]) -> dict[str | None, quorate.TaskInfo]:
        def tasks() -> dict[str | None, quorate.TaskInfo]:
            return {task.name: task for task in objects.tasks() if task.origin == f"/workflow/{name}"}

        eventually(lambda: len(objects.get(shop.Workflow, name).events) >= len(events), "the due tasks have run")
        eventually(lambda: tasks().keys() == remaining, f"only the tasks {remaining} remain")
        assert sorted(objects.get(shop.Workflow, name).events) == sorted(events)
        return tasks()

    tasks = wait_for(events, {*(recorded or ("distant", "webhook"))})
    assert objects.get(shop.Order, f"scheduled-{name}").cents == 5
    assert tasks["webhook"].target.startswith("https://hooks.invalid")
    if recorded:
        assert {key: {"id": t.id, "state": t.state, "error": t.error} for key, t in tasks.items()} == recorded
        objects.call(shop.Workflow.record, name, "allowed")
        target.command("task", "retry", tasks["dead-letter"].id)
        events += ["allowed", "retried"]
    objects.call(shop.Workflow.replace_distant, name)
    wait_for([*events, "replaced"], {"webhook"})
