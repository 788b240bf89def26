"""The store and the router of a fake sharded service, which record the calls of the node."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator

from quorate.net.wire.admin import SchemaStatus
from quorate.services.api import FrontendConfig, Group
from quorate.services.frontends import NoFrontend
from quorate.services.sharded import RouterHost
from tests.support.node.multi_group_cluster import Journal


class ShardJournal(Journal):
    def __init__(self, shard: int) -> None:
        super().__init__()
        self.shard = shard


class Records:
    """A state in which a lost, repeated or reordered record is visible."""

    def __init__(self) -> None:
        self.items: list[bytes] = []

    def replay(self, record: bytes) -> None:
        self.items.append(record)

    def snapshot(self) -> Iterator[bytes]:
        return iter([*self.items])


class RecordingRouter(NoFrontend):
    def __init__(self, host: RouterHost, config: FrontendConfig) -> None:
        self.host = host
        self.local_state = Records()
        self.calls: list[str] = []
        self.messages: list[tuple[int, bytes]] = []

    def create_frontend(self, shard: int, store: ShardJournal, group: Group) -> NoFrontend:
        assert store.shard == shard
        return NoFrontend()

    async def start(self) -> None:
        self.calls.append("start")

    async def open(self) -> None:
        self.calls.append("open")

    async def stop(self) -> None:
        self.calls.append("stop")

    def on_message(self, sender: int, message: bytes) -> None:
        self.messages.append((sender, message))

    def on_topology_change(self) -> None: ...

    async def finish_side_effects(self) -> None:
        pass

    async def reconcile_shards(self, shard_map: object, recovered: object, version: int) -> None:
        raise NotImplementedError

    async def export_local_state(
        self, excluded: object, skipped: object, optional_shards: object = ()
    ) -> AsyncGenerator[bytes]:
        for record in self.local_state.snapshot():
            yield record

    def leadership_problem(self) -> str | None:
        return None

    def can_lead(self) -> bool:
        return True

    def describe_eventual(self) -> None: ...

    def describe_schemas(self) -> SchemaStatus:
        return SchemaStatus()

    def stats(self) -> dict[str, int]:
        return {"requests": 7}

    def local_usage(self, shard: int) -> tuple[int, int]:
        return 0, 0
