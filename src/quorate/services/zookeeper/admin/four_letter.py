"""ZooKeeper's four-letter commands, such as `ruok` and `mntr`, which report server status as plain text.

An operator or load balancer sends four letters in place of a connect request. The server responds with text and closes
the connection. Every line that also exists in ZooKeeper 3.8 has the same format, so existing scripts and exporters can
parse it.

Any client can send these commands, and a long list would delay all other clients. Lists are therefore truncated after
`MAX_LIST_ENTRIES` entries, with a final line that says so. The totals above them count all entries.

Source: the `server/command` package, `ServerStats` and `ZooKeeperServer` of ZooKeeper 3.8.
"""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from types import MappingProxyType
from typing import Final

from quorate._version import __version__
from quorate.services.api import FrontendConfig, Group
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.stats import ServerStats
from quorate.services.zookeeper.server.watches import WatchManager
from quorate.services.zookeeper.store.store import Store

PROTOCOL_VERSION: Final = "3.8.0"
"""The ZooKeeper release whose protocol is implemented. Clients use it to decide which features are available."""
FULL_VERSION: Final = f"{PROTOCOL_VERSION}-quorate-{__version__}, built on 1970-01-01 00:00 UTC"
"""Scripts expect a build date. A fixed date keeps builds reproducible."""
MAX_LIST_ENTRIES: Final = 10_000
MAX_LIST_CHARACTERS: Final = 4 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerView:
    """The server state and statistics that ZooKeeper's four-letter commands, such as `mntr`, report."""

    store: Store
    group: Group
    config: FrontendConfig
    watches: WatchManager[Connection]
    counters: ServerStats
    connections: ConnectionRegistry
    session_timeouts: ZooKeeperConfig
    opened_ms: int
    """When the frontend began to accept connections."""

    def packets_sent(self) -> int:
        """Return the number of responses and watch events that were sent to clients."""
        return self.counters.requests - self.connections.outstanding() + self.counters.events


def run_command(word: bytes, server: ServerView) -> str:
    """Return the output of `word`, which must be one of `COMMANDS`."""
    if word in _ALWAYS_AVAILABLE:
        return _ALWAYS_AVAILABLE[word](server)
    if not _mode(server):
        return "This ZooKeeper instance is not currently serving requests\n"
    return _REQUIRES_LEADER[word](server)


def _mode(server: ServerView) -> str:
    """Return "leader", "follower" or "standalone", or "" if no leader is known and the server is not serving."""
    leader = server.group.leadership.leader
    if leader is None:
        return ""
    if len(server.group.describe().get("voters", ())) == 1:
        return "standalone"
    return "leader" if leader == server.group.node_id else "follower"


def _join_limited(lines: Iterable[str]) -> str:
    """Join the lines, truncating the list at `MAX_LIST_ENTRIES` lines or `MAX_LIST_CHARACTERS` characters."""
    listed: list[str] = []
    remaining = MAX_LIST_CHARACTERS
    for line in lines:
        remaining -= len(line)
        if len(listed) == MAX_LIST_ENTRIES or remaining < 0:
            listed.append("... and more\n")
            break
        listed.append(line)
    return "".join(listed)


def _format_groups(groups: Iterable[tuple[str, Iterable[str]]]) -> str:
    """Format each heading, followed by its indented members."""
    return _join_limited(
        chain.from_iterable(
            chain([f"{heading}\n"], (f"\t{member}\n" for member in members)) for heading, members in groups
        )
    )


# --- server status ----------------------------------------------------------------------------------------


def _srvr(server: ServerView) -> str:
    return f"Zookeeper version: {FULL_VERSION}\n{_statistics(server)}"


def _stat(server: ServerView) -> str:
    clients = _join_limited(f" {_describe_connection(client)})\n" for client in server.connections)
    return f"Zookeeper version: {FULL_VERSION}\nClients:\n{clients}\n{_statistics(server)}"


def _statistics(server: ServerView) -> str:
    counters, totals = server.counters, server.store.stats()
    latency = f"{counters.latency_min_ms}/{counters.latency_average_ms():.4f}/{counters.latency_max_ms}"
    return (
        f"Latency min/avg/max: {latency}\n"
        f"Received: {counters.requests}\n"
        f"Sent: {server.packets_sent()}\n"
        f"Connections: {len(server.connections)}\n"
        f"Outstanding: {server.connections.outstanding()}\n"
        f"Zxid: 0x{totals['zxid']:x}\n"
        f"Mode: {_mode(server)}\n"
        f"Node count: {totals['znodes']}\n"
    )


