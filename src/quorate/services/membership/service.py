"""The `Service` definition of the cluster group, which replicates the membership."""

from __future__ import annotations

from typing import Final

from quorate.services.api import Service
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.store import ClusterStore

CLUSTER: Final = Service("cluster", ClusterStore, ClusterFrontend)
"""This service always runs as group 0."""
