"""Checks in a separate process whether the classes in a file can decode the stored objects.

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

from quorate.objects.model.loader import UserCode, load
from quorate.objects.model.reflection import NewerSchema, SchemaMismatchError
from quorate.objects.protocol.messages import ObjectName

_LENGTH_BYTES: Final = 4


def write_objects(objects: Iterable[tuple[ObjectName, bytes]], output: IO[bytes]) -> None:
    """Write names and states as length-prefixed frames."""
    for entry in objects:
        frame = msgspec.msgpack.encode(entry)
        output.write(len(frame).to_bytes(_LENGTH_BYTES, "big") + frame)


def _read_objects(source: IO[bytes]) -> Iterator[tuple[ObjectName, bytes]]:
    decode = msgspec.msgpack.Decoder(tuple[ObjectName, bytes]).decode
    while length := source.read(_LENGTH_BYTES):
        yield decode(source.read(int.from_bytes(length, "big")))


def find_unreadable(code: UserCode, objects: Iterable[tuple[ObjectName, bytes]]) -> dict[str, str]:
    """Map the URL name of each class that has an unreadable object to the error for the first such object."""
    reasons: dict[str, str] = {}
    for name, state in objects:
        if name.type_name not in reasons:
            try:
                code.object_types[name.type_name].decode_state(name.key, 0, state)
            except (NewerSchema, SchemaMismatchError) as error:
                reasons[name.type_name] = str(error)
    return reasons


def main() -> None:
    # User code must neither consume the input nor print into the result.
    with open(os.dup(0), "rb") as source, open(os.dup(1), "wb") as output:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)
        output.write(msgspec.json.encode(find_unreadable(load(Path(sys.argv[1])), _read_objects(source))))
    os._exit(0)  # do not wait for threads that user code has started


if __name__ == "__main__":
    main()
