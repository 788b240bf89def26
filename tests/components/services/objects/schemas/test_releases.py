"""Tests which release runs a request, and whose access rules apply, during rollouts and rollbacks."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest

import quorate
from quorate.cli.common.errors import CliError
from quorate.cli.run.schema import rollback_target
from quorate.net.wire.admin import RegisteredSchema
from quorate.node.admin.health import readyz
from quorate.node.admin.schemas import confirm_access
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.repair_messages import ShowRequest
from quorate.services.common.schema_registry import SchemaFence
from quorate.services.membership.commands import Remove
from quorate.services.objects.execution.commits import FutureWaiter
from quorate.services.objects.schemas.registrar import SchemaRegistrar
from quorate.services.objects.store.commands import SetFence
from tests.support.objects.deployment import Deployment, load
from tests.support.objects.releases import refusal

pytestmark = pytest.mark.integration

OLD = """
import dataclasses

@dataclasses.dataclass
class Price:
    currency: str = "USD"

class Stock(quorate.Object, allow_delete=True):
    log: list[str] = []

    def release(self) -> str:
        return "old"

    def pay(self, price: Price) -> str:
        return "old " + price.currency

    def start(self, delay: float = 0) -> None:
        self.later(delay).call(Stock.pay, self.key, Price("EUR")).then(Stock._done)
        self.later(delay).run(charge, Price("EUR")).then(Stock._done)

    def _done(self, result: str) -> None:
        self.log.append(result)

class Votes(quorate.EventualObject):
    count: quorate.crdt.Counter

    def pay(self, price: Price) -> str:
        return "old " + price.currency

@quorate.transaction
async def order(t: quorate.Transaction, price: Price) -> str:
    return "old " + price.currency

@quorate.activity
def charge(price: Price) -> str:
    return "old " + price.currency
"""
NEW_DEFAULT = OLD.replace('"old', '"new').replace("USD", "JPY")
WITH_PIN = OLD.replace('"old', '"new').replace(
    "    def release",
    """    pin: str = ""

    def set_pin(self) -> None:
        self.pin = "secret"

    def remind(self, delay: float) -> None:
        self.later(delay).call(Stock.set_pin, self.key)

    def release""",
)
CLOSED = WITH_PIN.replace("allow_delete=True", "allow_read=False, allow_delete=False").replace(
    "EventualObject", "EventualObject, allow_read=False"
)
NEW_RESULT = (
    OLD.replace(
        'charge(price: Price) -> str:\n    return "old " + price.currency', "charge(price: Price) -> int: return 7"
    )
    .replace('charge, Price("EUR")).then(Stock._done)', 'charge, Price("EUR")).then(Stock._count)')
    .replace("    def _done", "    def _count(self, result: int) -> None: self._done(str(result))\n    def _done")
    .replace("delay: float = 0", "delay: float = 0.1")
)


def conditions(cluster: Deployment, node: int = 0) -> list[str]:
    return [each.code for each in cluster.nodes.nodes[node].status().conditions if each.subject == "objects"]


def start_canary(cluster: Deployment, source: str, *, is_unnoticed: bool = False) -> tuple[int, int]:
    """Deploy to one follower, and return the leader and that node. The leader's registry may stay stale."""
    leader = cluster.leader
    if is_unnoticed:
        cluster.frontend(leader).schemas.stop()
    canary = (leader + 1) % len(cluster.sources)
    assert cluster.deploy(source, canary) == [2] and cluster.leader == leader
    return leader, canary


def remove(cluster: Deployment, node: int, via: int) -> None:
    cluster.nodes.kill(node)
    cluster.sleep(2)
    frontend = cluster.nodes.nodes[via].cluster_frontend
    assert frontend is not None

    async def submit() -> None:
        assert (await frontend.submit(Remove(0, node))).problem is None

    cluster.run(via, submit())
    cluster.sleep(2)


def tasks(cluster: Deployment, node: int) -> Any:
    return cluster.run(node, cluster.frontend(node).list_tasks({}, 5)).tasks  # type: ignore[union-attr]


