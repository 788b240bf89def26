"""The etcd client's connection to one cluster member, and the probe by which `Failover` judges that member.

The probe is a gRPC health check that requires a leader. It needs no login and no consensus, and etcd answers it too.
HTTP/2 pings would say nothing about the leader, and etcd disconnects a client that sends one every second.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from quorate.client.etcd.errors import is_learner_rejection, is_no_leader
from quorate.client.etcd.watch import REQUIRE_LEADER
from quorate.common.addresses import split_host_port
from quorate.net.failover import OUTCOME_WAIT_S, STAGGER_S, Health, Node
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.resolver import AddressRotation
from quorate.net.upload_progress import LARGE_UPLOAD_BYTES
from quorate.net.wire.etcd.etcd_pb2 import HealthCheckResponse

if TYPE_CHECKING:
    import ssl

PROBE_PATH: Final = "/grpc.health.v1.Health/Check"
_NOT_SERVING: Final = HealthCheckResponse(status=HealthCheckResponse.NOT_SERVING).SerializeToString()


class Member(Node):
    """One address of the cluster. Its first probe opens the channel that calls then use."""

    def __init__(self, endpoint: str, tls: ssl.SSLContext | None) -> None:
        host, port = self._address = split_host_port(endpoint)
        super().__init__(f"{host}:{port}")
        self._tls = tls
        self._addresses = AddressRotation()
        self.channel = Channel(*self._address, tls)
        """Each connection has a new channel, because an auth token does not survive a restart of the member."""
        self._previous_channel = self.channel
        """After GOAWAY, a channel still finishes its calls."""
        self.request_bytes = 0
        """The total size of the requests in flight."""
        self.is_learner = False
        """Like a member without a leader, an etcd learner serves only serializable reads, so it ranks the same."""

    @property
    def leaderless_problem(self) -> str:
        return "a learner" if self.is_learner else "no leader"

    @property
    def has_untried_address(self) -> bool:
        return self._addresses.has_untried

    @property
    def last_received_s(self) -> float:
        return self.channel.last_activity_s

    def on_unused(self) -> None:
        self._previous_channel.abort()
        self.channel.abort()

    async def probe(self) -> bool:
        if not self.channel.is_connected:
            if self.channel.is_open:
                self._previous_channel.abort()
                self._previous_channel = self.channel
            if self.health is Health.FAILED:
                self._addresses.advance()  # A hung node still accepts connections.
            self.channel = Channel(*self._address, self._tls, self._addresses.current_order())
            return await self._check(self.channel)
        checks = [
            asyncio.create_task(self._check(self.channel)),
            asyncio.create_task(self._check_on_second_connection()),
        ]
        try:
            await asyncio.wait(checks, return_when=asyncio.FIRST_COMPLETED)
            return next(check for check in checks if check.done()).result()
        finally:
            for check in checks:
                check.cancel()
                check.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def probe_new_connection(self) -> bool:
        self._addresses.advance()
        spare, is_better = Channel(*self._address, self._tls, self._addresses.current_order()), False
        try:
            with suppress(ConnectionError):  # The member may just be at its connection limit.
                is_better = await self._check(spare)
            if await self.probe():  # An election may just have ended.
                return True
            if is_better:
                self.channel, spare = spare, self.channel
            return is_better
        finally:
            spare.abort()

    async def _check_on_second_connection(self) -> bool:
        """Find out whether only the channel is silent: it is busy with an upload, or a firewall has dropped it."""
        while True:
            is_uploading = self.request_bytes >= LARGE_UPLOAD_BYTES
            activity_s = self.last_received_s
            await asyncio.sleep(STAGGER_S if is_uploading else OUTCOME_WAIT_S / 2)
            if self.last_received_s > activity_s:
                continue
            second = Channel(*self._address, self._tls, self.channel.order)
            try:
                has_leader = await self._check(second)
            except ConnectionError:
                continue  # The member may just be at its connection limit.
            finally:
                second.abort()
            if is_uploading:
                return has_leader
            await asyncio.sleep(OUTCOME_WAIT_S / 2)
            if self.last_received_s <= activity_s:
                self.channel.abort()
                raise ConnectionError("no response on this connection")

    async def _check(self, channel: Channel) -> bool:
        """Return whether the member is a voter that has a leader. Raises `ConnectionError` if it cannot serve."""
        try:
            await channel.connect()
            if await channel.unary(PROBE_PATH, b"", None, REQUIRE_LEADER) == _NOT_SERVING:
                raise ConnectionError("not serving")
        except GrpcError as error:
            self.is_learner = is_learner_rejection(error)
            if self.is_learner or is_no_leader(error):
                return False
            # A proxy may reject the health check and still serve other requests.
            if not channel.is_connected or error.code is Code.UNAVAILABLE:
                raise ConnectionError(error.message) from error
        return True
