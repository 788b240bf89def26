"""The gRPC methods that Quorate adds to etcd's API for its Python client."""

from typing import Final

CERTIFICATE_USER_PATH: Final = "/quorate.Node/CertificateUser"
"""Returns the user name in the caller's certificate, or an empty name, encoded as an `AuthUserGetRequest`."""
CHEAP_EMPTINESS_TESTS: Final = b"\x78\x01"
"""Ends that response, as field 15, if the node does not limit the rate of compares that test for an empty range."""
