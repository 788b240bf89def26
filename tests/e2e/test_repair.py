"""Tests the commands that repair objects, against a real node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import quorate
from quorate.cli.main import main
from quorate.cli.objects.session import RepairSession
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import eventually
from tests.support.e2e.json_requests import request_json
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

FIRST = """
import decimal, os, quorate, quorate.crdt
class Vault(quorate.Object, allow_read=False):
    gold: int = 0
    rate: decimal.Decimal = decimal.Decimal(0)
class Likes(quorate.EventualObject):
    names: quorate.crdt.Set[str]
    def add(self) -> None: self.names.add("ann")
class Stock(quorate.Object, indexes=["items"]):
    items: int = 0
"""
SECOND = (
    FIRST.replace("indexes", "version=2, indexes")
    + """
    @classmethod
    def __upgrade__(cls, state, version): state["items"] = 100 // state["items"]
"""
)


class Stock(quorate.Object, indexes=["items"]):
    """The client's copy of the first version."""

    items: int = 0


def line(class_name: str, key: object, **state: object) -> str:
    return json.dumps({"class": class_name, "key": str(key), "revision": 0, "version": 1, "state": state}) + "\n"


def test_operator_imports_edits_and_repairs_a_migration(
    make_cluster: MakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, candidate = tmp_path / "shop.py", tmp_path / "candidate.py"
    code.write_text(FIRST)
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start()
    node = cluster.node(0)
    url = f"http://{node.config.listen['objects']}"
    eventually(lambda: node.get_json("/readyz"), "the node is ready")

    def run(command: str, status: int = 0, stdin: str = "") -> str:
        target = ["--url", url] if command.startswith("export") else ["--endpoint", str(node.config.listen.admin)]
        result = CliRunner().invoke(main, [*command.split(), *target], stdin, catch_exceptions=False)
        assert result.exit_code == status, result.output
        return result.stdout if status == 0 else result.output

    request, lines = RepairSession.request, "".join(line("Stock", number, items=number) for number in range(60))

    async def interrupt(*arguments: Any) -> None:
        await request(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(RepairSession, "request", interrupt)
        assert "Repeat the command" in run("import -", 130, lines)
    output = run(
        "import -", 1, lines + "{\n" + line("Stock", "x", items="s3cret") + line("Likes", 1) + line("Vault", 1)
    )
    assert "11 created, 0 updated, 50 unchanged, 3 refused" in output
    assert all(f"line {number}: " in output for number in (61, 62, 63))

    exported = run("export Stock")
    with quorate.Objects(url, timeout=scaled(30)) as shop, shop.watch(Stock, "7") as watch:
        next(watch)
        run("object edit Stock 7 --set items=700")
        assert next(watch).items == 700
    assert [each["key"] for each in request_json(f"{url}/stock?items=700")["objects"]] == ["7"]
    assert "1 updated, 58 unchanged, 1 refused" in run("import -", 1, exported.replace('"items":9}', '"items":90}'))
    assert "2 updated" in run("import - --overwrite", 0, exported)

    shown = run("object show Vault 1")
    run("object edit Vault 1 --file -", 0, shown.replace('"gold": 0', '"gold": 1'))
    assert "expected revision" in run("object edit Vault 1 --file -", 1, shown)
    digits = "1.123456789012345678"
    run(f"object edit Vault 1 --set rate={digits}")
    run("import -", 0, line("Vault", 2, rate="@").replace('"@"', digits))
    assert all(digits in run(f"object show Vault {key}") for key in (1, 2))
    run("object delete Vault 2")
    request_json(f"{url}/likes/1/add", {})
    assert "ann" in run("object show Likes 1")
    for name in ("Vault", "Likes"):
        assert "deleted" in run(f"object delete {name} 1")
        assert "does not exist" in run(f"object show {name} 1", 1)

    candidate.write_text(
        SECOND.replace('// state["items"]', '// state["items"] if state["items"] != 3 else os._exit(9)')
    )
    output = run(f"schema check {candidate} --migrate", 1)
    assert "2 of 60 objects" in output
    assert "Stock '0'" in output and "ZeroDivisionError" in output and "Stock '3'" in output
    assert "60 unchanged" in run("import -", 0, exported)

    def conditions() -> list[str]:
        return [each["code"] for each in (node.get_json("/status") or {}).get("conditions", ())]

    node.stop()
    audit = "".join(path.read_text() for path in node.config.data.rglob("audit*") if path.is_file())
    assert '"key":"59"' in audit and "/objects/delete" in audit and "conflict" in audit and "s3cret" not in audit
    code.write_text(SECOND)
    cluster.start_node(node)
    eventually(lambda: "migration_failed" in conditions(), "the index backfill has found the object")
    assert "cannot migrate stock '0'" in cluster.command("doctor").stdout
    assert "version 1 of the class" in run("import - --overwrite", 1, exported)
    run("object edit Stock 0 --set items=50")
    assert request_json(f"{url}/stock/0") == {"items": 2}
    eventually(lambda: "migration_failed" not in conditions(), "the condition has cleared")


def test_migration_that_ends_its_worker_is_reported(make_cluster: MakeCluster, tmp_path: Path) -> None:
    code = tmp_path / "shop.py"
    code.write_text(FIRST + "    def add(self) -> None: self.items += 1\n")
    cluster = make_cluster(1, {"objects": {"code": str(code)}}, services=["objects"]).start()
    node = cluster.node(0)
    eventually(lambda: node.get_json("/readyz"), "the node is ready")
    request_json(f"http://{node.config.listen['objects']}/stock/apples/add", {})
    node.stop()
    code.write_text(SECOND.replace('100 // state["items"]', "os._exit(9)"))
    cluster.start_node(node)
    eventually(lambda: "cannot migrate stock" in str(node.get_json("/status")), "the condition is reported")
