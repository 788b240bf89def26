"""Converts snapshots of the ZooKeeper store. Sessions, znodes and commands have the same layout in all formats."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from quorate.conversion.source import Source

_MAX_PATH_BYTES: Final = 4_096
_MAX_QUOTA_DEPTH: Final = 32
_MAX_REPORTED_PATHS: Final = 20
_AUTH_SCHEME: Final = re.compile(rb"(?<!sasl)\0\0\0\x04auth")
"""Matches the scheme `auth` in an encoded ACL. Only the scheme `sasl` allows that word as an id."""
_USAGE_PATH: Final = re.compile(
    rb"/zookeeper/quota(?!/zookeeper/)((?:/[^/]+){1,%d})/zookeeper_stats" % _MAX_QUOTA_DEPTH
)
"""Matches the znodes in which the store keeps the usage of a quota. The group is the quota's subtree."""


def convert_snapshot(chunks: Iterator[bytes], source: Source) -> Iterator[bytes]:
    """Convert the header, count the usage of quotas, and report the znodes that clients cannot access today."""
    first = next(chunks, b"")
    match msgspec.msgpack.decode(first):
        case [1, 1 | 2 | 3 as version, *fields] if len(fields) == {1: 4, 2: 5, 3: 7}[version]:
            *counters, has_counted_usage = [*fields, 0, 0, 0][:7]
            yield msgspec.msgpack.encode([1, 4, *counters])
        case _:
            yield first
            yield from chunks
            return
    # A quota may follow its subtree, so this takes two passes. The chunks are much smaller than the loaded tree.
    stored = [*chunks]
    subtrees = _inspect_znodes(stored, source)
    yield from _with_usage(stored, subtrees) if subtrees and not has_counted_usage else stored


def _batches(chunk: list[Any]) -> list[tuple[bytes, list[Any]]]:
    """Return the columns of each batch of znodes in a decoded chunk, with the prefix that makes its names paths."""
    match chunk:
        case [3, _, groups]:
            return [(parent + b"/", columns) for parent, columns in groups]
        case [4, _, columns]:
            return [(b"", columns)]
    return []


def _inspect_znodes(chunks: list[bytes], source: Source) -> set[bytes]:
    """Report the inaccessible znodes, and return the subtrees that have quotas."""
    subtrees, with_auth, too_long = set(), set(), set()
    for chunk in map(msgspec.msgpack.decode, chunks):
        batches = _batches(chunk)
        auth_indexes = {index for index, acl in enumerate(chunk[1] if batches else ()) if _AUTH_SCHEME.search(acl)}
        for prefix, (names, _, _, acl_indexes) in batches:
            for name, acl_index in zip(names, acl_indexes, strict=True):
                if acl_index in auth_indexes:
                    with_auth.add(prefix + name)
                if len(prefix) + len(name) > _MAX_PATH_BYTES:
                    too_long.add(prefix + name)
                if name.endswith(b"zookeeper_stats") and (match := _USAGE_PATH.fullmatch(prefix + name)):
                    subtrees.add(match[1])
    for paths, problem in (
        (with_auth, "have an ACL entry with the scheme `auth`, which grants nothing; set their ACLs as a superuser"),
        (too_long, f"have paths of more than {_MAX_PATH_BYTES} bytes, which clients cannot use"),
    ):
        if paths:
            listed = ", ".join(path[:200].decode(errors="replace") for path in sorted(paths)[:_MAX_REPORTED_PATHS])
            source.report(f"{len(paths)} znodes {problem}: {listed}{', ...' * (len(paths) > _MAX_REPORTED_PATHS)}")
    return subtrees


def _with_usage(chunks: list[bytes], subtrees: set[bytes]) -> Iterator[bytes]:
    """Replace the data of each `zookeeper_stats` with the usage. Before format 6, it was whatever a client wrote."""
    # A znode that changed while the snapshot was written may occur twice.
    sizes: dict[bytes, dict[bytes, int]] = {subtree: {} for subtree in subtrees}
    for chunk in map(msgspec.msgpack.decode, chunks):
        for prefix, (names, buffers, _, _) in _batches(chunk):
            for name, buffer in zip(names, buffers, strict=True):
                ancestor = path = prefix + name
                while ancestor:
                    if ancestor in sizes:
                        sizes[ancestor][path] = len(buffer) - 4
                    ancestor = ancestor.rpartition(b"/")[0]
    for chunk in map(msgspec.msgpack.decode, chunks):
        for prefix, (names, buffers, stats, _) in _batches(chunk):
            for index, name in enumerate(names):
                if match := _USAGE_PATH.fullmatch(prefix + name):
                    usage = b"count=%d,bytes=%d" % (len(sizes[match[1]]), sum(sizes[match[1]].values()))
                    length = len(usage).to_bytes(4)
                    buffers[index], stats[index] = length + usage, stats[index][:52] + length + stats[index][56:]
        yield msgspec.msgpack.encode(chunk)
