"""Tests that decoding etcd requests does not make protobuf trim the heap of a node."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from quorate.net.wire.etcd.etcd_pb2 import PutRequest
from quorate.node.host.allocator import tune_allocator
from quorate.node.host.memory_limit import read_anonymous_bytes

if sys.argv[1] == "True":
    tune_allocator()
values = [b"x" * size for size in [64 << 10] * 1_024]
del values[::2]
before_bytes = read_anonymous_bytes()
for _ in range(20_000):
    assert PutRequest.FromString(b"\\x0a\\x01k").key == b"k"
print(before_bytes - read_anonymous_bytes())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has malloc_trim")
@pytest.mark.parametrize("is_tuned", [False, True])
def test_protobuf_trims_the_heap_unless_the_allocator_is_tuned(is_tuned: bool) -> None:
    """If the untuned case fails, protobuf no longer trims the heap, and the workaround can be removed."""
    released_bytes = int(subprocess.check_output([sys.executable, "-c", PROGRAM, str(is_tuned)]))
    assert (released_bytes < 16 << 20) == is_tuned
