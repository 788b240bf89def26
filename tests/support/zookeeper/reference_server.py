"""Runs Debian's ZooKeeper 3.8 as a reference, with the features enabled that Quorate has by default."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from kazoo.security import make_digest_acl_credential

from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Process, background, eventually
from tests.support.programs import require_program
from tests.support.zookeeper.jvm import JVM_OPTIONS

JAR = Path("/usr/share/java/zookeeper.jar")
SUPER_CREDENTIALS = "super:super-password"
SUPER_DIGEST: str = make_digest_acl_credential(*SUPER_CREDENTIALS.split(":"))
SASL_USER, SASL_PASSWORD = "carol", "carol-password"
JAAS_CONFIG = f"""Server {{
    org.apache.zookeeper.server.auth.DigestLoginModule required
    user_{SASL_USER}="{SASL_PASSWORD}";
}};
"""
"""The SASL users of the server."""

_PROPERTIES = {
    "zookeeper.DigestAuthenticationProvider.superDigest": SUPER_DIGEST,
    "zookeeper.authProvider.sasl": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
    "zookeeper.authProvider.x509": "org.apache.zookeeper.server.auth.X509AuthenticationProvider",
    "zookeeper.extendedTypesEnabled": "true",
    "zookeeper.enforceQuota": "true",
    "zookeeper.forceSync": "no",
    # The response cache returns outdated quota usage, because an update of the usage does not change the znode's stat.
    "zookeeper.maxResponseCacheSize": "0",
    # Deleting an empty container would take a zxid at an unpredictable time.
    "znode.container.checkIntervalMs": "86400000",
}


@contextlib.contextmanager
def reference_servers(directory: Path, count: int = 1) -> Iterator[list[str]]:
    """Start a standalone server, or an ensemble whose IDs start at 0, and provide the client endpoints, leader first.

    Skip the test if ZooKeeper is not installed.
    """
    java = require_program("java")
    require_program(JAR)
    with contextlib.ExitStack() as stack:
        reservation = PortReservation()
        stack.callback(reservation.release)
        ports = [reservation.take(3) for _ in range(count)]
        endpoints = [f"127.0.0.1:{client}" for client, _, _ in ports]
        members = [
            f"server.{server}=127.0.0.1:{peer}:{election}:participant;127.0.0.1:{client}"
            for server, (client, peer, election) in enumerate(ports)
        ]
        standalone = [f"clientPort={ports[0][0]}", "clientPortAddress=127.0.0.1"]
        settings = standalone if count == 1 else ["initLimit=30", "syncLimit=15", "reconfigEnabled=true", *members]
        processes = []
        for server in range(count):
            home = directory / f"server-{server}"
            command = _configure_server(java, home, server, settings)
            processes.append(stack.enter_context(background(command, home / "console.log")))
        for endpoint, process in zip(endpoints, processes, strict=True):
            eventually(
                partial(_is_serving, endpoint, process), f"ZooKeeper serves {endpoint}", scaled(120), every_s=0.1
            )
        yield sorted(
            endpoints, key=lambda endpoint: b"Mode: leader" not in _server_report(endpoint, timeout_s=scaled(60))
        )


def _configure_server(java: str, directory: Path, server: int, settings: list[str]) -> list[str]:
    """Write the files of a server, and return its command line."""
    directory.mkdir(parents=True)
    (directory / "myid").write_text(str(server))
    (directory / "jaas.conf").write_text(JAAS_CONFIG)
    common = ["tickTime=2000", f"dataDir={directory}", "admin.enableServer=false", "4lw.commands.whitelist=*"]
    (directory / "zoo.cfg").write_text("\n".join([*common, *settings, ""]))
    properties = {**_PROPERTIES, "java.security.auth.login.config": str(directory / "jaas.conf")}
    command = [java, *JVM_OPTIONS, *(f"-D{name}={value}" for name, value in properties.items())]
    command += ["-cp", str(JAR), "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(directory / "zoo.cfg")]
    return command


def _is_serving(endpoint: str, process: Process) -> bool:
    process.assert_running()
    try:
        # ZooKeeper may never respond to a command that it receives during startup.
        return b"Mode: " in _server_report(endpoint, timeout_s=2)
    except OSError:
        return False


def _server_report(endpoint: str, timeout_s: float) -> bytes:
    host, port = endpoint.split(":")
    with socket.create_connection((host, int(port)), timeout=timeout_s) as connection:
        connection.sendall(b"srvr")
        return b"".join(iter(partial(connection.recv, 4096), b""))
