"""etcd's JSON-over-HTTP gateway, and the health and metrics endpoints that share its port.

Start with `gateway`, which turns an HTTP request into a call of a gRPC handler.

- `routes` maps URL paths to gRPC methods.
- `json_decode` converts a JSON request to protobuf.
- `json_encode` converts a protobuf response to JSON, incrementally.
- `call` presents an HTTP request to the handlers as a gRPC call.
- `http_endpoints` serves /version, /health, /livez, /readyz and /metrics.
- `metrics` produces the metrics that etcd dashboards expect.
"""
