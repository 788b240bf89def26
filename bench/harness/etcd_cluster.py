"""Runs a real etcd cluster on loopback, and provides gRPC calls for setting up and checking benchmarks.

The measured load comes from `h2load`, not from these calls.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import grpc
from google.protobuf.message import Message

from harness.cluster import (
    CA_ENV_VAR,
    PROXY_PORT_OFFSET,
    BenchmarkError,
    MissingSoftwareError,
    stop_process,
    wait_for_modes,
)
from quorate.net.port_reservation import PortReservation
from quorate.net.wire.etcd import etcd_pb2 as pb

PEER_PORT_OFFSET = 1000
CALL_TIMEOUT_S = 10.0

PUT, RANGE, TXN = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
COMPACT = "/etcdserverpb.KV/Compact"
STATUS = "/etcdserverpb.Maintenance/Status"
WATCH = "/etcdserverpb.Watch/Watch"

Response = TypeVar("Response", bound=Message)
DoneCallback: TypeAlias = Callable[[str | None], None]
"""Called when an RPC ends, with the name of its error code, or None on success."""


class UnaryClient:
    """A context manager that makes unary gRPC calls to one node, using TLS if `CA_ENV_VAR` is set."""

    def __init__(self, endpoint: str) -> None:
        options = [("grpc.max_receive_message_length", -1)]
        if CA_ENV_VAR in os.environ:
            credentials = grpc.ssl_channel_credentials(Path(os.environ[CA_ENV_VAR]).read_bytes())
            self._channel = grpc.secure_channel(endpoint, credentials, options)
        else:
            self._channel = grpc.insecure_channel(endpoint, options)

    def __enter__(self) -> UnaryClient:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._channel.close()

    def call(self, path: str, request: Message, response_type: type[Response], token: str = "") -> Response:
        """Make a blocking call, with an optional auth token. Raise `grpc.RpcError` on failure."""
        stub: Any = self._channel.unary_unary(
            path, request_serializer=type(request).SerializeToString, response_deserializer=response_type.FromString
        )
        metadata = (("token", token),) if token else None
        response: Response = stub(request, timeout=CALL_TIMEOUT_S, metadata=metadata)
        return response

    def start_call(self, path: str, request: Message, on_done: DoneCallback) -> None:
        """Start a call without waiting for it. `on_done` is called from another thread."""
        stub: Any = self._channel.unary_unary(path, request_serializer=type(request).SerializeToString)
        stub.future(request, timeout=CALL_TIMEOUT_S).add_done_callback(lambda call: on_done(_error_name(call)))

    def call_all(self, path: str, requests: Iterable[Message], concurrency: int, on_done: DoneCallback) -> None:
        """Send all requests with at most `concurrency` in flight, and wait for them to finish."""
        slots = threading.Semaphore(concurrency)

        def on_call_done(error: str | None) -> None:
            on_done(error)
            slots.release()

        for request in requests:
            slots.acquire()
            self.start_call(path, request, on_call_done)
        for _ in range(concurrency):
            slots.acquire()


def _error_name(call: grpc.Future[bytes]) -> str | None:
    error = call.exception()
    return error.code().name if isinstance(error, grpc.RpcError) else None


def get_status(endpoint: str) -> pb.StatusResponse:
    """Return a node's Maintenance/Status response. Raise `grpc.RpcError` on failure."""
    with UnaryClient(endpoint) as calls:
        return calls.call(STATUS, pb.StatusRequest(), pb.StatusResponse)


def etcd_mode(endpoint: str) -> str | None:
    """Return "leader" or "follower", or None if the node is not serving or knows no leader."""
    try:
        node_status = get_status(endpoint)
        with UnaryClient(endpoint) as calls:
            calls.call(RANGE, pb.RangeRequest(key=b"served"), pb.RangeResponse)
    except grpc.RpcError:
        return None
    if not node_status.leader:
        return None
    return "leader" if node_status.leader == node_status.header.member_id else "follower"