def test_function_with_a_changed_nested_default_runs_only_on_the_new_code() -> None:
    cluster = Deployment(source=OLD)
    assert (cluster.check(OLD).number, cluster.check(NEW_DEFAULT).number) == (1, None)
    old, new = start_canary(cluster, NEW_DEFAULT)
    cluster.call(old, "start")
    cluster.sleep(2)
    assert cluster.http("GET", "/stock/apples", node=old)[1] == {"log": ["new EUR"] * 2}
    paths = "/stock/apples/pay", "/order", "/votes/a/pay"
    assert [cluster.http("POST", path, {"price": {}}, old)[1] for path in paths] == ["new JPY"] * 3
    cluster.nodes.kill(new)
    cluster.sleep(1)
    assert [cluster.http("POST", path, {"price": {}}, old)[1]["error"] for path in paths] == ["NeedsNewerCode"] * 3
    assert cluster.call(old, "release") == "old"


def test_leader_with_a_stale_registry_does_not_apply_the_old_default() -> None:
    cluster = Deployment(source=OLD)
    _, new = start_canary(cluster, NEW_DEFAULT, is_unnoticed=True)
    assert cluster.http("POST", "/stock/apples/pay", {"price": {}}, new)[0] == 503


def test_order_of_a_set_in_a_default_does_not_change_the_schema() -> None:
    source = OLD.replace("release(self)", "release(self, sizes: frozenset[int] = frozenset(SIZES))")
    assert len({load(source.replace("SIZES", sizes)).schema.record_digest() for sizes in ("[0, 8]", "[8, 0]")}) == 1


def test_default_that_is_computed_at_import_keeps_the_schema_of_a_worker() -> None:
    def define() -> UserCode:
        class Clock(quorate.Object):
            def set(self, time_ns: int = time.time_ns(), *, zone: str) -> None: ...

        return UserCode([Clock])

    assert define().schema.number_in([define().schema]) == 1
    first, second, third = (load(OLD.replace("USD", name)).schema for name in "abc")
    assert [schema.number_in([first, second]) for schema in (first, third, load(WITH_PIN).schema)] == [2, 2, 0]


def test_rollout_completes_although_each_node_computes_another_default() -> None:
    source = "import uuid\n" + OLD.replace('"USD"', "str(uuid.uuid4())")
    cluster = Deployment(source=source)
    assert cluster.registry().members == {0: 1, 1: 1, 2: 1}
    assert cluster.deploy(source + "VERSION = 2", 0, 1, 2, 0) == [2, 2, 2, 2]
    assert cluster.deploy(source, 1) == [None] and cluster.status(1).superseded == 1


def test_tasks_and_callbacks_get_a_default_that_has_changed_within_a_release(monkeypatch: pytest.MonkeyPatch) -> None:
    source = "import os\n" + OLD.replace("result: str", "result: str, unit: str = os.environ['UNIT']")
    source = source.replace("append(result)", "append(unit)").replace(
        'Stock.pay, self.key, Price("EUR")).then(Stock._done)', 'Stock._done, self.key, "")'
    )
    monkeypatch.setenv("UNIT", "kg")
    cluster = Deployment(1, source)
    monkeypatch.setenv("UNIT", "g")
    assert cluster.deploy(source, 0) == [1]
    cluster.call(0, "start")
    cluster.sleep(2)
    assert cluster.call(0, "") == {"log": ["g", "g"]}


def test_return_type_is_fixed_while_a_callback_depends_on_it() -> None:
    cluster = Deployment(source=OLD)
    assert cluster.http("POST", "/stock/a/start", {"delay": 2})[0] == 200
    assert "pass the result of charge" in cluster.check(NEW_RESULT).problems[0]
    cluster.sleep(3)
    old, _ = start_canary(cluster, NEW_RESULT)
    cluster.call(old, "start")
    cluster.sleep(2)
    assert sorted(cluster.http("GET", "/stock/apples")[1]["log"]) == ["7", "old EUR"]


