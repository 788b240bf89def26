"""Tests that the `user`, `role` and `auth` commands of etcdctl 3.4 and 3.5 print the same against etcd and Quorate."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.etcd.etcdctl_sessions import Session, compare
from tests.support.etcd.servers import Etcd, Quorate
from tests.support.fixtures.client_servers import etcd_34, etcd_35

pytestmark = pytest.mark.processes

SETUP_COMMANDS = """
auth status
auth enable
user add root:rootpw
user add ann:annpw
user add ann:annpw
user add ben --no-password
user add cleo --new-user-password cleopw
user get nobody
user list -w json
role add reader
role add reader
role add both
role get reader
role get nothing
role list
role grant-permission reader read a
role grant-permission reader read b c
role grant-permission reader read --prefix d
role grant-permission reader read --from-key x
role grant-permission both readwrite --prefix ""
role grant-permission both read a
role grant-permission nothing read a
role grant-permission reader fly a
role get reader
role get reader -w json
role revoke-permission reader b c
role revoke-permission reader b c
role get reader
user grant-role ann reader
user grant-role ann reader
user grant-role ann nothing
user grant-role cleo both
user grant-role ben reader
user get ann
user get ann --detail
user revoke-role ann both
user passwd ann --interactive=false <<< annpw
put a 1
put b 2
auth enable
"""
AUTH_ENABLED_COMMANDS = """
get a
put a 2
user list
auth status
--user ann:annpw get a
--user ann:annpw get b
--user ann:annpw get --prefix d
--user ann:annpw get --prefix ""
--user ann:annpw put a 3
--user ann:annpw del a
--user ann:annpw user get ann
--user ann:annpw user get cleo
--user ann:annpw user list
--user ann:annpw role get reader
--user ann:annpw role get both
--user ann:annpw auth disable
--user ann:wrong get a
--user ben:any get a
--user cleo:cleopw put anything 4
--user cleo:cleopw get --prefix "" --keys-only
--user cleo:cleopw del anything --prev-kv
--user cleo:cleopw txn <<< val("a") = "1"||put a 5 --prev-kv|get b||get a||
--user ann:annpw txn <<< val("a") = "5"||get a||get b||
--user ann:annpw txn <<< val("a") = "5"||get a||get d1||
--user ann:annpw txn <<< val("b") = "5"||get a||get a||
--user root:rootpw user list
--user root:rootpw put b 6
--user root:rootpw compaction 2
--user root:rootpw user delete root
--user root:rootpw role delete root
--user root:rootpw user revoke-role root root
--user root:rootpw role delete both
--user cleo:cleopw get a
--user root:rootpw user passwd ann --interactive=false <<< other
--user ann:annpw get a
--user ann:other get a
--user root:rootpw user delete ann
--user ann:other get a
--user root:rootpw auth disable
get a
--user root:rootpw get a
--user nobody:wrong get a
user list
"""
ONLY_3_5 = ("auth status",)


@pytest.mark.parametrize("version", ["3.4", "3.5"])
def test_user_and_role_commands_match_etcd(version: str, tmp_path: Path) -> None:
    path = etcd_35() if version == "3.5" else etcd_34()
    program, client = str(path), str(path.with_name("etcdctl"))
    with (
        Etcd(tmp_path / "etcd", program=program, options=["--bcrypt-cost", "4"]) as etcd,
        Quorate(tmp_path / "quorate", settings={"etcd": {"bcrypt_cost": 4}}) as quorate,
    ):
        sessions = [Session(etcd, client), Session(quorate, client)]
        for session in sessions:
            for line in (SETUP_COMMANDS + AUTH_ENABLED_COMMANDS).strip().splitlines():
                command, _, stdin = line.partition(" <<< ")
                if command and (version != "3.4" or command not in ONLY_3_5):
                    session.run(command, stdin.replace("|", "\n"))
        compare(sessions)
