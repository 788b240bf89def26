"""Tests for `quorate get`, `put`, `delete`, `ls` and `watch`, with both keys and znodes."""

from __future__ import annotations

import asyncio
import json
import select
import signal
import subprocess
from pathlib import Path
from random import Random

import pytest

from quorate import Client, Server
from quorate.client.etcd.client import EtcdClient
from quorate.client.zookeeper.client import SessionState, ZooKeeperClient
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from quorate.net.port_reservation import PortReservation
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, PutRequest
from quorate.net.wire.zookeeper.protocol import AclEntry
from tests.support.cli.runner import (
    CliProcess,
    cli_argv,
    cli_environment,
    invoke_cli,
    run_cli,
    spawn_cli,
    spawn_in_terminal,
)
from tests.support.e2e.cluster import eventually


def test_value_round_trips_unchanged(url: str, tmp_path: Path) -> None:
    value = b"\x00\xff\n two lines\n"
    assert invoke_cli(url, "put", "/value", stdin=value).stdout_bytes == b""
    assert invoke_cli(url, "get", "/value").stdout_bytes == value
    (tmp_path / "value").write_bytes(value[::-1])
    assert invoke_cli(url, "put", "/value", "--file", str(tmp_path / "value")).exit_code == 0
    assert invoke_cli(url, "get", "/value").stdout_bytes == value[::-1]
    assert invoke_cli(url, "put", "/value", "--", "-5").exit_code == 0
    assert invoke_cli(url, "get", "/value").stdout_bytes == b"-5"


def test_missing_key_exits_with_1(url: str) -> None:
    for name in ("get", "delete"):
        result = invoke_cli(url, name, "/missing")
        assert (result.exit_code, result.stdout_bytes) == (1, b"")
        assert b"no such key: /missing" in result.stderr_bytes


def test_json_output_encodes_text_and_binary_values(url: str) -> None:
    invoke_cli(url, "put", "/json/text", "häuser")
    invoke_cli(url, "put", "/json/bytes", stdin=b"\xff")
    text = json.loads(invoke_cli(url, "get", "/json/text", "--json").stdout_bytes)
    assert (text["key"], text["value"], text["version"]) == ("/json/text", "häuser", 1)
    listed = [json.loads(line) for line in invoke_cli(url, "ls", "/json", "--json").stdout_bytes.splitlines()]
    assert [entry.get("value_base64") for entry in listed if entry["key"] == "/json/bytes"] == ["/w=="]
    assert text in listed


def test_conditional_put_writes_only_if_condition_holds(url: str) -> None:
    assert invoke_cli(url, "put", "/condition", "1", "--if-missing").exit_code == 0
    rejected = invoke_cli(url, "put", "/condition", "2", "--if-missing")
    assert (rejected.exit_code, invoke_cli(url, "get", "/condition").stdout_bytes) == (1, b"1")
    revision = json.loads(invoke_cli(url, "get", "/condition", "--json").stdout_bytes)["revision"]
    written = invoke_cli(url, "put", "/condition", "2", "--if-revision", str(revision), "--json")
    assert json.loads(written.stdout_bytes)["revision"] > revision
    assert invoke_cli(url, "put", "/condition", "3", "--if-revision", str(revision)).exit_code == 1
    assert invoke_cli(url, "get", "/condition").stdout_bytes == b"2"


def test_prefix_can_be_listed_and_deleted(url: str) -> None:
    for name in ("a", "b"):
        invoke_cli(url, "put", f"/many/{name}", "12345")
    assert {b"/many/a", b"/many/b"} <= set(invoke_cli(url, "ls", "/many").stdout_bytes.split())
    assert b"5 B" in invoke_cli(url, "ls", "-l", "/many").stdout_bytes
    unconfirmed = invoke_cli(url, "delete", "--prefix", "/many")
    assert (unconfirmed.exit_code, b"--yes" in unconfirmed.stderr_bytes) == (2, True)
    assert invoke_cli(url, "delete", "--prefix", "/many", "--yes").exit_code == 0
    assert invoke_cli(url, "ls", "/many").stdout_bytes == b""
    assert invoke_cli(url, "delete", "--prefix", "/many", "--yes").exit_code == 1


