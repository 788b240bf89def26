"""Mutants that grant a request although its caller may access only a part of its range or subtree."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_AUTHENTICATOR: Final = "quorate.services.etcd.auth.authenticator"
_CONSUL_KV: Final = "quorate.services.consul.api.kv"
_CONSUL_LISTING: Final = "quorate.services.consul.api.discovery.listing"
_CONSUL_RULES: Final = "quorate.services.consul.acl.permissions"
_CONSUL_TXN: Final = "quorate.services.consul.api.txn"
_ETCD_PERMISSIONS: Final = "quorate.services.etcd.store.permissions"
_ETCD_WATCHES: Final = "quorate.services.etcd.watch.manager"
_HANDLERS: Final = "quorate.services.zookeeper.server.handlers"
_MULTI: Final = "quorate.services.zookeeper.store.multi"
_RANGE_STREAMS: Final = "quorate.services.etcd.pipeline.range_streams"
_TIME_TO_LIVE: Final = "quorate.services.etcd.lease.time_to_live"

_CONSUL_TESTS: Final = "tests/components/services/consul/test_partial_permissions.py"
_ETCD_TESTS: Final = "tests/components/services/etcd/auth/test_partial_permissions.py"
_ZOOKEEPER_TESTS: Final = "tests/components/services/zookeeper/server/test_partial_permissions.py"

MUTANTS: Final = (
    Mutant(
        "range_checks_first_key",
        "A request needs its whole range: Range checks only its first key",
        (Change(_AUTHENTICATOR, "check_read(request.key, request.range_end)", "check_read(request.key)"),),
        check=f"{_ETCD_TESTS}::test_request_needs_its_whole_range",
    ),
    Mutant(
        "compare_checks_first_key",
        "A request needs its whole range: a comparison checks only its first key",
        (Change(_ETCD_PERMISSIONS, "compare.key, compare.range_end", "compare.key"),),
        check=f"{_ETCD_TESTS}::test_request_needs_its_whole_range",
    ),
    Mutant(
        "txn_range_checks_first_key",
        "A request needs its whole range: a read in a transaction checks only its first key",
        (Change(_ETCD_PERMISSIONS, ", operation.request_range.range_end", ""),),
        check=f"{_ETCD_TESTS}::test_request_needs_its_whole_range",
    ),
    Mutant(
        "delete_checks_first_key",
        "A request needs its whole range: DeleteRange checks only its first key",
        (Change(_ETCD_PERMISSIONS, "check_write(request.key, request.range_end)", "check_write(request.key)"),),
        check=f"{_ETCD_TESTS}::test_request_needs_its_whole_range",
    ),
    Mutant(
        "delete_returns_unreadable_values",
        "A request needs its whole range: `prev_kv` needs read access only to the first key",
        (Change(_ETCD_PERMISSIONS, "check_read(request.key, request.range_end)", "check_read(request.key)"),),
        check=f"{_ETCD_TESTS}::test_request_needs_its_whole_range",
    ),
    Mutant(
        "range_stream_checks_first_key",
        "A stream needs its whole range: it continues while its first key is readable",
        (
            Change(
                _RANGE_STREAMS,
                "check_read(self._request.key, self._request.range_end)",
                "check_read(self._request.key)",
            ),
        ),
        check=f"{_ETCD_TESTS}::test_range_stream_ends_when_a_part_of_its_range_is_revoked",
    ),
    Mutant(
        "watch_checks_first_key",
        "A watch needs its whole range: only its first key is checked",
        (Change(_ETCD_WATCHES, "check_read(key, end)", "check_read(key)"),),
        check=f"{_ETCD_TESTS}::test_watch_needs_its_whole_range_for_as_long_as_it_runs",
    ),
    Mutant(
        "watch_survives_partial_revocation",
        "A watch needs its whole range: it continues while its first key is readable",
        (
            Change(
                _ETCD_PERMISSIONS, "return self._readable.covers(key, range_end)", "return self._readable.contains(key)"
            ),
        ),
        check=f"{_ETCD_TESTS}::test_watch_needs_its_whole_range_for_as_long_as_it_runs",
    ),
    Mutant(
        "lease_lists_unreadable_keys",
        "A read needs its permission: one readable key reveals all keys of its lease",
        (Change(_TIME_TO_LIVE, "not all(map(permissions", "not any(map(permissions"),),
        check=f"{_ETCD_TESTS}::test_lease_request_needs_all_attached_keys",
    ),
    Mutant(
        "consul_recursive_delete_checks_root",
        "A deletion needs its whole tree: only the prefix itself is checked",
        (Change(_CONSUL_KV, "require_prefix(", "require("),),
        check=f"{_CONSUL_TESTS}::test_recursive_deletion_needs_the_whole_tree",
    ),
    Mutant(
        "consul_delete_tree_checks_root",
        "A deletion needs its whole tree: a transaction checks only the prefix itself",
        (Change(_CONSUL_TXN, "require_prefix if", "require if"),),
        check=f"{_CONSUL_TESTS}::test_recursive_deletion_needs_the_whole_tree",
    ),
    Mutant(
        "consul_tree_ignores_exact_rules",
        "A deletion needs its whole tree: rules for single keys below the prefix are ignored",
        (Change(_CONSUL_RULES, "chain(self._exact.items(), self._prefixes.items())", "self._prefixes.items()"),),
        check=f"{_CONSUL_TESTS}::test_every_pair_of_rules_matches_the_model",
    ),
    Mutant(
        "consul_listing_trusts_its_prefix",
        "A read needs its permission: a readable prefix reveals the denied keys below it",
        (
            Change(
                _CONSUL_KV,
                'not acl.can_read("key", first.decode())',
                'not any(acl.can_read("key", name) for name in (request.tail, first.decode()))',
            ),
        ),
        check=f"{_CONSUL_TESTS}::test_listing_has_only_the_readable_keys",
    ),
    Mutant(
        "consul_get_tree_is_not_filtered",
        "A read needs its permission: a transaction returns every key of a tree",
        (Change(_CONSUL_TXN, 'acl.can_read("key", entry[0])', "True"),),
        check=f"{_CONSUL_TESTS}::test_listing_has_only_the_readable_keys",
    ),
    Mutant(
        "consul_service_reveals_denied_node",
        "A read needs its permission: a service's instances are listed on all nodes",
        (Change(_CONSUL_LISTING, 'self.acl.can_read("node", service.node)', "True"),),
        check=f"{_CONSUL_TESTS}::test_catalog_row_needs_both_its_node_and_its_service",
    ),
    Mutant(
        "bulk_delete_checks_first_parent",
        "A write needs its permission: all deletions of a multi are checked against the first one's parent",
        (
            Change(
                _MULTI, "run.paths[start], identities, Permission.DELETE", "run.paths[0], identities, Permission.DELETE"
            ),
        ),
        check=f"{_ZOOKEEPER_TESTS}::test_write_needs_its_permission_on_each_znode_and_a_denied_multi_has_no_effect",
    ),
    Mutant(
        "multi_read_trusts_first_znode",
        "A read needs READ: once a multi has read one protected znode, it may read all",
        (
            Change(
                _HANDLERS,
                "is_readable[znode.acl] = connection",
                "is_readable[znode.acl] = sum(is_readable.values()) > 1 or connection",
            ),
        ),
        check=f"{_ZOOKEEPER_TESTS}::test_reads_and_watches_omit_only_the_unreadable_znode",
    ),
)
