"""Environment variables that keep a test's clients and commands away from real clusters."""

from __future__ import annotations

import os
from collections.abc import Mapping

_CREDENTIALS = (
    *("QUORATE_CA", "QUORATE_CERT", "QUORATE_KEY", "QUORATE_ADMIN_TOKEN", "QUORATE_ADMIN_TOKEN_FILE"),
    *("CONSUL_HTTP_SSL", "CONSUL_HTTP_AUTH", "CONSUL_HTTP_TOKEN", "CONSUL_HTTP_TOKEN_FILE"),
    *("ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY", "ETCDCTL_USER", "ETCDCTL_PASSWORD"),
)
"""The test servers use neither TLS nor credentials."""


def client_environment(
    address: str, consul_address: str, objects_url: str = "", admin_addresses: str = ""
) -> dict[str, str | None]:
    """Return the variables under which clients and commands connect only to these addresses. `None` unsets one.

    Every address gets a value, because the defaults on this machine may belong to a real cluster too.
    """
    return {
        **dict.fromkeys(_CREDENTIALS),
        "QUORATE_URL": address,
        "CONSUL_HTTP_ADDR": consul_address,
        "QUORATE_OBJECTS_URL": objects_url
        or invalid_address("this test's server has no objects; pass an address to Objects()"),
        # Commands split this variable at spaces.
        "QUORATE_ADMIN_ENDPOINTS": admin_addresses or invalid_address("this-test-has-no-cluster-with-an-admin-API"),
        # While this variable is set, etcdctl refuses its option --endpoints.
        "ETCDCTL_ENDPOINTS": address if "ETCDCTL_ENDPOINTS" in os.environ else None,
    }


def invalid_address(reason: str) -> str:
    """Return an address for which clients and commands raise an error that shows `reason`."""
    return f"invalid://{reason}"


def set_variables(variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
