"""Environment variables that keep a test's clients away from real clusters."""

from __future__ import annotations


def client_environment(address: str, consul_address: str, objects_url: str = "") -> dict[str, str]:
    """Return the variables under which `quorate.Client()` and Consul clients connect only to these addresses."""
    return {
        "QUORATE_URL": address,
        # The test servers do not use TLS.  An empty variable counts as unset.
        "QUORATE_CA": "",
        "QUORATE_CERT": "",
        "QUORATE_KEY": "",
        "CONSUL_HTTP_ADDR": consul_address,
        # Without this variable, `quorate.Objects()` would use localhost:8000, which may be a real cluster too.
        "QUORATE_OBJECTS_URL": objects_url
        or invalid_address("this test's server has no objects; pass an address to Objects()"),
    }


def invalid_address(reason: str) -> str:
    """Return an address that makes clients raise a ValueError which shows `reason`."""
    return f"disabled://{reason}"
