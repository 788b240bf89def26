"""Runs `uv pip install ARGUMENTS` in this interpreter's environment, with the package indexes that pip would use.

uv installs the development tools several times faster than pip, but does not read pip's configuration. This script
translates it. It fails on a setting that it does not know, and the Makefile then uses pip.
"""

from __future__ import annotations

import ast
import os
import subprocess
import sys

PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

UV_VARIABLES = {
    "cert": "SSL_CERT_FILE",
    "constraint": "UV_CONSTRAINT",
    "default-timeout": "UV_HTTP_TIMEOUT",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "index-url": "UV_INDEX_URL",
    "no-cache-dir": "UV_NO_CACHE",
    "timeout": "UV_HTTP_TIMEOUT",
    "trusted-host": "UV_INSECURE_HOST",
}
"""Maps pip's settings to uv's environment variables. Unlike options, these do not show an index's password in `ps`."""

IRRELEVANT_SETTINGS = {"break-system-packages", "disable-pip-version-check", "progress-bar", "root-user-action"}


def uv_environment(pip_config: str) -> dict[str, str]:
    """Return the environment variables for uv that correspond to the output of `pip config list`."""
    environment = {"UV_INDEX_STRATEGY": "unsafe-best-match"}  # Like pip, take the best version from any index.
    for section in ("global.", "install.", ":env:."):  # Later sections take precedence.
        for line in pip_config.splitlines():
            name, _, value = line.removeprefix(section).partition("=")
            if not line.startswith(section) or name in IRRELEVANT_SETTINGS:
                continue
            if name not in UV_VARIABLES:
                sys.exit(f"Using pip, because its setting {name} cannot be passed to uv.")
            text = ast.literal_eval(value)
            separator = "," if name == "find-links" else " "
            environment[UV_VARIABLES[name]] = text if name == "cert" else separator.join(text.split())
    return environment


def main() -> int:
    environment = uv_environment(subprocess.check_output([*PIP, "config", "list"], text=True))
    # Without a wheel for this platform, pip would compile uv, which takes much longer than uv saves.
    if exit_code := subprocess.call([*PIP, "install", "--quiet", "--only-binary=uv", "uv"]):
        return exit_code
    command = [sys.executable, "-m", "uv", "pip", "install", "--no-config", "--python", sys.executable, *sys.argv[1:]]
    return subprocess.call(command, env={**os.environ, **environment})


if __name__ == "__main__":
    sys.exit(main())
