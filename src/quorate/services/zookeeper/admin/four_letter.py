"""ZooKeeper's four-letter commands, such as `ruok` and `mntr`, which report server status as plain text.

An operator or load balancer sends four letters in place of a connect request. The server responds with text and closes
the connection. Every line that also exists in ZooKeeper 3.8 has the same format, so existing scripts and exporters can
parse it. Figures that Quorate does not measure are omitted.

Any client can send these commands. Their output is therefore produced in chunks, between which other clients are
served, and lists are truncated after `MAX_LIST_ENTRIES` entries, with a final line that says so. The totals above them
count all entries.

Source: the `server/command` package, `ServerStats` and `ZooKeeperServer` of ZooKeeper 3.8.
"""

from __future__ import annotations

import math
import os
import platform
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from types import MappingProxyType
from typing import Final

from quorate._version import __version__
from quorate.common.platforms import IS_POSIX
from quorate.common.runtime.steps import TURN_WORK
from quorate.net.listener import BACKLOG
from quorate.net.wire.admin import GroupStatus
from quorate.services.api import FrontendConfig, Group
from quorate.services.zookeeper.config import DEFAULT_FOUR_LETTER_COMMANDS, ZooKeeperConfig
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.read_only import ReadOnlyMode
from quorate.services.zookeeper.server.stats import ServerStats
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.store.store import ZooKeeperStore

if IS_POSIX:
    import resource

PROTOCOL_VERSION: Final = "3.8.0"
"""The ZooKeeper release whose protocol is implemented. Clients use it to decide which features are available."""
FULL_VERSION: Final = f"{PROTOCOL_VERSION}-quorate-{__version__}, built on 01/01/1970 00:00 UTC"
"""Scripts expect a build date. A fixed date keeps builds reproducible. It has the format of older ZooKeeper releases,
because go-zookeeper parses no other.
"""
MAX_LIST_ENTRIES: Final = 10_000
MAX_LIST_CHARACTERS: Final = 4 << 20
CHUNK_CHARACTERS: Final = 64 << 10
ALWAYS_ALLOWED: Final = ("srvr", "isro")
"""As in ZooKeeper: `zkServer.sh status` needs `srvr`, and read-only clients find a quorum with `isro`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerView:
    """The server state and statistics that ZooKeeper's four-letter commands, such as `mntr`, report."""

    store: ZooKeeperStore
    group: Group
    config: FrontendConfig
    watches: WatchManager[Connection]
    counters: ServerStats
    connections: ConnectionRegistry
    read_only: ReadOnlyMode
    settings: ZooKeeperConfig
    opened_ms: int
    """When the frontend began to accept connections."""

    def is_serving(self) -> bool:
        has_data = self.group.leadership.leader is not None or self.read_only.is_active
        return has_data and not self.config.is_disk_hung()

    def is_ready(self) -> bool:
        """Return the result for the probes `isro` and `srvr`. Monitoring still needs `mntr` if the disk is full."""
        return self.is_serving() and (self.read_only.is_active or self.config.unready_reason() is None)

    def packets(self) -> tuple[int, int]:
        """Return the requests received, and the responses and watch events sent, since the last `srst`."""
        counters = self.counters
        received_before, sent_before = counters.packets_at_reset
        sent = counters.requests - self.connections.outstanding() + counters.events
        return counters.requests - received_before, max(0, sent - sent_before)


def run_command(request: bytes, server: ServerView) -> Iterator[bytes] | None:
    """Return the output of the command that starts `request` in chunks, or None if its argument is incomplete.

    Each chunk is computed when it is requested, so a long output does not describe a single moment.
    """
    word, allowed = request[:4].decode(), server.settings.four_letter_commands
    lines: Iterable[str]
    if word not in allowed and "*" not in allowed and word not in ALWAYS_ALLOWED:
        lines = [f"{word} is not executed because it is not in the whitelist.\n"]
    elif word == "stmk":
        if len(request) < 12:
            return None
        server.counters.trace_mask = int.from_bytes(request[4:12], "big", signed=True)
        lines = [str(server.counters.trace_mask)]
    elif word in _ALWAYS_AVAILABLE:
        lines = _ALWAYS_AVAILABLE[word](server)
    elif server.is_ready() if word == "srvr" else server.is_serving():
        lines = _WHILE_SERVING[word](server)
    else:
        lines = ["This ZooKeeper instance is not currently serving requests\n"]
    return _encode_in_chunks(lines)


