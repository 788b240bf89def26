"""The request bodies that define nodes, services and checks, and their validation and conversion to rows."""

from __future__ import annotations

import re
from collections.abc import Sized
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from quorate.services.consul.api.body import TENANCY_FIELDS, Body
from quorate.services.consul.durations import parse_duration_ns
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store.catalog_rows import (
    CRITICAL,
    PASSING,
    WARNING,
    Check,
    CheckDefinition,
    Service,
    fold_case,
)

STATUSES: Final = (PASSING, WARNING, CRITICAL)
MAX_META_PAIRS: Final = 64
MAX_META_KEY_BYTES: Final = 128
MAX_META_VALUE_BYTES: Final = 512
MAX_WEIGHT: Final = 65535
MAX_CHECKS: Final = 256
_META_KEY: Final = re.compile(r"[a-zA-Z0-9_-]+")
_ANY_ADDRESSES: Final = ("0.0.0.0", "::", "[::]")

Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=1024, pattern=r"^[^\x00]*$")]
"""A string that becomes part of row keys."""
Int: TypeAlias = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Duration: TypeAlias = str | Int
"""A duration in Go's notation, or in nanoseconds."""


class ProbeBody(Body):
    """The JSON form of a `CheckDefinition`. It is a separate type so that API changes cannot alter stored rows."""

    ttl: Duration = 0
    http: str = ""
    tcp: str = ""
    interval: Duration = 0
    timeout: Duration = 0
    deregister_critical_service_after: Duration = 0
    method: str = ""
    header: dict[str, tuple[str, ...]] | None = None
    body: str = ""
    tls_skip_verify: bool = False
    tls_server_name: str = ""
    disable_redirects: bool = False
    success_before_passing: Int = 0
    failures_before_warning: Int = 0
    failures_before_critical: Int = 0
    output_max_size: Int = 0

    def to_definition(self) -> CheckDefinition:
        return CheckDefinition(
            ttl_ns=_duration_ns(self.ttl),
            http=self.http,
            tcp=self.tcp,
            interval_ns=_duration_ns(self.interval),
            timeout_ns=_duration_ns(self.timeout),
            deregister_after_ns=_duration_ns(self.deregister_critical_service_after),
            method=self.method,
            header=self.header or None,
            body=self.body,
            tls_skip_verify=self.tls_skip_verify,
            tls_server_name=self.tls_server_name,
            disable_redirects=self.disable_redirects,
            success_before_passing=max(0, self.success_before_passing),
            failures_before_warning=max(0, self.failures_before_warning),
            failures_before_critical=max(0, self.failures_before_critical),
            output_max_bytes=max(0, self.output_max_size),
        )


class AgentCheckBody(ProbeBody):
    """A check for an agent to run, as a part of a service. There, Consul accepts and ignores `ServiceID`."""

    unsupported_fields = ("ProxyHTTP", "ProxyGRPC")

    check_id: Name = ""
    name: Name = ""
    service_id: Name = ""
    status: str = ""
    notes: str = ""
    # These select kinds of checks that are not supported.
    args: tuple[str, ...] = ()
    script_args: tuple[str, ...] = ()
    script: str = ""
    docker_container_id: str = ""
    grpc: str = ""
    h2ping: str = ""
    udp: str = ""
    os_service: str = ""
    alias_node: str = ""
    alias_service: str = ""
    tcp_use_tls: bool = False
    # These modify only those kinds.
    shell: str = ""
    grpc_use_tls: bool = False
    h2ping_use_tls: bool = False

    def to_check(self, node: str, check_id: str, default_name: str, service_id: str) -> Check:
        unsupported = {
            "Script": self.args or self.script_args or self.script,
            "Docker": self.docker_container_id,
            "gRPC": self.grpc,
            "H2PING": self.h2ping,
            "UDP": self.udp,
            "OSService": self.os_service,
            "Alias": self.alias_node or self.alias_service,
            "TCPUseTLS": self.tcp_use_tls,
        }
        for kind, is_used in unsupported.items():
            if is_used:
                raise ConsulError(400, f"Invalid check: {kind} checks are not supported; use TTL, HTTP or TCP")
        definition = self.to_definition()
        is_probe = bool(self.http or self.tcp)
        if definition.interval_ns and definition.ttl_ns:
            raise ConsulError(400, "Invalid check: Interval and TTL cannot both be specified")
        if is_probe and not definition.interval_ns:
            raise ConsulError(400, "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks")
        if not is_probe and definition.interval_ns:
            # `consul services register` drops the `args` of a script check, and sends only its interval.
            message = "Script checks are not supported, and a check with an Interval needs HTTP or TCP"
            raise ConsulError(400, f"Invalid check: {message}")
        if not is_probe and not definition.ttl_ns:
            raise ConsulError(400, "Invalid check: TTL must be > 0 for TTL checks")
        if self.output_max_size < 0:
            raise ConsulError(400, "Invalid check: MaxOutputMaxSize must be positive")
        if self.http:
            definition = msgspec.structs.replace(definition, tcp="")
        return Check(
            node,
            check_id,
            self.name or default_name,
            self.status or CRITICAL,
            notes=self.notes,
            service_id=service_id,
            type=_type_of(definition),
            definition=definition,
        )


