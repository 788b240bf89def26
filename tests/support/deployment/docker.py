"""Runs a Docker engine in a sandbox, with a base image that is built here instead of pulled from a registry."""

from __future__ import annotations

import json
import os
import select
import shutil
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingUnixStreamServer
from typing import Any, Final
from urllib.parse import urlsplit

from tests.support.deployment.sandbox import Sandbox
from tests.support.e2e.cluster import eventually
from tests.support.installation.root_file_system import BASE_IMAGE, create_base_image
from tests.support.paths import ROOT
from tests.support.programs import require_program

BRIDGE_IP: Final = "172.17.0.1"
PROXY_PORT: Final = 3128
OPEN_FILE_LIMIT: Final = 4096
"""The hard limit of the engine, which its containers inherit. This is the kernel's default."""
PROGRAMS: Final = ("docker", "dockerd", "containerd", "ctr", "runc", "iptables", "socat", "curl")


class Docker:
    """The engine, and the shell of its user."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        programs = [sys.executable, *map(require_program, PROGRAMS)]
        path = os.pathsep.join(dict.fromkeys(str(Path(program).parent) for program in programs))
        self._environment = ["env", "-i", f"PATH={path}", f"HOME={sandbox.directory}"]
        plugins = sandbox.directory / ".docker/cli-plugins"
        plugins.mkdir(parents=True)
        (plugins / "docker-compose").symlink_to(require_program("docker-compose"))

    def shell(self, script: str, *, check: bool = True) -> str:
        """Run a script in the checkout, and return its standard output. It can call `docker` and `quorate`."""
        return self.sandbox.run(
            "env", "-C", ROOT, *self._environment, "bash", "-eo", "pipefail", "-c", script, check=check
        )

    def wait_until_succeeds(self, script: str) -> None:
        eventually(
            lambda: self.shell(f"{script}\necho succeeded", check=False).endswith("succeeded\n"),
            f"`{script}` succeeds; the logs are in {self.sandbox.directory}",
            every_s=1,
        )

    def inspect(self, name: str) -> Any:
        return json.loads(self.shell(f"docker inspect {name}"))[0]

    def start(self) -> None:
        """Start the engine, and give it the base image."""
        self.sandbox.hide("/var/lib")
        # The engine writes to /etc/docker, and the guide to /etc/quorate. The host need not have these directories.
        self.shell("""
            mkdir ~/etc ~/etc-work
            mount -t overlay -o lowerdir=/etc,upperdir=$HOME/etc,workdir=$HOME/etc-work overlay /etc
            mkdir -p /etc/docker /etc/quorate
        """)
        self.sandbox.hide("/etc/docker", "/etc/quorate")
        # runc skips a hierarchy that is not mounted, so the containers stay in the test's memory cgroup.
        self.sandbox.run("umount", "/sys/fs/cgroup/memory")
        config = self.sandbox.directory / "containerd.toml"
        config.write_text('disabled_plugins = ["cri", "opt"]\n')  # The second would create /opt/containerd.
        self._start("containerd", f"--config={config}")
        self.wait_until_succeeds("ctr version")
        data = self.sandbox.directory / "docker"
        self._start(
            "dockerd", "--containerd=/run/containerd/containerd.sock", f"--data-root={data}", f"--bip={BRIDGE_IP}/16"
        )
        self.wait_until_succeeds("docker version")
        self._start("socat", f"TCP-LISTEN:{PROXY_PORT},fork", "UNIX-CONNECT:proxy.sock")
        self._import_base_image()

    @contextmanager
    def package_access(self) -> Iterator[None]:
        """Let apt and pip in a build download packages through this process, because the sandbox has no route out."""
        with ThreadingUnixStreamServer(str(self.sandbox.directory / "proxy.sock"), _ProxyHandler) as server:
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever).start()
            try:
                yield
            finally:
                server.shutdown()

    def _start(self, program: str, *arguments: str) -> None:
        self.sandbox.start(
            program, *self._environment, "prlimit", f"--nofile=1024:{OPEN_FILE_LIMIT}", program, *arguments
        )

    def _import_base_image(self) -> None:
        root, proxy = self.sandbox.directory / "base", f"http://{BRIDGE_IP}:{PROXY_PORT}"
        create_base_image(root)
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / "etc/host-ca-certificates.crt")
        (root / "etc/pip.conf").write_text(f"[global]\nproxy = {proxy}\ncert = /etc/host-ca-certificates.crt\n")
        (root / "etc/apt/apt.conf.d/proxy").write_text(f'Acquire::http::Proxy "{proxy}";\n')
        self.shell(f"tar --numeric-owner -C {root} -c . | docker import - {BASE_IMAGE}")


class _ProxyHandler(StreamRequestHandler):
    """An HTTP proxy that relays a connection to the server of its first request."""

    rbufsize = 0

    def handle(self) -> None:
        request_line = self.rfile.readline()
        method, target, _ = request_line.decode().split()
        url = urlsplit(f"//{target}" if method == "CONNECT" else target)
        with socket.create_connection((url.hostname, url.port or 80)) as server, suppress(ConnectionError):
            if method == "CONNECT":
                while self.rfile.readline().strip():
                    pass
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                server.sendall(request_line)
            destinations = {server: self.connection, self.connection: server}
            while True:
                for source in select.select(list(destinations), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    destinations[source].sendall(data)
