"""Consul's ACL system: the rules of policies, and the permissions of tokens. Read `access_control` first."""
