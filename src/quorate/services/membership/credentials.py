"""The replicated record of the credentials that a cluster requires, and of those that each member has configured.

A credential becomes required once every member requires it, and stays required until every member calls it optional.
A rolling restart can therefore add or remove one, but a forgotten setting cannot. See `node.security.credential_rule`
for how the nodes enforce the result.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from quorate.common.security.required_credentials import listener_of
from quorate.services.membership.commands import CredentialReport, Member

DATA_NODE_LISTENER: Final = "objects"
"""The only listener in whose credentials a data node has a say."""
NO_REPORT: Final = CredentialReport()


class CredentialState(msgspec.Struct, frozen=True, array_like=True):
    """The credentials that the cluster requires, sorted, and the latest report of each member."""

    required: tuple[str, ...] = ()
    reports: dict[int, CredentialReport] = {}

    def with_report(self, node: int, report: CredentialReport) -> CredentialState:
        return CredentialState(self.required, dict(sorted((self.reports | {node: report}).items())))

    def with_required(self, names: Iterable[str]) -> CredentialState:
        return CredentialState(tuple(sorted({*self.required, *names})), self.reports)

    def after_recovery(self) -> CredentialState:
        """Return the state of a recovered or restored cluster, which requires all that any former member did."""
        return CredentialState(self.required).with_required(self._reported_names())

    def settled(self, members: Mapping[int, Member]) -> CredentialState:
        """Forget former members, and adopt what all members agree on. One that has never joined has no say."""
        reports = {node: report for node, report in self.reports.items() if node in members}
        required = []
        for name in sorted({*self.required, *self._reported_names()}):
            votes = [
                reports.get(node, NO_REPORT)
                for node, member in members.items()
                if member.incarnation and (not member.is_data_node or listener_of(name) == DATA_NODE_LISTENER)
            ]
            is_kept = name in self.required and not all(name in vote.optional for vote in votes)
            if is_kept or all(name in vote.required for vote in votes):
                required.append(name)
        return CredentialState(tuple(required), reports)

    def _reported_names(self) -> set[str]:
        return {name for report in self.reports.values() for name in report.required}
