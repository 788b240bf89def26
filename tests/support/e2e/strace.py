"""Parses a node's strace output into system calls with their file or socket, data and order.

When another thread's call interrupts a call, strace splits it into an `<unfinished ...>` line and a `<... resumed>`
line. The line order is the real order of events: a call was entered at its first line and had returned at its last,
because strace stops the thread at both moments and writes the line before resuming it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

TRACED_CALLS = "pwrite64,pwritev,pwritev2,write,writev,sendto,sendmsg,sendmmsg,fdatasync,fsync"

_LINE = re.compile(r"(\d+) +(.*)")
_RESUMED = re.compile(r"<\.\.\. (\w+) resumed>(.*)")
_CALL = re.compile(r"(\w+)\((\d+)<((?:\\x[0-9a-f]{2})+|[^\\>][^\]>]*\[.*?\])>(.*)\) += (-?\d+|\?).*", re.DOTALL)
_TEXT = re.compile(r'"((?:\\x[0-9a-f]{2})*)"(\.\.\.)?')
_OFFSET = re.compile(r", (\d+)$")
_UNFINISHED = " <unfinished ...>"


def strace(output: str, *, slow_syncs_us: int = 0) -> list[str]:
    """Return the command prefix that traces a node. `slow_syncs_us` adds that delay to every fdatasync."""
    command = ["strace", "-f", "-yy", "-xx", "-s", "10000000", "-e", f"trace={TRACED_CALLS}", "-e", "signal=none"]
    command.append("--seccomp-bpf")  # The other system calls then do not stop the node.
    if slow_syncs_us:
        command += ["-e", f"inject=fdatasync:delay_exit={slow_syncs_us}"]
    # Otherwise libuv would configure its event polling through io_uring, which strace cannot trace.
    return [*command, "-E", "UV_USE_IO_URING=0", "-o", output]


@dataclass(frozen=True, slots=True)
class Call:
    """One system call on one descriptor.  `entered` and `returned` are line numbers of the trace."""

    name: str
    target: str
    """A file path, or `TCP:[local->remote]`."""
    data: bytes
    offset: int | None
    result: int | None
    """None if the call never returned."""
    entered: int
    returned: int


def parse(lines: Iterable[str]) -> Iterator[Call]:
    """Yield all calls on files and sockets in the order in which they returned. Raises ValueError for invalid input."""
    unfinished: dict[str, tuple[int, str]] = {}
    for number, line in enumerate(lines):
        match = _LINE.fullmatch(line.rstrip("\n"))
        if match is None:
            raise ValueError(f"line {number} is not strace output: {line[:200]!r}")
        thread, text = match.groups()
        entered = number
        if text.endswith(_UNFINISHED):
            unfinished[thread] = number, text.removesuffix(_UNFINISHED)
            continue
        resumed = _RESUMED.fullmatch(text)
        if resumed is not None:
            if thread not in unfinished:
                continue  # Tracing of this thread began in the middle of a call.
            entered, prefix = unfinished.pop(thread)
            text = prefix + resumed[2]
        call = _CALL.fullmatch(text)
        if call is not None:
            yield _make_call(call, entered, number)
    for entered, prefix in unfinished.values():
        call = _CALL.fullmatch(f"{prefix}) = ?")
        if call is not None:
            yield _make_call(call, entered, 1 << 62)


def _make_call(match: re.Match[str], entered: int, returned: int) -> Call:
    name, _, target, arguments, result = match.groups()
    texts = _TEXT.findall(arguments)
    if any(truncated for _, truncated in texts):
        raise ValueError(f"strace truncated the data of a {name} call")
    data = b"".join(_unhex(text) for text, _ in texts)
    offset = _OFFSET.search(arguments) if name == "pwrite64" else None
    return Call(
        name,
        _unhex(target).decode() if target.startswith("\\") else target,
        data,
        int(offset[1]) if offset is not None else None,
        int(result) if result != "?" else None,
        entered,
        returned,
    )


def _unhex(text: str) -> bytes:
    return bytes.fromhex(text.replace("\\x", ""))
