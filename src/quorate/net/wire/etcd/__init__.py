"""Messages, encodings and errors of the etcd v3 API.

Start with `etcd.proto`, from which `etcd_pb2` is generated for both the client and the server. The server uses
`fast_encode` on its hot paths. `errors` lists the error codes and messages.
"""
