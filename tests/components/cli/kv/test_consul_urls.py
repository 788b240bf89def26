"""Tests for the data commands with `consul://` URLs."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus

import pytest

from quorate import Server
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.net.http1.client import ClientResponse, HttpClient
from tests.support.cli.runner import invoke_cli
from tests.support.deadlines import scaled


def test_keys_are_written_read_listed_and_deleted(server: Server) -> None:
    def run(*arguments: str, exit_code: int = 0) -> str:
        result = invoke_cli(f"consul://127.0.0.1:1,{server.consul}", *arguments)
        assert result.exit_code == exit_code, result.output
        return result.output

    key = "app/a b?é"
    revision = json.loads(run("put", key, "1", "--if-missing", "--json"))["revision"]
    assert "already exists" in run("put", key, "2", "--if-missing", exit_code=1)
    run("put", key, "3", "--if-revision", str(revision))
    run("put", key, "4", "--if-revision", str(revision), exit_code=1)
    run("put", "/app/empty", "")
    assert (run("get", key), run("get", "app/empty"), run("ls", "app/")) == ("3", "", f"{key}\napp/empty\n")
    assert "no history" in run("get", key, "--revision", "1", exit_code=1)
    run("delete", key)
    assert "no such key" in run("delete", key, exit_code=1)
    assert "must not be empty" in run("delete", "--prefix", "/", "--yes", exit_code=1)
    run("delete", "--prefix", "app/", "--yes")
    assert run("ls", "app/") == ""


def test_port_of_another_service_does_not_look_empty(server: Server) -> None:
    result = invoke_cli(f"consul://{server.address}", "ls")
    assert result.exit_code == 1 and "does not provide the Consul API" in result.output


def test_watch_reports_writes_and_deletions(server: Server) -> None:
    async def main() -> None:
        async with ConsulKVClient(f"consul://{server.consul}") as client, asyncio.timeout(scaled(30)):
            await client.put("watched/old", "1")
            changes = client.watch("watched/", prefix=True)
            first, count = asyncio.ensure_future(anext(changes)), 0
            while not first.done():  # The watch begins at an unknown time.
                await client.put("watched/new", count := count + 1)
            assert first.result().key == "watched/new"
            await client.delete("watched/old")
            change = await anext(changes)
            assert (change.key, change.entry) == ("watched/old", None)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("status", "text", "exit_code"),
    [(403, "Permission denied", 1), (500, "leadership lost while committing log", 3)],
)
def test_token_is_sent_and_failed_write_is_not_repeated(
    server: Server, monkeypatch: pytest.MonkeyPatch, status: int, text: str, exit_code: int
) -> None:
    tokens = []

    async def respond(client: HttpClient, method: str, path: str, headers: dict[str, str], body: bytes) -> object:
        tokens.append(headers["x-consul-token"])
        return ClientResponse(HTTPStatus(status), {}, text.encode())

    monkeypatch.setattr(HttpClient, "request", respond)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "secret")
    result = invoke_cli(f"consul://{server.consul}", "put", "key", "value")
    assert (result.exit_code, tokens) == (exit_code, ["secret"]) and text in result.output


@pytest.mark.parametrize(
    ("url", "arguments", "exit_code", "message"),
    [
        ("consul://127.0.0.1:1", ("get", "key"), 69, "cannot connect"),
        ("consul://127.0.0.1:1", ("lock", "name", "true"), 2, "use `consul lock`"),
        ("consul://127.0.0.1:1", ("unlock", "name"), 2, "need the etcd or ZooKeeper API"),
        ("consul://127.0.0.1:1", ("get", "key", "--user", "a:b"), 2, "set CONSUL_HTTP_TOKEN"),
        ("consul://127.0.0.1:1/app", ("get", "key"), 2, "without a path"),
    ],
)
def test_unusable_url_is_explained(url: str, arguments: tuple[str, ...], exit_code: int, message: str) -> None:
    result = invoke_cli(url, *arguments)
    assert result.exit_code == exit_code and message in result.output
