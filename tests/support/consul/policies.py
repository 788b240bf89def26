"""ACL policies that exercise the syntax of HCL 1, with what Consul makes of them.

The unit tests check Quorate's parser against these tables, and the differential test checks the tables against Consul.
"""

from __future__ import annotations

ALLOW = 'key_prefix "" { policy = "write" }\n'

DENY_SECRET = [
    '{"key_prefix": {"secret": {"policy": "deny"}}, "key_prefix": {"": {"policy": "write"}}}',
    '{"key_prefix": {"secret": {"policy": "deny"}, "secret": {"policy": "write"}, "": {"policy": "write"}}}',
    '{"key_prefix": [{"secret": [{"policy": "deny"}]}, {"": [{"policy": "write"}]}]}',
    '{"Key_Prefix": {"": {"POLICY": "write"}, "s\\u0065cret": {"policy": "deny",},}, "acl": null, "node": [],}}',
    '\n{"key": {"secret": {"policy": "deny", "x": [1, -2.5e3 "y"]}}, "key_prefix": {"": {"policy": "write"}',
    'key_prefix = { "secret" = { policy = "deny" } }\nkey_prefix = { "" = { policy = "write" } }',
    'key_prefix "secret" { policy = "deny" }\nkey_prefix = { "" = { policy = "write" } }',
    'key_prefix { secret { policy = "deny" }, "" { policy = "write" }, }',
    'key secret { policy = "deny" } key_prefix "" { policy = "write" intentions = 1 }',
    ALLOW + '"key" "secret"\r\n{\r\n"policy"\r\n=\r\n"deny"\r\n},',
    ALLOW + 'KEY /* a\n*/ "\\x73\\145\\u0063\\U00000072et" { # b\n Policy = "DENY" // c\n} # d',
    ALLOW + 'key "secret" { policy = "write" policy = "deny" }',
    ALLOW + 'key "secret" { policy = "deny", policy = "deny" }\nkey "secret" { policy = "write" }',
    ALLOW + 'key "secret" "b" "c" { policy = "deny" }',
    ALLOW + 'key "secret" { policy = "deny" sentinel { code = <<EOF\n"} key "x" {\nEOF\n } }',
    ALLOW + 'a.b-c = <<-É\n  x\n  É\nkey "secret" { policy = "deny" }',
    ALLOW + 'x = [, 1, 0x1F, 017, -1.5e0, [true] {}, ] key "secret" { policy = "deny" }',
    ALLOW + 'key "${ "{}" \n }" { policy = "read" } key "secret" { policy = "deny" } key "$x{" { policy = "list" }',
    ALLOW + 'key "secret" { policy = "deny" } unknown "x" { policy = "read" } operator = "" key {} key = []',
    ALLOW + 'key "secret" { policy = "deny" } key { policy = "read" } operator = "x" operator = "read"',
]
"""Each of these allows writes to the key "other", and denies the key "secret"."""

INVALID = [
    # HCL 2
    'key "a" { policy = read }',
    'key "a" { policy = lower("READ") }',
    'key "a" { policy = ("read") }',
    'key "a" { policy = true ? "read" : "write" }',
    'key "a" { policy = "${"read"}" }',
    'key = { "a" : { policy : "read" } }',
    "x = null",
    "x = 1 + 1",
    "x = [for a in b : a]",
    # Syntax
    'key "a" { policy = "read"',
    'key "a" { policy = "read" } }',
    'key "a" = { policy = "read" }',
    'key "a" { policy = "read"; }',
    'key "a" { policy = "read",, }',
    "key 'a' { policy = 'read' }",
    'key "a\nb" { policy = "read" }',
    'key "\\q" { policy = "read" }',
    'key "${" { policy = "read" }',
    'key true { policy = "read" }',
    'key "a"',
    "/* x",
    "x = <<EOF\na\nEOF",
    "x = [1 2]",
    "x = 018",
    "x = 1 # \0",
    '\ufeffacl = "read"',
    "[]",
    '{"key": {"a\\/b": {"policy": "read"}}}',
    '{key: {"a": {"policy": "read"}}}',
    '{"acl" = "read"}',
    '{ # a\n"acl": "read"}',
    # Structure and values
    'key = "read"',
    'key = [{ "a" = { policy = "read" } }]',
    'key = { "a" = [{ policy = "read" }] }',
    'key = { "a" = "read" }',
    'key "a" "b" { policy = "read" }',
    'key "a" {}',
    'key "a" { polcy = "read" }',
    'key "a" { policy = "x" }',
    'key "a" { policy = ["read"] }',
    'key "a" { policy = <<EOF\nread\nEOF\n}',
    'node "a" { policy = "list" }',
    'service "a" { policy = "read" intentions = "x" }',
    'acl { policy = "read" }',
    "acl = true",
    '{"key": null}',
    '{"acl": {}}',
]
"""Consul refuses these."""

LOSING_INPUT = [
    'key "secret" { policy = "deny" policy = "write" }',
    '{"key": {"secret": {"policy": "deny", "policy": "write"}}}',
    'operator = "deny" operator = "write"',
    'key_prefx "secret" { policy = "deny" }',
    'namespace_prefix "" { key "secret" { policy = "deny" } }',
    'key "secret" { policy = "write" polcy = "deny" }',
    'key_prefix { policy = "deny" }',
    '{"acl": "read" "key": {"secret": {"policy": "deny"}}}',
    '{"acl": "read"} {"key": {"secret": {"policy": "deny"}}}',
    "operator =",
]
"""Consul accepts these, but discards a `deny` or a part of the text. Quorate refuses them."""
