"""Reads the rules of an ACL policy, which are written in HCL 1 or its JSON form.

    key_prefix "app/" { policy = "write" }          {"key_prefix": {"app/": {"policy": "write"}},
    operator = "read"                                "operator": "read"}

As in Consul, every block counts even if its name repeats, the last of a repeated setting wins, and unknown resources
and settings are ignored. Unlike in Consul, a policy is refused if one of its `deny` values would be lost in that way.

The node that receives a policy parses it, and the command carries the parsed rules. A new version of the parser can
therefore never make replicas disagree.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from quorate.common.runtime.steps import Steps
from quorate.services.consul import hcl
from quorate.services.consul.hcl import HclError, Item
from quorate.services.consul.store.acl_rows import NAMED_RESOURCES, SINGLE_RESOURCES, Rule

MAX_RULES_BYTES: Final = 64 * 1024

_SYNTAX_ERROR: Final = "Failed to parse ACL rules: "


class RulesError(ValueError):
    """The rules are malformed or too large."""


def parse_rules(source: str) -> Steps[tuple[Rule, ...]]:
    """Return the rules in `source`. Raises `RulesError`."""
    if (size_bytes := len(source.encode())) > MAX_RULES_BYTES:
        raise RulesError(f"{_SYNTAX_ERROR}they have {size_bytes} bytes, and the limit is {MAX_RULES_BYTES}")
    try:
        return (yield from _read_rules((yield from hcl.parse(source))))
    except HclError as error:
        raise RulesError(f"{_SYNTAX_ERROR}{error}") from None


def _read_rules(document: hcl.Object) -> Steps[tuple[Rule, ...]]:
    rules, others = [], []
    for item in document:
        kind = item.keys[0].casefold()
        resource = kind.removesuffix("_prefix")
        if resource not in NAMED_RESOURCES:
            others.append(item)
            continue
        for name, body in _blocks(item):
            settings = yield from _read_settings(
                body, ("policy", "intentions") if resource == "service" else ("policy",)
            )
            rules.append(Rule(resource, name, kind != resource, _access(kind, settings.get("policy", ""))))
            if intentions := settings.get("intentions"):  # Quorate has no intentions, so this grants nothing.
                _access(f"{kind} intentions", intentions)
    settings = yield from _read_settings(tuple(others), SINGLE_RESOURCES)
    return (*(Rule(kind, "", True, _access(kind, value)) for kind, value in settings.items() if value), *rules)


def _blocks(item: Item) -> Iterator[tuple[str, hcl.Object]]:
    """Yield the name and the body of each rule in `key "name" {...}` or in `key = {"name" = {...}, ...}`."""
    expected = f'expected a block such as {item.keys[0]} "name" {{ policy = "read" }}'
    if len(item.keys) > 1:
        blocks: hcl.Object = (item._replace(keys=item.keys[1:]),)
    elif isinstance(item.value, tuple):
        blocks = item.value
    elif item.value == []:
        blocks = ()
    else:
        raise HclError(item.line, expected)
    for block in blocks:
        if len(block.keys) == 2:  # Consul takes a second label for a nested block, and ignores three or more.
            yield block.keys[0], (block._replace(keys=block.keys[1:]),)
        elif isinstance(block.value, tuple):
            yield block.keys[0], block.value
        elif block.keys[0].casefold() == "policy" and not _has_deny(block.value):
            yield block.keys[0], (block,)  # Consul reads a block without a label as a rule for the name "policy".
        else:
            raise HclError(block.line, expected)


def _read_settings(body: hcl.Object, names: tuple[str, ...]) -> Steps[dict[str, str]]:
    """Return the last value, in lower case, of each setting with one of these names."""
    settings: dict[str, str] = {}
    for item in body:
        name = item.keys[0].casefold()
        if name not in names:
            if _has_deny(item.value):
                raise HclError(item.line, f'"{item.keys[0][:40]}" is unknown, so its "deny" would have no effect')
        elif not isinstance(item.value, str):
            raise HclError(item.line, f'expected a string, as in {name} = "read"')
        elif settings.get(name) == "deny" != item.value.lower():
            raise HclError(item.line, f'{name} is set again, so its earlier "deny" would have no effect')
        else:
            settings[name] = item.value.lower()
        yield 1
    return settings


def _has_deny(value: hcl.Value) -> bool:
    if isinstance(value, tuple):
        return any(_has_deny(item.value) for item in value)
    if isinstance(value, list):
        return any(map(_has_deny, value))
    return isinstance(value, str) and value.lower() == "deny"


def _access(kind: str, access: str) -> str:
    if access in ("read", "write", "deny") or (access == "list" and kind in ("key", "key_prefix")):
        return access
    raise RulesError(f'Invalid {kind} policy: "{access}"')
