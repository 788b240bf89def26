"""Tests that a client's text neither forges a log line nor sends control codes to a terminal."""

from __future__ import annotations

import json
import os
import re
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

import quorate
from quorate.common.runtime.log_config import TextFormatter
from quorate.common.text import get_logger
from quorate.net.port_reservation import loopback_ports
from quorate.node.security.audit_log import AuditRecord, _append
from tests.support.cli.runner import cli_argv, invoke_cli, spawn_in_terminal
from tests.support.e2e.cluster import READY_TIMEOUT_S, background, eventually
from tests.support.paths import ROOT

CODES = "\x1b]0;title\x07\x1b[31m\x9b2J\x7f\r\x85\u2028\u202e"
ESCAPED = r"\x1b]0;title\x07\x1b[31m\u009b2J\u007f\r\u0085\u2028\u202e"
FORGED = (
    "2030-01-01 00:00:00.000 INFO    node-0 quorate.node: forged",
    '{"time": "2030-01-01T00:00:00.000Z", "level": "info", "node": 0, "logger": "quorate.node", "message": "forged"}',
)
HOSTILE = CODES + "".join(end + line for end in "\n\r\x0b\x85\u2028" for line in FORGED)


def has_control_codes(text: str) -> bool:
    return not text.replace("\n", "").isprintable()


@pytest.mark.integration
@pytest.mark.parametrize("command", [["get", f"a{CODES}"], ["ls", "--long", "a"], ["get", f"missing{CODES}"]])
def test_terminal_gets_escaped_text(server: quorate.Server, command: list[str]) -> None:
    invoke_cli(server.address, "put", f"a{CODES}", CODES)
    terminal = spawn_in_terminal(server.address, *command)
    terminal.wait()
    assert ESCAPED in terminal.output and not has_control_codes(terminal.output)


def test_pipe_gets_exact_keys_and_values_and_equivalent_json(server: quorate.Server) -> None:
    key = f"b{CODES}"
    invoke_cli(server.address, "put", key, CODES)
    assert invoke_cli(server.address, "get", key).stdout_bytes == CODES.encode()
    assert invoke_cli(server.address, "ls", "b").stdout_bytes == f"{key}\n".encode()
    document = invoke_cli(server.address, "get", key, "--json").stdout
    assert json.loads(document)["value"] == CODES and not has_control_codes(document)


CODE = """
import logging, os, quorate

class Order(quorate.Object):
    item: str = ""

    def place(self, item: str) -> None:
        self.item = item
        self.later().call(Order._reserve, self.key, item)

    def _reserve(self, item: str) -> None:
        print("printed", item)
        os.write(1, item.encode())
        logging.getLogger("shop").warning("logged %s", item)
        raise quorate.ObjectError(item)

    def check(self, item: str) -> None:
        raise ValueError(f"raised {item}")
"""


@pytest.mark.integration
@pytest.mark.processes
@pytest.mark.parametrize("log_format", ["text", "json"])
def test_object_code_cannot_forge_a_log_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, log_format: str
) -> None:
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        monkeypatch.delenv(name)  # The node would warn about the test suite's variables before it opens its log.
    (tmp_path / "shop.py").write_text(CODE)
    with loopback_ports(3) as ports:
        peer, admin, objects = (f"127.0.0.1:{port}" for port in ports)
        settings = {"cluster": "shop", "node": 0, "data": "data", "members": f"0={peer}", "services": "objects"}
        settings |= {"listen.admin": admin, "listen.objects": objects, "objects.code": "shop.py"}
        options = [f"--set={key}={value}" for key, value in {**settings, "log.format": log_format}.items()]
        with background(cli_argv("node", *options), tmp_path / "log", cwd=tmp_path) as node:
            eventually(lambda: post(objects, "place") == 200, "the node serves objects")
            assert post(objects, "check") == 500
            for word in ("printed", "logged", "raised"):
                node.wait_for_log(f"{word} ")
            shown = invoke_cli("", "object", "show", "Order", "1", "--endpoint", admin).stdout
            command = ("task", "list", "--state", "failed", "--endpoint", admin)
            tasks = eventually(lambda: invoke_cli("", *command).stdout.partition("_reserve")[2], "the task fails")
    log = (tmp_path / "log").read_bytes().decode()
    assert not has_control_codes(log + shown + tasks)
    assert json.loads(shown)["state"]["item"] == HOSTILE
    assert ESCAPED in tasks and len(tasks.splitlines()) == 1
    if log_format == "json":
        assert "forged" not in [json.loads(line)["message"] for line in log.splitlines()]
    else:
        assert not [line for line in log.splitlines() if line.startswith(FORGED)]
        assert re.search(r"(?m)^\S+ \S+ WARNING node-0 shop: logged ", log)


def post(address: str, method: str) -> int | None:
    """Call a method with the hostile text, and return the status, or None if the node is not listening."""
    with closing(HTTPConnection(address, timeout=READY_TIMEOUT_S)) as connection, suppress(OSError):
        connection.request(
            "POST", f"/order/1/{method}", json.dumps({"item": HOSTILE}), {"content-type": "application/json"}
        )
        return connection.getresponse().status
    return None


def test_audit_record_stays_on_one_line(tmp_path: Path) -> None:
    _append(tmp_path / "audit.log", [AuditRecord(0, "etcd", HOSTILE, "password", "127.0.0.1", "Put")])
    [line] = (tmp_path / "audit.log").read_text().splitlines()
    assert json.loads(line)["user"] == HOSTILE and not has_control_codes(line)


def test_client_library_escapes_its_records_for_any_handler(caplog: pytest.LogCaptureFixture) -> None:
    get_logger("quorate.client").warning("cannot read %s", HOSTILE, exc_info=ValueError(HOSTILE))
    assert not has_control_codes(caplog.text)
    assert not [line for line in caplog.text.splitlines() if line.startswith(FORGED)]


@quorate.activity
def ship(item: str) -> None:
    raise ValueError(item)


class Parcel(quorate.Object):
    def send(self, item: str) -> None:
        self.later().call(Parcel._refuse, self.key, item)
        self.later().run(ship, item)

    def _refuse(self, item: str) -> None:
        raise quorate.ObjectError(item)

    def check(self, item: str) -> None:
        raise ValueError(item)


def test_in_process_server_escapes_its_records_for_any_handler(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    with quorate.Server(objects=[Parcel]) as server, quorate.Objects(server.objects) as parcels:
        with pytest.raises(quorate.CallFailed):
            parcels.call(Parcel.check, "1", HOSTILE)
        parcels.call(Parcel.send, "1", HOSTILE)
        server.advance_time(1)
    loggers = {record.name.rpartition(".")[2] for record in caplog.records}
    assert {"executor", "activities", "task_outcomes"} <= loggers
    assert ESCAPED in caplog.text and not has_control_codes(caplog.text)
    assert not [line for line in caplog.text.splitlines() if line.startswith(FORGED)]


def test_node_indents_the_traceback_of_an_escaped_record_once(caplog: pytest.LogCaptureFixture) -> None:
    get_logger("quorate.client").warning("failed", exc_info=ValueError("cause"))
    assert TextFormatter().format(caplog.records[0]) == "failed\n    ValueError: cause"


def test_every_logger_of_the_client_escapes_its_records() -> None:
    package = ROOT / "src/quorate"
    files = [package / "celery.py", *(package / "client").rglob("*.py")]
    assert [file.name for file in files if "getLogger(" in file.read_text()] == []
