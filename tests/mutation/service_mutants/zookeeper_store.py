"""Bugs in the ZooKeeper store: its tree, its table of sessions, its snapshots."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_MULTI: Final = "quorate.services.zookeeper.store.multi"
_SNAPSHOT: Final = "quorate.services.zookeeper.store.snapshot"
_STORE: Final = "quorate.services.zookeeper.store.store"
_TREE: Final = "quorate.services.zookeeper.store.tree"

MUTANTS: Final = (
    Mutant(
        "session_creates_its_ephemeral_again",
        "a path has one znode: a session that asks for its ephemeral once more gets another in its place",
        (
            Change(
                _TREE,
                "        if name in siblings:\n            return refusal(ErrorCode.NODE_EXISTS, zxid)\n",
                "        if name in siblings:\n"
                "            if not flags & EPHEMERAL or _unpack_stat(siblings[name].stat)[7] != session_id:\n"
                "                return refusal(ErrorCode.NODE_EXISTS, zxid)\n"
                "            self.delete(path, -1, zxid)\n"
                "            return self.create(path, data_buffer, acl, flags, session_id, zxid, time_ms, with_stat)\n",
            ),
        ),
    ),
    Mutant(
        "session_ends_in_one_call",
        "the end of a session with many ephemerals leaves time for heartbeats: all go in one call of the store",
        (
            Change(
                _STORE,
                "yield from end_ephemerals(self.tree, session_id, paths, zxid)",
                "finish(end_ephemerals(self.tree, session_id, paths, zxid))",
            ),
            Change(_STORE, "import Steps\n", "import Steps, finish\n"),
        ),
    ),
    Mutant(
        "multi_in_one_call",
        "a multi of any size leaves time for heartbeats: all of it is done in one call of the store",
        (
            Change(
                _MULTI,
                "            if together or work >= STEP:\n                yield work\n                work = 0\n",
                "",
            ),
        ),
    ),
    Mutant(
        "end_of_session_takes_what_others_made",
        "ephemerals vanish with their own session: the end of another one, which had that path before, takes them too",
        (
            Change(
                _STORE,
                "        yield from end_ephemerals(",
                "        for path in sorted(self.__dict__.pop(session_id, set()) - set(paths)):\n"
                "            self.tree.delete(path, -1, zxid)\n"
                "        yield from end_ephemerals(",
            ),
            Change(
                _STORE,
                '        return self.tree.delete(path, reader.int32("version"), zxid)\n',
                "        for owner, paths in self.tree.ephemerals.items():\n"
                "            if path in paths:\n"
                "                self.__dict__.setdefault(owner, set()).add(path)\n"
                '        return self.tree.delete(path, reader.int32("version"), zxid)\n',
            ),
        ),
    ),
    Mutant(
        "lose_session_table_in_snapshot",
        "sessions survive restarts: who restores a snapshot knows none, and is another state machine from then on",
        (Change(_STORE, "SnapshotWriter(self.tree, list(self.sessions.values()),", "SnapshotWriter(self.tree, [],"),),
    ),
    Mutant(
        "snapshot_forgets_ephemerals",
        "ephemerals vanish with their session: who restored a snapshot does not know whose they are",
        (
            Change(
                _SNAPSHOT,
                """        self._ephemerals.setdefault(owner, {})[path] = None
""",
                """        self._ephemerals.setdefault(owner, {})
""",
            ),
        ),
    ),
    Mutant(
        "snapshot_forgets_zxid",
        "zxids only grow: who restores a snapshot counts on from where it stood before",
        (
            Change(
                _STORE,
                """        self.zxid = loaded.zxid
""",
                "",
            ),
        ),
    ),
    Mutant(
        "snapshot_overlay_not_recorded",
        "a snapshot is of one position: what changes while it is written gets into it, and is applied again behind it",
        (
            Change(
                _TREE,
                "if overlay is not None and path not in overlay and node.stat[:8] <= self._overlay_zxid:",
                'if overlay is not None and path not in overlay and path == b"/":',
            ),
        ),
    ),
    Mutant(
        "ephemeral_outlives_session",
        "ephemerals vanish exactly with their session: one of them stays",
        (
            Change(
                _STORE,
                "        yield from end_ephemerals(",
                "        paths = paths if len(paths) > 1 else []\n        yield from end_ephemerals(",
            ),
        ),
    ),
    Mutant(
        "ephemeral_end_fires_no_events",
        "a watch fires before its client can see the change: of ephemerals that go with their session nobody is told",
        (
            Change(
                _STORE,
                "(*events_of(DELETED, sorted(paths)),",
                "(*events_of(DELETED, []),",
            ),
        ),
    ),
    Mutant(
        "late_child_lost_with_its_container",
        "a container goes when it is empty: a child that came after the leader had looked goes with it",
        (
            Change(_TREE, "if self.emptied_at(path) is None:", "if path not in self.containers:"),
            Change(_TREE, "        if count:\n", "        if count and path not in self.containers:\n"),
        ),
    ),
    Mutant(
        "snapshot_forgets_containers",
        "a container goes when it is empty: who restored a snapshot takes it for a plain znode, and keeps it",
        (Change(_SNAPSHOT, "containers=self._containers,", "containers={},"),),
    ),
    Mutant(
        "create_after_session_end",
        "ephemerals vanish exactly with their session: a create that was on its way makes one for none",
        (
            Change(
                _STORE,
                "            if session is None:\n                results",
                "            if _is_gone(session, op):\n                results",
            ),
            Change(
                _STORE,
                "elif session.generation != generation:",
                "elif session is not None and session.generation != generation:",
            ),
            Change(
                _STORE,
                """Handler = Callable[[bytes, int, int], Result]""",
                """def _is_gone(session: Session | None, op: int) -> bool:
    return session is None and op not in (Op.CREATE, Op.CREATE2)


Handler = Callable[[bytes, int, int], Result]""",
            ),
        ),
    ),
    Mutant(
        "former_owner_still_writes",
        "FIFO client order: what a session sent through its former node takes effect behind what it did since",
        (Change(_STORE, "elif session.generation != generation:", "elif False:"),),
    ),
    Mutant(
        "version_check_skipped",
        "compare and set: a set whose expected version is older than the znode's succeeds, and an update is lost",
        (
            Change(
                _TREE,
                "if expected_version != version and expected_version != -1:",
                "if expected_version > version:",
            ),
        ),
    ),
    Mutant(
        "multi_not_atomic",
        "a multi does all or nothing: what came before the operation that failed stays done",
        (Change(_MULTI, "tree.take_back()", "[1]"),),
    ),
    Mutant(
        "multi_check_ignored",
        "a multi does all or nothing: a check of a version that is another one stops nothing",
        (
            Change(
                _MULTI,
                "return tree.check(path, run.number, zxid)",
                'return (0, zxid, b"", ())',
            ),
        ),
    ),
    Mutant(
        "sequential_counter_reused",
        "sequential names only grow: a number that is free again is given again, to whoever queues",
        (Change(_TREE, "creates = ((cversion + count) & 0xFFFFFFFF) >> 1", "creates = count"),),
    ),
    Mutant(
        "delete_fires_no_child_watch",
        "a watch fires before its client can see the change: who watches children is not told of one that went",
        (
            Change(
                _TREE,
                'return (_OK, zxid, b"", ((DELETED, path), (CHILDREN_CHANGED, parent_path)))',
                'return (_OK, zxid, b"", ((DELETED, path),))',
            ),
        ),
    ),
)
