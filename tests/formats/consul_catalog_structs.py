"""Provides the samples of the Consul catalog's rows and commands for `structs`."""

from __future__ import annotations

import msgspec

from quorate.services.consul.agent.protocol import RowSummary
from quorate.services.consul.client_agent.state_file import TtlStatus
from quorate.services.consul.store import catalog, catalog_rows, txn

_NODE = catalog_rows.Node(
    name="s1",
    address="s2",
    id="s3",
    tagged_addresses={"s4": "s5"},
    meta={"s6": "s7"},
    is_agent=True,
    create_index=8,
    modify_index=9,
    is_client=False,
)
_SERVICE = catalog_rows.Service(
    node="s1",
    id="s2",
    name="s3",
    tags=("s4",),
    address="s5",
    port=6,
    meta={"s7": "s8"},
    tagged_addresses={"s9": ("s10", 11)},
    passing_weight=12,
    warning_weight=13,
    enable_tag_override=False,
    is_managed=True,
    create_index=14,
    modify_index=15,
)
_ALIAS_ACCESS = catalog_rows.AliasAccess(token_id="s1", services=("s2",), reads_node=False)
_DEFINITION = catalog_rows.CheckDefinition(
    ttl_ns=1,
    http="s2",
    tcp="s3",
    interval_ns=4,
    timeout_ns=5,
    deregister_after_ns=6,
    method="s7",
    header={"s8": ("s9",)},
    body="s10",
    tls_skip_verify=True,
    tls_server_name="s11",
    disable_redirects=False,
    success_before_passing=12,
    failures_before_warning=13,
    failures_before_critical=14,
    output_max_bytes=15,
    udp="s16",
    grpc="s17",
    h2ping="s18",
    tcp_use_tls=True,
    grpc_use_tls=False,
    h2ping_use_tls=True,
    args=("s19",),
    alias_node="s20",
    alias_service="s21",
    alias_access=_ALIAS_ACCESS,
)
_CHECK = catalog_rows.Check(
    node="s1",
    id="s2",
    name="s3",
    status="s4",
    output="s5",
    notes="s6",
    service_id="s7",
    service_name="s8",
    service_tags=("s9",),
    type="s10",
    definition=_DEFINITION,
    is_managed=True,
    create_index=11,
    modify_index=12,
    status_index=13,
    interval="s14",
    timeout="s15",
)

CATALOG_SAMPLES: tuple[msgspec.Struct, ...] = (
    _NODE,
    _SERVICE,
    _ALIAS_ACCESS,
    _DEFINITION,
    _CHECK,
    txn.NodeOperation(verb="s1", row=_NODE),
    txn.ServiceOperation(verb="s1", row=_SERVICE),
    txn.CheckOperation(verb="s1", row=_CHECK),
    catalog.Register(node=_NODE, service=_SERVICE, checks=(_CHECK,), skip_node_update=True),
    catalog.Deregister(node="s1", service_id="s2", check_id="s3"),
    catalog.RegisterAgent(node=_NODE, service=_SERVICE, is_alive=True),
    catalog.SetAgentHealth(node="s1", is_alive=True),
    catalog.RemoveAgent(node="s1"),
    catalog.AddService(service=_SERVICE, checks=(_CHECK,), replace_checks=True),
    catalog.AddCheck(check=_CHECK),
    catalog.RemoveService(node="s1", service_id="s2"),
    catalog.RemoveCheck(node="s1", check_id="s2"),
    catalog.UpdateCheck(node="s1", check_id="s2", status="s3", output="s4", if_modify_index=5),
    catalog.RemoveCriticalService(node="s1", check_id="s2", status_index=3),
    catalog.RegisterClientAgent(node=_NODE, version=1),
    catalog.UpdateClientAgent(
        node="s1", version=2, service=_SERVICE, checks=(_CHECK,), removed_service_ids=("s3",), removed_check_ids=("s4",)
    ),
    catalog.RemoveClientAgent(node="s1", version=2),
    RowSummary(id="s1", digest="s2", tags=("s3",)),
    TtlStatus(status="s1", output="s2", time_ms=3),
)
