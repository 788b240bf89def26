"""The classes that Quorate serves in the benchmarks of indexes and capacity."""

import asyncio

import quorate


class Order(quorate.Object):
    """An order without indexes."""

    customer: str = ""
    status: str = "new"

    def reassign(self, customer: str) -> None:
        self.customer, self.status = customer, "paid" if self.status == "new" else "new"


class IndexedOrder(Order, indexes=["customer", "status"]):
    """The same order with two indexes."""


@quorate.transaction
async def create_orders(t: quorate.Transaction, start: int, end: int, per_customer: int) -> None:
    # Each creation asks the node whether its key exists, so they run concurrently.
    await asyncio.gather(
        *[t.create(IndexedOrder, f"{n:07}", customer=f"c{n // per_customer}") for n in range(start, end)]
    )


class DetailedOrder(IndexedOrder):
    """An indexed order of any size."""

    details: str = ""


@quorate.transaction
async def create_detailed_orders(t: quorate.Transaction, keys: list[str], size_bytes: int) -> None:
    await asyncio.gather(*[t.create(DetailedOrder, key, customer=key[-8:], details="x" * size_bytes) for key in keys])
