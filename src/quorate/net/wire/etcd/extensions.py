"""The gRPC methods that Quorate adds to etcd's API for its Python client."""

from typing import Final

CERTIFICATE_USER_PATH: Final = "/quorate.Node/CertificateUser"
"""Returns the user name in the caller's certificate, or an empty name, encoded as an `AuthUserGetRequest`."""
