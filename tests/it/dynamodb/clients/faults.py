"""Runs workloads through every node until the file `stop` exists, and prints a JSON line per request.

Usage: python3 faults.py ENDPOINT..., with an access key in the environment. `faults.rs` checks the output.

A register is an item with a `val` and a `rev`. Every write raises `rev`, which gives the checker its revisions. A
deleted item would lose its `rev`, so each register also has a slot: an item that is only replaced, deleted and read.
`ledger.py` has the other workloads. The SDK's retries are off, so that every attempt is logged. Only the calls for a
second counter are retried, each attempt on the next node.
"""

import functools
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
from botocore.exceptions import BotoCoreError, ClientError, ConnectionClosedError, ConnectTimeoutError
from botocore.exceptions import EndpointConnectionError, ReadTimeoutError, ResponseStreamingError
from ledger import Ledger, create_table, key, number

TABLE = "faults"
# The checker's search grows quickly with these two, so the clients then move to the next register.
OPERATIONS_MAX, UNKNOWN_MAX = 150, 2
# One client gives up on a paused node, and the other outlasts the server's own time limit.
TIMEOUTS = [2, 20]
# The longest pause after a request, where it is not 30 ms. The processes must keep up on two cores.
PAUSES = {"add": 0.06, "retried_add": 0.06, "transfer": 0.1, "audit": 0.2, "note": 0.2}
CONDITIONS = {
    "none": None,
    "absent": "attribute_not_exists(val)",
    "present": "attribute_exists(val)",
    "revision": "rev = :seen",
}

lock = threading.Lock()
values = itertools.count(1)
current = {"register": 0, "operations": 0, "unknown": 0}


def connect(endpoint, timeout, service="dynamodb"):
    config = Config(retries={"total_max_attempts": 1}, connect_timeout=timeout, read_timeout=timeout)
    return boto3.client(service, endpoint_url=endpoint, config=config)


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
            "TransactionCanceledException": "conflict",
            "TransactionInProgressException": "conflict",
        }[error.response["Error"]["Code"]]
    except (EndpointConnectionError, ConnectTimeoutError):
        reply = "not_connected"
    except (ConnectionClosedError, ReadTimeoutError, ResponseStreamingError):
        reply = "lost"
    event |= {"began": began, "ended": time.monotonic_ns(), "reply": reply, "rev": 0}
    event |= {name: int(value["N"]) for name, value in item.items() if name != "pk"}
    with lock:
        print(json.dumps(event), flush=True)
    time.sleep(random.uniform(0, PAUSES.get(event["kind"], 0.03)) if reply in ("ok", "condition_failed") else 0.2)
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


def swap(client, slot, value):
    """Replaces the item, or deletes it if `value` is `None`. Returns the old item."""
    request = {"TableName": TABLE, "ReturnValues": "ALL_OLD"}
    if value:
        return client.put_item(Item=key(slot) | {"val": number(value)}, **request).get("Attributes", {})
    return client.delete_item(Key=key(slot), **request).get("Attributes", {})


def use_registers(client, node):
    seen = 1
    while not pathlib.Path("stop").exists():
        with lock:
            if current["operations"] >= OPERATIONS_MAX or current["unknown"] >= UNKNOWN_MAX:
                current.update(register=current["register"] + 1, operations=0, unknown=0)
            current["operations"] += 1
            register, value = current["register"], next(values) if random.randrange(4) else None
        event = {"node": node, "register": register}
        match random.choice(["read", "read", "write", "write", "write", "write", "read_slot", "swap", "swap"]):
            case "read":
                event = perform(event | {"kind": "read"}, lambda: read(client, register))
            case "write":
                condition = random.choice(list(CONDITIONS))
                event |= {"kind": "write", "condition": condition, "seen": seen, "put": value}
                event = perform(event, lambda: write(client, register, condition, seen, value))
            case "read_slot":
                event = perform(event | {"kind": "read_slot"}, lambda: read(client, f"slot{register}"))
            case "swap":
                event |= {"kind": "swap", "put": random.choice([value, None])}
                event = perform(event, lambda: swap(client, f"slot{register}", event["put"]))
        with lock:
            is_unknown = "put" in event and event["reply"] in ("unknown", "lost")
            current["unknown"] += is_unknown and register == current["register"]
        seen = event["rev"] or seen


