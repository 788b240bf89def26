"""Four-letter words: the questions that operators and load balancers ask a ZooKeeper server in plain text.

A client sends four letters instead of a connect request and gets text, then the end of the
connection.  The text follows ZooKeeper 3.8 line by line where a line exists there, so that
existing scripts and exporters can read it.

Anybody may ask, and a long list would keep everybody else waiting.  So lists end after
`LISTED_MOST` entries, and say so; the numbers above them are of all.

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
from quorate.services.api import DoorConfig, Group
from quorate.services.zookeeper.server.connection import Connection
from quorate.services.zookeeper.server.connection_registry import ConnectionRegistry
from quorate.services.zookeeper.server.stats import Counters
from quorate.services.zookeeper.server.watches import Watches
from quorate.services.zookeeper.store.session import SessionTimeouts
from quorate.services.zookeeper.store.store import Store

PROTOCOL_VERSION: Final = "3.8.0"
"""The ZooKeeper release whose protocol is spoken; clients decide by it what they may use."""
FULL_VERSION: Final = f"{PROTOCOL_VERSION}-quorate-{__version__}, built on 1970-01-01 00:00 UTC"
"""Scripts expect a build date, and the reproducible one is this."""
LISTED_MOST: Final = 10_000
LISTED_CHARACTERS_MOST: Final = 4 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerView:
    """The state and statistics that four-letter commands report. Each command computes only the totals it needs."""

    store: Store
    group: Group
    config: DoorConfig
    watches: Watches[Connection]
    counters: Counters
    connections: ConnectionRegistry
    session_timeouts: SessionTimeouts
    opened_ms: int
    """When the frontend began to accept connections."""

    def replies(self) -> int:
        """Return the number of responses and watch events that were sent to clients."""
        return self.counters.requests - self.connections.outstanding() + self.counters.events


def answer(word: bytes, server: ServerView) -> str:
    """The text for one of `WORDS`."""
    if word in _ALWAYS:
        return _ALWAYS[word](server)
    if not _mode(server):
        return "This ZooKeeper instance is not currently serving requests\n"
    return _SERVING[word](server)


def _mode(server: ServerView) -> str:
    """leader, follower or standalone; empty where no leader is known, and the server does not serve."""
    leader = server.group.leadership.leader
    if leader is None:
        return ""
    if len(server.group.describe().get("voters", ())) == 1:
        return "standalone"
    return "leader" if leader == server.group.node_id else "follower"


def _list(lines: Iterable[str]) -> str:
    """At most so many of these lines, and of their characters."""
    listed: list[str] = []
    room = LISTED_CHARACTERS_MOST
    for line in lines:
        room -= len(line)
        if len(listed) == LISTED_MOST or room < 0:
            listed.append("... and more\n")
            break
        listed.append(line)
    return "".join(listed)


def _list_groups(groups: Iterable[tuple[str, Iterable[str]]]) -> str:
    """Each head, and its members below it."""
    return _list(
        chain.from_iterable(chain([f"{head}\n"], (f"\t{each}\n" for each in members)) for head, members in groups)
    )


# --- about the server ---------------------------------------------------------------------------


def _srvr(server: ServerView) -> str:
    return f"Zookeeper version: {FULL_VERSION}\n{_statistics(server)}"


def _stat(server: ServerView) -> str:
    clients = _list(f" {_describe(client)})\n" for client in server.connections)
    return f"Zookeeper version: {FULL_VERSION}\nClients:\n{clients}\n{_statistics(server)}"


def _statistics(server: ServerView) -> str:
    counters, totals = server.counters, server.store.summary()
    latency = f"{counters.latency_min_ms}/{counters.latency_average_ms():.4f}/{counters.latency_max_ms}"
    return (
        f"Latency min/avg/max: {latency}\n"
        f"Received: {counters.requests}\n"
        f"Sent: {server.replies()}\n"
        f"Connections: {len(server.connections)}\n"
        f"Outstanding: {server.connections.outstanding()}\n"
        f"Zxid: 0x{totals['zxid']:x}\n"
        f"Mode: {_mode(server)}\n"
        f"Node count: {totals['znodes']}\n"
    )


def _mntr(server: ServerView) -> str:
    mode, counters, totals = _mode(server), server.counters, server.store.summary()
    lines: dict[str, object] = {
        "version": FULL_VERSION,
        "server_state": mode,
        "avg_latency": f"{counters.latency_average_ms():.4f}",
        "max_latency": counters.latency_max_ms,
        "min_latency": counters.latency_min_ms,
        "packets_received": counters.requests,
        "packets_sent": server.replies(),
        "num_alive_connections": len(server.connections),
        "outstanding_requests": server.connections.outstanding(),
        "uptime": server.group.now_ms() - server.opened_ms,
        "znode_count": totals["znodes"],
        "watch_count": server.watches.count(),
        "ephemerals_count": totals["ephemerals"],
        "approximate_data_size": totals["data_bytes"],
        "global_sessions": totals["sessions"],
        # Of those that one server keeps to itself there are none.
        "local_sessions": 0,
        "last_zxid": totals["zxid"],
        # Less the one with which the others are counted.
        "open_file_descriptor_count": len(os.listdir("/dev/fd")) - 1,
        "max_file_descriptor_count": resource.getrlimit(resource.RLIMIT_NOFILE)[0],
    }
    if mode == "leader":
        group = server.group.describe()
        lines["synced_followers"] = len({*group["caught_up"]} & {*group["voters"]})
        lines["synced_non_voting_followers"] = len({*group["caught_up"]} & {*group["learners"]})
    return "".join(f"zk_{name}\t{value}\n" for name, value in lines.items())


def _envi(server: ServerView) -> str:
    return f"Environment:\nzookeeper.version={FULL_VERSION}\nhost.name={server.config.host}\n"


def _conf(server: ServerView) -> str:
    config = server.config
    lines = {
        "clientPort": config.port,
        "clientPortAddress": config.host,
        "maxClientCnxns": config.max_connections,
        "minSessionTimeout": server.session_timeouts.min_ms,
        "maxSessionTimeout": server.session_timeouts.max_ms,
        "serverId": server.group.node_id,
        "adminEndpoint": config.admin,
        "jute.maxbuffer": config.max_frame_bytes,
        "maxRequestsInFlight": config.max_requests_in_flight,
        "maxUnreadBytes": config.max_unread_bytes,
    }
    return "".join(f"{name}={value}\n" for name, value in lines.items())


# --- about its clients ----------------------------------------------------------------------------


def _describe(client: Connection) -> str:
    """Without the closing bracket."""
    waiting = len(client.in_flight)
    return f"/{client.peer}[1](queued={waiting},recved={client.received},sent={client.received - waiting}"


def _cons(server: ServerView) -> str:
    return _list(
        f" {_describe(client)}" + (f",sid=0x{client.session:x},to={client.timeout_ms})\n" if client.session else ")\n")
        for client in server.connections
    )


def _dump(server: ServerView) -> str:
    sessions, ephemerals = server.store.sessions, server.store.tree.ephemerals
    owned = (
        (f"0x{session:x}:", (path.decode() for path in sorted(islice(paths, LISTED_MOST))))
        for session, paths in ephemerals.items()
    )
    return (
        f"SessionTracker dump:\nGlobal Sessions({len(sessions)}):\n"
        + _list(f"0x{session.session_id:x}\t{session.timeout_ms}ms\n" for session in sessions.values())
        + f"ephemeral nodes dump:\nSessions with Ephemerals ({len(ephemerals)}):\n"
        + _list_groups(owned)
        + f"Connections dump:\nConnections ({len(server.connections)}):\n"
        + _list(f"\tip: /{client.peer} sessionId: 0x{client.session:x}\n" for client in server.connections)
    )


def _wchs(server: ServerView) -> str:
    """A path counts once for each kind of watch on it."""
    tables = server.watches.tables
    watchers = dict.fromkeys(watcher for table in tables for watcher in table.by_watcher)
    paths = sum(len(table.by_path) for table in tables)
    return f"{len(watchers)} connections watching {paths} paths\nTotal watches:{server.watches.count()}\n"


def _wchc(server: ServerView) -> str:
    return _list_groups(
        (f"0x{client.session:x}", (path.decode(errors="replace") for path in paths))
        for table in server.watches.tables
        for client, paths in table.by_watcher.items()
    )


def _wchp(server: ServerView) -> str:
    return _list_groups(
        (path.decode(errors="replace"), (f"0x{client.session:x}" for client in clients))
        for table in server.watches.tables
        for path, clients in table.by_path.items()
    )


_Answer = Callable[[ServerView], str]

_ALWAYS: Final[Mapping[bytes, _Answer]] = MappingProxyType(
    {
        b"ruok": lambda server: "imok",
        b"isro": lambda server: "rw" if _mode(server) else "null",
        b"envi": _envi,
        b"conf": _conf,
    }
)
_SERVING: Final[Mapping[bytes, _Answer]] = MappingProxyType(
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
WORDS: Final = _ALWAYS.keys() | _SERVING.keys()
