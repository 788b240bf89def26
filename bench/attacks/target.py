"""The attacker's handle on the attacked node."""

from __future__ import annotations

import json
import os
from collections import Counter

from harness.cluster import ADMIN_PORT_OFFSET, DNS_PORT_OFFSET, PEER_PORT_OFFSET
from harness.helper_process import wait_for_start_signal


class AttackTarget:
    """The addresses of the attacked node, and a count of the results that the attacker has seen.

    An attack calls `wait_for_start` after its setup, and `record` for each result.
    """

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        host, _, port = endpoint.rpartition(":")
        self.address = host, int(port)
        self.peer_port = int(port) + PEER_PORT_OFFSET
        self.admin_port = int(port) + ADMIN_PORT_OFFSET
        self.dns_port = int(port) + DNS_PORT_OFFSET
        self._result_counts: Counter[str] = Counter()

    def wait_for_start(self) -> None:
        wait_for_start_signal(self._report_and_exit)

    def record(self, result: str, count: int = 1) -> None:
        """Count a result, given as a short label such as "done" or the name of an error."""
        self._result_counts[result] += count

    def _report_and_exit(self) -> None:
        """Print the counts and exit immediately, which drops all connections as if the process had been killed."""
        print(json.dumps(self._result_counts.copy()), flush=True)
        os._exit(0)