def increment(client, counter):
    request = {"UpdateExpression": "ADD val :one", "ExpressionAttributeValues": {":one": number(1)}}
    return client.update_item(TableName=TABLE, Key=key(counter), ReturnValues="UPDATED_NEW", **request)["Attributes"]


def use_counter(client, node):
    repeat(lambda: perform({"node": node, "kind": "add"}, lambda: increment(client, "counter")))


def use_retried_counter(client, node):
    """Adds through a client with the default retries, whose attempts rotate like those behind a load balancer."""
    # Whether each attempt of the current call may have been applied.
    attempts = []

    def choose_node(request, **_):
        request.url = endpoints[(node + len(attempts)) % len(endpoints)] + "/"

    def record_attempt(exception, response_dict, **_):
        is_refused = isinstance(exception, EndpointConnectionError) or (response_dict or {}).get("status_code") == 503
        attempts.append(not is_refused)

    def add():
        attempts.clear()
        try:
            return increment(client, "retried") | {"attempts": number(len(attempts))}
        except (BotoCoreError, ClientError) as error:
            raise (ReadTimeoutError if any(attempts) else EndpointConnectionError)(endpoint_url="all nodes") from error

    client.meta.events.register("before-sign.dynamodb", choose_node)
    client.meta.events.register("response-received.dynamodb", record_attempt)
    repeat(lambda: perform({"kind": "retried_add"}, add))


def repeat(step):
    while not pathlib.Path("stop").exists():
        step()


def abort(failure):
    traceback.print_exception(failure.exc_value)
    os._exit(1)


threading.excepthook = abort
endpoints = sys.argv[1:]
first = connect(endpoints[0], max(TIMEOUTS))
create_table(first, TABLE)
impatient = [connect(endpoint, min(TIMEOUTS)) for endpoint in endpoints]
streams = [connect(endpoint, min(TIMEOUTS), "dynamodbstreams") for endpoint in endpoints]
first_streams = connect(endpoints[0], max(TIMEOUTS), "dynamodbstreams")
ledger = Ledger(first, first_streams, perform)
threads = [
    threading.Thread(target=workload, args=(connect(endpoint, timeout), node))
    for node, endpoint in enumerate(endpoints)
    for timeout in TIMEOUTS
    for workload in [use_registers, use_counter]
]
for node, endpoint in enumerate(endpoints):
    client = boto3.client("dynamodb", endpoint_url=endpoint, config=Config(read_timeout=min(TIMEOUTS)))
    threads.append(threading.Thread(target=use_retried_counter, args=(client, node)))
steps = [lambda: ledger.follow(*random.choice([(client, node) for node, client in enumerate(streams)]))]
for node, client in enumerate(impatient):
    steps.append(functools.partial(ledger.transfer, impatient, node))
    steps += [functools.partial(step, client, node) for step in [ledger.audit, ledger.change_note]]
threads += [threading.Thread(target=repeat, args=(step,)) for step in steps]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
# The final reads show whether a later fault has lost a write.
for register in range(current["register"] + 1):
    assert perform({"kind": "read", "register": register}, lambda: read(first, register))["reply"] == "ok"
    assert perform({"kind": "read_slot", "register": register}, lambda: read(first, f"slot{register}"))["reply"] == "ok"
assert perform({"kind": "total"}, lambda: read(first, "counter"))["reply"] == "ok"
assert perform({"kind": "retried_total"}, lambda: read(first, "retried"))["reply"] == "ok"
ledger.check(first, first_streams)
