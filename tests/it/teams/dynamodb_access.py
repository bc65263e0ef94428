"""Runs each DynamoDB operation in sessions. One without a policy has its principal's grants, and any other has none."""

import functools
import itertools
import re

from cluster import ROOT, policy, statement, table

LEVELS = ["read", "write", "admin"]
DENIED = "AccessDeniedException"
KEY = {"id": {"S": "first"}}
ITEM = KEY | {"changed": {"S": "yes"}}
QUERY = {"KeyConditionExpression": "id = :id", "ExpressionAttributeValues": {":id": KEY["id"]}}
UPDATE = {"UpdateExpression": "ADD changes :one", "ExpressionAttributeValues": {":one": {"N": "1"}}}


def on(part, **more):
    """Returns the request that names one part of the fixture."""
    return lambda fixture: getattr(fixture, part) | more


# Maps each operation to the level that it needs on its table, or `None` if it names no table, and to its request.
ROWS = {
    "BatchGetItem": ("read", lambda f: {"RequestItems": {f.table["TableName"]: {"Keys": [KEY]}}}),
    "BatchWriteItem": ("write", lambda f: {"RequestItems": {f.table["TableName"]: [{"PutRequest": {"Item": ITEM}}]}}),
    "CreateTable": ("admin", lambda f: table(f"{f.name}-new")),
    "DeleteItem": ("write", on("table", Key=KEY)),
    "DeleteTable": ("admin", on("table")),
    "DescribeContinuousBackups": ("read", on("table")),
    "DescribeEndpoints": (None, lambda _: {}),
    "DescribeKinesisStreamingDestination": ("read", on("table")),
    "DescribeLimits": (None, lambda _: {}),
    "DescribeStream": ("read", on("stream")),
    "DescribeTable": ("read", on("table")),
    "DescribeTimeToLive": ("read", on("table")),
    "GetItem": ("read", on("table", Key=KEY)),
    "GetRecords": ("read", on("iterator")),
    "GetShardIterator": ("read", on("shard")),
    "ListStreams": (None, lambda _: {}),
    "ListTables": (None, lambda _: {}),
    "ListTagsOfResource": ("read", on("resource")),
    "PutItem": ("write", on("table", Item=ITEM)),
    "Query": ("read", on("table", **QUERY)),
    "Scan": ("read", on("table")),
    "TagResource": ("admin", on("resource", Tags=[{"Key": "changed", "Value": "yes"}])),
    "TransactGetItems": ("read", lambda f: {"TransactItems": [{"Get": f.table | {"Key": KEY}}]}),
    "TransactWriteItems": ("write", lambda f: {"TransactItems": [{"Put": f.table | {"Item": ITEM}}]}),
    "UntagResource": ("admin", on("resource", TagKeys=["first"])),
    "UpdateContinuousBackups": (
        "admin",
        on("table", PointInTimeRecoverySpecification={"PointInTimeRecoveryEnabled": False}),
    ),
    "UpdateItem": ("write", on("table", Key=KEY, **UPDATE)),
    "UpdateTable": ("admin", on("table", DeletionProtectionEnabled=True)),
    "UpdateTimeToLive": ("admin", on("table", TimeToLiveSpecification={"Enabled": True, "AttributeName": "end"})),
}


class Fixture:
    """The things that a request can name. The owner creates each one when it is first used."""

    def __init__(self, owner, name, **options):
        self.owner = owner
        self.name = name
        self.options = options

    @functools.cached_property
    def description(self):
        request = table(self.name, Tags=[{"Key": "first", "Value": "yes"}], **self.options)
        return self.owner("CreateTable", request)["TableDescription"]

    @property
    def table(self):
        return {"TableName": self.description["TableName"]}

    @property
    def resource(self):
        return {"ResourceArn": self.description["TableArn"]}

    @property
    def stream(self):
        return {"StreamArn": self.description["LatestStreamArn"]}

    @property
    def shard(self):
        shard = self.owner("DescribeStream", self.stream)["StreamDescription"]["Shards"][0]
        return self.stream | {"ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"}

    @property
    def iterator(self):
        return self.owner("GetShardIterator", self.shard)

    def state(self):
        """Returns everything that a row could change."""
        state = [self.owner(name, self.table) for name in ("DescribeTable", "DescribeTimeToLive")]
        # These are measured in the background.
        state[0]["Table"] |= {"ItemCount": None, "TableSizeBytes": None}
        state += [self.owner("Scan", self.table | {"ConsistentRead": True}), self.owner("ListTables", {})]
        return [*state, self.owner("ListTagsOfResource", self.resource)]


def run(cluster, owner_key):
    """Returns the problems."""
    source = (ROOT / "src/data/dynamodb/operations.rs").read_text().split("\noperations! {")[1].split("\n}")[0]
    supported, refused = (re.findall(r"(\w+),", part) for part in re.sub("//.*", "", source).split("refused {"))
    unmatched = set(supported) ^ set(ROWS)
    assert refused and not unmatched, f"each DynamoDB operation needs a row in dynamodb_access.py: {unmatched}"

    def owner(operation, request):
        code, response = cluster.dynamodb(owner_key, operation, request)
        assert code is None, f"{operation}: {response}"
        return response

    def key_and_session(principal, grant):
        key = cluster.add_key(principal, grant)
        return {principal: key, f"a session of {principal}": cluster.assume(key, principal)}

    def expect(expected, callers, operation, request):
        for caller, key in callers.items():
            code, response = cluster.dynamodb(key, operation, request)
            if code != expected:
                problems.append(f"{operation} by {caller} must get {expected}, but got {response}: {request}")

    problems = []
    granted = {level: key_and_session(f"table-{level}", f"{level} dynamodb:orders*") for level in LEVELS}
    # A grant on a bucket or a folder does not apply to the table with that name.
    others = key_and_session("buckets", "admin bucket:orders bucket:orders/raw/*")
    narrowed = {"a session with a policy": cluster.assume(owner_key, "owner", policy(statement("Allow", "*", "*")))}
    stream = {"StreamEnabled": True, "StreamViewType": "NEW_IMAGE"}
    inside, outside = (Fixture(owner, name, StreamSpecification=stream) for name in ("orders", "salaries"))
    for fixture in inside, outside:
        owner("PutItem", fixture.table | {"Item": KEY})

    before = [inside.state(), outside.state()]
    for operation in refused:
        expect(DENIED, narrowed, operation, {})
    for operation, (level, request) in ROWS.items():
        expect(DENIED, narrowed, operation, request(inside))
        if level:
            lower = others if level == "read" else granted[LEVELS[LEVELS.index(level) - 1]]
            expect(DENIED, lower, operation, request(inside))
            expect(DENIED, granted["admin"], operation, request(outside))
    if (after := [inside.state(), outside.state()]) != before:
        problems.append(f"a denied request has changed {before} to {after}")
    for key in granted["read"].values():
        assert cluster.dynamodb(key, "ListTables", {})[1]["TableNames"] == ["orders"]
        assert [stream["TableName"] for stream in cluster.dynamodb(key, "ListStreams", {})[1]["Streams"]] == ["orders"]

    numbers = itertools.count()
    for operation, (level, request) in ROWS.items():
        for caller, key in granted[level or "read"].items():
            fixture = Fixture(owner, f"orders-{next(numbers)}") if level == "admin" else inside
            expect(None, {caller: key}, operation, request(fixture))
    return problems