class EtcdCluster:
    """An etcd cluster on loopback, run from Debian's package.

    It has the default settings, so it syncs before acknowledging.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        certificates: Path | None = None,
        options: Sequence[str] = (),
        is_proxied: bool = False,
    ) -> None:
        """Configure the cluster. If a `certificates` directory is given, client and peer connections use TLS.

        With `is_proxied`, the caller must forward the keys of `proxy_routes` to the values, as for `QuorateNodes`.
        """
        self.name = "etcd"
        program = shutil.which("etcd")
        if program is None:
            raise MissingSoftwareError("etcd is not installed: scripts/install-peers.sh installs it")
        self._reservation = PortReservation()
        member_offset = PROXY_PORT_OFFSET if is_proxied else PEER_PORT_OFFSET
        base_port = self._reservation.take_block(nodes, (0, PEER_PORT_OFFSET, member_offset))
        self.proxy_routes = {base_port + member_offset + i: base_port + PEER_PORT_OFFSET + i for i in range(nodes)}
        self.endpoints = [f"127.0.0.1:{base_port + i}" for i in range(nodes)]
        scheme = "http" if certificates is None else "https"
        peers = [f"{scheme}://127.0.0.1:{base_port + member_offset + i}" for i in range(nodes)]
        members = ",".join(f"bench{i}={peer}" for i, peer in enumerate(peers))
        self._directory = directory
        self._commands = [
            [
                program, "--name", f"bench{i}", "--data-dir", str(directory / f"etcd-{i}"),
                "--listen-client-urls", f"{scheme}://{self.endpoints[i]}",
                "--advertise-client-urls", f"{scheme}://{self.endpoints[i]}",
                "--listen-peer-urls", f"{scheme}://127.0.0.1:{base_port + PEER_PORT_OFFSET + i}",
                "--initial-advertise-peer-urls", peers[i],
                "--initial-cluster", members, "--logger", "zap", *options,
                *(_tls_options(certificates, i) if certificates is not None else ()),
            ]
            for i in range(nodes)
        ]  # fmt: skip
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> EtcdCluster:
        try:
            for i in range(len(self._commands)):
                self.processes.append(self._start(i))
            self.modes()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        # etcd reads options from ETCD_ environment variables, which could disable its sync.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        with (self._directory / f"etcd-{index}.log").open("ab") as log:
            return subprocess.Popen(self._commands[index], stdout=log, stderr=log, env=environment)

    def start_node(self, index: int) -> None:
        """Wait for a node's process to exit, then restart it with its existing data."""
        self.processes[index].wait()
        self.processes[index] = self._start(index)

    def modes(self) -> dict[str, str]:
        def check_alive() -> None:
            for i, process in enumerate(self.processes):
                if process.poll() is not None:
                    log = (self._directory / f"etcd-{i}.log").read_text()[-4000:]
                    raise BenchmarkError(f"etcd {i} exited with code {process.returncode}:\n{log}")

        return wait_for_modes(self.endpoints, check_alive, etcd_mode)

    def __exit__(self, *exc_info: object) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            stop_process(process)


def _tls_options(certificates: Path, node: int) -> list[str]:
    """Return etcd's TLS options, with mutual TLS between peers as in Quorate."""
    certificate, key = f"{certificates}/node-{node}.pem", f"{certificates}/node-{node}.key"
    return [
        "--cert-file", certificate, "--key-file", key, "--peer-cert-file", certificate, "--peer-key-file", key,
        "--peer-client-cert-auth", "--peer-trusted-ca-file", f"{certificates}/ca.pem",
    ]  # fmt: skip


@contextlib.contextmanager
def translate_rpc_errors() -> Iterator[None]:
    """Convert a `grpc.RpcError` into a `BenchmarkError` with the server's message."""
    try:
        yield
    except grpc.RpcError as error:
        raise BenchmarkError(f"{error.code().name}: {error.details()}") from error
