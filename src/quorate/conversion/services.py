"""Lists the conversion steps of each service, and applies them to snapshots and commands."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any, Final

from msgspec import msgpack

from quorate.conversion import (
    consul,
    etcd,
    membership,
    objects_22,
    objects_before_22,
    recipes,
    state_machines,
    zookeeper,
)
from quorate.conversion.source import Source

TARGET_FORMAT: Final = 26
CLUSTER_GROUP: Final = 0
_OLD_FORMATS: Final = frozenset({*range(3, 10), 15, 22})

_SNAPSHOT_STEPS: Final[Mapping[str, tuple[Callable[[Iterator[bytes], Source], Iterator[bytes]], ...]]] = (
    MappingProxyType(
        {
            "cluster": (membership.convert_snapshot,),
            "consul": (consul.convert_snapshot,),
            "etcd": (etcd.convert_snapshot, recipes.convert_snapshot),
            "objects": (objects_before_22.convert_snapshot, objects_22.convert_snapshot),
            "statemachine": (state_machines.convert_snapshot,),
            "zookeeper": (zookeeper.convert_snapshot,),
        }
    )
)
_COMMAND_STEPS: Final[Mapping[str, Callable[[bytes, Source], bytes]]] = MappingProxyType(
    {"cluster": membership.convert_command, "objects": objects_22.convert_command}
)
"""The services whose commands of format 22 differ from those of format 26."""


def format_of(snapshot_header: bytes) -> int:
    """Return the format in the first chunk of a group's snapshot. Raises `ValueError` if it cannot be converted."""
    _time_ms, _configuration, version, *_ = *msgpack.decode(snapshot_header, type=list[Any]), 3
    if version not in _OLD_FORMATS:
        raise ValueError(f"no release wrote format {version}")
    return int(version)


def convert_snapshot(service: str, chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert the chunks of a group's snapshot: the group's header, and then the state of its store."""
    header = next(chunks, b"")
    source = replace(source, format=format_of(header))
    yield msgpack.encode([*msgpack.decode(header)[:2], TARGET_FORMAT])
    for step in _SNAPSHOT_STEPS[service]:
        chunks = step(chunks, source)
    yield from chunks


def convert_commands(service: str, commands: list[bytes], source: Source) -> list[bytes]:
    """Convert a batch of commands in a log entry of format 22."""
    step = _COMMAND_STEPS.get(service)
    return commands if step is None else [step(command, source) for command in commands]
