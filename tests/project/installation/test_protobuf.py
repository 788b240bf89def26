"""The etcd API's messages: current, and beside whatever protobuf and messages an application has."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from quorate.wire.etcd import etcd_pb2
from tests.support.paths import ROOT

APPLICATION = """
from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto

# Another file of the same name, with messages of the same names.
theirs = FileDescriptorProto(name="etcd.proto", package="quorate.etcd")
theirs.message_type.add(name="PutRequest")
descriptor_pool.Default().AddSerializedFile(theirs.SerializeToString())

from quorate.wire.etcd.etcd_pb2 import PutRequest
print(PutRequest(key=b"k").SerializeToString())
"""


def test_the_messages_are_those_of_the_proto_file(tmp_path: Path) -> None:
    script = ROOT / "scripts" / "generate-protobuf.sh"
    subprocess.run([script, tmp_path], check=True, env={**os.environ, "PYTHON": sys.executable})
    for name in ("etcd_pb2.py", "etcd_pb2.pyi"):
        committed = Path(etcd_pb2.__file__).with_name(name)
        assert (tmp_path / name).read_text() == committed.read_text(), f"{name} is outdated: run {script}"


def test_an_application_may_have_messages_of_the_same_names() -> None:
    done = subprocess.run([sys.executable, "-c", APPLICATION], capture_output=True, text=True)
    assert done.stdout == "b'\\n\\x01k'\n", done.stderr