@pytest.mark.integration
def test_watch_prints_changes_until_interrupted(url: str) -> None:
    with spawn_cli(url, "watch", "/watched") as watch:
        assert watch.stdout is not None
        # The first reported change shows that the watch is established.
        eventually(lambda: reports_change(watch, url), "the watch reports a change")
        lines = (line for line in iter(watch.stdout.readline, b"") if b"begin" not in line)
        invoke_cli(url, "put", "/watched/key", "two\nlines")
        assert next(lines) == b"put /watched/key two\\nlines\n"
        # Delete only after the put was reported. A watcher misses a znode that is deleted before it reads it.
        invoke_cli(url, "delete", "/watched/key")
        assert next(lines) == b"delete /watched/key\n"
        watch.send_signal(signal.SIGINT)
        assert watch.wait() == -signal.SIGINT
        assert watch.stderr is not None
        assert watch.stderr.read() == b""


def reports_change(watch: CliProcess, url: str) -> bool:
    assert watch.stdout is not None
    invoke_cli(url, "put", "/watched/begin", "")
    return bool(select.select([watch.stdout], [], [], 0)[0])


def test_empty_key_is_usage_error(url: str) -> None:
    for arguments in (["get", ""], ["put", "", "x"], ["delete", "--prefix", "--yes", ""]):
        assert invoke_cli(url, *arguments).exit_code == 2


def test_oversized_value_is_reported_as_rejected(server: Server) -> None:
    result = invoke_cli(server.address, "put", "large", stdin=bytes(1_800_000))
    assert result.exit_code == 1
    assert "the cluster rejected the request (KV/Put: etcdserver: request is too large)" in result.stderr


@pytest.mark.integration
def test_get_and_watch_read_past_revisions(server: Server) -> None:
    with Client(server.address) as client:
        first = client.put("history", "old")
        client.put("history", "new")
    assert invoke_cli(server.address, "get", "history", "--revision", str(first)).stdout_bytes == b"old"
    with spawn_cli(server.address, "watch", "--revision", str(first), "--json") as watch:
        assert watch.stdout is not None
        changes = [json.loads(watch.stdout.readline()) for _ in range(2)]
    assert [(change["type"], change["value"]) for change in changes] == [("put", "old"), ("put", "new")]


@pytest.mark.integration
def test_watch_resumes_after_server_restart() -> None:
    with Server() as server, spawn_cli(server.address, "watch", "--revision", "1") as watch:
        assert watch.stdout is not None
        invoke_cli(server.address, "put", "before", "1")
        assert watch.stdout.readline() == b"put before 1\n"
        server.stop()
        server.start()
        invoke_cli(server.address, "put", "after", "2")
        assert watch.stdout.readline() == b"put after 2\n"


@pytest.mark.integration
def test_watch_reports_compacted_revision(server: Server) -> None:
    async def compact() -> None:
        async with EtcdClient([server.address], Random()) as client:
            written = await client.put(PutRequest(key=b"compacted", value=b""))
            await client.compact(CompactionRequest(revision=written.header.revision))

    invoke_cli(server.address, "put", "compacted", "")
    asyncio.run(compact())
    result = run_cli(server.address, "watch", "compacted", "--revision", "1")
    assert (result.returncode, b"have been compacted" in result.stderr) == (1, True), result.stderr


