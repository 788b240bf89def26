"""`quorate get`, `put`, `delete`, `ls` and `watch`, of keys and of znodes."""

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
from quorate.wire.etcd.messages import CompactionRequest, PutRequest
from tests.support.cli.runner import Process, ask, command, environment, in_terminal, run, running
from tests.support.e2e.cluster import PortReservation, eventually


def test_a_value_comes_back_as_it_was(url: str, tmp_path: Path) -> None:
    value = b"\x00\xff\n two lines\n"
    assert ask(url, "put", "/value", stdin=value).stdout_bytes == b""
    assert ask(url, "get", "/value").stdout_bytes == value
    (tmp_path / "value").write_bytes(value[::-1])
    assert ask(url, "put", "/value", "--file", str(tmp_path / "value")).exit_code == 0
    assert ask(url, "get", "/value").stdout_bytes == value[::-1]
    assert ask(url, "put", "/value", "--", "-5").exit_code == 0
    assert ask(url, "get", "/value").stdout_bytes == b"-5"


def test_a_missing_key_is_exit_code_1(url: str) -> None:
    for name in ("get", "delete"):
        result = ask(url, name, "/missing")
        assert (result.exit_code, result.stdout_bytes) == (1, b"")
        assert b"no such key: /missing" in result.stderr_bytes


def test_json_has_every_value(url: str) -> None:
    ask(url, "put", "/json/text", "häuser")
    ask(url, "put", "/json/bytes", stdin=b"\xff")
    text = json.loads(ask(url, "get", "/json/text", "--json").stdout_bytes)
    assert (text["key"], text["value"], text["version"]) == ("/json/text", "häuser", 1)
    listed = [json.loads(line) for line in ask(url, "ls", "/json", "--json").stdout_bytes.splitlines()]
    assert [entry.get("value_base64") for entry in listed if entry["key"] == "/json/bytes"] == ["/w=="]
    assert text in listed


def test_a_condition_decides(url: str) -> None:
    assert ask(url, "put", "/condition", "1", "--if-missing").exit_code == 0
    refused = ask(url, "put", "/condition", "2", "--if-missing")
    assert (refused.exit_code, ask(url, "get", "/condition").stdout_bytes) == (1, b"1")
    revision = json.loads(ask(url, "get", "/condition", "--json").stdout_bytes)["revision"]
    written = ask(url, "put", "/condition", "2", "--if-revision", str(revision), "--json")
    assert json.loads(written.stdout_bytes)["revision"] > revision
    assert ask(url, "put", "/condition", "3", "--if-revision", str(revision)).exit_code == 1
    assert ask(url, "get", "/condition").stdout_bytes == b"2"


def test_ls_and_delete_a_prefix(url: str) -> None:
    for name in ("a", "b"):
        ask(url, "put", f"/many/{name}", "12345")
    assert {b"/many/a", b"/many/b"} <= set(ask(url, "ls", "/many").stdout_bytes.split())
    assert b"5 B" in ask(url, "ls", "-l", "/many").stdout_bytes
    asked = ask(url, "delete", "--prefix", "/many")
    assert (asked.exit_code, b"--yes" in asked.stderr_bytes) == (2, True)
    assert ask(url, "delete", "--prefix", "/many", "--yes").exit_code == 0
    assert ask(url, "ls", "/many").stdout_bytes == b""
    assert ask(url, "delete", "--prefix", "/many", "--yes").exit_code == 1


def test_watch_tells_changes_until_it_is_interrupted(url: str) -> None:
    with running(url, "watch", "/watched") as watch:
        assert watch.stdout is not None
        # The first that it tells says that it watches.
        eventually(lambda: told(watch, url), "the watch tells a change")
        lines = (line for line in iter(watch.stdout.readline, b"") if b"begin" not in line)
        ask(url, "put", "/watched/key", "two\nlines")
        assert next(lines) == b"put /watched/key two\\nlines\n"
        # Only now: nobody is told of a znode that is gone before its watcher has looked.
        ask(url, "delete", "/watched/key")
        assert next(lines) == b"delete /watched/key\n"
        watch.send_signal(signal.SIGINT)
        assert watch.wait() == -signal.SIGINT
        assert watch.stderr is not None
        assert watch.stderr.read() == b""


def told(watch: Process, url: str) -> bool:
    assert watch.stdout is not None
    ask(url, "put", "/watched/begin", "")
    return bool(select.select([watch.stdout], [], [], 0)[0])


