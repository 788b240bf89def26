"""Tests when a node's heap is trimmed, in separate processes with a fragmented heap."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has malloc_trim")

PROGRAM = """
from quorate.net.wire.etcd.etcd_pb2 import PutRequest
from quorate.node.host.allocator import HeapTrimmer, disable_protobuf_trim, tune_allocator
from quorate.node.host.memory_limit import read_anonymous_bytes

values = [b"x" * size for size in [64 << 10] * 1_024]
del values[::2]
{setup}
before_bytes = read_anonymous_bytes()
{action}
print(before_bytes - read_anonymous_bytes())
"""


def releases_memory(setup: str, action: str) -> bool:
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM.format(setup=setup, action=action)])) > 8 << 20


@pytest.mark.integration
def test_protobuf_trims_the_heap_unless_that_is_disabled() -> None:
    action = "for _ in range(20_000): PutRequest(key=b'k')"
    assert releases_memory("tune_allocator()", action), (
        "protobuf no longer trims the heap, so the workaround can be removed"
    )
    assert not releases_memory("disable_protobuf_trim()", action)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        ("patch()", "this version of protobuf has no pointer to malloc_trim"),
        ("import sys; sys.modules['ctypes'] = None", "it needs ctypes"),
        ("import ctypes; ctypes.CDLL = lambda name: None", "the C library has no malloc_trim"),
        ("import builtins, os; builtins.open = lambda *a, **k: os.open('', 0)", "cannot patch the memory"),
    ],
)
def test_warning_explains_why_protobuf_was_not_patched(setup: str, reason: str) -> None:
    program = f"from quorate.node.host.allocator import disable_protobuf_trim as patch; {setup}; patch()"
    log = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    assert log.count("\n") == 1
    assert log.startswith(f"disable_protobuf_trim has no effect: {reason}")


@pytest.mark.integration
@pytest.mark.parametrize(("value_bytes", "is_trimmed"), [(400, True), (4_000, False)])
def test_heap_is_trimmed_only_if_new_values_cannot_reuse_it(value_bytes: int, is_trimmed: bool) -> None:
    setup = f"trimmer = HeapTrimmer(); new = [b'x' * n for n in [{value_bytes}] * {(15 << 20) // value_bytes}]"
    assert releases_memory(setup, "trimmer.trim_if_grown()") == is_trimmed
