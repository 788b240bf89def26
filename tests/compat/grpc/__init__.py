"""Tests of the gRPC server with third-party clients."""
