"""Mutants of etcd authorization, in which permissions go unchecked or outlive their source."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_AUTH_STORE: Final = "quorate.services.etcd.store.auth_store"
_STORE: Final = "quorate.services.etcd.store.store"
_READ_QUEUE: Final = "quorate.services.etcd.pipeline.read_queue"
_FRONTEND: Final = "quorate.services.etcd.frontend"


def _etcd(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(name, description, changes, "etcd", check=check)


MUTANTS: Final = (
    _etcd(
        "permission_not_checked_on_apply",
        "Permissions are checked when a command is applied: any client with an auth token may do anything",
        Change(
            _STORE,
            "permissions, raw_command = auth_store.unwrap_command(raw_command)",
            "raw_command = auth_store.unwrap_command(raw_command)[1]",
        ),
        check="permissions",
    ),
    _etcd(
        "reads_need_no_permission",
        "Reading a key requires permission: reads are not checked",
        Change(
            _READ_QUEUE,
            "self._authenticator.check_read(call, request)",
            "pass",
        ),
        check="permissions",
    ),
    _etcd(
        "permissions_outlive_their_role",
        "Permissions end with their role: cached permissions are not invalidated after a change",
        Change(
            _AUTH_STORE,
            """self._permissions_by_user.clear()
        self._permissions_by_prefix.clear()
""",
            "self._permissions_by_prefix.clear()\n",
        ),
        check="state machine agreement",
    ),
    _etcd(
        "watch_outlives_its_permission",
        "A watch ends when its permission is revoked: only new watches are checked",
        Change(_FRONTEND, "        self._watch_manager.recheck_permissions()\n", ""),
        check="permissions",
    ),
    _etcd(
        "auth_revision_not_incremented",
        "Every auth change increments the auth revision: it stays the same, so stale tokens go undetected",
        Change(
            _AUTH_STORE,
            "self._set_state(msgspec.structs.replace(self.state, revision=self.revision + 1))",
            "self._set_state(msgspec.structs.replace(self.state, revision=self.revision))",
        ),
        check="permissions",
    ),
    _etcd(
        "restore_loses_roles",
        "A snapshot contains users and roles: restoring one loses the roles",
        Change(
            _STORE,
            "self.auth_store.load(state.auth_state, state.users, state.roles)",
            "self.auth_store.load(state.auth_state, state.users, [])",
        ),
        check="state machine agreement",
    ),
)
