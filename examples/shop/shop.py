"""The replicated objects and the order transaction of an example shop. Run it with `quorate serve shop.py`."""

import quorate
from quorate import crdt


class OutOfStock(quorate.ObjectError):
    """Fewer items are in stock than were requested."""


class Broke(quorate.ObjectError):
    """The purse does not hold enough money for the payment."""


class Stock(quorate.Object):
    """The number of items in stock and the unit price of one product."""

    items: int = 0
    price: int = 0

    def add(self, count: int, price: int) -> int:
        self.items += count
        self.price = price
        return self.items

    def take(self, count: int) -> int:
        """Remove `count` items from the stock and return their total price."""
        if self.items < count:
            raise OutOfStock(self.key)
        self.items -= count
        return self.price * count


class Purse(quorate.Object):
    """The balance of one customer."""

    money: int = 0

    def fill(self, amount: int) -> int:
        self.money += amount
        return self.money

    def pay(self, amount: int) -> int:
        if self.money < amount:
            raise Broke(self.key)
        self.money -= amount
        return self.money


class Cart(quorate.EventualObject):
    """The products that one customer intends to buy. Unlike the stock, it can be changed during a network partition."""

    products: crdt.Set[str]

    def add(self, product: str) -> list[str]:
        """Add a product and return the cart's contents. An add wins over a concurrent remove."""
        self.products.add(product)
        return sorted(self.products)

    def remove(self, product: str) -> list[str]:
        """Remove a product and return the cart's contents."""
        self.products.discard(product)
        return sorted(self.products)


class Order(quorate.Object):
    """A record of one completed purchase."""

    customer: str
    product: str
    count: int


@quorate.transaction
async def place_order(t: quorate.Transaction, customer: str, product: str, count: int) -> str:
    """Take the items from the stock, charge the customer and record the order, atomically. Return the order's key."""
    cost = (await t.get(Stock, product)).take(count)
    (await t.get(Purse, customer)).pay(cost)
    return (await t.create(Order, customer=customer, product=product, count=count)).key
