"""Mutants of the ZooKeeper store: the znode tree, the session table and snapshots."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_BULK: Final = "quorate.services.zookeeper.store.bulk_children"
_MULTI: Final = "quorate.services.zookeeper.store.multi"
_SNAPSHOT: Final = "quorate.services.zookeeper.store.snapshot"
_STORE: Final = "quorate.services.zookeeper.store.store"
_TREE: Final = "quorate.services.zookeeper.store.tree"

MUTANTS: Final = (
    Mutant(
        "duplicate_ephemeral_create_succeeds",
        "Creating an existing path fails: a session that creates its ephemeral znode again replaces it",
        (
            Change(
                _TREE,
                "return error_result(ErrorCode.NODE_EXISTS, zxid)\n",
                """if not flags & EPHEMERAL or _unpack_stat(siblings[name].stat)[7] != session_id:
                return error_result(ErrorCode.NODE_EXISTS, zxid)
            self.delete(path, -1, zxid, None)
            return self.create(path, data_buffer, acl, flags, session_id, zxid, time_ms, with_stat, identities)
""",
            ),
        ),
        check="ephemerals",
    ),
    Mutant(
        "session_ends_in_one_step",
        "Ending a session does not block heartbeats: all of its ephemeral znodes are deleted in a single step",
        (
            Change(
                _STORE,
                "yield from delete_ephemerals(self.tree, session_id, paths, zxid)",
                "run_to_completion(delete_ephemerals(self.tree, session_id, paths, zxid))",
            ),
            Change(
                _STORE,
                "from quorate.common.runtime.steps import Steps",
                "from quorate.common.runtime.steps import Steps, run_to_completion",
            ),
        ),
        check="event loop stall",
    ),
    Mutant(
        "multi_in_one_step",
        "A large multi does not block heartbeats: all of its operations run in a single step",
        (
            Change(
                _MULTI,
                """            if bulk_count or work >= WORK_PER_STEP:
                yield work
                work = 0
""",
                "",
            ),
        ),
        check="event loop stall",
    ),
    Mutant(
        "session_end_deletes_foreign_ephemeral",
        "An ephemeral znode ends only with its own session: a former owner of the path deletes it too",
        (
            Change(
                _STORE,
                "yield from delete_ephemerals(self.tree, session_id, paths, zxid)\n",
                """for path in sorted(self.__dict__.pop(session_id, set()) - set(paths)):
            self.tree.delete(path, -1, zxid, None)
        yield from delete_ephemerals(self.tree, session_id, paths, zxid)
""",
            ),
            Change(
                _STORE,
                'return self.tree.delete(path, reader.int32("version"), zxid, identities)\n',
                """for owner, paths in self.tree.ephemerals.items():
            if path in paths:
                self.__dict__.setdefault(owner, set()).add(path)
        return self.tree.delete(path, reader.int32("version"), zxid, identities)
""",
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "lose_session_table_in_snapshot",
        "Sessions survive restarts: snapshots omit the session table, so a restored replica diverges",
        (
            Change(
                _STORE,
                "return SnapshotWriter(self.tree, list(self.sessions.values()), self.zxid, self.time_ms)",
                "return SnapshotWriter(self.tree, [], self.zxid, self.time_ms)",
            ),
        ),
        check="ephemeral owner",
    ),
    Mutant(
        "restore_loses_ephemeral_owners",
        "Ephemeral znodes end with their session: restoring a snapshot loses their owners",
        (
            Change(
                _SNAPSHOT,
                "self._ephemerals.setdefault(owner, {})[path] = None",
                "self._ephemerals.setdefault(owner, {})",
            ),
        ),
        check="ephemeral owner",
    ),
    Mutant(
        "restore_loses_zxid",
        "Zxids only increase: restoring a snapshot does not restore the zxid",
        (
            Change(
                _STORE,
                "        self.zxid = state.zxid\n",
                "",
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "snapshot_overlay_not_recorded",
        "A snapshot captures one log index: it includes changes made while it is being written",
        (
            Change(
                _TREE,
                "if overlay is not None and path not in overlay and node.stat[:CZXID_END] <= self._overlay_zxid:",
                'if overlay is not None and path not in overlay and path == b"/":',
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "ephemeral_outlives_session",
        "Ephemeral znodes end with their session: a session's only ephemeral znode is left behind",
        (
            Change(
                _STORE,
                "yield from delete_ephemerals(self.tree, session_id, paths, zxid)\n",
                """paths = paths if len(paths) > 1 else []
        yield from delete_ephemerals(self.tree, session_id, paths, zxid)
