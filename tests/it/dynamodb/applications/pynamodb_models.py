"""PynamoDB queries indexes, runs transactions with optimistic locking, and lets an item expire."""

import time
from datetime import timedelta

from pynamodb.attributes import NumberAttribute, TTLAttribute, UnicodeAttribute, VersionAttribute
from pynamodb.connection import Connection
from pynamodb.exceptions import TransactWriteError
from pynamodb.indexes import AllProjection, GlobalSecondaryIndex, KeysOnlyProjection, LocalSecondaryIndex
from pynamodb.models import Model
from pynamodb.transactions import TransactGet, TransactWrite


class ByState(GlobalSecondaryIndex):
    class Meta:
        projection = AllProjection()

    state = UnicodeAttribute(hash_key=True)
    total = NumberAttribute(range_key=True)


class ByTotal(LocalSecondaryIndex):
    class Meta:
        projection = KeysOnlyProjection()

    customer = UnicodeAttribute(hash_key=True)
    total = NumberAttribute(range_key=True)


class Order(Model):
    class Meta:
        table_name = "orders"
        billing_mode = "PAY_PER_REQUEST"

    customer = UnicodeAttribute(hash_key=True)
    id = NumberAttribute(range_key=True)
    state = UnicodeAttribute(default="open")
    total = NumberAttribute()
    expires = TTLAttribute(null=True)
    by_state = ByState()
    by_total = ByTotal()


class Account(Model):
    class Meta:
        table_name = "accounts"
        read_capacity_units = write_capacity_units = 5

    name = UnicodeAttribute(hash_key=True)
    balance = NumberAttribute()
    version = VersionAttribute()


def ids(orders):
    return [order.id for order in orders]


def pay(account, order):
    with TransactWrite(connection=Connection()) as transaction:
        charge = Account.balance.add(-order.total)
        transaction.update(account, actions=[charge], condition=Account.balance >= order.total)
        transaction.update(order, actions=[Order.state.set("paid")], condition=Order.state == "open")


Order.create_table(wait=True)
Account.create_table(wait=True)
with Order.batch_write() as batch:
    for number in range(30):
        batch.save(Order("ada", number, total=100 - number))
assert ids(Order.by_state.query("open", ByState.total < 76, page_size=2)) == [29, 28, 27, 26, 25]
assert ids(Order.by_total.query("ada", scan_index_forward=False, limit=3, consistent_read=True)) == [0, 1, 2]

account = Account("ada", balance=250)
account.save()
outdated = Account.get("ada")
pay(account, Order.get("ada", 0))
for payer, number, reasons in [(account, 0, [False, True]), (outdated, 1, [True, False])]:
    try:
        pay(payer, Order.get("ada", number))
        raise AssertionError("the transaction was not canceled")
    except TransactWriteError as error:
        assert [bool(it and it.code == "ConditionalCheckFailed") for it in error.cancellation_reasons] == reasons
with TransactGet(connection=Connection()) as snapshot:
    payer, order = snapshot.get(Account, "ada"), snapshot.get(Order, "ada", 0)
assert (payer.get().balance, payer.get().version, order.get().state) == (150, 2, "paid")
assert (ids(Order.by_state.query("paid")), Order.by_state.count("open")) == ([0], 29)

Order("bob", 1, total=1, state="draft", expires=timedelta(days=1)).save()
Order("bob", 2, total=2, state="draft", expires=timedelta(seconds=1)).save()
deadline = time.monotonic() + 120
while ids(Order.query("bob")) != [1]:
    assert time.monotonic() < deadline, "the order has not expired"
    time.sleep(0.2)
assert ids(Order.by_state.query("draft")) == [1]
