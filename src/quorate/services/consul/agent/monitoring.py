"""Declares the metrics of the Consul service."""

from __future__ import annotations

from typing import Final

from quorate.services.monitoring import MetricSpec, ServiceMonitoring

CONSUL_MONITORING: Final = ServiceMonitoring(
    metrics=(
        MetricSpec(
            "client_agents", "client_agents", "Consul client agents in the whole cluster, including failed ones."
        ),
        MetricSpec(
            "failed_client_agents",
            "failed_client_agents",
            "Consul client agents in the whole cluster that have stopped sending heartbeats without leaving.",
        ),
    )
)
