"""The list of services that a cluster can provide. The node, the CLI and the documentation derive from it.

To add a service, write its package and add one entry here (docs/internals/add-a-service.md).
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import TYPE_CHECKING, Final

from quorate.services.config import ServiceConfig, ServiceContext
from quorate.services.consul.agent.monitoring import CONSUL_MONITORING
from quorate.services.consul.config import ConsulConfig
from quorate.services.etcd.common.config import ETCD_REQUEST_BYTES, EtcdConfig
from quorate.services.etcd.common.monitoring import ETCD_MONITORING
from quorate.services.monitoring import ServiceMonitoring
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.monitoring import OBJECTS_MONITORING
from quorate.services.settings import DEFAULT_REQUEST_BYTES
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.monitoring import ZOOKEEPER_MONITORING

if TYPE_CHECKING:
    from quorate.services.api import RestorableStore, Service
    from quorate.services.common.shard_map import ShardId, ShardMap
    from quorate.services.sharded import LocalState


@dataclass(frozen=True, slots=True)
class ListenerSpec:
    """An address on which a service listens for clients."""

    name: str
    """The listener's key in `[listen]`, and its name in `insecure`."""
    title: str
    """The name in sentences, as in "DNS clients"."""
    port: int
    """The default port."""
    uses_udp: bool = False
    """Whether the listener binds its port for UDP as well as TCP."""


@dataclass(frozen=True, slots=True)
class ServiceSpec:
    """Everything that the node and the tools know about a service without importing its code."""

    name: str
    """Names the service's listener, its configuration section and its `[tls.NAME]` section."""
    title: str
    """The name in sentences, as in "ZooKeeper clients"."""
    group_id: int
    """The ID of the service's group in a cluster that is bootstrapped with it.

    It is stored in the WAL, snapshots and messages, so it must never change. ID 0 is the cluster group.
    """
    port: int
    """The default client port."""
    module: str
    """The module that defines `create_service(config, context)` and `create_store()`.

    It is imported on first use, because imports are slow. For example, etcd needs a protobuf library.
    """
    config_type: type[ServiceConfig] = ServiceConfig
    protocol: str = "raft"
    """The default consensus protocol."""
    alpn: tuple[str, ...] = ()
    """The application protocols that the listener offers in a TLS handshake."""
    advertises_urls: bool = False
    """Whether clients learn the URLs of the members, so that the value in `[advertise]` may have a scheme."""
    is_default: bool = False
    """Whether a cluster is bootstrapped with this service if `services` is not set."""
    first_format: int = 0
    """The cluster format from which the service can be enabled. Releases with older formats do not know it."""
    is_sharded: bool = False
    """Whether `create_service` returns a `ShardedService`, and `create_store` takes a shard ID."""
    launcher: str = ""
    """The command that starts the service, if it needs arguments that `quorate up` does not take."""
    restore_effect: str = ""
    """Tells the operator what the clients observe after a restore that advances the revision."""
    extra_listeners: tuple[ListenerSpec, ...] = ()
    """Further listeners, which never use TLS. The frontend finds them in `FrontendConfig.extra_addresses`."""
    default_request_bytes: int = DEFAULT_REQUEST_BYTES
    """The size of the largest request that the frontend accepts if `limits.max_request_bytes` is unset."""
    free_space_advice: str = "delete data"
    """Tells the operator how to get below the storage quota."""
    monitoring: ServiceMonitoring = field(default_factory=ServiceMonitoring)
    """The conditions and metrics that are specific to the service."""

    @property
    def quota_advice(self) -> str:
        """The remedies for a storage quota that is reached."""
        return f"{self.free_space_advice}, or raise limits.quota_bytes on every node and restart them in turn"

    @property
    def listeners(self) -> tuple[ListenerSpec, ...]:
        """The listener that has the service's name, followed by the extra listeners."""
        return (ListenerSpec(self.name, self.title, self.port), *self.extra_listeners)

    def create_service(self, config: ServiceConfig, context: ServiceContext) -> Service:
        """Return the service for one node. Raises OSError, naming the setting, if a file is unusable."""
        service: Service = importlib.import_module(self.module).create_service(config, context)
        return service

    def create_store(self, shard: int = 0) -> RestorableStore:
        """Return an empty store, for use outside a node. `shard` matters only for a sharded service."""
        module = importlib.import_module(self.module)
        store: RestorableStore = module.create_store(shard) if self.is_sharded else module.create_store()
        return store

    def create_local_state(self) -> LocalState:
        """Return the empty local state of a sharded service's router, for use outside a node."""
        state: LocalState = importlib.import_module(self.module).create_local_state()
        return state

    def split_local_record(self, record: bytes, shard_map: ShardMap) -> Iterator[tuple[ShardId, bytes, int]]:
        """Divide a backup's local record among the shards. Each part comes with the bytes of quota that it needs."""
        yield from importlib.import_module(self.module).split_local_record(record, shard_map)


