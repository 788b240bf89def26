"""The cluster group's service, as a node knows it."""

from __future__ import annotations

from typing import Final

from quorate.services.api import Service
from quorate.services.membership.frontend import ClusterDoor
from quorate.services.membership.store import ClusterStore

CLUSTER: Final = Service("cluster", ClusterStore, ClusterDoor)
"""Always group 0 of a cluster."""
