"""Tests for `ReadSetPredictor`, which predicts the objects that a transaction will read."""

from __future__ import annotations

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.transactions.prefetch import ReadSetPredictor


def test_read_set_is_predicted_from_arguments_after_one_execution() -> None:
    predictor = ReadSetPredictor()
    first, second = b'{"source": "a", "target": "b", "amount": 1}', b'{"source": "c", "target": "d", "amount": 1}'
    assert predictor.predict("transfer", first) == []
    read_set = [ObjectName("account", "b"), ObjectName("account", "a"), ObjectName("bank", "main")]
    predictor.learn("transfer", first, read_set, [])
    assert predictor.predict("transfer", second) == [ObjectName("account", "d"), ObjectName("account", "c")]
    assert predictor.predict("transfer", b'{"source": "e", "target": "e"}') == [ObjectName("account", "e")]
    assert predictor.predict("transfer", b'{"source": 5}') == predictor.predict("transfer", b"[1") == []
    predictor.learn("transfer", second, [], [ObjectName("account", "c")])
    assert predictor.predict("transfer", first) == [ObjectName("account", "b")]