_SPECS: Final = (
    ServiceSpec(
        name="zookeeper",
        title="ZooKeeper",
        group_id=1,
        port=2181,
        module="quorate.services.zookeeper.service",
        config_type=ZooKeeperConfig,
        monitoring=ZOOKEEPER_MONITORING,
        protocol="zab",
        is_default=True,
        restore_effect="all sessions have expired, and their ephemeral znodes are deleted",
        free_space_advice="delete znodes (`zkCli.sh deleteall PATH`)",
    ),
    ServiceSpec(
        name="etcd",
        title="etcd",
        group_id=2,
        port=2379,
        module="quorate.services.etcd.service",
        config_type=EtcdConfig,
        monitoring=ETCD_MONITORING,
        advertises_urls=True,
        # HTTP/1.1 comes last, because some gRPC clients advertise both protocols and fail if it is selected.
        alpn=("h2", "http/1.1"),
        is_default=True,
        restore_effect="the revision is marked compacted, so a watch that resumes is cancelled and must list again",
        default_request_bytes=ETCD_REQUEST_BYTES,
        free_space_advice="delete keys and then compact the history (`etcdctl del`, and `etcdctl compact REVISION` if "
        "automatic compaction is off), drain queues",
    ),
    ServiceSpec(
        name="objects",
        title="objects",
        group_id=3,
        is_sharded=True,
        port=8000,
        module="quorate.services.objects.service",
        config_type=ObjectsConfig,
        monitoring=OBJECTS_MONITORING,
        advertises_urls=True,
        launcher="quorate serve FILE",
        restore_effect="every object has a new revision",
        free_space_advice="delete objects or cancel tasks (`quorate task list`)",
    ),
    ServiceSpec(
        name="consul",
        title="Consul",
        group_id=4,
        port=8500,
        module="quorate.services.consul.service",
        config_type=ConsulConfig,
        monitoring=CONSUL_MONITORING,
        restore_effect="every result has a new index, so a blocking query that resumes returns at once",
        extra_listeners=(ListenerSpec("dns", "DNS", 8600, uses_udp=True),),
        free_space_advice="delete keys (`consul kv delete -recurse PREFIX`), sessions, services or ACL tokens",
    ),
)

SERVICES: Final[Mapping[str, ServiceSpec]] = MappingProxyType({spec.name: spec for spec in _SPECS})
"""The services by name, in the order of their group IDs. The cluster group is not listed, because it has no clients."""

CLIENT_LISTENERS: Final[Mapping[str, ListenerSpec]] = MappingProxyType(
    {listener.name: listener for spec in _SPECS for listener in spec.listeners}
)
"""The listeners of all services, by name."""

DEFAULT_SERVICES: Final = tuple(spec.name for spec in _SPECS if spec.is_default)

assert len({0, *(spec.group_id for spec in _SPECS)}) == len(SERVICES) + 1, "names and group IDs must be unique"
assert len(CLIENT_LISTENERS) == sum(len(spec.listeners) for spec in _SPECS), "listener names must be unique"


def listeners_of(services: Iterable[str]) -> list[str]:
    """Return the names of the listeners of these services. An unregistered service has one, with its own name."""
    names = []
    for service in services:
        names += [listener.name for listener in SERVICES[service].listeners] if service in SERVICES else [service]
    return names
