"""The digest users of the simulated ZooKeeper clients."""

from __future__ import annotations

from base64 import b64encode
from functools import cache
from hashlib import sha1
from typing import Final

USERS: Final = ("alice:secret", "alice:another", "bob:secret")
"""Each is `user:password`. Two share a name, so that only the password distinguishes them."""
SUPER_USER: Final = "root:secret"


@cache
def digest_id(credentials: str) -> str:
    """Return the id that names a user in an ACL."""
    return f"{credentials.partition(':')[0]}:{b64encode(sha1(credentials.encode()).digest()).decode()}"
