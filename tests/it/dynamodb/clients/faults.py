"""Uses registers and a counter through every node until the file `stop` exists, and prints a JSON line per request.

Usage: python3 faults.py ENDPOINT..., with an access key in the environment. `faults.rs` checks the output.

A register is an item with a `val` and a `rev`. Every write raises `rev`, which gives the checker its revisions. The
SDK's retries are off: a retry after a lost reply is a second write, here as at AWS.
"""

import itertools
import json
import os
import pathlib
import random
import sys
import threading
import time
import traceback

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError, ConnectionClosedError, ConnectTimeoutError, EndpointConnectionError
from botocore.exceptions import ReadTimeoutError, ResponseStreamingError

TABLE = "faults"
# The checker's search grows quickly with these two, so the clients then move to the next register.
OPERATIONS_MAX, UNKNOWN_MAX = 150, 2
# One client gives up on a paused node, and the other outlasts the server's own time limit.
TIMEOUTS = [2, 20]
CONDITIONS = {
    "none": None,
    "absent": "attribute_not_exists(val)",
    "present": "attribute_exists(val)",
    "revision": "rev = :seen",
}

lock = threading.Lock()
values = itertools.count(1)
current = {"register": 0, "operations": 0, "unknown": 0}


def connect(endpoint, timeout):
    config = Config(retries={"total_max_attempts": 1}, connect_timeout=timeout, read_timeout=timeout)
    return boto3.client("dynamodb", endpoint_url=endpoint, config=config)


def key(name):
    return {"pk": {"S": str(name)}}


def number(value):
    return {"N": str(value)}


def perform(event, request):
    """Runs `request`, which returns the resulting item, and prints the event with its reply."""
    began, item = time.monotonic_ns(), {}
    try:
        item, reply = request(), "ok"
    except ClientError as error:
        assert error.response["ResponseMetadata"]["RetryAttempts"] == 0
        item = error.response.get("Item", {})
        reply = {
            "ConditionalCheckFailedException": "condition_failed",
            "ThrottlingException": "not_applied",
            "ServiceUnavailable": "not_applied",
            "InternalServerError": "unknown",
        }[error.response["Error"]["Code"]]
    except (EndpointConnectionError, ConnectTimeoutError):
        reply = "not_connected"
    except (ConnectionClosedError, ReadTimeoutError, ResponseStreamingError):
        reply = "lost"
    event |= {"began": began, "ended": time.monotonic_ns(), "reply": reply, "rev": 0}
    event |= {name: int(value["N"]) for name, value in item.items() if name != "pk"}
    with lock:
        print(json.dumps(event), flush=True)
    time.sleep(random.uniform(0, 0.03) if reply in ("ok", "condition_failed") else 0.2)
    return event


def read(client, register):
    match random.randrange(3):
        case 0:
            return client.get_item(TableName=TABLE, Key=key(register)).get("Item", {})
        case 1:
            items = client.batch_get_item(RequestItems={TABLE: {"Keys": [key(register)]}})["Responses"][TABLE]
        case _:
            values = {":pk": key(register)["pk"]}
            page = client.query(TableName=TABLE, KeyConditionExpression="pk = :pk", ExpressionAttributeValues=values)
            items = page["Items"]
    return items[0] if items else {}


def write(client, register, condition, seen, value):
    """Sets the value, or removes it if it is `None`."""
    request = {"TableName": TABLE, "ReturnValuesOnConditionCheckFailure": "ALL_OLD"}
    request |= {"ConditionExpression": CONDITIONS[condition]} if CONDITIONS[condition] else {}
    operands = {":seen": number(seen)} if condition == "revision" else {}
    if condition == "revision" and value:
        item = key(register) | {"val": number(value), "rev": number(seen + 1)}
        client.put_item(Item=item, ExpressionAttributeValues=operands, **request)
        return item
    operands |= {":one": number(1)} | ({":val": number(value)} if value else {})
    request |= {"UpdateExpression": f"{'SET val = :val' if value else 'REMOVE val'} ADD rev :one"}
    request |= {"ExpressionAttributeValues": operands, "ReturnValues": "ALL_NEW"}
    return client.update_item(Key=key(register), **request)["Attributes"]


def use_registers(client, node):
    seen = 1
    while not pathlib.Path("stop").exists():
        with lock:
            if current["operations"] >= OPERATIONS_MAX or current["unknown"] >= UNKNOWN_MAX:
                current.update(register=current["register"] + 1, operations=0, unknown=0)
            current["operations"] += 1
            register, value = current["register"], next(values) if random.randrange(4) else None
        event = {"node": node, "register": register}
        if random.randrange(3) == 0:
            event = perform(event | {"kind": "read"}, lambda: read(client, register))
        else:
            condition = random.choice(list(CONDITIONS))
            event |= {"kind": "write", "condition": condition, "seen": seen, "put": value}
            event = perform(event, lambda: write(client, register, condition, seen, value))
            with lock:
                current["unknown"] += event["reply"] in ("unknown", "lost") and register == current["register"]
        seen = event["rev"] or seen


def use_counter(client, node):
    request = {"UpdateExpression": "ADD val :one", "ExpressionAttributeValues": {":one": number(1)}}
    request |= {"TableName": TABLE, "Key": key("counter"), "ReturnValues": "UPDATED_NEW"}
    while not pathlib.Path("stop").exists():
        perform({"node": node, "kind": "add"}, lambda: client.update_item(**request)["Attributes"])


def abort(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


threading.excepthook = abort
endpoints = sys.argv[1:]
first = connect(endpoints[0], max(TIMEOUTS))
first.create_table(
    TableName=TABLE,
    KeySchema=[{"AttributeName": "pk", "KeyType": "HASH"}],
    AttributeDefinitions=[{"AttributeName": "pk", "AttributeType": "S"}],
    BillingMode="PAY_PER_REQUEST",
)
threads = [
    threading.Thread(target=workload, args=(connect(endpoint, timeout), node))
    for node, endpoint in enumerate(endpoints)
    for timeout in TIMEOUTS
    for workload in [use_registers, use_counter]
]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
# The final reads show whether a later fault has lost a write.
for register in range(current["register"] + 1):
    assert perform({"kind": "read", "register": register}, lambda: read(first, register))["reply"] == "ok"
assert perform({"kind": "total"}, lambda: read(first, "counter"))["reply"] == "ok"
