"""The request bodies that define nodes, services and checks, and their validation and conversion to rows."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sized
from typing import Annotated, Any, Final, TypeAlias

import msgspec

from quorate.services.common.go_durations import format_duration, parse_duration_ns
from quorate.services.consul.api.body import TENANCY_FIELDS, Body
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
_SCRIPT_ADVICE: Final = (
    "define the check in a configuration file of `quorate agent`, and set 'enable_local_script_checks' to true"
)

Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=1024, pattern=r"^[^\x00]*$")]
"""A string that becomes part of row keys."""
CheckName: TypeAlias = Annotated[str, msgspec.Meta(max_length=1024 + 32, pattern=r"^[^\x00]*$")]
"""A check's ID or name in the catalog. An agent derives some from a `Name`, as in `_service_maintenance:ID`."""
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
    udp: str = ""
    grpc: str = ""
    h2ping: str = ""
    tcp_use_tls: bool = False
    grpc_use_tls: bool = False
    h2ping_use_tls: bool = False
    args: tuple[str, ...] = ()
    script_args: tuple[str, ...] = ()
    alias_node: Name = ""
    alias_service: Name = ""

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
            udp=self.udp,
            grpc=self.grpc,
            h2ping=self.h2ping,
            tcp_use_tls=self.tcp_use_tls,
            grpc_use_tls=self.grpc_use_tls,
            h2ping_use_tls=self.h2ping_use_tls,
            args=self.script_args or self.args,
            alias_node=self.alias_node,
            alias_service=self.alias_service,
        )


class AgentCheckBody(ProbeBody):
    """A check for an agent to run, as a part of a service. There, Consul accepts and ignores `ServiceID`."""

    unsupported_fields = ("ProxyHTTP", "ProxyGRPC")

    check_id: Name = ""
    name: Name = ""
    service_id: Name = ""
    status: str = ""
    notes: str = ""
    h2ping_use_tls: bool = True
    # These belong to types of checks that are not supported.
    script: str = ""
    docker_container_id: str = ""
    shell: str = ""
    os_service: str = ""

    def _find_error(self, definition: CheckDefinition) -> str:
        is_probe, is_alias = bool(definition.target or definition.args), bool(self.alias_node or self.alias_service)
        other_types = "H2PING, TCP, UDP or OSService" if self.h2ping or self.udp else "or TCP"
        errors = {
            "Docker checks are not supported": self.docker_container_id,
            "OSService checks are not supported": self.os_service,
            f"the field Script is not supported, and Args replaces it; {_SCRIPT_ADVICE}": self.script,
            "Interval and TTL cannot both be specified": definition.interval_ns and definition.ttl_ns,
            f"Interval must be > 0 for Script, HTTP, {other_types} checks": is_probe and not definition.interval_ns,
            "Interval cannot be set for Alias checks": is_alias and is_probe,
            "TTL must be not be set for Alias checks": is_alias and definition.ttl_ns,
            # `consul services register` drops the `args` of a script check, and sends only its interval.
            "a check with an Interval needs a target, and Script checks are not supported through the API": (
                not definition.type and definition.interval_ns
            ),
            "TTL must be > 0 for TTL checks": not definition.type,
            "MaxOutputMaxSize must be positive": self.output_max_size < 0,
            "FailuresBeforeWarning can't be higher than FailuresBeforeCritical": (
                self.failures_before_warning > self.failures_before_critical
            ),
        }
        return next((message for message, applies in errors.items() if applies), "")

    def to_check(self, node: str, check_id: str, default_name: str, service_id: str) -> Check:
        definition = self.to_definition()
        if error := self._find_error(definition):
            raise ConsulError(400, f"Invalid check: {error}")
        return Check(
            node,
            check_id,
            self.name or default_name,
            self.status or CRITICAL,
            notes=self.notes,
            service_id=service_id,
            type=definition.type,
            interval=format_duration(definition.interval_ns) if definition.interval_ns else "",
            timeout=format_duration(definition.timeout_ns) if definition.timeout_ns else "",
            definition=definition,
        )


class CheckRegistrationBody(AgentCheckBody):
    """The body of /v1/agent/check/register."""

    ignored_fields = ("Token",)
    unsupported_fields = TENANCY_FIELDS

    id: Name = ""

    def to_row(self, node: str) -> Check:
        """Return the check, which may be a script. Raise `ConsulError` if the body is invalid."""
        if not self.name:
            raise ConsulError(400, "Missing check name")
        if self.status and self.status not in STATUSES:
            raise ConsulError(400, "Bad check status")
        return self.to_check(node, self.id or self.check_id or self.name, self.name, self.service_id)


