"""Runs a real kube-apiserver whose etcd is a Quorate cluster, and calls its REST API."""

from __future__ import annotations

import json
import secrets
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Process, eventually
from tests.support.programs import require_program

TIMEOUT_S: Final = scaled(300.0)


class ApiError(Exception):
    """The API server responded with an error status."""

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__(f"HTTP {status}: {body[:1000]!r}")
        self.status = status


class ApiServer(Process):
    """One kube-apiserver process on loopback, and a client with administrator permissions."""

    def __init__(self, directory: Path, etcd_urls: Sequence[str], flags: Sequence[str] = ()) -> None:
        super().__init__(directory / "kube-apiserver.log")
        directory.mkdir()
        self._reservation = PortReservation()
        [self.port] = self._reservation.take(1)
        self._token = secrets.token_hex(16)
        self._tls = ssl.create_default_context()
        self._tls.check_hostname = False
        self._tls.verify_mode = ssl.CERT_NONE  # The server generates a self-signed certificate.
        tokens, key = directory / "tokens.csv", directory / "service-account.key"
        tokens.write_text(f"{self._token},admin,admin,system:masters\n")
        private = ec.generate_private_key(ec.SECP256R1())
        key.write_bytes(private.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        self._command = [
            require_program("kube-apiserver"),
            f"--etcd-servers={','.join(etcd_urls)}",
            "--bind-address=127.0.0.1",
            f"--secure-port={self.port}",
            f"--cert-dir={directory}",
            # A loopback address cannot be advertised. Nothing connects to this documentation address.
            "--advertise-address=192.0.2.1",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            *flags,
        ]

    def start(self) -> None:
        """Start the process and wait until it is ready, which includes filling its watch caches."""
        self.spawn(self._command)
        eventually(self._is_ready, "kube-apiserver is ready", TIMEOUT_S, every_s=0.5)

    def _is_ready(self) -> bool:
        self.assert_running()
        try:
            return self.request("GET", "/readyz") == b"ok"
        except ApiError, OSError, HTTPException:
            return False

    def helm_options(self) -> list[str]:
        """Return the options with which Helm connects as the administrator."""
        server = f"--kube-apiserver=https://127.0.0.1:{self.port}"
        return ["--kubeconfig=/dev/null", server, f"--kube-token={self._token}", "--kube-insecure-skip-tls-verify"]

    def close(self) -> None:
        super().close()
        self._reservation.release()

    def _send(self, method: str, path: str, body: object, headers: Mapping[str, str]) -> HTTPSConnection:
        connection = HTTPSConnection("127.0.0.1", self.port, timeout=TIMEOUT_S, context=self._tls)
        all_headers = {"authorization": f"Bearer {self._token}", "content-type": "application/json", **headers}
        connection.request(method, path, None if body is None else json.dumps(body), all_headers)
        return connection

    def request(self, method: str, path: str, body: object = None, **headers: str) -> bytes:
        """Return the response body. Raises ApiError."""
        with closing(self._send(method, path, body, headers)) as connection:
            response = connection.getresponse()
            content = response.read()
        if response.status >= 400:
            raise ApiError(response.status, content)
        return content

    def call(self, method: str, path: str, body: object = None, **headers: str) -> Any:
        """Return the decoded JSON response. Raises ApiError."""
        return json.loads(self.request(method, path, body, **headers))

    @contextmanager
    def watch(self, path: str, resource_version: str) -> Iterator[Iterator[Any]]:
        """Watch a collection, and provide the events after `resource_version`."""
        with closing(
            self._send("GET", f"{path}?watch=true&resourceVersion={resource_version}", None, {})
        ) as connection:
            response = connection.getresponse()
            if response.status != 200:
                raise ApiError(response.status, response.read())
            yield map(json.loads, response)