def _encode_in_chunks(lines: Iterable[str]) -> Iterator[bytes]:
    chunk: list[str] = []
    characters = 0
    for line in lines:
        chunk.append(line)
        characters += len(line)
        if len(chunk) == TURN_WORK or characters >= CHUNK_CHARACTERS:
            yield "".join(chunk).encode(errors="replace")
            chunk, characters = [], 0
    yield "".join(chunk).encode(errors="replace")


def _copy[T](items: Iterable[T]) -> list[T]:
    """Copy as many items as a list can show, and one more, because a collection may change between two chunks."""
    return [*islice(items, MAX_LIST_ENTRIES + 1)]


def _truncate(lines: Iterable[str]) -> Iterator[str]:
    """End a list after `MAX_LIST_ENTRIES` lines or `MAX_LIST_CHARACTERS` characters."""
    remaining = MAX_LIST_CHARACTERS
    for count, line in enumerate(lines):
        remaining -= len(line)
        if count == MAX_LIST_ENTRIES or remaining < 0:
            yield "... and more\n"
            return
        yield line


def _format_groups(groups: Iterable[tuple[str, Iterable[str]]]) -> Iterator[str]:
    """Format each heading, followed by its indented members."""
    return _truncate(
        chain.from_iterable(
            chain([f"{heading}\n"], (f"\t{member}\n" for member in members)) for heading, members in groups
        )
    )


# --- server status ----------------------------------------------------------------------------------------


def _mode(server: ServerView, status: GroupStatus) -> str:
    """Return ZooKeeper's name for the role of this node. `status` is the result of `Group.describe`."""
    if server.read_only.is_active:
        return "read-only"
    if server.group.leadership.leader == server.group.node_id:
        return "standalone" if len(status.voters) == 1 and not status.learners else "leader"
    return "follower" if server.group.node_id in status.voters else "observer"


def _isro(server: ServerView) -> Iterator[str]:
    yield "null" if not server.is_ready() else "ro" if server.read_only.is_active else "rw"


def _srvr(server: ServerView, *, lists_clients: bool = False) -> Iterator[str]:
    yield f"Zookeeper version: {FULL_VERSION}\n"
    if server.read_only.is_active:
        yield "READ-ONLY mode; serving only read-only clients\n"
    if lists_clients:
        yield "Clients:\n"
        yield from _truncate(f" {_describe_connection(client)})\n" for client in _copy(server.connections))
        yield "\n"
    (min_ms, average_ms, max_ms), (received, sent) = server.counters.latency_ms(), server.packets()
    yield (
        f"Latency min/avg/max: {min_ms}/{average_ms:.4f}/{max_ms}\n"
        f"Received: {received}\n"
        f"Sent: {sent}\n"
        f"Connections: {len(server.connections)}\n"
        f"Outstanding: {server.connections.outstanding()}\n"
        f"Zxid: 0x{server.store.zxid:x}\n"
        f"Mode: {_mode(server, server.group.describe())}\n"
        f"Node count: {server.store.tree.node_count}\n"
    )


def _srst(server: ServerView) -> Iterator[str]:
    server.counters.reset()
    yield "Server stats reset.\n"


