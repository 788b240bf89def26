#!/usr/bin/env bash
# Write the Python module of the etcd API's messages from src/quorate/wire/etcd/etcd.proto.
#
# What it writes is committed, so that nobody needs a protobuf compiler to install Quorate; a test sees that it is
# current.  Another folder for the output: scripts/generate-protobuf.sh FOLDER
#
# protoc's own Python code runs only with a protobuf library at least as new as protoc, and registers the messages where
# an application registers its own.  So the module builds its classes itself, from the descriptor.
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
        field.ClearField("json_name")  # the default, which every library works out by itself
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
