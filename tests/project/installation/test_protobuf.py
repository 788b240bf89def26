"""Tests that the generated etcd protobuf messages are up to date and do not conflict with an application's messages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from quorate.net.wire.etcd import etcd_pb2
from tests.support.paths import ROOT

APPLICATION_SCRIPT = """
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto

# Register a different file that uses the same file and message names.
app_file = FileDescriptorProto(name="etcd.proto", package="quorate.etcd")
app_file.message_type.add(name="PutRequest")
descriptor_pool.Default().AddSerializedFile(app_file.SerializeToString())

from quorate.net.wire.etcd.etcd_pb2 import PutRequest
print(PutRequest(key=b"k").SerializeToString())
"""


def test_generated_code_matches_the_proto_file(tmp_path: Path) -> None:
    script = ROOT / "scripts" / "generate-protobuf.sh"
    subprocess.run([script, tmp_path], check=True, env={**os.environ, "PYTHON": sys.executable})
    for name in ("etcd_pb2.py", "etcd_pb2.pyi"):
        committed = Path(etcd_pb2.__file__).with_name(name)
        assert (tmp_path / name).read_text() == committed.read_text(), f"{name} is outdated: run {script}"


def test_application_messages_with_the_same_names_do_not_conflict() -> None:
    result = subprocess.run([sys.executable, "-c", APPLICATION_SCRIPT], capture_output=True, text=True)
    assert result.stdout == "b'\\n\\x01k'\n", result.stderr
