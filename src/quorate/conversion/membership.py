"""Converts the state and the commands of the cluster group.

Members, groups, shards and labels only ever gained trailing fields with defaults, so they stay as they are. The group
directory was added in format 5, and the registry of schemas got releases after format 22.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec

from quorate.conversion.schemas import convert_schema, report_refused_types
from quorate.conversion.source import Source

_FOUNDING_SERVICES: Final = ((0, "cluster"), (1, "zookeeper"), (2, "etcd"), (3, "objects"), (4, "consul"))
_STATE_MACHINE: Final = (64, "statemachine")
_FIRST_CREATED_GROUP: Final = 100


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert the single chunk that holds the membership."""
    for chunk in chunks:
        match msgspec.msgpack.decode(chunk):
            case [1 | 2, cluster_id, version, members, leaving, removed, dict(versions), *rest] if len(rest) <= 3:
                optional: list[Any] = [*rest, [], [], []]
                directory, sharding, schemas = optional[:3]
            case _:
                raise ValueError("the membership has an unknown layout")
        if len(sharding) == 12:
            # An epoch starts at the revision to which its recovery advanced the shard.
            replica_sets = [record[4] for record in directory[2].values() if record[4]]
            sharding.append(max([each[4][2] for each in replica_sets if each[4]], default=0))
        if version and not (directory and directory[0]):
            directory = _founding_directory(versions, source.protocol)
        state = [cluster_id, version, members, leaving, removed, versions, directory, sharding]
        yield msgspec.msgpack.encode([2, *state, _convert_registry(schemas, source) if schemas else []])


def convert_command(command: bytes, source: Source) -> bytes:
    """Convert a command. Only the registration of a schema has changed."""
    match msgspec.msgpack.decode(command):
        case ["ChangeSchemas", group, version, ["RunSchema", node, digest, list(record), stranded]]:
            report_refused_types(record[1], source)
            change = ["RunSchema", node, digest, _convert_record(record), stranded]
            return msgspec.msgpack.encode(["ChangeSchemas", group, version, change])
    return command


def convert_metadata(data: bytes, source: Source) -> bytes:
    """Convert the cluster group's metadata in the WAL, which has a copy of the registry of schemas."""
    version, topology, schemas = msgspec.msgpack.decode(data)
    return msgspec.msgpack.encode([version, topology, schemas and _convert_registry(schemas, source)])


def _founding_directory(versions: dict[int, int], protocol: str) -> list[Any]:
    """Return the directory of a cluster from the time when each service had a fixed group."""
    services = dict((*_FOUNDING_SERVICES, _STATE_MACHINE))
    protocols = dict(part.split("=", 1) for part in protocol.split(",") if "=" in part)
    records = {}
    for group in sorted(versions):
        if group not in services or (protocols and services[group] not in protocols):
            raise ValueError(f"cannot determine the service and the protocol of group {group}")
        records[group] = [group, services[group], protocols.get(services[group], protocol)]
    return [1, _FIRST_CREATED_GROUP, records]


def _convert_registry(registry: list[Any], source: Source) -> list[Any]:
    """Treat each old digest as a release, which makes the commands in the log apply as they did."""
    version, group, records, members, *rest = registry
    releases = {record[0]: number for number, record in enumerate(records, 1)}
    if len(rest) == 3:  # Format 15 had neither access rules nor rollbacks.
        rest += [False, [], [], 0]
    if len(rest) != 7 or not releases.keys() >= {*members.values()}:
        raise ValueError("the registry of schemas has an unknown layout")
    if records:
        report_refused_types(records[-1][1], source)
    numbers = {node: releases[digest] for node, digest in members.items()}
    return [version, group, [_convert_record(record) for record in records], numbers, *rest, releases]


def _convert_record(record: list[Any]) -> list[Any]:
    release, text, *rest = record
    return [*convert_schema(text), release, *rest]
