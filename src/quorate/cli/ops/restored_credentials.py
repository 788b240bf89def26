"""Decides and explains which credentials a restored or recovered cluster requires."""

from __future__ import annotations

from typing import TYPE_CHECKING

from quorate.common.security.required_credentials import CONSUL_ACL, ETCD_USER, certificate_on, listener_of
from quorate.node.config.access import configured_credentials, optional_credentials
from quorate.node.config.config import NodeConfig
from quorate.node.config.security import CREDENTIAL_SETTINGS, ENFORCEABLE_WITHOUT_SETTING
from quorate.services.consul.config import ConsulConfig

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
    waived = frozenset() if template is None else optional_credentials(template)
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
    consul = None if template is None else template.service_configs["consul"]
    if CONSUL_ACL in required and not (isinstance(consul, ConsulConfig) and consul.acl_management_token_file):
        text += (
            "Consul's ACLs stay in force. A management token from a file is valid only while a node has that file: "
            'add\n`acl_enabled = true` and `acl_management_token_file = "FILE"` to [consul].\n\n'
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
