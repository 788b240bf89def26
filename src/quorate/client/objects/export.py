"""Lists objects as JSON Lines for `quorate export`, which does not have the code of their classes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence

import msgspec

from quorate.client.objects.client import ListPage
from quorate.client.objects.sender import RequestSender
from quorate.errors import InvalidCommand, QuorateError
from quorate.objects.model.deferred_calls import build_path
from quorate.objects.model.openapi import CLASSES_EXTENSION, ClassSummary
from quorate.objects.protocol.repair_messages import ObjectRecord, state_checksum


async def export_pages(sender: RequestSender, names: Sequence[str]) -> AsyncGenerator[tuple[str, list[bytes]]]:
    """Yield the class name and the lines of each page. Without `names`, all classes are exported."""
    for name, summary in (await _select_classes(sender, names)).items():
        path: str | None = f"{build_path(name)}?limit=1000"
        while path is not None:
            if summary.is_eventual:
                response = await sender.request_eventual("GET", path, "", "quorum", b"")
            else:
                response = await sender.read(path, "", "strong")
            page = msgspec.json.decode(response.body, type=ListPage)
            states = [msgspec.json.decode(item.state) for item in page.objects]
            records = [
                ObjectRecord(
                    class_name=summary.name,
                    key=item.key,
                    revision=item.revision,
                    version=item.version,
                    checksum=state_checksum(state),
                    state=state,
                )
                for item, state in zip(page.objects, states, strict=True)
            ]
            yield summary.name, [record.to_line() + b"\n" for record in records]
            path = page.next


async def _select_classes(sender: RequestSender, names: Sequence[str]) -> dict[str, ClassSummary]:
    """Return the classes to export. Raises `InvalidCommand` instead of omitting one."""
    response = await sender.request("GET", "/openapi.json", "", {}, b"")
    try:
        document = msgspec.json.decode(response.body, type=dict[str, object])
        classes = msgspec.convert(document.get(CLASSES_EXTENSION), dict[str, ClassSummary])
    except msgspec.DecodeError as error:
        raise QuorateError(f"the server at this URL is not the objects API of a Quorate node: {error}") from error
    available = " ".join(summary.name for summary in classes.values() if summary.can_list) or "none"
    if unknown := {*names} - {*classes, *(summary.name for summary in classes.values())}:
        raise InvalidCommand(f"there is no class {min(unknown)}; available: {available}")
    selected = {name: summary for name, summary in classes.items() if not names or {name, summary.name} & {*names}}
    for summary in selected.values():
        if not summary.can_list:
            raise InvalidCommand(
                f"{summary.name} does not allow callers to list objects; name the classes that do: {available}"
            )
    return selected
