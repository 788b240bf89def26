"""Creates, locks and deletes the data directory of a local cluster started by `quorate up`.

    DIR/cluster.toml          settings the cluster was created with, whether it has formed, and its services
    DIR/up.lock               locked by the running `quorate up`
    DIR/secret                authenticates the nodes to each other; a new node needs a copy
    DIR/operators, observers  one admin token each, regenerated at every start
    DIR/node-I/node.toml      configuration of node I, rewritten at every start and after forming
    DIR/node-I/node.log       standard error of node I (at least the last 4 MiB)
    DIR/node-I/data/          the node's data directory, with its WAL and snapshots

`cluster.toml` marks a directory as a Quorate cluster. `--fresh` deletes data only from a directory that has this file
and contains no unknown files. It sets `removing` in the file first, so that the next start finishes an interrupted
removal and a cluster never starts with half of its data missing.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import shutil
import tomllib
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from quorate.cli.common.data_format import check_node_format
from quorate.cli.common.discovery import LOCK_FILE, OBSERVERS_FILE, OPERATORS_FILE
from quorate.cli.common.errors import CliError
from quorate.common.platforms import IS_POSIX
from quorate.common.user_files import read_text
from quorate.node.config.config import (
    MAX_MEMBERS,
    NodeConfig,
    parse_services,
    render_config,
)
from quorate.node.config.protocols import check_quorums, format_protocols, parse_protocols
from quorate.services.registry import DEFAULT_SERVICES, listeners_of
from quorate.storage.disk.fsync import create_private, sync, sync_directory

if IS_POSIX:
    import fcntl

FORMAT_VERSION = 3
METADATA_FILE = "cluster.toml"
SECRET_FILE = "secret"
CREDENTIAL_FILES = (SECRET_FILE, OPERATORS_FILE, OBSERVERS_FILE)
CLUSTER_FILES = frozenset(
    {
        METADATA_FILE,
        f"{METADATA_FILE}.new",
        LOCK_FILE,
        *CREDENTIAL_FILES,
        *(f"{name}.new" for name in CREDENTIAL_FILES),
    }
)
NODE_FILES = frozenset({"node.toml", "node.toml.new", "node.log", "data"})


@dataclass(frozen=True, slots=True)
class ClusterMetadata:
    """The contents of `cluster.toml`: the name, size, protocol and services that a local cluster was created with."""

    cluster: str
    nodes: int
    protocol: str
    """The consensus protocol of each group, as formatted by `format_protocols`."""
    services: tuple[str, ...]
    removing: bool = False
    formed: bool = False
    """Whether all nodes have been seen in one cluster. From then on, a node without data waits to be admitted."""
    enabled: tuple[str, ...] = ()
    """The services that the cluster was last seen to run, or empty if they have never changed."""

    @property
    def current_services(self) -> tuple[str, ...]:
        return self.enabled or self.services


def check_data_format(path: Path) -> None:
    """Raise `CliError` if this release cannot read the data of a node. Call this before writing to the directory."""
    for node in range(MAX_MEMBERS):
        directory = node_directory(path, node)
        check_node_format(directory / "data", directory / "node.toml", path / OPERATORS_FILE)


@contextlib.contextmanager
def locked_directory(path: Path) -> Iterator[None]:
    """Create the directory if necessary, and lock it against a second `quorate up`.

    Raises:
        CliError: The directory is unusable, contains other files, or is already locked.
    """
    try:
        if path.exists() and not path.is_dir():
            raise CliError(f"{path} is not a directory. Choose another location with --data.")
        if path.is_dir() and not (path / METADATA_FILE).exists() and (unknown_files := _find_unknown_files(path)):
            raise CliError(
                f"{path} contains other files ({_summarize_names(unknown_files)}) and no cluster. Choose an empty or "
                "new directory with --data."
            )
        path.mkdir(0o700, parents=True, exist_ok=True)
        lock_fd = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o644)
    except OSError as error:
        raise CliError(f"cannot use {path}: {error.strerror}. Choose another location with --data.") from error
    try:
        try:
            fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            owner_pid = os.read(lock_fd, 20).decode("ascii", "replace").strip() or "unknown"
            raise CliError(
                f"another `quorate up` (process {owner_pid}) is running the cluster in {path}. Stop it first, or use "
                "other ports and choose another directory with --data."
            ) from None
        os.truncate(lock_fd, 0)
        os.pwrite(lock_fd, f"{os.getpid()}\n".encode(), 0)
        yield
    finally:
        os.close(lock_fd)


def open_cluster(
    path: Path,
    nodes: int | None = None,
    protocol: str | None = None,
    services: tuple[str, ...] | None = None,
    *,
    default_nodes: int,
    default_services: tuple[str, ...] = DEFAULT_SERVICES,
    validate: Callable[[ClusterMetadata], None] = lambda metadata: None,
) -> ClusterMetadata:
    """Return the metadata of the cluster in a locked directory, creating the cluster if there is none.

    If `nodes`, `protocol` or `services` is `None`, the stored value is used, or the default for a new cluster.
    `protocol` has the syntax that `parse_protocols` accepts.

    `validate` should raise `CliError` if the cluster cannot run. The settings of a new cluster are permanent, so
    they are written only after it has returned.

    Raises:
        CliError: The existing cluster was created with different settings.
    """
    metadata = _read_metadata(path)
    if metadata is not None and metadata.removing:
        _remove_nodes(path)
        metadata = None
    if metadata is None:
        new_services = services or default_services
        node_count = nodes or default_nodes
        metadata = ClusterMetadata(
            f"local-{secrets.token_hex(6)}",
            node_count,
            _normalize_protocol(protocol, new_services, node_count),
            new_services,
        )
        validate(metadata)
        write_metadata(path, metadata)
        return metadata
    if nodes is not None and nodes != metadata.nodes:
        raise CliError(
            f"the cluster in {path} was created with {metadata.nodes} nodes, not {nodes}. Run it with --nodes "
            f"{metadata.nodes} and add nodes while it is running (see `quorate member add --help`), choose another "
            "directory with --data, or delete its data with --fresh."
        )
    if services not in (None, metadata.services, metadata.current_services):
        raise CliError(
            f"the cluster in {path} serves {','.join(metadata.current_services)}, not {','.join(services or ())}. "
            "Run it without --services and change them with `quorate service`, choose another directory with --data, "
            "or delete its data with --fresh."
        )
    if (
        protocol is not None
        and (requested := _normalize_protocol(protocol, metadata.services, metadata.nodes)) != metadata.protocol
    ):
        raise CliError(
            f"the cluster in {path} was created with the protocol {metadata.protocol}, not {requested}. Run it with "
            f"--protocol {metadata.protocol}, choose another directory with --data, or delete its data with --fresh."
        )
    validate(metadata)
    return metadata


def _normalize_protocol(protocol: str | None, services: tuple[str, ...], nodes: int) -> str:
    try:
        protocols = parse_protocols(protocol, services)
        check_quorums(protocols, nodes)
        return format_protocols(protocols)
    except ValueError as error:
        raise CliError(f"--protocol {protocol}: {error}") from error


def write_secrets(path: Path) -> None:
    """Write the cluster secret and admin tokens, readable only by this user. Call this before starting the nodes.

    The tokens are regenerated every time. While the nodes were down, another user could have listened on their ports
    and captured the old ones.
    """
    for name in CREDENTIAL_FILES:
        if name == SECRET_FILE and (path / name).exists():
            continue
        temp_path = path / f"{name}.new"
        temp_path.unlink(missing_ok=True)
        with open(create_private(temp_path), "w") as file:
            file.write(f"{secrets.token_hex(32)}\n")
            file.flush()
            sync(file.fileno())
        temp_path.replace(path / name)
    sync_directory(path)


def remove_cluster(path: Path) -> None:
    """Delete the cluster in a locked directory, if there is one.

    Raises:
        CliError: The directory contains unknown files. In that case nothing is deleted.
    """
    metadata = _read_metadata(path)
    if metadata is None:
        return
    unknown_files = _find_unknown_files(path)
    if unknown_files:
        raise CliError(
            f"--fresh would delete {path}, but it contains files that Quorate did not create: "
            f"{_summarize_names(unknown_files)}. Move them elsewhere, or choose another directory with --data."
        )
    write_metadata(path, replace(metadata, removing=True))
    _remove_nodes(path)
    (path / METADATA_FILE).unlink()


def node_directory(path: Path, node: int) -> Path:
    return path / f"node-{node}"


def write_node_config(path: Path, config: NodeConfig, enabled: Collection[str] = ()) -> Path:
    """Write a node's configuration file and return its path. `discovery` finds the `enabled` services in it."""
    directory = node_directory(path, config.node)
    directory.mkdir(0o700, exist_ok=True)
    file = directory / "node.toml"
    # Replace the file atomically, because the node may be starting and reading it.
    temp_path = directory / "node.toml.new"
    settings = render_config(config, listeners_of(enabled))
    temp_path.write_text(f"# Generated by `quorate up` at every start. Do not edit.\n{settings}")
    return temp_path.replace(file)


