"""Reads a node's settings from environment variables, and merges them with the configuration file and `--set`.

A setting's variable is `QUORATE_` and its dotted key in upper case, with `_` for each dot: `tls.etcd.client_ca` is
`QUORATE_TLS_ETCD_CLIENT_CA`. The names are derived from the keys, so a new setting needs no code here. A value is
written as for `--set`. An empty value is not ignored, because a template that failed to fill in `tls.client_ca` would
otherwise turn off authentication.

The node does not own the prefix. Clients have their own variables, Kubernetes adds several for every Service whose name
starts with `quorate`, and an image may define others. An unknown variable is therefore an error only if it resembles a
setting, and a warning otherwise.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Final

from quorate.node.config.access import check_exposed_listeners
from quorate.node.config.config import (
    SETTING_KEYS,
    ConfigError,
    NodeConfig,
    SettingValue,
    load_config,
    make_config,
)

PREFIX: Final = "QUORATE_"
CLIENT_VARIABLES: Final = frozenset(
    {
        "QUORATE_ADMIN_ENDPOINTS",
        "QUORATE_ADMIN_TOKEN",
        "QUORATE_ADMIN_TOKEN_FILE",
        "QUORATE_CA",
        "QUORATE_CERT",
        "QUORATE_ELECTION",
        "QUORATE_FENCING_TOKEN",
        "QUORATE_KEY",
        "QUORATE_LOCK",
        "QUORATE_OBJECTS_URL",
        "QUORATE_PARTICIPANTS",
        "QUORATE_URL",
    }
)
"""The variables of the clients and of the other commands, which often run in a node's container."""
_TEST_PREFIXES: Final = (f"{PREFIX}COMPILED", f"{PREFIX}TEST_")
"""The variables of Quorate's own build and test suite, which starts nodes."""
_SERVICE_LINK: Final = re.compile(r"\w+_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT_\d+_(TCP|UDP|SCTP)|PORT=\w+://)")
"""Matches `NAME=VALUE` for the variables that Kubernetes derives from a Service."""
_ENVIRONMENT: Final = "environment"


def variable_for(key: str) -> str:
    """Return the name of the environment variable for a dotted key."""
    return PREFIX + key.upper().replace(".", "_")


KEYS_BY_VARIABLE: Final = MappingProxyType({variable_for(key): key for key in SETTING_KEYS})


def resolve_config(
    file: Path | None, variables: Mapping[str, str], overrides: Mapping[str, SettingValue]
) -> NodeConfig:
    """Return the configuration with which a node starts, and check that its listeners are protected.

    Args:
        file: The configuration file, if there is one.
        variables: The environment, which takes precedence over the file.
        overrides: Values by dotted key, which take precedence over both.

    Raises:
        ConfigError: A setting is invalid, or a variable looks like a misspelled setting.
    """
    misspelled = [f"{name}: no such setting; {hint}" for name in _unknown(variables) if (hint := _spelling_hint(name))]
    if misspelled:
        raise ConfigError(_ENVIRONMENT, misspelled)
    settings = {key: variables[name] for name, key in KEYS_BY_VARIABLE.items() if name in variables}
    merged = {**settings, **overrides}
    try:
        config = make_config({}, merged) if file is None else load_config(file, merged)
        check_exposed_listeners(config, "")
    except ConfigError as error:
        keys = settings.keys() - overrides.keys()
        problems = [_name_variables(problem, keys, has_file=file is not None) for problem in error.problems]
        source = f"{file} and {_ENVIRONMENT}" if problems != list(error.problems) else str(file)
        raise ConfigError(_ENVIRONMENT if file is None else source, problems) from error
    return config


def ignored_variables(variables: Mapping[str, str]) -> list[str]:
    """Return the variables with Quorate's prefix that have no known meaning and resemble no setting."""
    return [name for name in _unknown(variables) if _spelling_hint(name) is None]


def _unknown(variables: Mapping[str, str]) -> Iterator[str]:
    for name, value in sorted(variables.items()):
        is_known = name in KEYS_BY_VARIABLE or name in CLIENT_VARIABLES or _SERVICE_LINK.match(f"{name}={value}")
        if name.startswith(PREFIX) and not is_known and not name.startswith(_TEST_PREFIXES):
            yield name


def _spelling_hint(variable: str) -> str | None:
    """Return advice if an unknown variable is similar to a setting's or starts like one, and None otherwise."""
    name, names = variable.removeprefix(PREFIX).upper(), [each.removeprefix(PREFIX) for each in KEYS_BY_VARIABLE]
    section, _, key = name.partition("_")
    siblings = [PREFIX + each for each in names if each.partition("_")[0] == section]
    # A valid key is often placed in the wrong section.
    namesakes = [each for each in names if siblings and "_" in key and each.partition("_")[2] == key]
    if similar := namesakes if len(namesakes) == 1 else difflib.get_close_matches(name, names, 1, 0.75):
        return f"did you mean {PREFIX}{similar[0]}?"
    return f"valid variables are {', '.join(siblings)}" if siblings else None


def _name_variables(problem: str, keys: Collection[str], *, has_file: bool) -> str:
    """Prefix a problem with the variables that caused it. `keys` are the settings that came from variables."""
    subject = re.split(r"[ :]", problem, maxsplit=1)[0]
    if not has_file and subject in SETTING_KEYS and problem.startswith((f"{subject} is not set", "members has 0")):
        return f"{variable_for(subject)}: {problem}"
    # A problem starts with its key, and may cite the dotted keys of the settings that it conflicts with.
    cited = ["members" if subject.startswith("members.") else subject, *re.findall(r"\w+(?:\.\w+)+", problem)]
    names = [variable_for(key) for key in dict.fromkeys(cited) if key in keys]
    return f"{', '.join(names)}: {problem}" if names else problem
