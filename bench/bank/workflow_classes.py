"""The payment workflow that Quorate serves in the comparison with DBOS."""

import quorate


@quorate.activity(concurrency=64)
def charge(payment: str, cents: int) -> str:
    return f"{payment}: {cents}"


class Payment(quorate.Object, indexes=["status"]):
    """The state of one workflow. Its status is indexed, as in DBOS's table of workflows."""

    status: str = "new"
    receipt: str = ""

    def start(self, cents: int) -> None:
        self.status = "paying"
        self.later().run(charge, self.key, cents).then(Payment._paid)

    def _paid(self, receipt: str) -> None:
        self.status, self.receipt = "paid", receipt