def test_result_may_gain_a_field_only_together_with_its_callback() -> None:
    source = """
    @dataclass
    class Kept:
        id: str
    @dataclass
    class Receipt:
        id: str  # added
    class Box(quorate.Object):
        def charge(self) -> Receipt: ...
        def paid(self, receipt: Receipt) -> None: ...
    """
    extended = source.replace("  # added", "; fee: int = 0")
    assert not refusal(source, extended)
    assert "pass the result of Box.charge" in refusal(source, extended.replace("receipt: Receipt", "receipt: Kept"))


@pytest.mark.parametrize("is_unnoticed", [False, True], ids=["registry", "fence"])
def test_old_node_obeys_tightened_rules(is_unnoticed: bool) -> None:
    cluster = Deployment(source=OLD)
    cluster.http("POST", "/stock/a/start", {"delay": 600})
    old, new = start_canary(cluster, CLOSED, is_unnoticed=is_unnoticed)
    cluster.nodes.kill(new)
    for level in ("strong", "eventual"):
        for path in ("/stock/a", "/stock", "/stock?order_by=-key"):
            assert cluster.http("GET", path, node=old, quorate_consistency=level)[0] == 403
    assert cluster.http("DELETE", "/stock/a", node=old)[0] == 403
    assert cluster.http("GET", "/-/tasks", node=old)[1]["tasks"] == []
    assert cluster.http("DELETE", f"/-/tasks/{tasks(cluster, old)[0].id}", node=old)[0] == 404
    assert is_unnoticed or cluster.http("GET", "/votes/a", node=old)[0] == 403

    async def watch() -> Any:
        with cluster.frontend(old).watches.watch(ObjectName("stock", "a")) as watcher:
            return await watcher.next(None)

    assert cluster.run(old, watch()).problem.code == "forbidden"
    assert cluster.run(old, cluster.frontend(old).delete(ObjectName("stock", "a"))).problem is None, "an operator may"


def test_deletion_obeys_a_rule_that_its_replica_has_not_applied_yet() -> None:
    cluster = Deployment(source=OLD)
    cluster.call(node := cluster.leader, "start")
    cluster.sleep(2)

    async def delete_behind_fence() -> Any:
        fence = SetFence(SchemaFence(99, disabled=(("stock", "delete"),)))
        cluster.shard(node).group.submit([msgspec.msgpack.encode(fence)], [FutureWaiter()])
        return (await cluster.frontend(node).delete(ObjectName("stock", "apples"), caller="")).problem

    assert cluster.run(node, delete_behind_fence()).code == "forbidden"
    assert cluster.http("GET", "/stock/apples")[1]["log"]


def test_server_applies_the_access_rules_of_its_code(tmp_path: Path) -> None:
    for is_open in False, True, False, True, False:

        class Note(quorate.Object, allow_read=is_open, allow_delete=not is_open):
            text: str = ""

        with quorate.Server(tmp_path, objects=[Note]) as server, quorate.Objects(server.objects) as notes:
            (notes.get if is_open else notes.delete)(Note, "a")
            with pytest.raises(quorate.InvalidCommand):
                (notes.delete if is_open else notes.get)(Note, "a")


def test_every_shard_logs_tightened_rules_before_the_code_runs() -> None:
    cluster = Deployment(source=OLD)
    cluster.reshard(3)
    cluster.restart(CLOSED, 2)
    cluster.simulation.step_while(lambda: len(cluster.registry().records) == 1)
    for shard in cluster.frontend(0).shards:
        assert any(("stock", "read") in each.store.fence.disabled for each in cluster.replicas(shard).values())
    cluster.wait_for_schema(2, 2)


