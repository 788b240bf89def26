"""Provides the samples of Consul's ACL rows and commands for `structs`."""

from __future__ import annotations

import msgspec

from quorate.services.consul.store import acl, acl_rows, configured_tokens

_RULE = acl_rows.Rule(resource="s1", name="s2", is_prefix=True, access="s3")
_IDENTITY = acl_rows.Identity(name="s1", datacenters=("s2",))
_TEMPLATE = acl_rows.TemplateLink(template="s1", name="s2", datacenters=("s3",))
_POLICY = acl_rows.Policy(
    id="s1",
    name="s2",
    description="s3",
    source="s4",
    rules=(_RULE,),
    datacenters=("s5",),
    create_index=6,
    modify_index=7,
)
_ROLE = acl_rows.Role(
    id="s1",
    name="s2",
    description="s3",
    policies=("s4",),
    services=(_IDENTITY,),
    nodes=(),
    templates=(_TEMPLATE,),
    create_index=5,
    modify_index=6,
)
_TOKEN = acl_rows.Token(
    id="s1",
    secret="s2",
    description="s3",
    policies=("s4",),
    roles=("s5",),
    services=(_IDENTITY,),
    nodes=(),
    templates=(_TEMPLATE,),
    is_local=True,
    expires_ms=6,
    created_ms=7,
    create_index=8,
    modify_index=9,
)

ACL_SAMPLES: tuple[msgspec.Struct, ...] = (
    _RULE,
    _IDENTITY,
    _TEMPLATE,
    _POLICY,
    _ROLE,
    _TOKEN,
    acl.PutPolicy(policy=_POLICY, is_update=True),
    acl.DeletePolicy(id="s1"),
    acl.PutRole(role=_ROLE, is_update=True),
    acl.DeleteRole(id="s1"),
    acl.PutToken(token=_TOKEN, is_update=True),
    acl.DeleteToken(id="s1"),
    acl.Bootstrap(token=_TOKEN, is_configured=True),
    acl.ExpireTokens(),
    acl.SetAclMode(node=1, mode=acl_rows.Mode.DENY),
    acl.Unchecked(node=1, command=b"b2"),
    configured_tokens.ReportConfiguredToken(node=1, token=_TOKEN),
    configured_tokens.WithdrawConfiguredToken(node=1),
    configured_tokens.DeleteConfiguredTokens(members=(1,)),
)
