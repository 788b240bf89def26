"""Which modules are compiled, and why the others are not.

Left out, though a node spends time in them:

- Definitions of `msgspec.Struct`: it reads the annotations when a class is made, and mypyc does not keep them.
- `consensus`: its work is once for an entry, which holds hundreds of commands; and subclasses narrow the types of
  attributes, for which mypyc has no layout.
- `net.http2.headers`, `net.grpc.request`: they make objects without calling `__init__`, which mypyc's classes cannot.
  A connection decodes each header block once and remembers it.
- Classes that have subclasses in modules that are not compiled, like the stores of services, and protocols of
  `typing` that others name as a base, like those of `net.grpc.calls`.
- `net.http1.server`: what h11 declares as bytes is often a bytearray, for which compiled code raises TypeError; and
  an `await` in a `finally` raised an exception there that had been dealt with long before.
- `services.objects.door`, `http`, `ration` and `worker_*`: calls at the leader gained less than a tenth with
  them, and there was three times as much C for that group.
- Everything that is not on the way of a request.

Compiled code believes mypy, and mypy forgets that a method can change an attribute.  After `self.next = None` and
`self.go()` it takes `self.next` for None, and where that is read compiled code raises TypeError for anything else.
mypy's `warn_unreachable` names most such places, so it is on for these packages.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final


def _in(package: str, names: str) -> tuple[str, ...]:
    return tuple(f"quorate.{package}.{name}" for name in names.split())


GROUPS: Final[Mapping[str, tuple[str, ...]]] = MappingProxyType(
    {
        "quorate_net": (
            *_in("net", "frames links turns unsent"),
            *_in("net.http1", "plain"),
            *_in("net.http2", "connection events frames framing limits sending"),
            *_in("net.grpc", "framing long_answers server server_call server_connection"),
        ),
        "quorate_node": (
            *_in("node", "driver group outbox proposals"),
            *_in("services.etcd", "encoding fading header history keyspace kv leaders reads sizes submissions"),
            *_in("services.zookeeper", "multi siblings tree"),
        ),
        "quorate_objects": (
            *_in("objects", "pipe"),
            *_in("services", "sorted_keys"),
            *_in("services.objects", "ahead asking deadlines ids lines looks quota table works"),
        ),
    }
)
"""Name of a shared library -> its modules.  Several, so that several processors make them."""

PARTS: Final = (
    "_version.py",
    "compilation",
    "encoding",
    "errors.py",
    "formats.py",
    "holders.py",
    "quorums.py",
    "random_source.py",
    "consensus",
    "storage",
    "net",
    "services",
    "node",
    "objects",
)
"""Of the package: what the machine code is made of and by.  Constants and types of all that these modules import are
in it too."""
