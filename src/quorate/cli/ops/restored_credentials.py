"""Decides and explains which credentials a restored or recovered cluster requires."""

from __future__ import annotations

from typing import TYPE_CHECKING

from quorate.common.security.required_credentials import ETCD_USER, certificate_on, listener_of
from quorate.node.config.access import configured_credentials
from quorate.node.config.config import NodeConfig
from quorate.node.config.security import CREDENTIAL_SETTINGS, ENFORCEABLE_WITHOUT_SETTING

if TYPE_CHECKING:
    from quorate.node.disaster_recovery import RecoverySource


def added_credentials(source: RecoverySource, template: NodeConfig | None) -> tuple[str, ...]:
    """Return what a cluster with the configuration `template` must require, although its backup does not.

    Certificates name etcd users, so the cluster may have enabled authentication after the backup was saved.
    """
    is_backup = source.node is None
    has_certificates = template is not None and certificate_on("etcd") in configured_credentials(template)
    return (ETCD_USER,) if is_backup and has_certificates and _is_etcd_auth_off(source) else ()


def describe_credentials(source: RecoverySource, template: NodeConfig | None) -> str:
    """Return paragraphs about the settings that the new nodes need, and about etcd's authentication if it is off."""
    configured = frozenset() if template is None else configured_credentials(template)
    waived = set() if template is None else set(filter(template.is_optional, CREDENTIAL_SETTINGS))
    required = {*source.required_credentials(), *added_credentials(source, template), *configured} - waived
    missing = [
        name for name in sorted(required - configured - ENFORCEABLE_WITHOUT_SETTING) if name in CREDENTIAL_SETTINGS
    ]
    text = "".join(
        f"The cluster requires {name}. A node refuses its {listener_of(name)} clients unless it has "
        f"{CREDENTIAL_SETTINGS[name]}.\n\n"
        for name in missing
        if listener_of(name) in source.services()
    )
    if not _is_etcd_auth_off(source):
        return text
    if ETCD_USER in required:
        return (
            f"{text}Authentication is OFF in this etcd data, so etcd serves only operators until you run `quorate auth "
            f'enable`.\nIf the cluster has no users, add optional_credentials = ["{ETCD_USER}"] instead.\n\n'
        )
    return (
        f"{text}Authentication is OFF in this etcd data, so every client that may connect can use all keys.\n"
        "If you enabled it later, add require_users = true to [etcd], and run `quorate auth enable` again.\n\n"
    )


def _is_etcd_auth_off(source: RecoverySource) -> bool:
    from quorate.services.api import stored_credentials  # Slow to import.

    return any(each.service == "etcd" and not stored_credentials(each.store) for each in source.stores.values())