def test_an_empty_key_is_a_wrong_argument(url: str) -> None:
    for arguments in (["get", ""], ["put", "", "x"], ["delete", "--prefix", "--yes", ""]):
        assert ask(url, *arguments).exit_code == 2


def test_what_the_cluster_never_takes_is_nothing_to_try_later(server: Server) -> None:
    result = ask(server.address, "put", "large", stdin=bytes(1_800_000))
    assert result.exit_code == 1
    assert "the cluster refused (KV/Put: etcdserver: request is too large)" in result.stderr


def test_history(server: Server) -> None:
    with Client(server.address) as client:
        first = client.put("history", "old")
        client.put("history", "new")
    assert ask(server.address, "get", "history", "--revision", str(first)).stdout_bytes == b"old"
    with running(server.address, "watch", "--revision", str(first), "--json") as watch:
        assert watch.stdout is not None
        changes = [json.loads(watch.stdout.readline()) for _ in range(2)]
    assert [(change["type"], change["value"]) for change in changes] == [("put", "old"), ("put", "new")]


def test_a_watch_goes_on_when_the_cluster_comes_back() -> None:
    with Server() as server, running(server.address, "watch", "--revision", "1") as watch:
        assert watch.stdout is not None
        ask(server.address, "put", "before", "1")
        assert watch.stdout.readline() == b"put before 1\n"
        server.stop()
        server.start()
        ask(server.address, "put", "after", "2")
        assert watch.stdout.readline() == b"put after 2\n"


def test_a_watch_says_that_history_is_gone(server: Server) -> None:
    async def compact() -> None:
        async with EtcdClient([server.address], Random()) as client:
            written = await client.put(PutRequest(key=b"compacted", value=b""))
            await client.compact(CompactionRequest(revision=written.header.revision))

    ask(server.address, "put", "compacted", "")
    asyncio.run(compact())
    result = run(server.address, "watch", "compacted", "--revision", "1")
    assert (result.returncode, b"are no longer kept" in result.stderr) == (1, True), result.stderr


def test_a_watch_ends_when_nobody_reads_it(server: Server) -> None:
    with Client(server.address) as client:
        revision = client.put("read-once", "1")
    watch = subprocess.Popen(
        command("watch", "read-once", "--revision", str(revision)),
        env=environment(server.address),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert watch.stdout is not None and watch.stderr is not None
    assert watch.stdout.readline() == b"put read-once 1\n"
    watch.stdout.close()
    assert watch.stderr.read() == b""
    watch.wait()


def test_a_long_listing_ends_when_nobody_reads_it(server: Server) -> None:
    with Client(server.address) as client, client.transaction() as transaction:
        for number in range(100):
            transaction.put(f"long/{number:01000}", "")
    listing = subprocess.run(
        f"{' '.join(command('ls', 'long/'))} | head -1",
        shell=True,
        env=environment(server.address),
        capture_output=True,
        check=False,
    )
    assert (listing.stdout, listing.stderr) == (b"long/" + b"0" * 1000 + b"\n", b"")


@pytest.mark.parametrize("scheme", ["", "zookeeper://"])
def test_without_a_cluster_it_says_what_to_do(scheme: str) -> None:
    reservation = PortReservation()
    [port] = reservation.take(1)
    result = ask(f"{scheme}127.0.0.1:{port}", "get", "greeting")
    reservation.release()
    assert result.exit_code == 69
    assert f"no cluster answers at {scheme}127.0.0.1:{port}" in result.stderr


def test_a_wrong_address_is_a_wrong_argument() -> None:
    result = ask("ftp://somewhere", "get", "greeting")
    assert (result.exit_code, b"--url" in result.stderr_bytes) == (2, True)


def test_a_terminal_gets_more(server: Server) -> None:
    put = in_terminal(server.address, "put", "typed", "hello")
    assert (put.end(), put.said.startswith("revision ")) == (0, True)
    get = in_terminal(server.address, "get", "typed")
    assert (get.end(), get.said) == (0, "hello\n")
    delete = in_terminal(server.address, "delete", "--prefix", "typed")
    delete.wait_for("Delete 1 key")
    delete.type("n\n")
    assert delete.end() == 1
    assert ask(server.address, "get", "typed").stdout_bytes == b"hello"
