"""Parses the rules of an ACL policy, which are written in HCL or JSON.

    key_prefix "app/" { policy = "write" }          {"key_prefix": {"app/": {"policy": "write"}},
    operator = "read"                                "operator": "read"}

The node that receives a policy parses it, and the command carries the parsed rules. A new version of the parser can
therefore never make replicas disagree. As in Consul, rules for unknown resources are ignored.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from quorate.services.consul.store.acl_rows import Rule

MAX_RULES_BYTES: Final = 64 * 1024
HCL_TIMEOUT_S: Final = 30

_NAMED_RESOURCES: Final = ("agent", "event", "key", "node", "query", "service", "session")
_SINGLE_RESOURCES: Final = ("acl", "keyring", "mesh", "operator", "peering")


class RulesError(ValueError):
    """The rules are malformed or too large."""


class RulesParser:
    """Parses rules, with at most one process for HCL at a time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def parse(self, source: str) -> tuple[Rule, ...]:
        """Return the rules in `source`. Raises `RulesError`."""
        data = source.encode().strip()
        if len(data) > MAX_RULES_BYTES:
            raise _syntax_error(f"they have {len(data)} bytes, and the limit is {MAX_RULES_BYTES}")
        if not data:
            return ()
        if not data.startswith(b"{"):
            async with self._lock:
                data = await _convert_hcl(source.encode())
        try:
            return rules_from_json(msgspec.json.decode(data))
        except (msgspec.DecodeError, RecursionError) as error:
            raise _syntax_error(str(error)) from None


async def _convert_hcl(source: bytes) -> bytes:
    program, pipe = Path(__file__).with_name("hcl_process.py"), asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-P", program, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        async with asyncio.timeout(HCL_TIMEOUT_S):
            output, _ = await process.communicate(source)
    except TimeoutError:
        raise _syntax_error(f"parsing took more than {HCL_TIMEOUT_S} seconds") from None
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
    if process.returncode != 0:
        raise _syntax_error(output[:300].decode(errors="replace").strip())
    return output


def rules_from_json(document: Any) -> tuple[Rule, ...]:
    """Return the rules in the JSON form of a policy. Raises `RulesError`."""
    rules = []
    for field, value in _members(document):
        kind = field.lower()
        resource = kind.removesuffix("_prefix")
        if kind in _SINGLE_RESOURCES and value != "":
            rules.append(Rule(kind, "", True, _access(kind, value)))
        elif resource in _NAMED_RESOURCES:
            for name, bodies in _members(value):
                for body in bodies if isinstance(bodies, list) else [bodies]:
                    settings = {key.lower(): setting for key, setting in _members(body)}
                    rules.append(Rule(resource, name, kind != resource, _access(kind, settings.get("policy", ""))))
    return tuple(rules)


def _members(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the members of an object, or of a list of objects, which is how JSON represents repeated blocks."""
    for block in value if isinstance(value, list) else [value]:
        if not isinstance(block, dict):
            raise _syntax_error('expected a block such as key "name" { policy = "read" }')
        yield from block.items()


def _access(kind: str, value: Any) -> str:
    access = value.lower() if isinstance(value, str) else ""
    if access in ("read", "write", "deny") or (access == "list" and kind in ("key", "key_prefix")):
        return access
    raise RulesError(f"Invalid {kind} policy: {msgspec.json.encode(value).decode()}")


def _syntax_error(reason: str) -> RulesError:
    return RulesError(f"Failed to parse ACL rules: {reason}")
