"""Tests of the file of SASL users, and of the ZooKeeper service's authentication settings."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.node.config.access import listener_protections
from quorate.node.config.config import ConfigError, NodeConfig, config_to_dict, make_config, redacted_settings
from quorate.node.security.authorizer import Authorizer
from quorate.node.security.password_file import PasswordFile

JAAS = r"""
QuorumServer { org.apache.zookeeper.server.auth.DigestLoginModule required user_peer="peer"; };
Server {
    org.apache.zookeeper.server.auth.DigestLoginModule required
    // user_old="old"
    /* user_older="older" */
    user_ann = "a \"b\" // };"
    "user_bob@EXAMPLE"="#\\";
};
Client { org.apache.zookeeper.server.auth.DigestLoginModule required user_client="client"; };
"""


def write(path: Path, text: str) -> Path:
    path.touch(0o600)
    path.write_text(text)
    return path


def configure(**zookeeper: object) -> NodeConfig:
    return make_config(
        {"cluster": "c", "node": 0, "data": "d", "members": {"0": "127.0.0.1:1"}, "zookeeper": zookeeper}
    )


def test_jaas_file_provides_only_the_users_of_its_server_section(tmp_path: Path) -> None:
    file = PasswordFile("users", write(tmp_path / "jaas.conf", JAAS))
    assert [*map(file.find_password, ("ann", "bob@EXAMPLE"))] == ['a "b" // };', "#\\"]
    assert not any(map(file.find_password, ("peer", "old", "older", "client")))


@pytest.mark.parametrize(
    "text", ["SECRET", "bob SECRET more", "Client {\n};", 'Server { user_a="${SECRET}"; };', 'Server { user_a=""; };']
)
def test_invalid_file_is_rejected_without_quoting_it(tmp_path: Path, text: str) -> None:
    with pytest.raises(OSError, match=r"^users: ") as raised:
        PasswordFile("users", write(tmp_path / "users", text))
    assert "SECRET" not in str(raised.value).rpartition("/users")[2]


def test_user_with_two_passwords_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(OSError, match="line 2: an earlier line has the same user"):
        PasswordFile("users", write(tmp_path / "users", "bob one\nbob two"))


def test_reload_changes_and_revokes_passwords(tmp_path: Path) -> None:
    path = write(tmp_path / "users", "# a comment\n\nbob one#1\n")
    authorizer = Authorizer(configure(sasl_users_file=str(path)))
    find_password = authorizer.passwords["zookeeper"].find_password
    assert find_password("bob") == "one#1"
    write(path, "bob two")
    authorizer.refresh()
    assert find_password("bob") == "two"
    path.unlink()
    authorizer.refresh()
    assert find_password("bob") is None


@pytest.mark.parametrize(
    "setting",
    [
        {"super_digest": "super:SECRET"},
        {"superusers": ["admin"]},
        {"superusers": ["sasl:admin"]},
        {"require_authentication": True},
        {"require_authentication": ["ip"]},
        {"require_authentication": ["sasl"]},
        {"require_authentication": ["x509"]},
    ],
)
def test_invalid_authentication_setting_is_rejected(setting: dict[str, object]) -> None:
    with pytest.raises(ConfigError, match=next(iter(setting))) as raised:
        configure(**setting)
    assert "SECRET" not in str(raised.value)


@pytest.mark.parametrize("schemes", [[], ["sasl"], ["sasl", "digest"]])
def test_only_verified_schemes_count_as_a_protection(schemes: list[str]) -> None:
    config = configure(require_authentication=schemes, sasl_users_file="users")
    assert ("login" in listener_protections(config)["zookeeper"]) == (schemes == ["sasl"])


def test_super_digest_is_kept_out_of_the_status() -> None:
    digest = "super:D/InIHSb7yEEbrWz8b9l71RjZJU="
    config = configure(super_digest=digest, superusers=["x509:CN=a,O=b"])
    assert make_config(config_to_dict(config)).service_configs == config.service_configs
    assert digest not in f"{redacted_settings(config)} {config}"