@pytest.mark.parametrize("ending", ["rollout", "removal", "rollback"])
def test_looser_rules_need_a_complete_rollout_or_a_confirmation(ending: str) -> None:
    cluster = Deployment(source=WITH_PIN if ending == "rollback" else CLOSED)
    cluster.deploy(*((CLOSED, 2) if ending == "rollback" else (WITH_PIN, 0, 1)))
    assert not cluster.run(0, cluster.frontend(0).confirm_access()).changed
    assert cluster.http("GET", "/stock/a")[0] == 403
    if ending == "removal":
        remove(cluster, 2, 0)
    else:
        cluster.deploy(WITH_PIN, 2)
    if ending != "rollout":
        cluster.deploy(WITH_PIN.replace("USD", "JPY"), *cluster.routers())
        assert cluster.http("GET", "/stock/a")[0] == 403 and conditions(cluster) == ["access_unconfirmed"]
        assert cluster.run(0, cluster.frontend(0).confirm_access()).changed
    assert cluster.http("GET", "/stock/a")[0] == 200 and not conditions(cluster)


@pytest.mark.parametrize("is_superseded", [False, True])
def test_confirmation_waits_for_an_automatic_rollback(is_superseded: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(CLOSED, 2)
    if is_superseded:
        cluster.deploy(CLOSED, 0, 1)
        cluster.deploy(OLD, 0, 1)
    find_stored = SchemaRegistrar._find_stored

    async def scan_slowly(*arguments: Any) -> Any:
        await asyncio.sleep(4)
        return await find_stored(*arguments)

    monkeypatch.setattr(SchemaRegistrar, "_find_stored", scan_slowly)
    remove(cluster, 2, 0)
    assert cluster.status(0).is_rollback_due
    assert cluster.run(0, cluster.frontend(0).confirm_access()).changed
    cluster.wait_for_schema(0, 3)
    assert cluster.http("GET", "/stock/a")[0] == 200 and not conditions(cluster)


def test_confirmation_that_times_out_mentions_the_rollback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.node.admin.schemas.TIMEOUT_S", 5)
    cluster = Deployment(source=OLD)
    cluster.deploy(WITH_PIN, 1)
    cluster.deploy(CLOSED, 2)
    cluster.nodes.kill(1)  # Only this node has the code that must take over.
    cluster.restart(OLD, 2)
    cluster.wait_until(lambda: 2 not in cluster.registry().members)
    routers = dict(enumerate(cluster.nodes.nodes[0].routers()))
    response = cluster.run(0, confirm_access(routers, {}))
    assert response.status == 503 and b"automatic rollback" in response.body
    cluster.boot(1)
    cluster.wait_until(lambda: len(cluster.registry().records) == 4)
    assert cluster.run(0, confirm_access(routers, {})).status == 200


def test_superseded_node_stands_by_until_the_operator_rolls_back() -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(WITH_PIN, 0, 1, 2)
    assert cluster.deploy(OLD, 0) == [None]
    assert conditions(cluster) == ["code_superseded"] and readyz(cluster.nodes.nodes[0].status())[0]
    assert cluster.http("POST", "/order", {"price": {}})[1] == "new USD"
    cluster.call(0, "set_pin")
    assert "pin: str was removed" in (cluster.run(1, cluster.frontend(1).roll_back_schema(1)).problem or "")
    cluster.http("DELETE", "/stock/apples")
    assert [cluster.run(1, cluster.frontend(1).roll_back_schema(1)).changed for _ in range(2)] == [True, False]
    cluster.wait_for_schema(0, 3)
    assert cluster.http("POST", "/order", {"price": {}})[1] == "old USD" and not conditions(cluster)
    assert cluster.deploy(WITH_PIN, 1) == [2], "a restart does not undo the rollback"
    assert cluster.deploy(WITH_PIN, 0) == [4], "no member is left with the code of the rollback"
    cluster.call(0, "set_pin")


def test_member_that_has_missed_a_whole_rollout_stands_by() -> None:
    cluster = Deployment(source=OLD)
    cluster.nodes.kill(0)
    cluster.deploy(WITH_PIN, 1, 2)
    cluster.boot(0)
    cluster.sleep(3)
    assert conditions(cluster) == ["code_superseded"] and cluster.http("POST", "/order", {"price": {}})[1] == "new USD"
    cluster.deploy(OLD, 1, 2)
    assert cluster.status(0).number == 3 and not conditions(cluster)


def registered(releases: str, count: int = 1) -> list[RegisteredSchema]:
    """Return one schema for each letter. A capital stands for another release with the same schema."""
    return [RegisteredSchema(number, each.lower(), (), (), each, count) for number, each in enumerate(releases, 1)]


def test_rollback_without_a_number_never_picks_a_stale_schema() -> None:
    assert rollback_target(registered("abc"), set()) == rollback_target(registered("abc"), {2}) == 2
    assert rollback_target(registered("abcb"), set()) == rollback_target(registered("abcb"), {3}) == 4
    for releases in "abc", "abcb":
        with pytest.raises(CliError, match="rollback NUMBER"):
            rollback_target(registered(releases), {1})


@pytest.mark.parametrize("schemas", [registered("abA"), registered("abc", 2)], ids=["rebuilt revert", "only bodies"])
def test_rollback_is_refused_if_the_restarted_node_may_already_run_the_older_code(schemas: Any) -> None:
    assert rollback_target(schemas, {2}) == 2
    with pytest.raises(CliError, match="no node waits"):
        rollback_target(schemas, set())


@pytest.mark.parametrize("revert", [OLD + "__version__ = 2", NEW_DEFAULT], ids=["same defaults", "other defaults"])
def test_rebuilt_revert_keeps_the_stricter_access_rules(revert: str) -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(OLD.replace("allow_delete=True", "allow_read=False"), 0, 1, 2)
    cluster.deploy(revert, 0, 1, 2)
    cluster.sleep(3)
    assert cluster.http("GET", "/stock/apples")[0] == 403


def test_withdrawn_field_cannot_return_with_another_default() -> None:
    first, second = (OLD.replace("    log:", f"    credit: int = {default}\n    log:") for default in (9999, 0))
    cluster = Deployment(source=OLD)
    assert cluster.deploy(first, 0) == [2]
    cluster.deploy(OLD, 0)
    cluster.sleep(2)
    assert "Stock.credit had another default" in cluster.check(second, 0).problems[0]
    cluster.deploy(second, 0)
    assert "another name" in (cluster.status(0).refusal or "")
    assert cluster.deploy(first, 0) == cluster.deploy(second, 0) == [4]


def test_rollback_may_be_ordered_before_any_node_has_the_code() -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(WITH_PIN, 0, 1, 2)
    assert not cluster.run(0, cluster.frontend(0).roll_back_schema(3)).done
    assert cluster.run(0, cluster.frontend(0).roll_back_schema(1)).changed
    cluster.sleep(2)
    assert conditions(cluster) == ["rollback_incomplete"] and cluster.call(0, "release") == "new"
    assert cluster.deploy(OLD, 0) == [3] and not conditions(cluster)


@pytest.mark.parametrize("remedy", ["deploy", "delete"])
def test_removed_canary_strands_only_its_own_data(remedy: str) -> None:
    cluster = Deployment(4, OLD)
    cluster.deploy(WITH_PIN.replace("USD", "JPY"), 3)
    cluster.call(0, "set_pin")
    cluster.http("POST", "/stock/b/remind", {"delay": 5})
    remove(cluster, 3, 0)
    assert cluster.deploy(OLD, 1) == [3] and conditions(cluster) == ["newer_data"]
    cluster.sleep(3)
    assert cluster.http("POST", "/stock/b/pay", {"price": {}})[1] == "old USD"
    assert cluster.http("GET", "/stock/apples")[1]["error"] == "NeedsNewerCode"
    shown = cluster.run(0, cluster.frontend(0).editor.show(ShowRequest("Stock", "apples", stored=True)))
    assert shown.state["pin"] == "secret"
    [task] = tasks(cluster, 0)
    assert (task.state, task.attempts) == ("pending", 0)
    if remedy == "deploy":
        assert cluster.deploy(WITH_PIN.replace("USD", "JPY"), 2) == [4]
        assert cluster.http("GET", "/stock/apples")[1]["pin"] == "secret"
    else:
        assert cluster.http("DELETE", "/stock/apples")[0] == cluster.http("DELETE", f"/-/tasks/{task.id}")[0] == 200
    cluster.wait_until(lambda: not cluster.status(0).stranded and not len(cluster.shard(0).store.tasks.rows))
    cluster.sleep(0.1)


@pytest.mark.parametrize("ending", ["command", "last member"])
def test_withdrawn_release_is_superseded(ending: str) -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(NEW_DEFAULT, 1, 2)
    assert cluster.run(0, cluster.frontend(0).roll_back_schema(1)).changed
    cluster.deploy(OLD, 1, 2)
    assert cluster.deploy(NEW_DEFAULT, 0) == [None] and conditions(cluster) == ["code_superseded"]
    assert cluster.http("POST", "/order", {"price": {}})[1] == "old USD"
    if ending == "command":
        assert cluster.run(0, cluster.frontend(0).roll_back_schema(2)).changed
    else:
        cluster.deploy(NEW_DEFAULT, 1, 2)
    cluster.wait_for_schema(0, 4)
    assert cluster.http("POST", "/order", {"price": {}})[1] == "new JPY"


def test_corrected_release_deploys_while_members_still_run_the_faulty_one() -> None:
    cluster, corrected = Deployment(source=OLD), WITH_PIN.replace('"new', '"fixed')
    cluster.deploy(WITH_PIN, 0, 1, 2)
    cluster.deploy(OLD, 0)
    assert cluster.run(0, cluster.frontend(0).roll_back_schema(1)).changed
    for node in 1, 0, 2:
        assert cluster.deploy(corrected, node) == [4] and not conditions(cluster, node)
        for each in range(3):
            cluster.call(each, "set_pin")
    assert cluster.deploy(WITH_PIN, 0) == [None] and cluster.call(0, "release") == "fixed"


def test_data_stays_stranded_after_a_rollback_to_the_same_schema() -> None:
    cluster = Deployment(source=OLD)
    cluster.deploy(NEW_DEFAULT, 0)
    assert cluster.deploy(OLD + "# reverted", 0, 1) == [3, 3]
    cluster.deploy(WITH_PIN, 2)
    cluster.call(0, "set_pin")
    cluster.deploy(OLD + "# reverted", 2)
    assert cluster.run(0, cluster.frontend(0).roll_back_schema(1)).changed
    assert cluster.deploy(OLD, 0) == [6] and conditions(cluster) == ["newer_data"]


def test_release_that_drops_the_last_index_is_not_a_rollback() -> None:
    source = "class Stock(quorate.Object, indexes={}):\n    size: int = 0\n"
    cluster = Deployment(source=source.replace(", indexes={}", ""))
    assert cluster.deploy(source.format(["size"]), 0, 1, 2) == [2, 2, 2]
    assert cluster.deploy(source.format([]), 0) == [3] and not conditions(cluster)
    assert cluster.registry().records[0].digest == cluster.registry().records[2].digest


@pytest.mark.parametrize("shard_count", [1, 3])
def test_later_calls_wait_for_one_that_needs_newer_code(shard_count: int) -> None:
    source = """
class Stock(quorate.Object):
    log: list[str] = []
    def plan(self) -> None:
        for key in "abcd":
            self.later(6).call(Stock.pay, key)
            self.later(6).call(Stock.ship, key)
    def pay(self, currency: str = "USD") -> None: self.log.append("pay")
    def ship(self) -> None: self.log.append("ship")
"""
    cluster = Deployment(source=source)
    if shard_count > 1:
        cluster.reshard(shard_count)
    cluster.call(0, "plan", "a")
    cluster.deploy(source.replace("USD", "JPY"), 2)
    cluster.nodes.kill(2)
    cluster.sleep(8)
    assert [task.attempts for task in tasks(cluster, 0)] == [0] * 8
    cluster.boot(2)
    cluster.sleep(8)
    assert [cluster.call(0, "", key)["log"] for key in "abcd"] == [["pay", "ship"]] * 4
