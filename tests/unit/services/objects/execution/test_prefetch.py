from __future__ import annotations

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.execution.prefetch import Foresight


def test_what_one_transaction_read_the_next_is_given_by_its_own_arguments() -> None:
    foresight = Foresight()
    first, second = b'{"source": "a", "target": "b", "amount": 1}', b'{"source": "c", "target": "d", "amount": 1}'
    assert foresight.guess("transfer", first) == []
    read = [ObjectName("account", "b"), ObjectName("account", "a"), ObjectName("bank", "main")]
    foresight.learn("transfer", first, read, [])
    assert foresight.guess("transfer", second) == [ObjectName("account", "d"), ObjectName("account", "c")]
    assert foresight.guess("transfer", b'{"source": "e", "target": "e"}') == [ObjectName("account", "e")]
    assert foresight.guess("transfer", b'{"source": 5}') == foresight.guess("transfer", b"[1") == []
    foresight.learn("transfer", second, [], [ObjectName("account", "c")])
    assert foresight.guess("transfer", first) == [ObjectName("account", "b")]