def _mntr(server: ServerView) -> Iterator[str]:
    status, totals = server.group.describe(), server.store.stats()
    min_ms, average_ms, max_ms = server.counters.latency_ms()
    mode, (received, sent) = _mode(server, status), server.packets()
    metrics: dict[str, object] = {
        "version": FULL_VERSION,
        "server_state": mode,
        "avg_latency": f"{average_ms:.4f}",
        "max_latency": max_ms,
        "min_latency": min_ms,
        "packets_received": received,
        "packets_sent": sent,
        "num_alive_connections": len(server.connections),
        "outstanding_requests": server.connections.outstanding(),
        "uptime": server.group.now_ms() - server.opened_ms,
        "znode_count": totals["znodes"],
        "watch_count": server.watches.count(),
        "ephemerals_count": totals["ephemerals"],
        "approximate_data_size": totals["data_bytes"],
        "global_sessions": totals["sessions"],
        "local_sessions": server.read_only.session_count(),
        "last_zxid": totals["zxid"],
    }
    if IS_POSIX:  # ZooKeeper also omits these on Windows.
        metrics["open_file_descriptor_count"] = len(os.listdir("/dev/fd")) - 1  # `listdir` itself opens one.
        metrics["max_file_descriptor_count"] = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if mode in ("leader", "follower", "observer"):
        metrics["quorum_size"] = len(status.voters)
    if mode == "leader":
        metrics["synced_followers"] = len({*status.caught_up} & {*status.voters})
        metrics["synced_observers"] = len({*status.caught_up} & {*status.learners})
    return (f"zk_{name}\t{value}\n" for name, value in metrics.items())


def _envi(server: ServerView) -> Iterator[str]:
    system = platform.uname()
    yield (
        f"Environment:\nzookeeper.version={FULL_VERSION}\nhost.name={system.node}\n"
        f"os.name={system.system}\nos.arch={system.machine}\nos.version={system.release}\n"
    )


def _dirs(server: ServerView) -> Iterator[str]:
    yield f"datadir_size: {server.group.describe().snapshot_bytes}\n"
    yield f"logdir_size: {server.config.wal_size_bytes()}\n"


def _conf(server: ServerView) -> Iterator[str]:
    config, node, status = server.config, server.group.node_id, server.group.describe()
    members = config.cluster.members() if config.cluster is not None else ()
    peer_port = next((member.address.rpartition(":")[2] for member in members if member.node == node), "")
    # ZooKeeper reveals paths only to an operator's own list. Here, `conf` is also on by default, for `adminEndpoint`.
    data_dir = "" if server.settings.four_letter_commands == DEFAULT_FOUR_LETTER_COMMANDS else config.data_dir
    settings = {
        "clientPort": config.port,
        "secureClientPort": -1 if config.credentials is None else config.port,
        "dataDir": data_dir,
        "dataDirSize": status.snapshot_bytes,
        "dataLogDir": data_dir,
        "dataLogSize": config.wal_size_bytes(),
        "tickTime": config.heartbeat_interval_ms,
        "maxClientCnxns": config.connections.limit(config.limits.max_connections),
        "minSessionTimeout": server.settings.min_session_timeout_ms,
        "maxSessionTimeout": server.settings.max_session_timeout_ms,
        "clientPortListenBacklog": BACKLOG,
        "serverId": node,
        "syncLimit": math.ceil(config.election_timeout_ms / config.heartbeat_interval_ms),
        "electionPort": peer_port,
        "quorumPort": peer_port,
        "peerType": int(node in status.learners),
        "clientPortAddress": config.host,
        "adminEndpoint": config.admin_address,
        "clusterId": config.cluster_id,
        "jute.maxbuffer": config.limits.request_limit_bytes(),
        "maxRequestsInFlight": config.limits.max_requests_in_flight,
        "maxUnreadBytes": config.limits.max_output_buffer_bytes,
    }
    # Solr's admin UI reports a key without a value as an error.
    yield from (f"{name}={value}\n" for name, value in settings.items() if value != "")
    znode = server.store.tree.get(b"/zookeeper/config")
    if znode is not None and (membership := znode.data_buffer[4:]).startswith(b"server."):
        yield f"membership: \n{membership.decode(errors='replace')}"


# --- connections, sessions and watches ----------------------------------------------------------------------


def _session_of(client: Connection) -> str:
    return f"0x{(client.session or client.local_session) % (1 << 64):x}"


def _describe_connection(client: Connection) -> str:
    """Describe a connection in ZooKeeper's format. The caller adds the closing parenthesis."""
    queued, received = len(client.replies.in_flight), client.request_count - client.request_count_at_reset
    return f"/{client.peer}[{client.is_reading:d}](queued={queued},recved={received},sent={received - queued}"


