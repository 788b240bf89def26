"""Tests `quorate auth enable` against a client that races it. tests/e2e/test_deployment.py runs the commands."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random

import pytest

from quorate.cli.common.errors import CliError
from quorate.cli.ops.auth import AuthEditor
from quorate.client.etcd.client import EtcdClient
from quorate.common.security.tls_context import default_context
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster
from tests.support.net.certificates import Certificates

OPERATOR = "client-of-ours"


@pytest.mark.integration
def test_enable_reports_a_user_that_another_client_adds_meanwhile(tmp_path: Path) -> None:
    path = Certificates(tmp_path).path
    tls = default_context(ca=path("ours.pem"))
    tls.load_cert_chain(path(f"{OPERATOR}.pem"), path(f"{OPERATOR}.key"))
    files = {"cert": "server.pem", "key": "server.key", "client_ca": "ours.pem"}
    cluster = Cluster(tmp_path, 1, {"tls": {name: str(path(file)) for name, file in files.items()}}, services=["etcd"])

    async def main() -> None:
        async with EtcdClient([str(cluster.nodes[0].config.listen["etcd"])], Random(1), scaled(30), tls) as etcd:

            class RacedEditor(AuthEditor):
                async def add_application(self, name: str) -> None:
                    await AuthEditor(etcd).add_operator("mallory")
                    await super().add_application(name)

            with pytest.raises(CliError, match="another client may have changed users"):
                await RacedEditor(etcd).enable(OPERATOR, ["shop"], keep_existing=False)

    try:
        cluster.start()
        asyncio.run(main())
    finally:
        cluster.close()
