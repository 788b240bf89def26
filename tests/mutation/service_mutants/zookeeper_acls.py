"""Mutants of the ZooKeeper service's ACL checks, for writes, reads and watch events."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_ACLS: Final = "quorate.services.zookeeper.store.acls"
_BULK: Final = "quorate.services.zookeeper.store.bulk_children"
_CONNECTION: Final = "quorate.services.zookeeper.server.connection"
_HANDLERS: Final = "quorate.services.zookeeper.server.handlers"
_MULTI: Final = "quorate.services.zookeeper.store.multi"
_PERMISSIONS: Final = "quorate.services.zookeeper.store.permissions"
_TREE: Final = "quorate.services.zookeeper.store.tree"

MUTANTS: Final = (
    Mutant(
        "bulk_create_ignores_acl",
        "A write needs its permission: the fast path for many creates in a multi does not check the parent's ACL",
        (Change(_MULTI, "if _parent_denies(tree, run.paths[start], identities, Permission.CREATE):", "if False:"),),
        check="permissions",
    ),
    Mutant(
        "bulk_delete_ignores_acl",
        "A write needs its permission: the fast path for many deletes in a multi does not check the parent's ACL",
        (Change(_MULTI, "if _parent_denies(tree, run.paths[start], identities, Permission.DELETE):", "if False:"),),
        check="permissions",
    ),
    Mutant(
        "auth_acl_cached_for_all_clients",
        "An `auth` ACL names its creator: the expansion for one client is cached and reused for others",
        (Change(_ACLS, "if not has_auth:", "if True:"),),
        check=("permissions", "state machine agreement"),
    ),
    Mutant(
        "writes_keep_first_identities",
        "A permitted write succeeds: credentials that are added after the handshake do not reach the writes",
        (
            Change(
                _CONNECTION,
                "self.command_prefix = write_prefix(self.session, self.epoch, self.authenticator.identities)",
                "pass",
            ),
        ),
        check="permissions",
    ),
    Mutant(
        "only_first_identity_matches",
        "A permitted request succeeds: only the first of a client's identities is compared with the ACL",
        (Change(_PERMISSIONS, "for pair in self.authenticated:", "for pair in self.authenticated[:1]:"),),
        check="permissions",
    ),
    Mutant(
        "inline_read_ignores_acl",
        "A read needs READ: the fast path for getData does not check the ACL",
        (
            Change(
                _CONNECTION,
                "elif znode.acl != readable_acl and not self.has_permission(znode.acl, Permission.READ):",
                "elif False:",
            ),
        ),
        check="permissions",
    ),
    Mutant(
        "get_acl_reveals_digests",
        "Password hashes need ADMIN: getACL returns them to every reader",
        (Change(_HANDLERS, "return _mask_digests(znode.acl) + znode.stat", "return znode.acl + znode.stat"),),
        check=("permissions", "reads"),
    ),
    Mutant(
        "delete_event_uses_parent_acl",
        "An event needs READ on its znode: a deletion is reported to the readers of the parent",
        (Change(_TREE, "(DELETED, path, node.acl)", "(DELETED, path, parent.acl)"),),
        check=("permissions", "watches"),
    ),
    Mutant(
        "ephemeral_event_ignores_acl",
        "An event needs READ on its znode: the deletions at the end of a session are reported to every watcher",
        (Change(_BULK, "yield DELETED, path, node.acl", "yield DELETED, path, tree.root.acl"),),
        check=("permissions", "watches"),
    ),
)
