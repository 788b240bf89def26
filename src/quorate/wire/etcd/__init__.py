"""Messages, encodings and errors of the etcd v3 API.

Start with `messages`, which declares the messages that the client uses on top of the small `protobuf` codec. The server
uses the generated `etcd_pb2` instead, and `fast_encode` on its hot paths. `errors` lists the error codes and messages.
"""
