"""The JSON forms of nodes, service instances and checks.

Consul has several forms of one instance, which differ in their field names and in whether an empty map is null.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

from quorate.services.common.go_durations import format_duration
from quorate.services.consul.store.catalog_rows import Check, CheckDefinition, Node, Service

Json: TypeAlias = dict[str, Any]

_NO_DEFINITION: Final = CheckDefinition()


def node_json(node: Node, datacenter: str) -> Json:
    return {
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": node.tagged_addresses,
        "Meta": node.meta,
        "CreateIndex": node.create_index,
        "ModifyIndex": node.modify_index,
    }


def agent_service_json(service: Service, datacenter: str) -> Json:
    """Return an instance as the /v1/agent endpoints show it."""
    result = service_json(service)
    del result["Proxy"], result["Connect"], result["PeerName"], result["CreateIndex"], result["ModifyIndex"]
    return result | {"Meta": service.meta or {}, "Datacenter": datacenter}


def service_json(service: Service) -> Json:
    """Return an instance as it appears next to its node, in /v1/health/service and /v1/catalog/node."""
    result: Json = {
        "ID": service.id,
        "Service": service.name,
        "Tags": service.tags,
        "Meta": service.meta,
        "Port": service.port,
        "Address": service.address,
        "Weights": _weights_json(service),
        "EnableTagOverride": service.enable_tag_override,
        "Proxy": _proxy_json(),
        "Connect": {},
        "PeerName": "",
        "CreateIndex": service.create_index,
        "ModifyIndex": service.modify_index,
    }
    if service.tagged_addresses:
        result["TaggedAddresses"] = _tagged_addresses_json(service.tagged_addresses)
    return result


def catalog_service_json(node: Node, service: Service, datacenter: str) -> Json:
    """Return an instance and its node as one flat object, for /v1/catalog/service."""
    result: Json = {
        "ID": node.id,
        "Node": node.name,
        "Address": node.address,
        "Datacenter": datacenter,
        "TaggedAddresses": node.tagged_addresses,
        "NodeMeta": node.meta,
        "ServiceKind": "",
        "ServiceID": service.id,
        "ServiceName": service.name,
        "ServiceTags": list(service.tags),
        "ServiceAddress": service.address,
        "ServiceWeights": _weights_json(service),
        "ServiceMeta": service.meta or {},
        "ServicePort": service.port,
        "ServiceSocketPath": "",
        "ServiceEnableTagOverride": service.enable_tag_override,
        "ServiceProxy": _proxy_json(),
        "ServiceConnect": {},
        "CreateIndex": service.create_index,
        "ModifyIndex": service.modify_index,
    }
    if service.tagged_addresses:
        result["ServiceTaggedAddresses"] = _tagged_addresses_json(service.tagged_addresses)
    return result


def check_json(check: Check) -> Json:
    return {
        "Node": check.node,
        "CheckID": check.id,
        "Name": check.name,
        "Status": check.status,
        "Notes": check.notes,
        "Output": check.output,
        "ServiceID": check.service_id,
        "ServiceName": check.service_name,
        "ServiceTags": check.service_tags,
        "Type": check.type,
        "Interval": check.interval,
        "Timeout": check.timeout,
        "ExposedPort": 0,
        # An agent does not publish its definitions, whose URLs and headers may contain credentials.
        "Definition": {} if check.is_managed else _definition_json(check.definition),
        "CreateIndex": check.create_index,
        "ModifyIndex": check.modify_index,
    }


def agent_check_json(check: Check) -> Json:
    """Return a check as the /v1/agent endpoints show it. A Consul agent does not know its checks' indexes."""
    return check_json(check) | {"CreateIndex": 0, "ModifyIndex": 0}


def agent_health_check_json(check: Check) -> Json:
    """Return a check for /v1/agent/health, where Consul shows an empty type and definition."""
    definition = {
        **dict.fromkeys(("Interval", "Timeout", "DeregisterCriticalServiceAfter"), "0s"),
        **dict.fromkeys(("HTTP", "Method", "Body", "TLSServerName", "TCP", "UDP", "GRPC", "OSService"), ""),
        "Header": None,
        **dict.fromkeys(("TLSSkipVerify", "TCPUseTLS", "GRPCUseTLS"), False),
    }
    result = agent_check_json(check) | {"Type": "", "Definition": definition}
    del result["Interval"], result["Timeout"]
    return result


def _weights_json(service: Service) -> Json:
    return {"Passing": service.passing_weight, "Warning": service.warning_weight}


def _proxy_json() -> Json:
    return {"Mode": "", "MeshGateway": {}, "Expose": {}}


def _tagged_addresses_json(addresses: dict[str, tuple[str, int]]) -> Json:
    return {tag: {"Address": address, "Port": port} for tag, (address, port) in addresses.items()}


def _definition_json(definition: CheckDefinition) -> Json:
    if definition == _NO_DEFINITION:
        return {}
    durations_ns = {
        "Interval": definition.interval_ns,
        "Timeout": definition.timeout_ns,
        "DeregisterCriticalServiceAfter": definition.deregister_after_ns,
    }
    fields: Json = {name: format_duration(value) for name, value in durations_ns.items() if value} | {
        "HTTP": definition.http,
        "Header": definition.header,
        "Method": definition.method,
        "Body": definition.body,
        "TLSSkipVerify": definition.tls_skip_verify,
        "TLSServerName": definition.tls_server_name,
        "TCP": definition.tcp,
        "TCPUseTLS": definition.tcp_use_tls,
        "UDP": definition.udp,
        "H2PING": definition.h2ping,
        "H2PingUseTLS": definition.h2ping_use_tls,
        "GRPC": definition.grpc,
        "GRPCUseTLS": definition.grpc_use_tls,
        "AliasNode": definition.alias_node,
        "AliasService": definition.alias_service,
    }
    return {name: value for name, value in fields.items() if value}
