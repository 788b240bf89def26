#!/usr/bin/env bash
# Generate the Python module for the etcd API messages from src/quorate/wire/etcd/etcd.proto.
#
# The output is committed, so installing Quorate needs no protobuf compiler. A test checks that it is up to date.
# To write to another directory: scripts/generate-protobuf.sh DIRECTORY
#
# The code that protoc generates needs a protobuf library at least as new as protoc, and registers its messages in the
# default pool, which the application shares. This module therefore builds its classes from the descriptor instead.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../src/quorate/wire/etcd"
python=${PYTHON:-../../../../.venv/bin/python}
out=${1:-.}
descriptors=$(mktemp)
trap 'rm -f "$descriptors"' EXIT
"$python" -m grpc_tools.protoc --proto_path=. --pyi_out="$out" --descriptor_set_out="$descriptors" etcd.proto
"$python" - "$descriptors" > "$out/etcd_pb2.py" <<'END'
import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

(file,) = FileDescriptorSet.FromString(Path(sys.argv[1]).read_bytes()).file
for message in file.message_type:
    for field in message.field:
        field.ClearField("json_name")  # every protobuf library derives the default
descriptor = file.SerializeToString(deterministic=True)

print('''"""The messages of etcd.proto.  Written by scripts/generate-protobuf.sh: do not edit.

Works with every protobuf library since 3.20.  The pool is a private one: an application may have loaded messages of the
same names, or another etcd.proto.
"""

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.internal.enum_type_wrapper import EnumTypeWrapper

_pool = descriptor_pool.DescriptorPool()
DESCRIPTOR = _pool.AddSerializedFile(''')
for start in range(0, len(descriptor), 40):
    print(f"    {descriptor[start : start + 40]!r}")
print(''')
if hasattr(message_factory, "GetMessageClass"):
    _class_of = message_factory.GetMessageClass
else:  # before 4.22
    _class_of = message_factory.MessageFactory(_pool).GetPrototype
''')
for enum in file.enum_type:
    print(f'{enum.name} = EnumTypeWrapper(DESCRIPTOR.enum_types_by_name["{enum.name}"])')
    for value in enum.value:
        print(f"{value.name} = {value.number}")
for message in file.message_type:
    print(f'{message.name} = _class_of(DESCRIPTOR.message_types_by_name["{message.name}"])')
END
