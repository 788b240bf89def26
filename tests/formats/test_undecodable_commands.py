"""Tests that no store skips a command that it cannot decode, and that no client can put one into a log."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from random import Random
from typing import Any

import msgspec.inspect
import pytest

import quorate
from quorate.common.runtime.format_version import NEWEST, UndecodableCommandError
from quorate.errors import InvalidCommand
from quorate.node.replication.messages import Payload
from quorate.services.consul.store import store as consul
from quorate.services.membership import commands as membership
from quorate.services.objects.store import commands as objects
from quorate.services.zookeeper.server.handlers import WRITE_OPS
from quorate.services.zookeeper.store import commands as zookeeper
from quorate.statemachine.store import MachineDefinition
from tests.formats.service_samples import SERVICES
from tests.support.consul.random_requests import RequestGenerator
from tests.support.deadlines import scaled

EXTREME_JSON = [
    *map(str, (-1, 1 << 31, 1 << 63, (1 << 64) - 1, 1 << 64, -(1 << 63) - 1)),
    *("1.5", "1e18", "1e999", "true", "null", '""', r'"\ud800"', r'"\u0000"', '"9999999999999h"', '"-1s"'),
    *("[null]", '{"a": null}', '{"a": 1}', "[" * 2000 + "]" * 2000),
]


def structs_in(info: Any) -> Iterator[msgspec.inspect.StructType]:
    if isinstance(info, msgspec.inspect.StructType):
        yield info
    if isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        info = msgspec.structs.astuple(info)
    if isinstance(info, tuple):
        for part in info:
            yield from structs_in(part)


def test_no_struct_in_the_log_ignores_unknown_fields() -> None:
    types = msgspec.inspect.multi_type_info([Payload, consul.AnyCommand, membership.AnyCommand, objects.Command])
    assert not {struct.cls for struct in structs_in(types) if not struct.forbid_unknown_fields}


@pytest.mark.parametrize("service", sorted(SERVICES.keys() - {"statemachine"}))
def test_store_stops_at_exactly_the_commands_that_its_check_refuses(service: str) -> None:
    sample, random = SERVICES[service], Random(0)
    refused_count = 0
    for command in sample.commands(NEWEST):
        offset = random.randrange(min(len(command), 30))
        for changed in (command[:offset], command + b"\0", command[:offset] + b"\xc1" + command[offset + 1 :]):
            store = sample.create_store()
            try:
                store.check_commands([command, changed])
            except UndecodableCommandError:
                refused_count += 1
                with pytest.raises(UndecodableCommandError):
                    store.apply([changed], 1)
            else:
                store.apply([changed], 1)
    assert refused_count


def test_store_knows_every_zookeeper_operation_that_a_client_can_submit() -> None:
    SERVICES["zookeeper"].create_store().check_commands([zookeeper.write(1, 1, op, b"\xff") for op in WRITE_OPS])


@dataclass
class Link:
    rest: Link | None


@dataclass
class SubLink(Link):
    """An instance of a subclass is encoded inside a marker."""


class Chain(quorate.StateMachine):
    @quorate.command
    def follow(self, link: Link | None) -> None: ...


@pytest.mark.parametrize("link_type", [Link, SubLink])
def test_accepted_arguments_also_decode_on_a_deeper_stack(link_type: type[Link]) -> None:
    codec, link, command = MachineDefinition(Chain).command_codec, None, b""
    with pytest.raises(InvalidCommand, match="nested too deeply"):
        while True:
            command, link = codec.encode(Chain.follow, [link], {}), link_type(link)

    def decode(extra_frames: int) -> object:
        return decode(extra_frames - 1) if extra_frames else codec.decode(command)

    decode(100)


class Timer(quorate.Object):
    def start(self, delay: Any, name: Any, value: Any) -> None:
        self.later(delay, name).call(Timer.ring, self.key, value)

    def ring(self, value: Any) -> None: ...


def send(address: str, method: str, path: str, body: str) -> int:
    with closing(HTTPConnection(address.removeprefix("http://"), timeout=scaled(30))) as connection:
        connection.request(method, path, body, {"Content-Type": "application/json"})
        return connection.getresponse().status


@pytest.mark.integration
@pytest.mark.parametrize("count", [300, pytest.param(10_000, marks=pytest.mark.soak)])
def test_extreme_values_do_not_stop_a_server(count: int) -> None:
    random, requests = Random(count), RequestGenerator(count)
    writes = [requests.kv_write, requests.transaction, requests.session_write, requests.catalog_write]
    writes += [requests.catalog_transaction, requests.agent_write]

    def mutate(body: str) -> str:
        if not (values := [*re.finditer(r'(?<=": )("[^"]*"|\w+)', body)]):
            return body
        value = random.choice(values)
        return body[: value.start()] + random.choice(EXTREME_JSON) + body[value.end() :]

    call = json.dumps({"delay": 1, "name": "a", "value": 1})
    with quorate.Server(objects=[Timer]) as server:
        for _ in range(count):
            request = random.choice(writes)()
            path = re.sub(r"(?<==)\d+", random.choice(EXTREME_JSON[:8]), request.path)
            send(server.consul, request.method, f"/v1/{path}", mutate(request.body or ""))
        for _ in range(300):
            send(server.objects, "POST", "/timer/a/start", mutate(call))
        assert send(server.consul, "PUT", "/v1/kv/last", "") == 200
        assert send(server.objects, "POST", "/timer/b/start", call) == 200