class CatalogProbeBody(ProbeBody):
    """The definition of a check that the catalog stores, so that an external monitor can run it."""

    ignores_unknown_fields = True
    unsupported_fields = (
        *("ScriptArgs", "Args", "DockerContainerID", "GRPC", "H2PING", "UDP", "OSService"),
        *("AliasNode", "AliasService", "TCPUseTLS", "SessionName"),
    )


class CatalogCheckBody(Body):
    """A check that the catalog stores but never runs."""

    ignored_fields = ("ServiceName", "ServiceTags", "Interval", "Timeout", "CreateIndex", "ModifyIndex")
    unsupported_fields = (*TENANCY_FIELDS, "PeerName", "ExposedPort")

    node: Name = ""
    check_id: Name = ""
    name: Name = ""
    status: str = ""
    notes: str = ""
    output: str = ""
    service_id: Name = ""
    type: str = ""
    definition: CatalogProbeBody = msgspec.field(default_factory=CatalogProbeBody)

    def to_check(self, node: str) -> Check:
        if self.node and fold_case(self.node) != fold_case(node):
            raise ConsulError(500, f'check node "{self.node}" does not match node "{node}"')
        if not (self.check_id or self.name):
            message = f'failed inserting check: failed inserting check: object missing primary index on node "{node}"'
            raise ConsulError(500, message)
        definition = self.definition.to_definition()
        return Check(
            node,
            self.check_id or self.name,
            self.name,
            self.status or CRITICAL,
            self.output,
            self.notes,
            self.service_id,
            type=self.type or _type_of(definition),
            definition=definition,
        )


class Weights(Body):
    """The weights of an instance in SRV records, by its status."""

    passing: Int = 0
    warning: Int = 0

    def find_error(self) -> str:
        if self.passing < 1:
            return "Passing must be greater than 0"
        if self.warning < 0:
            return "Warning must be greater or equal than 0"
        return f"DNS Weight must be between 0 and {MAX_WEIGHT}" if max(self.passing, self.warning) > MAX_WEIGHT else ""


class TaggedAddress(Body):
    """An additional address of an instance."""

    address: str = ""
    port: Int = 0


class ConnectBody(Body):
    """The service mesh settings of an instance, which are decoded only to refuse them."""

    ignores_unknown_fields = True

    native: bool = False
    sidecar_service: dict[str, Any] | None = None


class ServiceBody(Body):
    """The fields of a service instance that the agent and catalog endpoints share."""

    unsupported_fields = (*TENANCY_FIELDS, "Proxy", "SocketPath", "Ports", "Locality", "PeerName")

    id: Name = ""
    kind: str = ""
    tags: tuple[str, ...] = ()
    address: str = ""
    port: Int = 0
    meta: dict[str, str] | None = None
    tagged_addresses: dict[str, TaggedAddress] = msgspec.field(default_factory=dict)
    weights: Weights | None = None
    enable_tag_override: bool = False
    connect: ConnectBody | None = None

    def to_service(self, node: str, name: str, error_status: int) -> Service:
        if self.kind or (self.connect and (self.connect.native or self.connect.sidecar_service is not None)):
            raise ConsulError(400, "Invalid service: the service mesh (Kind, Connect) is not supported")
        if self.address in _ANY_ADDRESSES:
            raise ConsulError(error_status, "Invalid service address")
        weights = self.weights or Weights(1, 1)
        if error := weights.find_error():
            raise ConsulError(error_status, f"Invalid Weights: {error}")
        return Service(
            node,
            self.id or name,
            name,
            self.tags,
            self.address,
            self.port,
            self.meta,
            {tag: (tagged.address, tagged.port) for tag, tagged in self.tagged_addresses.items()} or None,
            weights.passing,
            weights.warning,
            self.enable_tag_override,
        )


def find_meta_error(meta: dict[str, str] | None) -> str:
    """Return why the metadata of a service is invalid, or an empty string."""
    if len(meta or ()) > MAX_META_PAIRS:
        return f"Node metadata cannot contain more than {MAX_META_PAIRS} key/value pairs"
    for key, value in (meta or {}).items():
        if not key:
            reason = "Key cannot be blank"
        elif not _META_KEY.fullmatch(key):
            reason = "Key contains invalid characters"
        elif len(key) > MAX_META_KEY_BYTES:
            reason = f"Key is too long (limit: {MAX_META_KEY_BYTES} characters)"
        elif key.startswith("consul-"):
            reason = "Key prefix 'consul-' is reserved for internal use"
        elif len(value.encode()) > MAX_META_VALUE_BYTES:
            reason = f"Value is too long (limit: {MAX_META_VALUE_BYTES} characters)"
        else:
            continue
        return f"Couldn't load metadata pair ('{key}', '{value}'): {reason}"
    return ""


def _type_of(definition: CheckDefinition) -> str:
    return "http" if definition.http else "tcp" if definition.tcp else "ttl" if definition.ttl_ns else ""


def _duration_ns(duration: str | int) -> int:
    """Return the nanoseconds of a duration, or 0 if it is negative or empty."""
    try:
        return max(0, duration if isinstance(duration, int) else parse_duration_ns(duration or "0"))
    except ValueError as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None


def limit_checks(checks: Sized) -> None:
    if len(checks) > MAX_CHECKS:
        raise ConsulError(400, f"A registration can have at most {MAX_CHECKS} checks, and this one has {len(checks)}")
