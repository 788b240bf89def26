"""Keeps `/zookeeper/config` equal to the cluster's membership, by writing it through the ZooKeeper group's log.

The membership belongs to another consensus group, so the store cannot read it in `apply`. Instead, the leader proposes
the text whenever it differs, and so does a node that has carried out a `reconfig`.

The znode never goes back to an older membership. A node first notes the znode's mzxid, then reads the membership
linearizably, and proposes a write that is conditional on that mzxid. No versions are compared, so text that came from
another cluster is replaced too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from quorate.common.security.ip_addresses import is_loopback
from quorate.services.api import Group
from quorate.services.cluster_admin import ClusterAdmin, Membership
from quorate.services.zookeeper.reconfig.servers import Server, format_config, parse_config
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.config_znode import CONFIG_PATH, modified_zxid
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import StoreBusy
from quorate.services.zookeeper.store.znode import Znode

CHECK_INTERVAL_MS: Final = 100
RETRY_INTERVAL_MS: Final = 500
"""How long to wait for a proposal to be applied. It is safe to repeat one, because it is conditional."""
POLL_INTERVAL_S: Final = 0.02


class ConfigPublisher:
    """Proposes the data of `/zookeeper/config` when it differs from the membership."""

    def __init__(
        self,
        store: ZooKeeperStore,
        group: Group,
        cluster: ClusterAdmin,
        submit: Callable[[bytes], None],
        *,
        advertises_peer_host: bool,
        is_reconfig_enabled: bool,
    ) -> None:
        self._store = store
        self._group = group
        self._cluster = cluster
        self._submit = submit
        self._advertises_peer_host = advertises_peer_host
        self._is_reconfig_enabled = is_reconfig_enabled
        self._next_check_ms = 0
        self._checked: tuple[Membership, bytes] | None = None
        """The last membership and znode data that were found to match."""
        self._task: asyncio.Task[Znode | None] | None = None

    def tick(self, now_ms: int) -> None:
        """Start a publication if this node is the leader and the znode is out of date."""
        if now_ms < self._next_check_ms or self._is_publishing():
            return
        self._next_check_ms = now_ms + CHECK_INTERVAL_MS
        leadership = self._group.leadership
        if leadership.leader != self._group.node_id:
            return
        membership, znode = self._cluster.membership(), self._store.tree.get(CONFIG_PATH)
        assert znode is not None
        if self._checked == (membership, znode.data_buffer) or not _is_publishable(membership, znode):
            return
        if self._format(membership, znode, {}) == znode.data_buffer[4:]:
            self._checked = (membership, znode.data_buffer)
        else:
            self._task = asyncio.get_running_loop().create_task(self.publish({}))

    def _is_publishing(self) -> bool:
        if self._task is not None and self._task.done():
            task, self._task = self._task, None
            task.result()  # Raise the task's exception, if any.
        return self._task is not None

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def publish(self, declared: Mapping[int, Server]) -> Znode | None:
        """Try once to bring the znode up to date, and return a copy of it if that is confirmed.

        Args:
            declared: The servers that a `reconfig` request described.
        """
        before = await self._read_znode()
        if not await self._cluster.sync_members():
            return None
        membership = self._cluster.membership()
        if not _is_publishable(membership, before):
            return None
        data = self._format(membership, before, declared)
        if data != before.data_buffer[4:]:
            self._submit(commands.publish_config(modified_zxid(before), data))
        deadline_ms = self._group.now_ms() + RETRY_INTERVAL_MS
        while (znode := await self._read_znode()).data_buffer[4:] != data:
            if modified_zxid(znode) != modified_zxid(before) or self._group.now_ms() >= deadline_ms:
                return None
            await asyncio.sleep(POLL_INTERVAL_S)
        return znode

    async def _read_znode(self) -> Znode:
        """Return a copy of the znode as clients see it."""
        while True:
            try:
                znode = self._store.tree.read(CONFIG_PATH)
            except StoreBusy:
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                assert znode is not None
                return Znode(znode.data_buffer, znode.stat, znode.children, znode.acl)

    def _format(self, membership: Membership, znode: Znode, declared: Mapping[int, Server]) -> bytes:
        servers = {**parse_config(znode.data_buffer[4:]), **declared}
        return format_config(membership, servers, self._lists_client_addresses(membership))

    def _lists_client_addresses(self, membership: Membership) -> bool:
        """Return whether to list client addresses. Listing only some would send every client to those servers.

        Curator replaces its connection string with these addresses. That bypasses any NAT or proxy, and Curator 5.4
        also loses its chroot, so they are listed only if the operator has chosen dynamic reconfiguration.
        """
        # A node that listens on all interfaces advertises its peer host. If that is a loopback address, as in a single
        # container, remote clients cannot use it.
        return self._is_reconfig_enabled and not (
            self._advertises_peer_host and any(_is_loopback(member.client_address) for member in membership.members)
        )


def _is_loopback(address: str) -> bool:
    return is_loopback(address.rpartition(":")[0].strip("[]"))


def _is_publishable(membership: Membership, znode: Znode) -> bool:
    """Return whether the membership is in effect. An empty znode is filled anyway, as a change can stall."""
    return membership.version > 0 and (not membership.is_changing or len(znode.data_buffer) == 4)
