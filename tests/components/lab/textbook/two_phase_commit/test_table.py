"""Tests for the example resource of two-phase commit."""

from quorate.lab.textbook.two_phase_commit.table import Create, Delete, IntegerTable, encode_operation


def test_operation_can_delete_a_key_that_it_created() -> None:
    table = IntegerTable({})
    table.apply(table.plan(encode_operation(Create("a", 1), Delete("a"))).writes)
    assert table.values == {}