""",
            ),
        ),
        check="ephemeral owner",
    ),
    Mutant(
        "ephemeral_end_fires_no_events",
        "A watch fires before its client can see the change: deleting a session's ephemerals fires no events",
        (
            Change(
                _STORE,
                "ephemeral_events(self.tree, sorted(paths))",
                "ephemeral_events(self.tree, [])",
            ),
        ),
        check="watches",
    ),
    Mutant(
        "late_child_lost_with_its_container",
        "Only empty containers are deleted: a child created after the leader's check is deleted too",
        (
            Change(_TREE, "if self.emptied_at(path) is None:", "if path not in self.containers:"),
            Change(_TREE, "if num_children:", "if num_children and path not in self.containers:"),
        ),
        check="ephemeral owner",
    ),
    Mutant(
        "restore_loses_containers",
        "Empty containers are deleted: restoring a snapshot turns them into ordinary znodes",
        (Change(_SNAPSHOT, "containers=self._containers,", "containers={},"),),
        check="state machine agreement",
    ),
    Mutant(
        "create_after_session_end",
        "Ephemeral znodes end with their session: a create in flight succeeds after the session has ended",
        (
            Change(
                _STORE,
                """session = sessions.get(session_id)
            if session is None:
""",
                """session = sessions.get(session_id)
            if _is_gone(session, op):
""",
            ),
            Change(
                _STORE,
                "elif session.epoch != epoch:",
                "elif session is not None and session.epoch != epoch:",
            ),
            Change(
                _STORE,
                "Handler = Callable[[bytes, int, Identities, int, int], Result]\n",
                """
def _is_gone(session: Session | None, op: int) -> bool:
    return session is None and op not in (Op.CREATE, Op.CREATE2)


Handler = Callable[[bytes, int, Identities, int, int], Result]
""",
            ),
        ),
        check="tests/components/services/zookeeper/store/test_sessions.py"
        "::test_ephemeral_create_after_session_end_is_rejected",
    ),
    Mutant(
        "former_owner_still_writes",
        "FIFO client order: a write sent through the session's previous node is applied after newer requests",
        (Change(_STORE, "elif session.epoch != epoch:", "elif False:"),),
        check="tests/components/services/zookeeper/store/test_sessions.py::test_attach_moves_session_and_fences_former_owner",
    ),
    Mutant(
        "version_check_skipped",
        "Compare-and-set: a write with an outdated expected version succeeds, which loses an update",
        (
            Change(
                _TREE,
                "if expected_version != version and expected_version != -1:",
                "if expected_version > version:",
            ),
        ),
        check="writes",
    ),
    Mutant(
        "multi_not_atomic",
        "A multi is atomic: the operations before a failed one are not rolled back",
        (Change(_MULTI, "for znode_count in tree.roll_back():", "for znode_count in [1]:"),),
        check="writes",
    ),
    Mutant(
        "multi_check_ignored",
        "A multi is atomic: a failed version check does not abort it",
        (
            Change(
                _MULTI,
                "return tree.check(path, run.flags_or_version, zxid, identities)",
                'return (0, zxid, b"", ())',
            ),
        ),
        check="writes",
    ),
    Mutant(
        "sequential_counter_reused",
        "Sequence numbers only increase: numbers are reused after children are deleted",
        (Change(_TREE, "creates = ((cversion + num_children) & 0xFFFFFFFF) >> 1", "creates = num_children"),),
        check="sequences",
    ),
    Mutant(
        "delete_fires_no_child_watch",
        "A watch fires before its client can see the change: a deletion does not fire the parent's child watches",
        (
            Change(
                _TREE,
                'return (_OK, zxid, b"", ((DELETED, path, node.acl), (CHILDREN_CHANGED, parent_path, parent.acl)))',
                'return (_OK, zxid, b"", ((DELETED, path, node.acl),))',
            ),
        ),
        check="watches",
    ),
    Mutant(
        "deleted_ttl_node_stays_listed",
        "Only TTL nodes expire: a persistent znode inherits the TTL of a deleted one at the same path",
        (
            Change(
                _TREE,
                """        if self.ttls:
            self.ttls.pop(path, None)
        if owner:
""",
                "        if owner:\n",
            ),
        ),
        check=("TTL nodes", "state machine agreement"),
    ),
    Mutant(
        "rollback_loses_ttl",
        "An expired TTL node is deleted: rolling back its deletion in a multi makes it persistent",
        (Change(_TREE, "self.ttls[path] = ttl_ms\n            yield", "pass\n            yield"),),
        check=("TTL nodes", "state machine agreement"),
    ),
    Mutant(
        "session_end_keeps_quota_usage",
        "A quota's usage is exact: the ephemeral znodes of an ended session still count",
        (Change(_BULK, "yield from tree.quotas.remove_usage(paths)", "pass"),),
        check=("quotas", "state machine agreement"),
    ),
    Mutant(
        "bulk_path_ignores_quota",
        "A quota's usage is exact: the fast path for many siblings in a multi does not update it",
        (Change(_MULTI, " and not tree.quotas.may_cover_siblings(run.paths[start]):", ":"),),
        check=("quotas", "state machine agreement"),
    ),
)