def _find_unknown_files(path: Path) -> list[str]:
    """Return the files in the cluster and node directories that Quorate did not create.

    A symbolic link in the cluster directory always counts as unknown.
    """
    unknown_files: list[str] = []
    for entry in sorted(os.scandir(path), key=lambda entry: entry.name):
        if re.fullmatch(r"node-[1-9]?[0-9]", entry.name) and entry.is_dir(follow_symlinks=False):
            unknown_files += [f"{entry.name}/{name}" for name in sorted(os.listdir(entry)) if name not in NODE_FILES]
        elif entry.name not in CLUSTER_FILES or entry.is_symlink():
            unknown_files.append(entry.name)
    return unknown_files


def _summarize_names(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


def _remove_nodes(path: Path) -> None:
    try:
        for name in CREDENTIAL_FILES:
            (path / name).unlink(missing_ok=True)
        for node in range(MAX_MEMBERS):
            if node_directory(path, node).is_dir():
                shutil.rmtree(node_directory(path, node))
    except OSError as error:
        raise CliError(f"cannot delete {error.filename}: {error.strerror}. Fix this and try again.") from error


def _read_metadata(path: Path) -> ClusterMetadata | None:
    file = path / METADATA_FILE
    try:
        document = tomllib.loads(read_text(file))
    except FileNotFoundError:
        return None
    except tomllib.TOMLDecodeError as error:
        raise CliError(f"{file} is corrupt: {error}. Choose another directory with --data.") from error
    match document:
        case {"format": int(version)} if version != FORMAT_VERSION:
            raise CliError(
                f"{file} has format {version}, but this version of Quorate only supports format "
                f"{FORMAT_VERSION}. Choose another directory with --data."
            )
        case {
            "format": int(),
            "cluster": str(cluster),
            "nodes": int(nodes),
            "protocol": str(protocol),
            "removing": bool(removing),
            "formed": bool(formed),
        } if 1 <= nodes <= MAX_MEMBERS:
            try:
                services = parse_services(document.get("services"))
                enabled = parse_services(document["enabled"]) if document.get("enabled") else ()
            except ValueError as error:
                raise CliError(
                    f"{file} has an invalid `services` setting: {error}. Choose another directory with --data."
                ) from error
            return ClusterMetadata(cluster, nodes, protocol, services, removing, formed, enabled)
        case _:
            raise CliError(
                f"{file} is not the metadata file of a Quorate cluster. Choose another directory with --data."
            )


def write_metadata(path: Path, metadata: ClusterMetadata) -> None:
    temp_path = path / f"{METADATA_FILE}.new"
    with temp_path.open("w") as file:
        file.write(
            "# Generated by `quorate up`: the settings that this cluster was created with. Do not edit.\n"
            f"format = {FORMAT_VERSION}\n"
            f'cluster = "{metadata.cluster}"\n'
            f"nodes = {metadata.nodes}\n"
            f'protocol = "{metadata.protocol}"\n'
            f"services = {json.dumps(metadata.services)}\n"
            f"enabled = {json.dumps(metadata.enabled)}\n"
            f"removing = {str(metadata.removing).lower()}\n"
            f"formed = {str(metadata.formed).lower()}\n"
        )
        file.flush()
        sync(file.fileno())
    temp_path.replace(path / METADATA_FILE)
    sync_directory(path)
