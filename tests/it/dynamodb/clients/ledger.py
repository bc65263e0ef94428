"""The part of `faults.py` that uses transactions, indexes and streams.

A transfer is a transaction that moves money between two accounts of one bank, and adds a receipt to a second table.
Its client repeats it with the same token, through one node after the other, until it succeeds. Other clients change and
delete notes, which are in the table of the receipts. `faults.rs` adds an index on `color` to both tables meanwhile.
"""

import collections
import itertools
import json
import pathlib
import random
import time

TABLES = ["accounts", "receipts"]
# Few accounts per bank make conflicts common, and several banks let some transfers through.
BANKS = [[f"{bank}{account}" for account in range(3)] for bank in "abcd"]
# Half of the notes never change, so only a backfill can add them to the index.
NOTES, CHANGING_NOTES = 200, 100
COLORS = ["red", "green", "blue"]
DEADLINE = 120


def key(name):
    return {"pk": {"S": str(name)}}


def number(value):
    return {"N": str(value)}


def color():
    return {"S": random.choice(COLORS)}


def create_table(client, name, **settings):
    return client.create_table(
        TableName=name,
        KeySchema=[{"AttributeName": "pk", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "pk", "AttributeType": "S"}],
        BillingMode="PAY_PER_REQUEST",
        **settings,
    )["TableDescription"]


def read_all(client, operation, **request):
    """Returns the items of all pages by their keys."""
    items = [item for page in client.get_paginator(operation).paginate(**request) for item in page["Items"]]
    by_key = {item["pk"]["S"]: item for item in items}
    assert len(by_key) == len(items), f"{request} returned an item twice"
    return by_key


def assert_equal(what, found, expected):
    names = [name for name in found.keys() | expected.keys() if found.get(name) != expected.get(name)]
    assert not names, f"{what}: {[(name, found.get(name), expected.get(name)) for name in names[:5]]}"


class Replica:
    """A copy of a table that follows its stream. Each record must start from the result of the previous one."""

    def __init__(self, streams, arn):
        self.items, self.records, self.iterators = {}, 0, []
        for shard in streams.describe_stream(StreamArn=arn)["StreamDescription"]["Shards"]:
            start = {"StreamArn": arn, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}
            self.iterators.append(streams.get_shard_iterator(**start)["ShardIterator"])

    def poll(self, streams, shard):
        page = streams.get_records(ShardIterator=self.iterators[shard])
        self.iterators[shard] = page["NextShardIterator"]
        for change in (record["dynamodb"] for record in page["Records"]):
            name = change["Keys"]["pk"]["S"]
            old = self.items.pop(name, None)
            assert old == change.get("OldImage") != change.get("NewImage"), f"{change} does not follow {old}"
            self.items |= {name: change["NewImage"]} if "NewImage" in change else {}
            self.records += 1
        return {}


