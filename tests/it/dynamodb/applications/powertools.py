"""Powertools for AWS Lambda runs an idempotent function once per order, also if calls race or fail."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import boto3
from aws_lambda_powertools.utilities.idempotency import (
    DynamoDBPersistenceLayer,
    IdempotencyConfig,
    idempotent_function,
)
from aws_lambda_powertools.utilities.idempotency.exceptions import IdempotencyAlreadyInProgressError

RACERS = 8

table = boto3.resource("dynamodb").create_table(
    TableName="idempotency",
    KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
    AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
    BillingMode="PAY_PER_REQUEST",
)
table.wait_until_exists()
charges, rejections = [], threading.Semaphore(0)


class Context:
    """The part of a Lambda context from which Powertools takes the lifetime of a call in progress."""

    def get_remaining_time_in_millis(self):
        return 60_000


config = IdempotencyConfig(lambda_context=Context())


@idempotent_function(
    data_keyword_argument="order", persistence_store=DynamoDBPersistenceLayer(table.name), config=config
)
def charge(order, work=lambda: None):
    work()
    charges.append(order["id"])
    return {"charge": len(charges)}


assert [charge(order={"id": name}) for name in "aba"] == [{"charge": 1}, {"charge": 2}, {"charge": 1}]

# A call that fails deletes its record, so that the next one runs.
try:
    charge(order={"id": "c"}, work=lambda: 1 / 0)
except ZeroDivisionError:
    assert charge(order={"id": "c"}) == {"charge": 3}


def wait_for_the_others():
    assert all(rejections.acquire(timeout=30) for _ in range(RACERS - 1))


def race(_):
    try:
        return charge(order={"id": "d"}, work=wait_for_the_others)
    except IdempotencyAlreadyInProgressError:
        return rejections.release()


assert [result for result in ThreadPoolExecutor(RACERS).map(race, range(RACERS)) if result] == [{"charge": 4}]
assert charges == list("abcd"), charges
records = table.scan()["Items"]
assert [record["status"] for record in records] == ["COMPLETED"] * 4, records
assert all(record["expiration"] > time.time() for record in records), records