class CatalogProbeBody(ProbeBody):
    """The definition of a check that the catalog stores, so that an external monitor can run it."""

    ignores_unknown_fields = True
    unsupported_fields = ("DockerContainerID", "OSService", "SessionName")


class CatalogCheckBody(Body):
    """A check that the catalog stores but never runs."""

    ignored_fields = ("ServiceName", "ServiceTags", "CreateIndex", "ModifyIndex")
    unsupported_fields = (*TENANCY_FIELDS, "PeerName", "ExposedPort")

    node: Name = ""
    check_id: CheckName = ""
    name: CheckName = ""
    status: str = ""
    notes: str = ""
    output: str = ""
    service_id: Name = ""
    type: str = ""
    interval: str = ""
    timeout: str = ""
    definition: CatalogProbeBody = msgspec.field(default_factory=CatalogProbeBody)

    def to_check(self, node: str) -> Check:
        if self.node and fold_case(self.node) != fold_case(node):
            raise ConsulError(500, f'check node "{self.node}" does not match node "{node}"')
        if not (self.check_id or self.name):
            message = f'failed inserting check: failed inserting check: object missing primary index on node "{node}"'
            raise ConsulError(500, message)
        definition = self.definition.to_definition()
        refuse_script(definition)
        return Check(
            node,
            self.check_id or self.name,
            self.name,
            self.status or CRITICAL,
            self.output,
            self.notes,
            self.service_id,
            interval=self.interval,
            timeout=self.timeout,
            type=self.type or definition.type,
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
        uses_connect = self.connect and (self.connect.native or self.connect.sidecar_service is not None)
        if self.kind not in ("", "typical") or uses_connect:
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


class AgentServiceBody(ServiceBody):
    """The body of /v1/agent/service/register."""

    ignored_fields = ("Token",)  # Consul reads it only from configuration files.

    name: Name = ""
    check: AgentCheckBody | None = None
    checks: tuple[AgentCheckBody, ...] = ()

    def to_rows(self, node: str) -> tuple[Service, tuple[Check, ...]]:
        """Return the instance and its checks, which may be scripts. Raise `ConsulError` if the body is invalid."""
        if not self.name:
            raise ConsulError(400, "Missing service name")
        service = _with_default_addresses(self.to_service(node, self.name, 400))
        if error := find_meta_error(self.meta):
            raise ConsulError(400, f"Invalid Service Meta: {error}")
        limit_checks(self.checks)
        bodies = self.checks if self.check is None or self.check == AgentCheckBody() else (self.check, *self.checks)
        checks = []
        for number, check in enumerate(bodies, 1):
            default_id = f"service:{service.id}:{number}" if len(bodies) > 1 else f"service:{service.id}"
            checks.append(
                check.to_check(node, check.check_id or default_id, f"Service '{self.name}' check", service.id)
            )
            if check.status and check.status not in STATUSES:
                raise ConsulError(400, "Status for checks must 'passing', 'warning', 'critical'")
        return service, tuple(checks)


def _with_default_addresses(service: Service) -> Service:
    """Add the tagged addresses that Consul derives from an IP address."""
    try:
        version = ipaddress.ip_address(service.address).version
    except ValueError:
        return service
    defaults = {f"{network}_ipv{version}": (service.address, service.port) for network in ("lan", "wan")}
    return msgspec.structs.replace(service, tagged_addresses=defaults | (service.tagged_addresses or {}))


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


def refuse_script(definition: CheckDefinition) -> None:
    """Raise `ConsulError` for a script check. Every endpoint that registers checks must call this."""
    if definition.args:
        raise ConsulError(400, f"Scripts are disabled on this agent from remote calls; {_SCRIPT_ADVICE}")


def _duration_ns(duration: str | int) -> int:
    """Return the nanoseconds of a duration, or 0 if it is negative or empty."""
    try:
        return max(0, duration if isinstance(duration, int) else parse_duration_ns(duration or "0"))
    except ValueError as error:
        raise ConsulError(400, f"Request decode failed: {error}") from None


def limit_checks(checks: Sized) -> None:
    if len(checks) > MAX_CHECKS:
        raise ConsulError(400, f"A registration can have at most {MAX_CHECKS} checks, and this one has {len(checks)}")
