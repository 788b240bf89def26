"""A gRPC client and server for asyncio, built on `quorate.net.http2`.

The implementation follows the "gRPC over HTTP2" specification in the grpc/grpc repository. Start with `api`, which
defines the interface between the server and a service.
"""
