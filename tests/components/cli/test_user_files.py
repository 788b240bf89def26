"""Tests that files, paths and lists work as people write them, and that every reader has a size limit."""

from __future__ import annotations

import hmac
import json
import os
import ssl
from codecs import BOM_UTF8
from pathlib import Path
from random import Random

import pytest
from click.testing import CliRunner

import quorate
from quorate.checking.history import read_json_lines
from quorate.cli.common.credentials import load_token
from quorate.cli.kv.put import MAX_VALUE_BYTES
from quorate.cli.main import main
from quorate.client.consul import kv_adapter as consul
from quorate.client.shared.config import make_settings
from quorate.client.zookeeper import kv_adapter as zookeeper
from quorate.net.peer.handshake_messages import HandshakeError
from quorate.net.peer.shared_secret_auth import SharedSecret
from quorate.node.config.config import ConfigError, load_config
from quorate.node.config.reader import keys_of
from quorate.node.security.bearer_tokens import TokenFile
from quorate.node.security.password_file import PasswordFile
from quorate.services.consul.client_agent import config as agent
from quorate.services.settings import ClientLimits
from tests.support.cli.certs import certs
from tests.support.cli.runner import invoke_cli

TOKEN = "5f0c2d9e7a41b3865f0c2d9e7a41b386"
NODE_TOML = 'cluster = "shop"\nnode = 0\ndata = "data"\n[members]\n0 = "127.0.0.1:3181"\n'
HISTORY = '{"type": "invoke", "process": 0, "f": "write", "value": 1}\n{"type": "ok", "process": 0}\n'


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty home directory, beside an empty working directory."""
    (tmp_path / "home").mkdir()
    (tmp_path / "work").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


def save_as_on_windows(path: Path, text: str, encoding: str = "utf-8-sig") -> Path:
    path.write_text(text, encoding, newline="\r\n")
    path.chmod(0o600)
    return path


def test_byte_order_mark_is_not_part_of_a_file(home: Path) -> None:
    assert load_config(save_as_on_windows(home / "node.toml", NODE_TOML)).cluster == "shop"
    tokens = save_as_on_windows(home / "tokens", f"{TOKEN}\n")
    assert load_token(tokens) == TOKEN
    assert TokenFile("tokens", "operator", tokens).authenticate(TOKEN) == "operator"
    passwords = PasswordFile("passwords", save_as_on_windows(home / "passwords", "alice secret\n"))
    assert passwords.find_password("alice") == "secret"
    save_as_on_windows(home / "history", HISTORY)
    assert CliRunner().invoke(main, ["check-history", "~/history", "--model", "register"]).exit_code == 0
    assert [each.argument for each in read_json_lines((home / "history").read_bytes().splitlines())] == [1]


def test_secret_works_with_and_without_a_byte_order_mark_and_signs_as_before() -> None:
    plain, marked = (SharedSecret(prefix + TOKEN.encode(), Random(0)) for prefix in (b"", BOM_UTF8))
    plain.verify(marked.sign("hello"), "hello")
    marked.verify(plain.sign("hello"), "hello")
    assert marked.sign("hello") == hmac.digest(BOM_UTF8 + TOKEN.encode(), b"\x91\xa5hello", "sha256")
    with pytest.raises(HandshakeError):
        marked.verify(SharedSecret(BOM_UTF8 + b"another secret", Random(0)).sign("hello"), "hello")


def test_value_keeps_its_byte_order_mark_and_may_be_as_large_as_any_request(server: quorate.Server, home: Path) -> None:
    file = save_as_on_windows(home / "value", "text\n")
    assert invoke_cli(server.address, "put", "marked", "--file=~/value").exit_code == 0
    assert invoke_cli(server.address, "get", "marked").stdout_bytes == file.read_bytes()
    [setting] = [each for each in keys_of(ClientLimits) if each.name == "max_request_bytes"]
    assert setting.metadata["high"] <= MAX_VALUE_BYTES


TEXT_READERS = [
    "node --config FILE",
    "agent --check --join 127.0.0.1 --config-file FILE",
    "status --endpoint 127.0.0.1:1 --token-file FILE",
    "status --endpoint 127.0.0.1:1 --ca FILE",
    "get key --url 127.0.0.1:1 --cert FILE",
    "import FILE --endpoint 127.0.0.1:1",
    "object edit Order 1 --file FILE --endpoint 127.0.0.1:1",
    "check-history FILE --model register",
    "availability --graph FILE",
]


@pytest.mark.parametrize("command", [*TEXT_READERS, "put key --url 127.0.0.1:1 --file FILE", "exercise check FILE"])
def test_huge_file_is_refused_by_name(command: str, home: Path) -> None:
    (file := home / "disk-image").touch()
    os.truncate(file, 65 << 20)
    result = CliRunner().invoke(main, command.replace("FILE", "~/disk-image"))
    assert result.exit_code != 0
    assert str(file) in result.output and "larger than the limit" in result.output


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
@pytest.mark.parametrize("command", TEXT_READERS)
def test_utf16_is_refused_by_name(command: str, encoding: str, home: Path) -> None:
    file = save_as_on_windows(home / "wide", f"{TOKEN}\n", encoding)
    result = CliRunner().invoke(main, command.replace("FILE", "~/wide"))
    assert result.exit_code != 0
    assert str(file) in result.output and "UTF-8" in result.output


def test_tilde_in_a_configuration_is_the_home_directory(home: Path) -> None:
    file = save_as_on_windows(Path("node.toml"), NODE_TOML.replace('"data"', '"~/data"'))
    overrides = {"backup.destination": "~/backups", "etcd.auth_token": "jwt, sign-method=HS256, priv-key=~/key,"}
    config = load_config(file, overrides)
    assert (config.data, config.backup.destination) == (home / "data", str(home / "backups"))
    assert f"jwt,sign-method=HS256,priv-key={home}/key" in repr(config.service_configs["etcd"])
    settings = agent.load_config([], ["127.0.0.1"], (("node_name", "web"),), (("data_dir", "~/agent"),)).settings
    assert settings.data_dir == str(home / "agent")


def test_tilde_in_an_argument_is_the_home_directory(home: Path) -> None:
    certs(Path("~/certs"), "authority", "shop")
    certs(Path("~/certs"), "node", "0", "db1,", "db2")
    [node] = [each for each in json.loads(certs(home / "certs", "list", "--json"))["certificates"] if each["hosts"]]
    assert {"db1", "db2"} <= {*node["hosts"]}
    for file in (home / "certs").glob("*.[pk]e[my]"):
        save_as_on_windows(file, file.read_text())
    settings = make_settings("db1", {"ca": "~/certs/ca.pem", "cert": "~/certs/node-0.pem", "key": "~/certs/node-0.key"})
    assert isinstance(settings.tls, ssl.SSLContext)
    with quorate.Server("~/server"):
        assert [*(home / "server").iterdir()]
    assert not [*Path().iterdir()]


def test_data_in_a_directory_named_tilde_is_not_abandoned(home: Path) -> None:
    (literal := Path("etc/~/data")).mkdir(parents=True)
    file = save_as_on_windows(Path("etc/node.toml"), NODE_TOML.replace('"data"', '"~/data"'))
    with pytest.raises(ConfigError, match=f"{literal.absolute()} exists"):
        load_config(file)
    assert load_config(file, {"data": str(literal.absolute())}).data == literal.absolute()
    with pytest.raises(ConfigError, match="home directory is unknown"):
        load_config(file, {"data": "~no-such-user/data"})


@pytest.mark.parametrize(
    ("key", "items"),
    [
        ("services", ["etcd", "zookeeper"]),
        ("members", ["0=127.0.0.1:3181", "1=127.0.0.1:3182"]),
        ("insecure", ["etcd", "admin"]),
        ("protocol", ["etcd=paxos", "cluster=zab"]),
        ("listen.etcd", ["127.0.0.1:2379", "127.0.0.2:2379"]),
        ("outbound.deny", ["lb.example.com", "10.0.0.0/8"]),
        ("audit.requests", ["reads", "writes"]),
    ],
)
def test_list_in_a_setting_may_have_spaces_and_a_trailing_comma(key: str, items: list[str]) -> None:
    file = save_as_on_windows(Path("node.toml"), NODE_TOML)
    assert load_config(file, {key: f" {' , '.join(items)}, "}) == load_config(file, {key: ",".join(items)})


def test_list_of_addresses_may_have_spaces_and_a_trailing_comma() -> None:
    assert make_settings("a:1 , b:2, ", {}).endpoints == ("a:1", "b:2")
    assert zookeeper.parse_address("zookeeper://a:1 , b:2, /app")[:2] == (["a:1", "b:2"], "/app")
    assert consul.parse_address("consul://a:1 , b:2, ") == [("a", 1), ("b", 2)]
    with pytest.raises(ValueError, match="address"):
        make_settings(" , ", {})
