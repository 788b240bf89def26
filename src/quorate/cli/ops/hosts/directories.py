"""Writes the directories that an operator copies to hosts and gives to users, inside the directory of the CA.

```text
hosts/HOST/             node.toml, ca.pem, crl.pem, node.pem, node.key, quorate.service, install.sh and the package
credentials/KIND-NAME/  ca.pem, KIND-NAME.pem, KIND-NAME.key and env.sh
```

Each directory is complete and has no links, so any tool can copy it. The certificates and the revocation list are
therefore copies, which `quorate certs` keeps current. Files that an operator may edit are written only once.
"""

from __future__ import annotations

import shlex
import tomllib
from collections.abc import Mapping, Sequence
from importlib import resources
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final

from quorate._version import DOCS_URL, __version__
from quorate.cli.common.errors import CliError
from quorate.cli.ops.config_template import render_host_config
from quorate.common.addresses import show_address
from quorate.common.security.ca import CRL_FILE, write_file
from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.common.user_files import read_text
from quorate.node.config.address import Address, parse_address, unreachable_reason
from quorate.node.config.config import ListenConfig

HOSTS_DIRECTORY: Final = "hosts"
CREDENTIALS_DIRECTORY: Final = "credentials"
WHEEL_PATTERN: Final = f"quorate_cluster-{__version__}-*.whl"
PEER_PORT: Final = 3181

_ENV_SCRIPT: Final = """\
# Use `source` in bash or zsh to make the quorate command and the Python client act as the {kind} {name}.
quorate_credentials=$(cd -- "$(dirname -- "${{BASH_SOURCE:-$0}}")" >/dev/null && pwd)
export QUORATE_CA="$quorate_credentials/ca.pem"
export QUORATE_CERT="$quorate_credentials/{stem}.pem"
export QUORATE_KEY="$quorate_credentials/{stem}.key"
export QUORATE_URL={etcd}
export QUORATE_ADMIN_ENDPOINTS={admin}
unset quorate_credentials
"""


def peer_address(host: str) -> Address:
    """Return the peer address of the node on `host`. Raises `CliError` unless other nodes could connect to it."""
    try:
        address = parse_address(str(Address(str(IPv6Address(host)) if ":" in host else host.lower(), PEER_PORT)))
        if host.replace(".", "").isdecimal():
            IPv4Address(host)  # Resolvers accept 10.0.0.01 and 10.1, but no certificate matches them.
    except ValueError:
        expected = "one host name or IP address, without a port or user"
        raise CliError(f"host {show_address(host)!r}: expected {expected}") from None
    if reason := unreachable_reason(address):
        raise CliError(f"host {host!r}: {reason}")
    return address


class ClusterDirectories:
    """The directories of a cluster's hosts and users."""

    def __init__(self, root: Path, members: Mapping[int, Address], wheels: Sequence[Path]) -> None:
        """`root` is the directory of the CA. Without `wheels`, hosts install the published package."""
        self._root = root
        self._members = dict(members)
        self._wheels = wheels

    @classmethod
    def open(cls, root: Path) -> ClusterDirectories | None:
        """Return the directories in `root`, or `None` if it holds only a CA. Raises `CliError` if one is invalid."""
        members: dict[int, Address] = {}
        for file in sorted(root.glob(f"{HOSTS_DIRECTORY}/*/node.toml")):
            try:
                node = int(tomllib.loads(read_text(file))["node"])
            except (ValueError, TypeError, KeyError) as error:
                raise CliError(f"cannot read the setting `node` from {file}: {error}") from error
            if node in members:
                raise CliError(f"{file.parent} and {members[node].host} both belong to node {node}: remove one")
            members[node] = Address(file.parent.name, PEER_PORT)
        wheels = {wheel.name: wheel for wheel in root.glob(f"{HOSTS_DIRECTORY}/*/{WHEEL_PATTERN}")}
        return cls(root, members, [*wheels.values()]) if members else None

    def add_member(self, node: int, host: str) -> None:
        """Assign a directory to a node that has none, without writing it. Raises `CliError` if it is taken."""
        if node not in self._members:
            self._members[node] = peer_address(host)
            if (directory := self._host_directory(node)).exists():
                raise CliError(
                    f"{directory} belongs to another node. If node {node} replaces it, remove the directory."
                )

    def write(self, holder: CertificateIdentity) -> Path:
        """Copy a newly issued certificate to its holder's directory, which is created if necessary, and return that."""
        if holder.node is None:
            directory, stem = self._root / CREDENTIALS_DIRECTORY / holder.file_stem, holder.file_stem
            files = {"env.sh": self._env_script(holder).encode()}
        else:
            directory, stem = self._host_directory(holder.node), "node"
            files = self._host_files(holder.cluster, holder.node)
        directory.parent.mkdir(0o700, exist_ok=True)
        directory.mkdir(0o700, exist_ok=True)
        for name, content in (files | {"ca.pem": self._read("ca.pem")}).items():
            if not (directory / name).exists():
                write_file(directory / name, 0o755 if name == "install.sh" else 0o644, content)
        write_file(directory / f"{stem}.key", 0o600, self._read(f"{holder.file_stem}.key"))
        write_file(directory / f"{stem}.pem", 0o644, self._read(f"{holder.file_stem}.pem"))
        return directory

    def copy_revocation_list(self) -> None:
        """Update every host's list, so that a host that is installed later rejects the revoked certificates."""
        for node in self._members:
            write_file(self._host_directory(node) / CRL_FILE, 0o644, self._read(CRL_FILE))

    def _host_directory(self, node: int) -> Path:
        return self._root / HOSTS_DIRECTORY / self._members[node].host

    def _read(self, name: str) -> bytes:
        return (self._root / name).read_bytes()

    def _host_files(self, cluster: str, node: int) -> dict[str, bytes]:
        files = {
            "node.toml": render_host_config(cluster, node, self._members).encode(),
            CRL_FILE: self._read(CRL_FILE),
            **{name: (resources.files(__package__) / name).read_bytes() for name in ("quorate.service", "install.sh")},
            **{wheel.name: wheel.read_bytes() for wheel in self._wheels},
        }
        # Only a release has `DOCS_URL`. Before the first one, anyone could publish a package with this name.
        if DOCS_URL and not self._wheels:
            files["requirements.txt"] = f"quorate-cluster[re2]=={__version__}\n".encode()
        return files

    def _env_script(self, holder: CertificateIdentity) -> str:
        peers = self._members.values()
        addresses = {
            name: shlex.quote(",".join(str(Address(peer.host, ListenConfig(peer)[name].port)) for peer in peers))
            for name in ("etcd", "admin")
        }
        return _ENV_SCRIPT.format(kind=holder.kind, name=holder.name, stem=holder.file_stem, **addresses)
