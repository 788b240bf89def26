"""Tests that every test of python-etcd3's unmodified suite that passes against etcd also passes against Quorate.

    pytest tests/compat/etcd/test_python_etcd3.py                     run the suite against Quorate (takes minutes)

`python -m tests.support.etcd.python_etcd3` also runs the suite against etcd and prints the differences.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.etcd.python_etcd3 import (
    SUITE_TIMEOUT_S,
    documented_test_count,
    make_quorate_cluster,
    parse_outcomes,
    render,
    run_suite,
)
from tests.support.etcd.servers import require_etcd

REPORT = """<testsuites><testsuite>
<testcase classname="tests.test_etcd3.TestEtcd3" name="test_a"/>
<testcase classname="tests.test_etcd3.TestEtcd3" name="test_b"><failure/></testcase>
<testcase classname="tests.test_etcd3.TestEtcd3" name="test_b"/>
<testcase classname="tests.test_etcd3.TestEtcd3" name="test_c"><skipped/></testcase>
</testsuite></testsuites>"""


def test_fixture_failure_counts_as_test_failure() -> None:
    assert parse_outcomes(REPORT) == {
        "TestEtcd3.test_a": "passed",
        "TestEtcd3.test_b": "failed",
        "TestEtcd3.test_c": "skipped",
    }


def test_report_lists_tests_that_pass_only_against_etcd() -> None:
    etcd = {"TestEtcd3.test_a": "passed", "TestEtcd3.test_b": "passed"}
    quorate = {"TestEtcd3.test_a": "passed", "TestEtcd3.test_b": "failed"}
    summary, *differences = render(etcd, quorate).splitlines()
    assert "2 pass against etcd 3.4, and 1 of these" in summary
    assert differences == ["TestEtcd3.test_b: failed"]


def test_document_states_the_result_for_the_tested_release() -> None:
    assert documented_test_count() > 0


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.timeout(SUITE_TIMEOUT_S + 60)
def test_all_tests_documented_as_passing_still_pass(
    tmp_path: Path, record_property: Callable[[str, int], None]
) -> None:
    require_etcd("etcdctl")
    with make_quorate_cluster(tmp_path) as quorate:
        outcomes = run_suite(quorate)
    assert [name for name, outcome in outcomes.items() if outcome != "passed"] == []
    assert len(outcomes) == documented_test_count()
    record_property("upstream passed", len(outcomes))
