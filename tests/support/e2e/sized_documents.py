"""Objects of any size, with which end-to-end tests fill the disks of their nodes."""

from __future__ import annotations

import quorate


class Document(quorate.Object, allow_delete=True):
    """An object whose size the client chooses."""

    text: str = ""


@quorate.transaction
async def write_all(t: quorate.Transaction, keys: list[str], size_bytes: int) -> None:
    for key in keys:
        (await t.get(Document, key)).text = "x" * size_bytes