def _mntr(server: ServerView) -> str:
    mode, counters, totals = _mode(server), server.counters, server.store.stats()
    metrics: dict[str, object] = {
        "version": FULL_VERSION,
        "server_state": mode,
        "avg_latency": f"{counters.latency_average_ms():.4f}",
        "max_latency": counters.latency_max_ms,
        "min_latency": counters.latency_min_ms,
        "packets_received": counters.requests,
        "packets_sent": server.packets_sent(),
        "num_alive_connections": len(server.connections),
        "outstanding_requests": server.connections.outstanding(),
        "uptime": server.group.now_ms() - server.opened_ms,
        "znode_count": totals["znodes"],
        "watch_count": server.watches.count(),
        "ephemerals_count": totals["ephemerals"],
        "approximate_data_size": totals["data_bytes"],
        "global_sessions": totals["sessions"],
        # ZooKeeper's local sessions are not supported. All sessions are global.
        "local_sessions": 0,
        "last_zxid": totals["zxid"],
        # Exclude the descriptor that `listdir` itself opens.
        "open_file_descriptor_count": len(os.listdir("/dev/fd")) - 1,
        "max_file_descriptor_count": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
    }
    if mode == "leader":
        group = server.group.describe()
        metrics["synced_followers"] = len({*group["caught_up"]} & {*group["voters"]})
        metrics["synced_non_voting_followers"] = len({*group["caught_up"]} & {*group["learners"]})
    return "".join(f"zk_{name}\t{value}\n" for name, value in metrics.items())


def _envi(server: ServerView) -> str:
    return f"Environment:\nzookeeper.version={FULL_VERSION}\nhost.name={server.config.host}\n"


def _conf(server: ServerView) -> str:
    config = server.config
    settings = {
        "clientPort": config.port,
        "clientPortAddress": config.host,
        "maxClientCnxns": config.connections.limit(config.limits.max_connections),
        "minSessionTimeout": server.session_timeouts.min_session_timeout_ms,
        "maxSessionTimeout": server.session_timeouts.max_session_timeout_ms,
        "serverId": server.group.node_id,
        "adminEndpoint": config.admin_address,
        "jute.maxbuffer": config.limits.max_request_bytes,
        "maxRequestsInFlight": config.limits.max_requests_in_flight,
        "maxUnreadBytes": config.limits.max_output_buffer_bytes,
    }
    return "".join(f"{name}={value}\n" for name, value in settings.items())


# --- connections, sessions and watches ----------------------------------------------------------------------


def _describe_connection(client: Connection) -> str:
    """Describe a connection in ZooKeeper's format. The caller adds the closing parenthesis."""
    queued = len(client.in_flight)
    return f"/{client.peer}[1](queued={queued},recved={client.request_count},sent={client.request_count - queued}"


def _cons(server: ServerView) -> str:
    return _join_limited(
        f" {_describe_connection(client)}"
        + (f",sid=0x{client.session:x},to={client.timeout_ms})\n" if client.session else ")\n")
        for client in server.connections
    )


def _dump(server: ServerView) -> str:
    sessions, ephemerals = server.store.sessions, server.store.tree.ephemerals
    paths_by_session = (
        (f"0x{session:x}:", (path.decode() for path in sorted(islice(paths, MAX_LIST_ENTRIES))))
        for session, paths in ephemerals.items()
    )
    return (
        f"SessionTracker dump:\nGlobal Sessions({len(sessions)}):\n"
        + _join_limited(f"0x{session.session_id:x}\t{session.timeout_ms}ms\n" for session in sessions.values())
        + f"ephemeral nodes dump:\nSessions with Ephemerals ({len(ephemerals)}):\n"
        + _format_groups(paths_by_session)
        + f"Connections dump:\nConnections ({len(server.connections)}):\n"
        + _join_limited(f"\tip: /{client.peer} sessionId: 0x{client.session:x}\n" for client in server.connections)
    )


def _wchs(server: ServerView) -> str:
    """Summarize the watches. A path is counted once for each kind of watch on it."""
    tables = server.watches.tables
    watchers = dict.fromkeys(watcher for table in tables for watcher in table.by_watcher)
    paths = sum(len(table.by_path) for table in tables)
    return f"{len(watchers)} connections watching {paths} paths\nTotal watches:{server.watches.count()}\n"


def _wchc(server: ServerView) -> str:
    return _format_groups(
        (f"0x{client.session:x}", (path.decode(errors="replace") for path in paths))
        for table in server.watches.tables
        for client, paths in table.by_watcher.items()
    )


def _wchp(server: ServerView) -> str:
    return _format_groups(
        (path.decode(errors="replace"), (f"0x{client.session:x}" for client in clients))
        for table in server.watches.tables
        for path, clients in table.by_path.items()
    )


_Command = Callable[[ServerView], str]

_ALWAYS_AVAILABLE: Final[Mapping[bytes, _Command]] = MappingProxyType(
    {
        b"ruok": lambda server: "imok",
        b"isro": lambda server: "rw" if _mode(server) else "null",
        b"envi": _envi,
        b"conf": _conf,
    }
)
_REQUIRES_LEADER: Final[Mapping[bytes, _Command]] = MappingProxyType(
    {
        b"srvr": _srvr,
        b"stat": _stat,
        b"mntr": _mntr,
        b"cons": _cons,
        b"dump": _dump,
        b"wchs": _wchs,
        b"wchc": _wchc,
        b"wchp": _wchp,
    }
)
COMMANDS: Final = _ALWAYS_AVAILABLE.keys() | _REQUIRES_LEADER.keys()
