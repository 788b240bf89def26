"""Bugs in users and roles: rights that are not asked for, or outlive what they come from."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_ACCOUNTS: Final = "quorate.services.etcd.store.auth_store"
_STORE: Final = "quorate.services.etcd.store.store"
_READS: Final = "quorate.services.etcd.pipeline.read_queue"
_WATCHES: Final = "quorate.services.etcd.watch.manager"


def _etcd(name: str, breaks: str, *changes: Change) -> Mutant:
    return Mutant(name, breaks, changes, "etcd")


MUTANTS: Final = (
    _etcd(
        "right_checked_only_at_the_door",
        "a right is asked for when a command is applied: who has a token may do everything",
        Change(
            _STORE,
            "                rights, entry = accounts.open(entry)\n",
            "                entry = accounts.open(entry)[1]\n",
        ),
    ),
    _etcd(
        "reads_need_no_right",
        "who may not read a key is not told of it: nobody is asked for the right to read",
        Change(
            _READS,
            "                self._callers.check_read(call, request)\n",
            "                pass\n",
        ),
    ),
    _etcd(
        "rights_outlive_their_role",
        "a right ends with its role: what a user may do is remembered over changes",
        Change(
            _ACCOUNTS, "        self._rights.clear()\n        self._heads.clear()\n", "        self._heads.clear()\n"
        ),
    ),
    _etcd(
        "watch_outlives_its_right",
        "a watch ends with the right to what it sees: only new ones are asked for it",
        Change(_WATCHES, "        if self._judged != self._accounts.changes:\n            self._judge()\n", ""),
    ),
    _etcd(
        "auth_revision_does_not_move",
        "each change of users has a revision of its own, by which old tokens are known: it stays the same",
        Change(_ACCOUNTS, "revision=self.revision + 1", "revision=self.revision"),
    ),
    _etcd(
        "snapshot_forgets_roles",
        "a snapshot has users with their roles: whoever comes back with one knows no roles",
        Change(_STORE, "loaded.switch, loaded.users, loaded.roles", "loaded.switch, loaded.users, []"),
    ),
)
