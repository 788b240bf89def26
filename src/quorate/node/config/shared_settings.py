"""Selects the settings that should be equal on all nodes, so that `quorate doctor` can compare them.

The keys come from the configuration's dataclasses, so a new setting is compared unless `PER_NODE` lists it. A node's
status omits the settings that have their default value, and the defaults of this release stand in for them.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import MISSING, Field, is_dataclass
from functools import cache
from pathlib import Path
from typing import Any, Final, get_args, get_type_hints

from quorate.node.config.config import NodeConfig
from quorate.node.config.reader import keys_of, toml_value
from quorate.node.config.security import TLS_LISTENERS, TlsConfig
from quorate.services.registry import SERVICES

PER_NODE: Final = (
    "node",
    "name",
    "role",
    "data",
    "listen",
    "advertise",
    "log",
    "placement.host",
    "placement.zone",
    "admin.allowed_hosts",
    "consul.allowed_hosts",
    "etcd.allowed_hosts",
    "objects.allowed_hosts",
    "audit.file",
    "consul.node_name",
    # These only form or join a cluster, whose replicated state then takes their place.
    "members",
    "join",
    "services",
    "protocol",
)
"""The settings and sections that may differ between nodes."""
CORE_ONLY: Final = (
    "backup",
    "admin.operator_token_file",
    *(name for name, spec in SERVICES.items() if not spec.is_sharded),
)
"""The settings and sections that a data node does not need. Some would give it an operator's rights."""

SET: Final = "set"
UNSET: Final = "unset"


def is_listed(key: str, names: Collection[str]) -> bool:
    """Return whether `names` has a dotted key or its section."""
    return key in names or key.partition(".")[0] in names


def shared_settings(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the value of each shared setting as text, by dotted key, given the `settings` in a node's status.

    The value of a secret or a path is `SET` or `UNSET`. Paths depend on the machine.
    """
    values, result = dict(_flatten(settings)), {}
    skipped = (*PER_NODE, *CORE_ONLY) if settings.get("role") == "data" else PER_NODE
    for key, (setting, declared) in declared_settings().items():
        if is_listed(key, skipped):
            continue
        value = values.get(key, None if setting.default is MISSING else setting.default)
        if value is None or setting.metadata.get("is_secret") or Path in (declared, *get_args(declared)):
            result[key] = SET if value else UNSET
        else:
            # Some strings are or include absolute paths, such as `etcd.auth_token`.
            result[key] = re.sub(r'(^"|=)/[^,"]*', r"\1PATH", toml_value(value))
    return result


def unknown_settings(settings: Mapping[str, Any]) -> list[str]:
    """Return the keys in a node's `settings` that this release does not know, and therefore cannot compare."""
    return [key for key, _ in _flatten(settings) if key not in declared_settings() and not is_listed(key, PER_NODE)]


@cache
def declared_settings() -> Mapping[str, tuple[Field[Any], Any]]:
    """Return the field and the declared type of every setting, by dotted key."""
    sections: dict[str, Any] = {"": NodeConfig}
    sections |= {f"{name}.": spec.config_type for name, spec in SERVICES.items()}
    sections |= {f"tls.{listener}.": TlsConfig for listener in TLS_LISTENERS}
    return dict(setting for prefix, section in sections.items() for setting in _walk(prefix, section))


def _walk(prefix: str, section: Any) -> Iterator[tuple[str, tuple[Field[Any], Any]]]:
    types = get_type_hints(section)
    for setting in keys_of(section):
        declared = types[setting.name]
        if nested := next(filter(is_dataclass, (declared, *get_args(declared))), None):
            yield from _walk(f"{prefix}{setting.name}.", nested)
        else:
            yield f"{prefix}{setting.name}", (setting, declared)


def _flatten(section: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in section.items():
        if isinstance(value, Mapping) and f"{prefix}{name}" not in declared_settings():
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
