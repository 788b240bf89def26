"""Tests that every test of python-etcd3's unmodified suite that passes against etcd also passes against Quorate.

    PYTHON_ETCD3=1 pytest tests/compat/etcd/test_python_etcd3.py      run the suite against Quorate (takes minutes)

`python -m tests.support.etcd.python_etcd3` also runs the suite against etcd and generates the compatibility document.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.etcd.python_etcd3 import (
    DOCUMENT,
    SUITE_TIMEOUT_S,
    listed_as_passing,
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


def test_document_lists_passing_tests_and_marks_differences() -> None:
    etcd = {"TestEtcd3.test_a": "passed", "TestEtcd3.test_b": "passed"}
    quorate = {"TestEtcd3.test_a": "passed", "TestEtcd3.test_b": "failed"}
    document = render(etcd, quorate)
    assert listed_as_passing(document) == {"TestEtcd3.test_a"}
    assert "| `TestEtcd3.test_b` | passed | failed | **differs** |" in document


def test_document_has_no_unexplained_differences() -> None:
    assert listed_as_passing(DOCUMENT.read_text()), "the document lists no passing tests; regenerate it"
    assert "**differs**" not in DOCUMENT.read_text()


@pytest.mark.skipif(not os.environ.get("PYTHON_ETCD3"), reason="takes minutes; set PYTHON_ETCD3=1 to run it")
@pytest.mark.processes
@pytest.mark.timeout(SUITE_TIMEOUT_S + 60)
def test_all_tests_documented_as_passing_still_pass(tmp_path: Path) -> None:
    require_etcd("etcdctl")
    with make_quorate_cluster(tmp_path) as quorate:
        outcomes = run_suite(quorate)
    failed = {name for name in listed_as_passing(DOCUMENT.read_text()) if outcomes.get(name) != "passed"}
    assert not failed, "\n".join(sorted(failed))
