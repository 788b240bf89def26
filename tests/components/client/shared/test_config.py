"""Tests for the addresses and arguments of `quorate.Client`."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest

import quorate
from quorate.client.shared.config import make_settings
from quorate.common.security.ca import CertificateAuthority


@pytest.mark.parametrize(
    ("address", "endpoints"),
    [
        ("db", ["db:2379"]),
        ("db:1", ["db:1"]),
        ("a:1, b:2", ["a:1", "b:2"]),
        (["a:1", "b:2"], ["a:1", "b:2"]),
        ("http://a:1/", ["a:1"]),
        ("[::1]:5", ["[::1]:5"]),
        ("[::1]", ["[::1]:2379"]),
    ],
)
def test_address_is_parsed_into_endpoints(address: str | list[str], endpoints: list[str]) -> None:
    settings = make_settings(address, {})
    assert [*settings.endpoints] == endpoints and settings.tls is None


def test_url_sets_credentials_and_tls() -> None:
    settings = make_settings("https://ann:p%40ss@db:1", {})
    assert (settings.endpoints, settings.user, settings.password) == (("db:1",), "ann", "p@ss")
    assert settings.tls is not None


def test_address_defaults_to_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_URL", "db:7")
    assert make_settings(None, {}).endpoints == ("db:7",)
    monkeypatch.delenv("QUORATE_URL")
    assert make_settings(None, {}).endpoints[0] == "127.0.0.1:2379"


@pytest.mark.parametrize("address", ["", "a:b", "a:0", "a:70000", "redis://a", "a/b:1"])
def test_invalid_address_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        make_settings(address, {})


def test_error_names_unknown_argument() -> None:
    with pytest.raises(TypeError, match="tiemout"):
        make_settings("a", {"tiemout": 5})  # type: ignore[typeddict-unknown-key]


@pytest.mark.parametrize("timeout", [None, "3", -1, float("inf")])
def test_invalid_timeout_is_rejected(timeout: Any) -> None:
    for client in (quorate.AsyncClient, quorate.AsyncObjects):
        with pytest.raises(ValueError, match="expected a number of seconds"):
            client("localhost", timeout=timeout)


def test_environment_certificates_apply_only_to_default_address(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    missing = tmp_path / "ca.pem"
    monkeypatch.setenv("QUORATE_CA", str(missing))
    assert make_settings("db:7", {}).tls is None
    with pytest.raises(FileNotFoundError, match=str(missing)):
        make_settings(None, {})
    CertificateAuthority.create(tmp_path, "lab", 10)
    assert make_settings(None, {}).tls is not None


def test_invalid_name_ttl_and_acquire_timeout_are_rejected(quorate_server: quorate.Server) -> None:
    with quorate.Client(quorate_server.address) as client:
        for invalid_name in (b"printer", 7):
            with pytest.raises(TypeError, match="locks: the name must be a string, not"):
                client.lock(cast(Any, invalid_name))
        for ttl in ("10", 0, -1, None, float("inf")):
            for operation in client.lock("a", ttl=cast(Any, ttl)).acquire, client.lease(cast(Any, ttl)).open:
                with pytest.raises(ValueError, match=r"ttl=.*: expected a number of seconds, more than 0"):
                    operation()
        with pytest.raises(TypeError, match="not a bool: pass 0 to try once"):
            client.lock("a").acquire(False)  # the `blocking` argument of `threading.Lock.acquire`


def test_dir_lists_lazily_imported_names() -> None:
    assert {*quorate.__all__} <= {*dir(quorate)}


def test_type_checkers_reject_a_misspelled_name() -> None:
    with pytest.raises(AttributeError):
        _ = quorate.Clinet  # type: ignore[attr-defined]  # strict mypy reports an unused ignore if it accepts the name