def _cons(server: ServerView) -> Iterator[str]:
    yield from _truncate(
        f" {_describe_connection(client)}"
        + (
            f",sid={_session_of(client)},est={client.established_ms},to={client.timeout_ms})\n"
            if client.session or client.local_session
            else ")\n"
        )
        for client in _copy(server.connections)
    )
    yield "\n"


def _crst(server: ServerView) -> Iterator[str]:
    for client in server.connections:
        client.request_count_at_reset = client.request_count - len(client.replies.in_flight)
    yield "Connection stats reset.\n"


def _dump(server: ServerView) -> Iterator[str]:
    sessions = server.store.sessions
    yield f"SessionTracker dump:\nGlobal Sessions({len(sessions)}):\n"
    yield from _truncate(f"0x{session.session_id:x}\t{session.timeout_ms}ms\n" for session in _copy(sessions.values()))
    ephemerals = server.store.tree.ephemerals
    yield f"ephemeral nodes dump:\nSessions with Ephemerals ({len(ephemerals)}):\n"
    yield from _format_groups(
        (f"0x{session:x}:", (path.decode() for path in sorted(_copy(ephemerals.get(session, ())))))
        for session in _copy(ephemerals)
    )
    yield f"Connections dump:\nConnections ({len(server.connections)}):\n"
    yield from _truncate(
        f"\tip: /{client.peer} sessionId: {_session_of(client)}\n" for client in _copy(server.connections)
    )


def _wchs(server: ServerView) -> Iterator[str]:
    """Summarize the watches. A path is counted once for each kind of watch on it."""
    tables = server.watches.data_tables()
    watchers = {watcher for table in tables for watcher in table.by_watcher}
    paths = sum(len(table.by_path) for table in tables)
    total = sum(sum(map(len, table.by_watcher.values())) for table in tables)
    yield f"{len(watchers)} connections watching {paths} paths\nTotal watches:{total}\n"


def _merge[K, T](indexes: Sequence[Mapping[K, Iterable[T]]]) -> Iterator[tuple[K, Iterable[T]]]:
    """Yield each key of several watch indexes once, with its distinct values in all of them."""
    for key in dict.fromkeys(_copy(chain.from_iterable(indexes))):
        yield key, dict.fromkeys(_copy(chain.from_iterable(index.get(key, ()) for index in indexes)))


def _wchc(server: ServerView) -> Iterator[str]:
    yield from _format_groups(
        (_session_of(client), (path.decode(errors="replace") for path in paths))
        for client, paths in _merge([table.by_watcher for table in server.watches.data_tables()])
    )
    yield "\n"


def _wchp(server: ServerView) -> Iterator[str]:
    yield from _format_groups(
        (path.decode(errors="replace"), map(_session_of, clients))
        for path, clients in _merge([table.by_path for table in server.watches.data_tables()])
    )
    yield "\n"


_Command = Callable[[ServerView], Iterable[str]]

_ALWAYS_AVAILABLE: Final[Mapping[str, _Command]] = MappingProxyType(
    {
        # As in ZooKeeper, a server in an error state does not respond.
        "ruok": lambda server: [] if server.config.is_disk_hung() else ["imok"],
        "isro": _isro,
        "envi": _envi,
        "gtmk": lambda server: [str(server.counters.trace_mask)],
        # Unlike in ZooKeeper, because the `quorate` command must find the admin listener during an outage.
        "conf": _conf,
    }
)
_WHILE_SERVING: Final[Mapping[str, _Command]] = MappingProxyType(
    {
        "srvr": _srvr,
        "stat": partial(_srvr, lists_clients=True),
        "srst": _srst,
        "mntr": _mntr,
        "dirs": _dirs,
        # Replicas are compared by `CorruptionChecker`, which keeps no history of digests of the whole tree.
        "hash": lambda server: [],
        "cons": _cons,
        "crst": _crst,
        "dump": _dump,
        "wchs": _wchs,
        "wchc": _wchc,
        "wchp": _wchp,
    }
)