class Ledger:
    def __init__(self, client, streams, perform):
        self.perform = perform
        self.numbers = itertools.count(1)
        # Maps the number of each acknowledged transfer to its client and its changes of balances.
        self.transfers = {}
        stream = {"StreamEnabled": True, "StreamViewType": "NEW_AND_OLD_IMAGES"}
        arns = {table: create_table(client, table, StreamSpecification=stream)["LatestStreamArn"] for table in TABLES}
        self.replicas = {table: Replica(streams, arn) for table, arn in arns.items()}
        for first in range(0, NOTES, 25):
            notes = [key(f"note{note}") | {"color": color()} for note in range(first, first + 25)]
            client.batch_write_item(RequestItems={"receipts": [{"PutRequest": {"Item": note}} for note in notes]})

    def transfer(self, clients, home):
        transfer, amount = next(self.numbers), random.randrange(1, 1000)
        changes = dict(zip(random.sample(random.choice(BANKS), 2), [-amount, amount]))
        actions = [{"Put": {"TableName": "receipts", "Item": key(transfer) | {"color": color()}}}]
        for account, change in changes.items():
            update = {"UpdateExpression": f"SET color = :color ADD balance :change, moves{home} :one"}
            update |= {"ExpressionAttributeValues": {":color": color(), ":change": number(change), ":one": number(1)}}
            actions.append({"Update": {"TableName": "accounts", "Key": key(account)} | update})

        def send(client):
            client.transact_write_items(TransactItems=actions, ClientRequestToken=f"transfer-{transfer}")
            self.transfers[transfer] = home, changes
            return {}

        # A tenth of the transfers are repeated after their success as well.
        successes = 1 if random.randrange(10) else 2
        for attempt in itertools.count(home):
            node = attempt % len(clients)
            event = self.perform({"node": node, "kind": "transfer", "put": transfer}, lambda: send(clients[node]))
            successes -= event["reply"] == "ok"
            if not successes:
                return

    def audit(self, client, node):
        def read_bank():
            gets = [{"Get": {"TableName": "accounts", "Key": key(account)}} for account in random.choice(BANKS)]
            found = client.transact_get_items(TransactItems=gets)["Responses"]
            assert sum(int(one["Item"]["balance"]["N"]) for one in found if "Item" in one) == 0, found
            return {}

        self.perform({"node": node, "kind": "audit"}, read_bank)

    def change_note(self, client, node):
        def change():
            request = {"TableName": "receipts", "Key": key(f"note{random.randrange(CHANGING_NOTES)}")}
            match random.randrange(4):
                case 0:
                    client.delete_item(**request)
                case 1:
                    client.update_item(UpdateExpression="REMOVE color", **request)
                case _:
                    values = {"ExpressionAttributeValues": {":color": color(), ":edit": number(next(self.numbers))}}
                    client.update_item(UpdateExpression="SET color = :color, edit = :edit", **values, **request)
            return {}

        self.perform({"node": node, "kind": "note"}, change)

    def follow(self, streams, node):
        """Polls a random shard. Only one thread may call this."""
        replica = self.replicas[random.choice(TABLES)]
        shard = random.randrange(len(replica.iterators))
        self.perform({"node": node, "kind": "poll"}, lambda: replica.poll(streams, shard))

    def totals(self, transfers):
        """Returns the numbers that the transfers leave in the accounts, by account and attribute."""
        totals = collections.Counter()
        for home, changes in map(self.transfers.get, transfers):
            for account, change in changes.items():
                totals.update({(account, "balance"): change, (account, f"moves{home}"): 1})
        return totals

    def check(self, client, streams):
        """Checks the tables after all clients have stopped."""

        def read_totals(table):
            items = read_all(client, "scan", TableName=table).items()
            return {(account, name): int(it["N"]) for account, item in items for name, it in item.items() if "N" in it}

        def read_receipts(table):
            return {int(name) for name in read_all(client, "scan", TableName=table) if name.isdigit()}

        def index_status(table):
            return client.describe_table(TableName=table)["Table"]["GlobalSecondaryIndexes"][0]["IndexStatus"]

        assert_equal("each transfer counts once", read_totals("accounts"), self.totals(self.transfers))
        assert read_receipts("receipts") == set(self.transfers)

        saved, restored = json.loads(pathlib.Path("before-backup.json").read_text()), read_totals("restored-accounts")
        assert saved and not set(saved) - read_receipts("restored-receipts"), "the backup lacks a receipt"
        for (account, name), count in self.totals(set(saved)).items():
            assert name == "balance" or restored[account, name] >= count, f"the backup lacks a move of {account}"

        for table, replica in self.replicas.items():
            deadline = time.monotonic() + DEADLINE
            while index_status(table) != "ACTIVE":
                assert time.monotonic() < deadline, f"the index of {table} is not active"
                time.sleep(0.2)
            index, queried = {"TableName": table, "IndexName": "colors"}, {}
            for name in COLORS:
                condition = {"KeyConditionExpression": "color = :c", "ExpressionAttributeValues": {":c": {"S": name}}}
                queried |= read_all(client, "query", **index, **condition, Limit=50)
            items = read_all(client, "scan", TableName=table)
            colored = {name: item for name, item in items.items() if "color" in item}
            assert_equal(f"the queries of the index of {table}", queried, colored)
            assert_equal(f"the scan of the index of {table}", read_all(client, "scan", **index), colored)

            while replica.items != items and time.monotonic() < deadline:
                for shard in range(len(replica.iterators)):
                    replica.poll(streams, shard)
            assert_equal(f"the replayed stream of {table}", replica.items, items)
        assert self.replicas["accounts"].records == 2 * len(self.transfers)
