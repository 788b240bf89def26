"""Tests for passing clients to other processes."""

from __future__ import annotations

import asyncio
import multiprocessing
import pickle
import ssl
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from random import Random, SystemRandom
from typing import Any

import pytest

import quorate
from tests.support.client.recipe_helpers import TIMEOUT_S
from tests.support.net.certificates import create_authority, is_accepted


def try_lock(client: quorate.Client) -> bool:
    with client:
        try:
            with client.lock("pickled", timeout=0):
                return True
        except quorate.NotAcquired:
            return False


def test_copy_has_its_own_session_and_randomness(address: str) -> None:
    with quorate.Client(address, random=Random(1)) as client, client.lock("pickled") as lock:
        copy = pickle.loads(pickle.dumps(client))
        assert isinstance(copy._settings.random, SystemRandom)
        assert not try_lock(copy) and lock.held
        with pytest.raises(TypeError, match="cannot pickle a Lock: pass the client"):
            pickle.dumps(lock)


@pytest.mark.integration
def test_client_works_in_a_spawned_process(address: str) -> None:
    with quorate.Client(address) as client, ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        with client.lock("pickled"):
            assert not pool.submit(try_lock, client).result(TIMEOUT_S)
        assert pool.submit(try_lock, client).result(TIMEOUT_S)


def test_copy_keeps_credentials_and_tls_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = create_authority(tmp_path / "ca")
    monkeypatch.chdir(directory)
    monkeypatch.setenv("QUORATE_OBJECTS_URL", "https://db1:8000")
    files: Any = {"ca": "ca.pem", "cert": "client-app.pem", "key": "client-app.key"}
    data = pickle.dumps([quorate.AsyncClient("ann:secret@db1", **files), quorate.Objects(token="t", **files)])
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("QUORATE_OBJECTS_URL")
    client, objects = pickle.loads(data)
    settings = client._context.settings
    assert (settings.user, settings.password) == ("ann", "secret") and "secret" not in repr(settings)
    assert objects._wrapped._urls == ["https://db1:8000"]
    assert objects._wrapped._sender._nodes.auth_headers == {"authorization": "Bearer t"}
    for context in settings.tls, objects._wrapped._tls:
        context.set_alpn_protocols(["h2"])
        assert asyncio.run(is_accepted(context, directory))


@pytest.mark.parametrize("client_type", [quorate.Client, quorate.AsyncClient, quorate.Objects, quorate.AsyncObjects])
def test_custom_tls_context_is_rejected(client_type: Any) -> None:
    assert type(pickle.loads(pickle.dumps(client_type()))) is client_type
    with pytest.raises(TypeError, match="pass the files as ca, cert and key"):
        pickle.dumps(client_type("https://db1:1", tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)))


class Tenant(quorate.Client):
    __slots__ = ("name",)


class AsyncTenant(quorate.AsyncClient):
    pass


class Shop(quorate.Objects):
    pass


class AsyncShop(quorate.AsyncObjects):
    pass


@pytest.mark.parametrize("client_type", [Tenant, AsyncTenant, Shop, AsyncShop])
def test_copy_keeps_the_attributes_of_a_subclass(client_type: Any) -> None:
    client = client_type()
    client.name, client._cache = "ann", {"owner": client}
    copy = pickle.loads(pickle.dumps(client))
    assert type(copy) is client_type and copy.name == "ann" and copy._cache["owner"] is copy
