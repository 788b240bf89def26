"""Checks, in a process of its own, whether a file's classes can read stored objects.

`python -m quorate.objects.worker.compatibility FILE` reads the output of `write_objects` from standard input. It prints
a JSON object that maps each class with an unreadable object to the reason.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Final

import msgspec

from quorate.objects.model.loader import Code, load
from quorate.objects.model.reflection import Misfit
from quorate.objects.protocol.messages import ObjectName

_LENGTH_BYTES: Final = 4


def write_objects(objects: Iterable[tuple[ObjectName, bytes]], output: IO[bytes]) -> None:
    """Write names and states as length-prefixed frames."""
    for each in objects:
        frame = msgspec.msgpack.encode(each)
        output.write(len(frame).to_bytes(_LENGTH_BYTES, "big") + frame)


def _read_objects(source: IO[bytes]) -> Iterator[tuple[ObjectName, bytes]]:
    decode = msgspec.msgpack.Decoder(tuple[ObjectName, bytes]).decode
    while length := source.read(_LENGTH_BYTES):
        yield decode(source.read(int.from_bytes(length, "big")))


def unreadable(code: Code, objects: Iterable[tuple[ObjectName, bytes]]) -> dict[str, str]:
    """Return, by class name in URLs, why the first unreadable object of that class cannot be read."""
    reasons: dict[str, str] = {}
    for name, state in objects:
        if name.kind not in reasons:
            try:
                code.kinds[name.kind].read(name.key, 0, state)
            except Misfit as error:
                reasons[name.kind] = str(error)
    return reasons


def main() -> None:
    # User code must neither consume the input nor print into the result.
    with open(os.dup(0), "rb") as source, open(os.dup(1), "wb") as output:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        output.write(msgspec.json.encode(unreadable(load(Path(sys.argv[1])), _read_objects(source))))
    os._exit(0)  # without waiting for threads that the file has started


if __name__ == "__main__":
    main()
