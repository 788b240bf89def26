"""A WSGI application that leaves behind a held lock, open watches and a name lookup that never returns."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import quorate
from tests.support.client.visits import Visits

real_getaddrinfo = socket.getaddrinfo
is_hanging = threading.Event()


def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
    if host == "hanging.example":
        is_hanging.set()
        threading.Event().wait()
    return real_getaddrinfo(host, *arguments, **options)


socket.getaddrinfo = getaddrinfo
client, objects = quorate.Client(), quorate.Objects()
unreachable = quorate.Client("hanging.example:2379", timeout=0.05)
client.get("settings")  # With preloading, this starts threads before the fork.
kept: list[object] = []


def application(environ: object, start_response: Callable[..., object]) -> list[bytes]:
    client.lock("held", ttl=600).acquire()
    kept.extend([client.watch("settings").__enter__(), watch := objects.watch(Visits, "a")])
    next(watch)
    with suppress(quorate.Unavailable):
        unreachable.get("key")
    is_hanging.wait()
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