@pytest.mark.integration
def test_watch_exits_when_output_pipe_closes(server: Server) -> None:
    with Client(server.address) as client:
        revision = client.put("read-once", "1")
    watch = subprocess.Popen(
        cli_argv("watch", "read-once", "--revision", str(revision)),
        env=cli_environment(server.address),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert watch.stdout is not None and watch.stderr is not None
    assert watch.stdout.readline() == b"put read-once 1\n"
    watch.stdout.close()
    assert watch.stderr.read() == b""
    watch.wait()


@pytest.mark.integration
def test_long_listing_exits_quietly_when_output_pipe_closes(server: Server) -> None:
    with Client(server.address) as client, client.transaction() as transaction:
        for number in range(100):
            transaction.put(f"long/{number:01000}", "")
    listing = subprocess.run(
        f"{' '.join(cli_argv('ls', 'long/'))} | head -1",
        shell=True,
        env=cli_environment(server.address),
        capture_output=True,
        check=False,
    )
    assert (listing.stdout, listing.stderr) == (b"long/" + b"0" * 1000 + b"\n", b"")


@pytest.mark.integration
@pytest.mark.parametrize("scheme", ["", "zookeeper://"])
def test_unreachable_cluster_exits_with_69(scheme: str) -> None:
    reservation = PortReservation()
    [port] = reservation.take(1)
    result = invoke_cli(f"{scheme}127.0.0.1:{port}", "get", "greeting")
    reservation.release()
    assert result.exit_code == 69
    assert f"cannot connect to a cluster at {scheme}127.0.0.1:{port}" in result.stderr


@pytest.mark.integration
def test_permanent_rejection_does_not_exit_with_69(server: Server) -> None:
    result = run_cli(f"zookeeper://{server.zookeeper}", "watch", "/a", "--revision", "1")
    assert result.returncode == 1
    assert b"a znode has no history" in result.stderr


def test_invalid_url_is_usage_error() -> None:
    result = invoke_cli("ftp://somewhere", "get", "greeting")
    assert (result.exit_code, b"--url" in result.stderr_bytes) == (2, True)


@pytest.mark.integration
def test_terminal_gets_revision_newline_and_confirmation_prompt(server: Server) -> None:
    put = spawn_in_terminal(server.address, "put", "typed", "hello")
    assert (put.wait(), put.output.startswith("revision ")) == (0, True)
    get = spawn_in_terminal(server.address, "get", "typed")
    assert (get.wait(), get.output) == (0, "hello\n")
    delete = spawn_in_terminal(server.address, "delete", "--prefix", "typed")
    delete.wait_for("Delete 1 key")
    delete.type("n\n")
    assert delete.wait() == 1
    assert invoke_cli(server.address, "get", "typed").stdout_bytes == b"hello"


def test_znode_with_digest_acl_needs_credentials(server: Server) -> None:
    async def protect() -> None:
        async with ZooKeeperClient([server.zookeeper], Random(), credentials="ann:p@ss") as client:
            await client.create("/protected", b"secret", acl=[AclEntry(31, b"auth", b"")])
            client.drop_connection()
            await client.wait_for(SessionState.CONNECTING)
            assert (await client.get("/protected"))[0] == b"secret", "the client authenticates on each connection"

    asyncio.run(protect())
    url = f"zookeeper://{server.zookeeper}"
    for arguments in (("get", "/protected"), ("put", "/protected", "x"), ("get", "/protected", "--user", "ann:wrong")):
        result = invoke_cli(url, *arguments)
        assert (result.exit_code, result.stdout_bytes) == (1, b"")
        assert "permission denied" in result.stderr and "/protected" in result.stderr
    assert invoke_cli(url, "get", "/protected", "--user", "ann:p@ss").stdout_bytes == b"secret"
    assert invoke_cli(f"zookeeper://ann:p%40ss@{server.zookeeper}", "get", "/protected").stdout_bytes == b"secret"


def test_znode_lock_needs_no_permission_on_the_parent_of_an_existing_path(server: Server) -> None:
    async def scenario() -> None:
        async with ZooKeeperClient([server.zookeeper], Random()) as client:
            await client.create("/read-only")
            await client.create("/read-only/lock")
            await client.set_acl("/read-only", [AclEntry(1, b"world", b"anyone")])
        async with ZooKeeperKVClient(f"zookeeper://{server.zookeeper}", "holder") as store:
            assert await store.lock("/read-only/lock").acquire()

    asyncio.run(scenario())
